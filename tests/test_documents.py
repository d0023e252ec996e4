"""Packed documents: batch entries may be packed differently, and the mask may be causal within each document."""

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from problems import ON_NUMPY, dout_for

import cqs
from cqs.errors import BackendError, CQSError, OptionError
from cqs.masks import Causal, Documents, KeyLengths, Mask
from cqs.scores import ALiBi
from cqs.testing import assert_exact, assert_exact_gradients

ROWS = [[40, 1, 0, 79], [120], [7, 100]]  # the last entry has padding
CACHES = [[50, 5, 9, 86], [150], [7, 120]]  # keys of the same documents
MASKS: dict[str, tuple[Mask, int]] = {  # with numbers of keys
    "rows": (Documents(ROWS), 120),
    "causal rows": (Documents(ROWS, is_causal=True), 120),
    "caches": (Documents(ROWS, CACHES, is_causal=True), 150),
    "caches with a window": (Documents(ROWS, CACHES, is_causal=True, window=5), 150),
    "combined": (~Documents(ROWS) & Causal() | KeyLengths([3, 0, 9]), 120),
}


def arrays(n_keys: int, dtype: Any = np.float32) -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    return [rng.standard_normal((3, heads, n, 8)).astype(dtype) for heads, n in ((4, 120), (2, n_keys), (2, n_keys))]


@given(
    shape=st.sampled_from([(), (3,), (1,), (2, 3), (2, 1)]),
    seed=st.integers(0, 2**32 - 1),
    is_causal=st.booleans(),
)
def test_segment_numbers_say_who_sees_whom(shape: tuple[int, ...], seed: int, is_causal: bool) -> None:
    ids = np.cumsum(np.random.default_rng(seed).random((*shape, 50)) < 0.1, axis=-1)
    expected = ids[..., :, None] == ids[..., None, :]
    expected = np.broadcast_to(np.tril(expected) if is_causal else expected, (2, 3, 50, 50))
    mask = Documents.from_segments(ids, is_causal=is_causal).bind((2, 3), 1, 50, 50)
    for b in np.ndindex(2, 3):
        assert np.array_equal(mask.at((*b, 0)).block(range(50), range(50)), expected[b])


@pytest.mark.parametrize("kernel", ON_NUMPY)
def test_caches_are_causal_as_torchs_causal_lower_right_of_each_document(kernel: str) -> None:
    torch, bias = pytest.importorskip("torch"), pytest.importorskip("torch.nn.attention.bias")
    q, k, v = arrays(150, np.float64)
    out = cqs.attention(q, k, v, mask=Documents(ROWS, CACHES, is_causal=True), workers=7, kernel=kernel)
    for b, (queries, keys) in enumerate(zip(ROWS, CACHES, strict=True)):
        ends = np.cumsum([queries, keys], axis=1)
        for n, m, i, j in zip(queries, keys, *ends, strict=True):
            own = [torch.from_numpy(x) for x in (q[b, :, i - n : i], k[b, :, j - m : j], v[b, :, j - m : j])]
            own = [own[0][None], *(x.repeat_interleave(2, dim=0)[None] for x in own[1:])]
            if n:
                expected = torch.nn.functional.scaled_dot_product_attention(
                    *own, attn_mask=bias.causal_lower_right(n, m)
                )
                np.testing.assert_allclose(out[b, :, i - n : i], expected[0].numpy(), rtol=1e-9, atol=1e-12)
        assert not out[b, :, ends[0, -1] :].any()


@pytest.mark.parametrize("how", [{"workers": 7}, {"workers": 8, "strategy": "tiles"}, {"memory": "4 MiB"}], ids=str)
@pytest.mark.parametrize("name", MASKS)
def test_output_gradients_and_maps_are_exact(name: str, how: dict[str, Any]) -> None:
    mask, n_keys = MASKS[name]
    q, k, v = arrays(n_keys)
    out, lse = cqs.attention(q, k, v, mask=mask, return_lse=True, **how)
    assert_exact(out, q, k, v, mask=mask, lse=lse)
    dout = dout_for(q, v)
    found = cqs.attention_backward(dout, q, k, v, out, lse, mask=mask, **how)
    assert_exact_gradients(found, dout, q, k, v, mask=mask)
    if "memory" not in how:
        weights = cqs.attention_map(q, k, rows=120, columns=n_keys, mask=mask, **how)
        np.testing.assert_allclose(weights @ np.repeat(v, 2, axis=1), out, rtol=1e-4, atol=1e-5)


def test_causal_documents_of_equal_lengths_are_documents_and_causal() -> None:
    q, k, v = arrays(120)
    found, expected = (
        cqs.attention(q, k, v, mask=mask, workers=7)
        for mask in (Documents(ROWS, is_causal=True), Documents(ROWS) & Causal())
    )
    np.testing.assert_array_equal(found, expected)


def test_a_window_may_be_any_integer() -> None:
    mask = Documents([9], is_causal=True, window=np.int64(2))
    assert type(mask.window) is int
    assert Documents([9], is_causal=True, window=2**70).count(range(9), range(9)) == 45


def test_tiles_that_no_batch_entry_sees_are_not_planned() -> None:
    plan = cqs.plan(*[(2, 1, 120, 8)] * 3, mask=Documents([[30] * 4, [60, 60]]), workers=8)
    tiles = {(tile.query.index // 2, tile.key.index // 2) for task in plan.tasks() for tile in task.tiles}
    assert all(i // 2 == j // 2 for i, j in tiles)
    assert sum(plan.loads()) == plan.problem.n_pairs == 4 * 30**2 + 2 * 60**2


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Documents([[3, 1], 4]), r"`lengths\[1\]` must be the lengths of documents, got 4;"),
        (lambda: Documents([4, [3, 1]]), r"`lengths\[1\]` must be a whole number of at least 0, got \[3, 1\];"),
        (lambda: Documents([[3, 1], [4, -1]]), r"`lengths\[1\]\[1\]` must be a whole number of at least 0, got -1;"),
        (lambda: Documents([[[3, 1]], [4]]), r"`lengths` must have rows of one length, got rows of shape \(\) and"),
        (lambda: Documents([[3], [1]], [[3]] * 3), r"`key_lengths` must broadcast with `lengths`, of shape \(2,\)"),
        (lambda: Documents([[3], [1, 2]], [[3], [1]]), r"`lengths`, 2, got 1 in batch entry \(1,\);"),
        (lambda: Documents([3], is_causal=1), "`is_causal` must be True or False, got 1;"),
        (
            lambda: Documents([3], window=2),
            "`window` must be given with `is_causal=True`, got 2; with as many keys",
        ),
        (lambda: Documents([3], is_causal=True, window=-1), "`window` must be .* at least 0, got -1; it counts"),
        (
            lambda: Documents.from_segments([[0, 0, 1], [0, 1, 0]]),
            r"`ids\[1\]` must keep the tokens of a document together",
        ),
    ],
    ids=range(10),
)
def test_lengths_that_make_no_sense_are_refused(make: Any, message: str) -> None:
    with pytest.raises(CQSError, match=message):
        make()


@pytest.mark.parametrize(
    ("mask", "message"),
    [
        (Documents([[3]] * 3), r"`lengths` must broadcast to the batch dimensions, \*B = \(2,\), got shape \(3,\);"),
        (Documents([5], [[5]] * 3), r"`key_lengths` must broadcast to the batch dimensions"),
        (Documents([[5], [3, 3]]), r"`lengths` must come to at most 5 queries, .* got 6 in 2 documents in batch entry"),
        (Documents([[0] * 5, [0, 0, 0, 1, 1]]), r"`lengths` must count .*; .* `Documents.from_segments\(numbers\)`"),
    ],
    ids=range(4),
)
def test_lengths_that_do_not_fit_are_refused_before_anything_is_computed(mask: Mask, message: str) -> None:
    with pytest.raises(CQSError, match=message):
        cqs.plan(*[(2, 1, 5, 4)] * 3, mask=mask)


def test_a_long_document_among_short_ones_loads_one_worker_as_the_concepts_say() -> None:
    lengths = [4096] + [256] * 128
    loads = cqs.plan(*[(1, sum(lengths), 64)] * 3, workers=57, mask=Documents(lengths)).loads()
    assert round(57 * max(loads) / sum(loads), 1) == 5.7


def test_distances_are_refused_if_the_documents_of_one_entry_are_not_aligned() -> None:
    x, mask = np.ones((2, 1, 10, 4), np.float32), Documents([[4, 6], [4, 6]], [[4, 6], [6, 4]])
    with pytest.raises(OptionError, match="`bias` must not depend on distances"):
        cqs.attention(x, x, x, mask=mask, bias=ALiBi.standard(1))


def test_distances_are_refused_if_only_the_last_causal_document_has_a_cache() -> None:
    q, k, bias = np.ones((1, 8, 4), np.float32), np.ones((1, 15, 4), np.float32), ALiBi.standard(1)
    with pytest.raises(OptionError, match="`bias` must not depend on distances"):  # no offset suits both
        cqs.attention(q, k, k, mask=Documents([5, 3], [5, 10], is_causal=True), bias=bias)
    assert Documents([5, 3], [5, 10]).is_aligned
    for lengths, key_lengths in (([8], [15]), ([0, 8], [0, 15]), ([5, 0], [5, 10]), ([5, 3], [5, 0]), ([], [])):
        assert Documents(lengths, key_lengths, is_causal=True).is_aligned


def test_segments_may_be_on_a_gpu_as_lengths_may() -> None:
    class OnGPU:
        def __array__(self, dtype: Any = None, copy: Any = None) -> Any:
            raise TypeError("Implicit conversion to a NumPy array is not allowed.")

        def tolist(self) -> Any:
            return [[0, 0, 1], [0, 1, 2]]

    assert Documents.from_segments(OnGPU()) == Documents([[2, 1], [1, 1, 1]])


def test_segments_that_jax_traces_cannot_be_read_yet() -> None:
    jax = pytest.importorskip("jax")
    with pytest.raises(BackendError, match="`mask` must hold numbers, got a value that JAX traces"):
        jax.jit(lambda ids: Documents.from_segments(ids).lengths)(np.arange(4))


@pytest.mark.parametrize("ids", [{0: 7, 1: 7, 2: 9}, {7, 9}])
def test_segments_without_an_order_of_tokens_are_refused(ids: Any) -> None:
    with pytest.raises(OptionError, match="`ids` must be a sequence"):
        Documents.from_segments(ids)
