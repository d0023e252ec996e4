"""Boolean arrays as masks, which the compiled loops read from where they are."""

import ctypes
import mmap
import sys
from collections.abc import Iterator
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.backward.numba import Call
from cqs.kernels import Region
from cqs.kernels.compiled import mask_array
from cqs.kernels.numba import kernel
from cqs.kernels.numba.arrays import without_array
from cqs.kernels.numba.scores import Change
from cqs.masks import Causal, Dense, KeyLengths, Mask, NoMask, Random, SlidingWindow
from cqs.scores import ALiBi
from cqs.testing import assert_exact, assert_exact_gradients


@pytest.fixture(autouse=True, scope="module")
def _without_array_code() -> Iterator[None]:
    """Fail if rows are computed again, which would hide mistakes of the loops."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernel._Call, "_attend_carefully", None)
        patch.setattr(Call, "differentiate_carefully", None)
        yield


def inputs(T: int, S: int, dtype: str = "float32") -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    return [rng.standard_normal((2, *shape, 32)).astype(dtype) for shape in ((4, T), (2, S), (2, S))]


def both_passes(q: np.ndarray, k: np.ndarray, v: np.ndarray, **options) -> list[np.ndarray]:
    out, lse = cqs.attention(q, k, v, kernel="numba", return_lse=True, **options)
    return [out, lse, *cqs.attention_backward(q, q, k, v, out, lse, kernel="numba", **options)]


def check(q: np.ndarray, k: np.ndarray, v: np.ndarray, workers: int = 1, **options) -> None:
    out, lse, *gradients = both_passes(q, k, v, workers=workers, **options)
    assert_exact(out, q, k, v, lse=lse, **options)
    assert_exact_gradients(gradients, q, q, k, v, **options)


@given(
    lead=st.sampled_from([(), (4,), (2, 1), (2, 4)]),
    T=st.sampled_from([1, 3, 17, 70, 200]),
    S=st.integers(2, 230),
    share=st.sampled_from([0.002, 0.5, 0.998]),
    other=st.sampled_from([NoMask(), Causal([100, 5]), SlidingWindow(20, 70), KeyLengths(2), Random(0.3)]),
    scores=st.sampled_from([{}, {"softcap": 2.0}, {"bias": ALiBi([0.1, 0, 0.02, 0.01])}]),
    dtype=st.sampled_from(["float32", "float64"]),
    workers=st.sampled_from([1, 3]),
)
def test_both_passes_are_exact(lead, T, S, share, other, scores, dtype, workers) -> None:
    seen = np.random.default_rng(S).random((*lead, T, S + 1)) < share
    check(*inputs(T, S, dtype), workers, mask=Dense(seen[..., ::-1, 1:]) & other, **scores)


@pytest.mark.parametrize("rule", [Causal(), SlidingWindow(64)], ids=str)
def test_tiles_that_a_rule_hides_from_some_panels_of_a_block_stay_hidden(rule: Mask) -> None:
    seen = np.random.default_rng(0).random((256, 256)) < 0.9
    q, k, v = np.random.default_rng(1).standard_normal((3, 2, 256, 64), np.float32)
    check(q, k, v, mask=Dense(seen) & rule)


@pytest.mark.parametrize("n_keys", [0, -32, -200])
def test_no_keys_are_shown_of_an_empty_range(n_keys: int) -> None:
    change = Change(False, *np.float32([1, 0, 0]))
    assert mask_array._read_words(change, 0, n_keys, 0, 64, 0, 64, 0).n == 0


def test_missing_values_of_each_batch_entry_need_no_array_code() -> None:
    (q, k, v), known = inputs(20, 3000, "float64"), np.random.default_rng(0).random((2, 1, 1, 3000)) < 0.8
    missing = (np.where(known.mT, x, np.nan) for x in (k, v))
    np.testing.assert_equal(both_passes(q, *missing, mask=known), both_passes(q, k, v, mask=known))


def test_each_bit_belongs_to_its_key() -> None:
    q, k, v = inputs(221, 221)
    order = np.random.default_rng(0).permutation(221)
    seen = (np.eye(221, dtype=np.uint8)[order] * 2).view(bool)  # any byte but 0 is True
    out = cqs.attention(q, k, v, mask=seen, kernel="numba")
    np.testing.assert_allclose(out, v[:, :, order].repeat(2, axis=1), rtol=1e-6)


@pytest.mark.parametrize("T", [2, 15])
def test_keys_at_both_ends_that_no_query_sees_are_not_computed(T: int) -> None:
    (q, k, v), seen = inputs(T, 400), np.random.default_rng(0).random((2, 4, T, 400)) < 0.5
    unseen = np.r_[:107, 251:400]
    seen[..., unseen] = False
    expected = both_passes(q, k, v, mask=seen)
    k[:, :, unseen] = v[:, :, unseen] = np.nan
    np.testing.assert_equal(both_passes(q, k, v, mask=seen), expected)


@pytest.mark.skipif(sys.platform != "linux", reason="protects pages by the C library")
@pytest.mark.parametrize("S", [5, 32, 45, 97])
def test_nothing_is_read_outside_of_a_mask_or_a_bias(S: int) -> None:
    page, rng = mmap.PAGESIZE, np.random.default_rng(0)
    memory = np.frombuffer(mmap.mmap(-1, 3 * page), np.uint8)
    for guard in (0, 2 * page):
        assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(memory.ctypes.data + guard), ctypes.c_size_t(page), 0) == 0
    for name, dtype in (("mask", bool), ("bias", np.float32)):
        numbers = memory[page:-page].view(dtype)
        numbers[:] = rng.integers(2, size=len(numbers))
        for part in (numbers[: 9 * S], numbers[-9 * S :]):
            for matrix in part.reshape(9, S), part[::-1].reshape(9, S), part.reshape(S, 9).T, part.reshape(9, S).T:
                check(*inputs(*matrix.shape), **{name: matrix})


def is_read(array: np.ndarray, n_heads: int = 1, **fields) -> bool:
    region = replace(
        Region.whole(*array.shape[-2:], Dense(array).bind((), (1, *array.shape)[-3], *array.shape[-2:])), **fields
    )
    return without_array(region, n_heads)[1] is not None


def test_arrays_are_not_read_if_addresses_would_be_wrong() -> None:
    seen = np.tri(50, dtype=bool)
    assert all(map(is_read, [seen, seen.T, seen[:, ::-1], seen[:, ::2]]))
    assert not is_read(seen, queries=(range(51),))
    assert not is_read(seen, keys=(range(40, 51), range(9)))


def test_a_subclass_is_asked_since_it_may_show_other_pairs() -> None:
    seen = np.tri(50, dtype=bool)
    assert not is_read(seen, mask=type("Own", (Dense,), {})(seen))


def test_tables_are_made_if_many_heads_share_an_array_of_full_and_empty_tiles() -> None:
    triangle = np.tri(2048, dtype=bool)
    assert not is_read(triangle, 32)
    assert not is_read(np.kron(np.random.default_rng(0).random((32, 32)) < 0.5, np.ones((64, 64), bool)), 32)
    assert is_read(triangle, 4)
    assert is_read(triangle.T, 4)
    assert not is_read(triangle[:, ::-1], 4)
    assert is_read(np.stack([triangle] * 8), 32)
    assert is_read(triangle & (np.arange(2048) % 2 == 0), 32)
