"""Each query sees its own range of keys, as the array of all pairs says."""

import pickle
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from allocations import traced
from hypothesis import given
from hypothesis import strategies as st
from problems import ON_NUMPY

import cqs
from cqs.errors import BackendError, CQSError, OptionError, ShapeError
from cqs.masks import Causal, Ranges
from cqs.testing import assert_exact, assert_exact_gradients

H, T, S = 4, 70, 90


def dense(starts: np.ndarray, stops: np.ndarray) -> np.ndarray:
    """Return what each query sees, `(..., T, S)`."""
    keys = np.arange(S)
    return (starts[..., None] <= keys) & (keys < stops[..., None])


@pytest.mark.thinned(2)
@pytest.mark.parametrize("kernel", [*ON_NUMPY, "reference"])
@pytest.mark.parametrize("lead", [(), (H,), (2, 1), (2, H)], ids=str)
def test_attention_is_that_of_the_array_of_all_pairs(kernel: str, lead: tuple[int, ...]) -> None:
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((2, heads, n, 8), dtype=np.float32) for heads, n in ((H, T), (2, S), (2, S)))
    starts, stops = rng.integers(-20, S, (*lead, T)), rng.integers(0, S + 20, (*lead, T))
    seen = dense(starts, stops)
    for workers in (1, 7):
        out, lse = cqs.attention(q, k, v, mask=Ranges(starts, stops), workers=workers, kernel=kernel, return_lse=True)
        assert_exact(out, q, k, v, mask=seen, lse=lse)


@given(seed=st.integers(0, 2**32 - 1), most=st.integers(1, 9))
def test_loads_count_visible_pairs(seed: int, most: int) -> None:
    times = np.cumsum(np.random.default_rng(seed).integers(0, most, 600))
    mask = Ranges(np.searchsorted(times, times - 50), np.searchsorted(times, times + 50, side="right"))
    plan = cqs.plan((2, 600, 8), (2, 600, 8), (2, 600, 8), mask=mask, workers=7)
    seen = np.abs(times[:, None] - times) <= 50
    assert sum(plan.loads()) == plan.problem.n_pairs == seen.sum()


def test_gradients_are_exact() -> None:
    rng = np.random.default_rng(0)
    q, k, v, dout = rng.standard_normal((4, 2, 300, 8), dtype=np.float32)
    mask = Ranges(np.arange(300) // 7 * 5, np.arange(300) + 1) & Causal()
    out, lse = cqs.attention(q, k, v, mask=mask, return_lse=True)
    assert_exact_gradients(cqs.attention_backward(dout, q, k, v, out, lse, mask=mask), dout, q, k, v, mask=mask)


def test_one_number_stands_for_all_queries_and_far_limits_for_none() -> None:
    rows, cols = range(T), range(S)
    assert Ranges(0, 5).bind((), H, T, S).count(rows, cols) == 5 * T
    for least, most in (
        (-(2**80), 2**80),
        (np.iinfo(np.int64).min, np.iinfo(np.int64).max),
        (np.uint8(0), np.iinfo(np.uint64).max),
    ):
        assert Ranges(least, most).bind((3,), H, T, S).count(rows, cols) == T * S


def test_the_arrays_are_copied_and_a_pickled_mask_is_the_same() -> None:
    starts = np.arange(T)
    mask = Ranges(starts, S)
    starts[:] = 0
    again = pickle.loads(pickle.dumps(mask))
    for own in (mask, again):
        assert own.bind((), H, T, S).count(range(T), range(S)) == sum(range(S - T + 1, S + 1))


def test_a_job_is_refused_if_other_ranges_are_given(tmp_path: Path) -> None:
    q = np.random.default_rng(0).standard_normal((1, T, 4))
    first = cqs.attention(q, q, q, mask=Ranges(0, np.arange(T) + 1), job=tmp_path / "job")
    assert np.array_equal(first, cqs.attention(q, q, q, mask=Ranges(0, np.arange(T) + 1), job=tmp_path / "job"))
    with pytest.raises(CQSError, match="mask"):
        cqs.attention(q, q, q, mask=Ranges(0, np.arange(T) + 2), job=tmp_path / "job")


@pytest.mark.parametrize(
    ("starts", "stops", "error", "message"),
    [
        (np.zeros(T), T, OptionError, r"`starts` must be whole numbers, one for each query, got float64; as in"),
        ([[0], [1, 2]], T, BackendError, "`starts` must be an array that NumPy can read, got list"),
        (np.ma.masked_equal(np.arange(T), 3), T, BackendError, "`starts` must be an array without a mask of its own"),
        (0, [None] * T, OptionError, "`stops` must be whole numbers, one for each query, got object; as in"),
        (np.zeros(3, int), np.zeros(4, int), ShapeError, r"`stops` must broadcast with `starts`, of shape \(3,\), got"),
        (np.zeros((2, T), int), T, ShapeError, r"`starts` must broadcast to \(\*B, H, T\) = \(4, 70\), got shape \(2,"),
    ],
)
def test_bad_input_is_refused(starts: object, stops: object, error: type[CQSError], message: str) -> None:
    q = np.zeros((H, T, 4))
    with pytest.raises(error, match=message):
        cqs.attention(q, q, q, mask=Ranges(starts, stops))


@pytest.mark.lengthy
def test_planning_a_million_ranges_stays_within_the_budget() -> None:
    tokens = np.arange(1_000_000)
    mask, x = Ranges(tokens - 2, tokens + 1), np.broadcast_to(np.float32(1), (1, len(tokens), 2))
    with traced():
        plan = cqs.plan(x, x, x, mask=mask, memory="16 MiB")
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    assert plan.problem.n_pairs == 3 * len(tokens) - 3
    assert mask.reach(range(5, 20_000), range(len(tokens))) == (range(3, 20_000),)
