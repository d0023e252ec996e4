"""The NumPy kernel by itself: strips that share a call copy their keys once, and ignore foreign groups."""

from dataclasses import replace
from itertools import accumulate
from tracemalloc import get_traced_memory

import numpy as np
import pytest
from allocations import traced
from hypothesis import given
from hypothesis import strategies as st
from kernel_calls import arrays_of, strips

import cqs
from cqs.kernels import KERNELS, KeyChunk, Region
from cqs.kernels.numpy_threads import Call, attend
from cqs.kernels.numpy_unit import _exponentiate
from cqs.masks import NoMask, Ranges
from cqs.partial import Partial
from cqs.schedule.scratch import scratch_bytes
from cqs.testing import assert_exact

BLOCK_BYTES = 64 << 10  # small, so that calls of a few hundred tokens have many blocks


def assert_equal(found: Partial, expected: Partial) -> None:
    np.testing.assert_allclose(found.out, expected.out, rtol=1e-11, atol=1e-12)
    np.testing.assert_allclose(found.lse, expected.lse, rtol=1e-12, atol=1e-12)


def run(q: np.ndarray, chunks: list[KeyChunk], region: Region, threads: int = 1) -> Partial:
    return attend(q, chunks, scale=0.5, region=region, threads=threads, block_bytes=BLOCK_BYTES)


@given(region=strips(), heads=st.sampled_from([(1, 1), (3, 3), (6, 2)]))
def test_strips_that_share_a_call_are_as_the_formula_says(region: Region, heads: tuple[int, int]) -> None:
    q, chunks = arrays_of(region, *heads, "float64")
    assert_equal(run(q, chunks, region), KERNELS["reference"].attend(q, chunks, scale=0.5, region=region))


@given(region=strips(), hidden=st.sampled_from([np.nan, np.inf]))
def test_what_is_foreign_to_a_strip_does_not_reach_it(region: Region, hidden: float) -> None:
    q, chunks = arrays_of(region, 2, 1, "float64")
    expected = run(q, chunks, region)
    rows = list(accumulate(map(len, region.queries), initial=0))
    for i in range(len(region.queries)):
        spoilt = [
            KeyChunk(chunk.k, np.full_like(chunk.v, hidden)) if (i, j) in region.foreign else chunk
            for j, chunk in enumerate(chunks)
        ]
        own, found = slice(rows[i], rows[i + 1]), run(q, spoilt, region)
        assert_equal(*(Partial(x.out[:, own], x.lse[:, own]) for x in (found, expected)))


def three_strips() -> Region:
    """Return three strips of 150 rows. The last two lack a group each, which splits the second's columns in two."""
    runs = tuple(range(i * 150, i * 150 + 150) for i in range(3))
    return Region(runs, runs, NoMask(), frozenset([(1, 1), (2, 0)]))


@pytest.mark.parametrize("dtype", ["float64", "float32", "float16"])
def test_a_call_is_bitwise_the_same_on_any_number_of_threads(dtype: str) -> None:
    region = three_strips()
    q, chunks = arrays_of(region, 6, 6, "float64")
    wide = [KeyChunk(*(np.tile(array, 16).astype(dtype) for array in chunk)) for chunk in chunks]
    q = np.tile(q, 16).astype(dtype)
    one, *others = (attend(q, wide, scale=0.05, region=region, threads=n) for n in (1, 2, 5))
    call = Call(q, wide, (150,) * 3, 0.05, region, one, 2 << 20)
    assert call.shape.is_shared
    assert len(call.units(2)) > len(call.units(1))
    for found in others:
        assert np.array_equal(found.out, one.out)
        assert np.array_equal(found.lse, one.lse)


@pytest.mark.parametrize(("dtype", "most"), [("float64", 600), ("float32", 70)])
def test_large_scores_are_computed_once_unless_their_exponentials_overflow(dtype: str, most: float) -> None:
    counts = []
    x = np.linspace(-1, 1, 300, dtype=dtype)[None, :, None]

    def counted(scores: np.ndarray, *_: object) -> np.ndarray:
        counts[-1] += scores.size > 1 << 14  # not the few that are tried first
        return scores

    for scale in (1, most, 2 * most):
        counts.append(0)
        out = cqs.attention(x, x, x, scale=scale, score_mod=counted, kernel="numpy")
        assert_exact(out, x, x, x, scale=scale)
    assert counts[0] == counts[1] < counts[2]


def test_keys_of_strips_that_share_a_call_are_copied_once_if_they_are_few() -> None:
    region = three_strips()
    q, chunks = arrays_of(region, 1, 1, "float64")
    result = run(q, chunks, region)
    assert Call(q, chunks, (150,) * 3, 0.5, region, result, 2 << 20).are_keys_joined
    assert not Call(q, chunks, (150,) * 3, 0.5, region, result, 1 << 14).are_keys_joined
    whole = Call(q, chunks, (150,) * 3, 0.5, Region(region.queries, region.keys), result, 2 << 20)
    assert not whole.are_keys_joined


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_rows_that_see_nothing_need_no_second_pass(dtype: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("cqs.kernels.numpy_unit._running_maximum")
    mask = Ranges([0, 0, 400, 9], [500, 0, 500, 20])  # the third sees nothing of the first blocks
    q, (chunk,) = arrays_of(region := Region.whole(4, 500, mask), 2, 1, dtype)
    found = attend(q, [chunk], scale=0.1, region=region, block_bytes=2048)
    assert_exact(found.out, q, *chunk, mask=mask, scale=0.1, lse=found.lse)


@pytest.mark.parametrize("key", [0, 250, 499])
def test_a_row_whose_only_weight_underflows_is_not_taken_for_blind(key: int) -> None:
    q, k = np.array([[[0], [0], [-900]]], np.float32), np.ones((1, 500, 1), np.float32)
    region = Region.whole(3, 500, Ranges([0, 0, key], [500, 0, key + 1]))
    found = attend(q, [KeyChunk(k, k)], scale=1, region=region, block_bytes=2048)
    assert (found.out[0, 1:, 0].tolist(), found.lse[0, 1:].tolist()) == ([0, 1], [-np.inf, -900])


@pytest.mark.parametrize(("shape", "rows"), [((4, 1024), slice(3, 4)), ((64, 64), slice(None))])
@pytest.mark.parametrize(("value", "are_kept"), [(1.0, False), (1e30, True)])
def test_many_subnormal_weights_become_zero_unless_values_differ_widely(
    shape: tuple[int, int], rows: slice, value: float, are_kept: bool
) -> None:
    weights = np.zeros(shape, np.float32)
    weights[rows, ::2] = -95
    with np.errstate(all="ignore"):
        _exponentiate(weights, [np.full((shape[1], 3), value, np.float32)])
    assert weights.all() == are_kept
    assert (weights[:, 1::2] == 1).all()


@pytest.mark.parametrize(("T", "E", "block_bytes"), [(512, 128, 1 << 18), (128, 1024, 1 << 20)])
def test_infinite_values_need_no_more_memory_than_is_planned(T: int, E: int, block_bytes: int) -> None:
    q, k, v = (np.ones((1, n, width), np.float32) for n, width in ((T, 8), (4400, 8), (4400, E)))
    v[:, ::500] = np.inf
    call = Call.of(q, [KeyChunk(k, v)], 0.3, None, block_bytes)
    with traced():
        call.computed(threads=1)
        assert get_traced_memory()[1] <= scratch_bytes("numpy", replace(call.shape, is_gathered=False), block_bytes)
