"""Masks under which a query sees a few spans of keys, such as sinks and a window, are analysed for all rows at once."""

from itertools import pairwise
from operator import and_, invert, or_
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from budgets import Call, measured
from hypothesis import example, given
from hypothesis import strategies as st

import cqs
from cqs.engines import LocalEngine
from cqs.kernels import Region
from cqs.kernels.numba.steps import tables_of_steps
from cqs.kernels.numba.tables import BOUNDED, Tables
from cqs.masks import Blocks, Causal, Documents, Mask, PrefixLM, Ranges, Sinks, SlidingWindow
from cqs.testing import assert_exact, assert_exact_gradients

N = 200
STREAMING = SlidingWindow(20) | Sinks(3)

windows = st.builds(SlidingWindow, st.integers(0, 30), st.integers(0, 9), st.integers(-60, 60))
simple = windows | st.sampled_from([Causal(), Sinks(3), Sinks(40), PrefixLM(50), Documents([90, 30, 80])])
parts = simple | simple.map(invert) | st.builds(and_, simple, simple) | st.builds(or_, simple, simple)
rules = st.builds(or_, windows, parts) | st.builds(and_, windows.map(invert), parts)


def sparse(n: int, size: tuple[int, int], share: float = 0.1) -> Blocks:
    return Blocks(np.random.default_rng(0).random([-(-n // side) for side in size]) < share, size)


@pytest.mark.parametrize("period", [1, 2])
def test_the_gap_between_the_sinks_of_some_rows_and_the_windows_of_others_is_not_computed(period: int) -> None:
    n = 6400
    rule = Ranges(0, 4 * (np.arange(n) % period == 0)) | SlidingWindow(9)
    for mask in (rule, sparse(n, (64, 64), 0.02) | rule):
        (table,) = tables_of_steps(Region.whole(n, n, mask), [n], [range(n - 64, n)], 10**6, 1 << 15)
        assert table.n_keys[0] < n / 10


def test_a_wide_gap_within_a_layer_is_not_computed() -> None:
    n = 6400
    starts = 6000 * (np.arange(n) % 2)
    region = Region.whole(n, n, Ranges(starts, starts + 4) | SlidingWindow(9))
    assert tables_of_steps(region, [n], [range(n - 64, n)], 10**6, 1 << 15) is None


def test_many_narrow_gaps_are_computed() -> None:
    """To ask the mask about each run of keys took eight times as long as attention without a mask."""
    n = 6400
    starts = np.random.default_rng(0).integers(0, n, n)
    region = Region.whole(n, n, Ranges(starts, starts + 8) | SlidingWindow(9))
    assert tables_of_steps(region, [n], [range(n - 64, n)], 10**6, 1 << 15) is not None


def times_computed(region: Region, table: Tables) -> np.ndarray:
    """Return how often a table shows each pair of query and key."""
    n_tokens = max(N, region.key_hull.stop)
    times, keys = np.zeros((n_tokens, n_tokens), np.int8), np.arange(n_tokens)
    for top, bottom, first_piece, end in table.blocks.tolist():
        for chunk, first, n, kind, at, _ in table.pieces[first_piece:end].tolist():
            bounds = table.bounds[at : at + 2 * (bottom - top)] if kind == BOUNDED else np.array([0, n])
            start, stop = bounds.reshape(2, -1, 1) + region.keys[chunk][first]
            times[region.query_tokens[top:bottom]] += (start <= keys) & (keys < stop)
    return times


@given(rule=rules, join=st.sampled_from([and_, or_, lambda _, rule: rule]), height=st.sampled_from([1, 7, 64]))
@example(rule=STREAMING | Ranges(0, N * (np.arange(N) % 50 == 0)), join=or_, height=7)  # with global queries
def test_tables_show_each_visible_pair_of_the_task_once(rule: Mask, join: Any, height: int) -> None:
    mask = join(sparse(N, (height, 11), 0.4), rule).bind((), 1, N, N)
    region = Region((range(90), range(90, N)), (range(50), range(70, N)), mask, frozenset({(0, 1)}))
    blocks = [range(*ends) for ends in pairwise(sorted({*range(0, N, height), 90, N}))]
    tables = tables_of_steps(region, [50, 130], blocks, 10**6, 1 << 15)
    assert tables is not None
    expected = mask.block(range(N), range(N)).astype(int)
    expected[:, 50:70] = expected[:90, 70:] = 0
    np.testing.assert_array_equal(sum(times_computed(region, table) for table in tables), expected)


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("size", [None, (16, 16), (4, 64)], ids=str)
@pytest.mark.lengthy_in_part
def test_results_are_exact_for_any_threads_without_asking_block_by_block(
    size: tuple[int, int] | None, workers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("cqs.kernels.numba.seen.BlockTables._one_by_one")
    rng, n, results = np.random.default_rng(0), 700, []
    q, dout, k, v = (rng.standard_normal((heads, n, 32), dtype=np.float32) for heads in (4, 4, 2, 2))
    mask = STREAMING if size is None else (sparse(n, size) | STREAMING) & Causal()
    for threads in (1, 3):
        how: dict[str, Any] = {"mask": mask, "workers": workers, "engine": LocalEngine(threads), "kernel": "numba"}
        out, lse = cqs.attention(q, k, v, return_lse=True, **how)
        results.append((out, *cqs.attention_backward(dout, q, k, v, out, lse, **how)))
    assert all(map(np.array_equal, *results, strict=True))
    assert_exact(out, q, k, v, mask=mask, lse=lse)
    assert_exact_gradients(results[0][1:], dout, q, k, v, mask=mask)


@pytest.mark.lengthy
@pytest.mark.parametrize("options", [{"memory": "6 MiB"}, {"memory": "16 MiB", "workers": 7, "strategy": "cqs"}])
def test_a_budget_holds_with_the_most_spans_in_both_cases(options: dict[str, Any], tmp_path: Path) -> None:
    n, rule = 4096, STREAMING | SlidingWindow(9, 0, -100) | SlidingWindow(9, 0, 100)
    for mask in (rule, sparse(n, (16, 16), 0.5) | rule, sparse(n, (16, 16), 0.5) & rule):
        plan, peak = measured(Call(((1, n, 8),) * 3, "float32", False, "file", {"mask": mask, **options}), tmp_path)
        assert peak <= plan.projected_bytes


def test_gradients_of_single_rows_share_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    x, mask, calls = np.ones((1, 4096, 64), np.float32), sparse(4096, (1, 64), 0.02), []
    out, lse = cqs.attention(x, x, x, mask=mask, return_lse=True)
    monkeypatch.setattr("cqs.kernels.numba.seen.tables_of_steps", lambda *a: calls.append(1) or tables_of_steps(*a))
    cqs.attention_backward(x, x, x, x, out, lse, mask=mask, workers=1, kernel="numba")
    assert 0 < len(calls) < 50


def test_a_tile_is_counted_once_however_many_runs_of_keys_it_has(monkeypatch: pytest.MonkeyPatch) -> None:
    plan, counted, count = cqs.plan(*[(1, 7000, 8)] * 3, mask=sparse(7000, (1000, 10)), workers=7), [], Blocks.count
    monkeypatch.setattr(Blocks, "count", lambda self, *tile: counted.append(tile) or count(self, *tile))
    plan.task(0)
    assert 7 * 7 <= len(counted) < 2 * 7 * 7
