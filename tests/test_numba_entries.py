"""Batch entries that each have their own mask: one call of the compiled kernel computes them as separate calls do."""

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.kernels import KERNELS, KeyChunk, Region, attend_per_head
from cqs.kernels.numba import kernel as numba
from cqs.kernels.numba.kernel import attend_entries
from cqs.masks import Blocks, Causal, Dense, Documents, KeyLengths, Predicate, PrefixLM, Random, Sinks, SlidingWindow
from cqs.scores import ALiBi, Relative
from cqs.testing import assert_exact

RNG = np.random.default_rng(0)
MASKS = {
    "lengths": lambda B, T, S: KeyLengths(RNG.integers(0, S + 1, B)),
    "lengths of both": lambda B, T, S: KeyLengths(RNG.integers(0, S + 1, B), RNG.integers(0, T + 1, B)),
    "padding on the left": lambda B, T, S: ~KeyLengths(RNG.integers(0, S + 1, B)) & Causal(S - T),
    "prefixes": lambda B, T, S: KeyLengths(RNG.integers(0, S + 1, B)) | Causal(),
    "sinks": lambda B, T, S: ~Sinks(4) & (KeyLengths(RNG.integers(0, S + 1, B), RNG.integers(0, T + 1, B)) | Sinks(0)),
    "a prefix for all": lambda B, T, S: KeyLengths(RNG.integers(0, S + 1, B)) & ~PrefixLM(5),
    "caches": lambda B, T, S: Causal(RNG.integers(-5, S, B)),
    "windows": lambda B, T, S: SlidingWindow(9, 3, RNG.integers(-5, S, B)) & KeyLengths(RNG.integers(0, S + 1, B)),
    "documents": lambda B, T, S: Documents(
        [[T // 2, T // 3] if b % 2 else [T] for b in range(B)], [[S // 2, S // 3] if b % 2 else [S] for b in range(B)]
    ),
    "dropout": lambda B, T, S: Random(0.9, seed=2**40 + 1),
    "dropout of padded texts": lambda B, T, S: KeyLengths(RNG.integers(0, S + 1, B)) & ~Random(0.7) & Causal(),
    "dropout of some keys": lambda B, T, S: Random(0.5) & Dense(RNG.random((1, S)) < 0.7),
    "two random masks": lambda B, T, S: Random(0.5) & Random(0.5, seed=1),
    "a gap": lambda B, T, S: KeyLengths(RNG.integers(0, S + 1, B)) | SlidingWindow(3),
    "arrays of entries": lambda B, T, S: Dense(np.tri(T, S, dtype=bool) & (RNG.random((B, 1, 1, S)) < 0.8)),
    "arrays of heads": lambda B, T, S: Dense(RNG.random((4, T, S)) < 0.5),
    "arrays of both": lambda B, T, S: Dense(RNG.random((B, 4, T, S)) < RNG.choice([0, 0.02, 0.5, 1], (B, 4, 1, 1))),
    "arrays in tables": lambda B, T, S: Dense(np.asfortranarray(MASKS["arrays of both"](B, T, S).array)),
    "an array and lengths": lambda B, T, S: Dense(RNG.random((4, T, S)) < 0.5) & KeyLengths(RNG.integers(0, S + 1, B)),
    "blocks of heads": lambda B, T, S: Blocks(RNG.random((B, 4, -(-T // 16), -(-S // 16))) < 0.5, 16),
    "a function": lambda B, T, S: Predicate(lambda b, h, q_idx, k_idx: (q_idx + k_idx + h) % (b + 2) > 0),
}


def inputs(B: int, H: int, G: int, T: int, S: int, dtype: str = "float32") -> list[np.ndarray]:
    shapes = (B, H, T, 8), (B, G, S, 8), (B, G, S, 5)
    return [RNG.standard_normal(shape).astype(np.float32).astype(dtype) for shape in shapes]


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """What `attend_entries` returned for each call of a test."""
    found: list[Any] = []
    attend_entries = numba.attend_entries

    def spy(*args: Any, **options: Any) -> Any:
        found.append(attend_entries(*args, **options))
        return found[-1]

    monkeypatch.setattr(numba, "attend_entries", spy)
    return found


@pytest.mark.thinned(3)
@pytest.mark.parametrize("kind", MASKS)
@pytest.mark.parametrize("sizes", [(1, 60), (40, 40), (70, 33), (150, 170)], ids=str)
@pytest.mark.parametrize("options", [{}, {"workers": 3}, {"softcap": 3.0}, {"memory": "2 MiB"}], ids=str)
@pytest.mark.lengthy_in_part
def test_entries_are_computed_together(
    kind: str, sizes: tuple[int, int], options: dict[str, Any], calls: list[Any]
) -> None:
    q, k, v = inputs(7, 4, 2, *sizes)
    mask = MASKS[kind](7, *sizes)
    out, lse = cqs.attention(q, k, v, mask=mask, kernel="numba", return_lse=True, **options)
    assert_exact(out, q, k, v, mask=mask, lse=lse, softcap=options.get("softcap"))
    assert all(found is not None for found in calls)
    assert calls or "memory" in options  # tasks may have a single entry


@given(data=st.data(), kind=st.sampled_from(list(MASKS)), threads=st.integers(1, 3))
def test_they_are_as_separate_calls(data: st.DataObject, kind: str, threads: int) -> None:
    B, T, S = (data.draw(st.integers(1, most)) for most in (9, 80, 80))
    q, k, v = inputs(B, 4, 2, T, S, data.draw(st.sampled_from(["float32", "float16"])))
    region = Region.whole(T, S, MASKS[kind](B, T, S).bind((B,), 4, T, S))
    chunks, how = [KeyChunk(k, v)], {"scale": 0.3, "threads": threads, "region": region}
    found = attend_per_head(KERNELS["numba"].attend, q, chunks, **how)
    expected = attend_per_head(KERNELS["reference"].attend, q, chunks, **how)
    np.testing.assert_allclose(found.out, expected.out, atol=4e-6)
    np.testing.assert_allclose(found.lse, expected.lse, rtol=1e-6, atol=2e-6)


BIASES = {
    "ALiBi": lambda B, H, T, S: ALiBi.standard(H),
    "distances of heads": lambda B, H, T, S: Relative(RNG.standard_normal((H, T + S - 1), dtype=np.float32)),
    "distances of entries": lambda B, H, T, S: Relative(RNG.standard_normal((B, 1, T + S - 1), dtype=np.float32)),
    "keys of entries": lambda B, H, T, S: RNG.standard_normal((B, 1, 1, S)),
    "heads": lambda B, H, T, S: RNG.standard_normal((H, T, S)).astype(np.float16),
    "heads of entries": lambda B, H, T, S: RNG.standard_normal((B, H, S, T), dtype=np.float32).swapaxes(2, 3)[
        ..., ::-1
    ],
}


@pytest.mark.parametrize("bias", BIASES)
@pytest.mark.parametrize("kind", [None, "caches", "lengths of both", "dropout", "arrays of both"])
@pytest.mark.parametrize("options", [{}, {"workers": 3}, {"memory": "2 MiB", "softcap": 5.0}], ids=str)
def test_heads_with_biases_of_their_own_are_computed_together(
    bias: str, kind: str | None, options: dict[str, Any], calls: list[Any]
) -> None:
    B, H, T, S = 5, 4, 37, 53
    q, k, v = inputs(B, H, 2, T, S)
    same = {"bias": BIASES[bias](B, H, T, S), "mask": kind and MASKS[kind](B, T, S), "softcap": options.get("softcap")}
    out, lse = cqs.attention(q, k, v, kernel="numba", return_lse=True, **(options | same))
    assert_exact(out, q, k, v, lse=lse, **same)
    assert all(found is not None for found in calls)
    assert calls or "memory" in options


def test_infinite_values_are_left_out_by_the_mask_of_their_entry(calls: list[Any]) -> None:
    q, k, v = inputs(5, 2, 1, 30, 40)
    lengths = np.array([40, 10, 20, 30, 5])
    for b, n in enumerate(lengths):
        v[b, :, n:] = np.nan
        k[b, :, n:] = np.inf
    mask = KeyLengths(lengths)
    out = cqs.attention(q, k, v, mask=mask, kernel="numba")
    assert calls[0] is not None
    assert np.isfinite(out).all()
    for b, n in enumerate(lengths):
        assert_exact(out[b], q[b], k[b, :, :n], v[b, :, :n])


@pytest.mark.parametrize("B", [0, 1])
@pytest.mark.parametrize("T", [0, 3])
def test_there_may_be_no_entries_and_no_queries(B: int, T: int) -> None:
    q, k, v = inputs(B, 2, 1, T, 4)
    region = Region.whole(T, 4, KeyLengths(np.full(B, 2)))
    assert attend_per_head(numba.attend, q, [KeyChunk(k, v)], scale=1.0, region=region).out.shape == (B, 2, T, 5)
    bias = np.zeros((B, 2, T, 4), np.float32)
    assert cqs.attention(q, k, v, bias=bias).shape == (B, 2, T, 5)


@pytest.mark.usefixtures("arrays_become_tables")
def test_what_cannot_share_a_call_is_computed_one_by_one(calls: list[Any]) -> None:
    q, k, v = inputs(3, 2, 2, 520, 520)
    union = KeyLengths([10, 20, 30]) | Dense(np.eye(520, dtype=bool))  # too large to evaluate
    for options in ({"mask": union}, {"mask": KeyLengths([10, 20, 30]), "scale": 0.0}):
        assert_exact(cqs.attention(q, k, v, **options), q, k, v, **options)
    array = RNG.random((3, 1, 520, 520)) < 0.5
    assert_exact(cqs.attention(q, k, v, mask=array), q, k, v, mask=array)
    q, k, v = inputs(3, 2, 2, 4, 3000)  # few pairs, but many keys
    array = RNG.random((3, 2, 1, 3000)) < 0.5
    assert_exact(cqs.attention(q, k, v, mask=array), q, k, v, mask=array)
    assert [found for found in calls if found is not None] == []


@pytest.mark.parametrize("is_last", [False, True])
@pytest.mark.parametrize("axes", [(3, 1, 1, 20), (1, 20), (3, 1, 1, 1, 20)], ids=str)
def test_an_array_that_hides_padding_is_known_as_such(axes: tuple[int, ...], is_last: bool) -> None:
    array = np.arange(20) < RNG.integers(1, 20, (*axes[:-1], 1))
    array = ~array if is_last else array
    q = np.zeros((3, 3, 2, 9, 8), np.float32)
    k = np.zeros((3, 3, 2, 20, 8), np.float32)
    mask = cqs.plan(q, k, k, mask=array).problem.mask
    assert "KeyLengths" in repr(mask)
    for index in np.ndindex(3, 3, 2):
        expected = np.broadcast_to(array, (3, 3, 2, 9, 20))[index]
        assert np.array_equal(mask.at(index).block(range(9), range(20)), expected)


def test_other_arrays_stay_arrays() -> None:
    x = np.zeros((2, 3, 20, 8), np.float32)
    gap = np.ones((2, 1, 1, 20), bool)
    gap[0, ..., 5] = False
    per_head = np.arange(20) < np.array([3, 4, 5])[:, None, None]
    for array in (gap, per_head, np.tri(20, dtype=bool)):
        assert isinstance(cqs.plan(x, x, x, mask=array).problem.mask, Dense)


@pytest.mark.parametrize("hidden_value", [0.0, np.nan])  # with NaN, NumPy computes the heads again
def test_later_heads_of_a_problem_have_their_own_masks(hidden_value: float) -> None:
    q, k, v = inputs(1, 2, 2, 20, 30)
    seen = RNG.random((4, 20, 30)) < 0.5
    seen[..., 10] = False
    spoilt, region = v.copy(), Region.whole(20, 30, Dense(seen))
    spoilt[..., 10, :] = hidden_value
    found = attend_entries(q, [KeyChunk(k, spoilt)], scale=0.5, region=region, entries=((0, 2),))
    assert found is not None
    assert_exact(found.out, q, k, v, scale=0.5, mask=seen[2:])
