"""Tasks whose keys are streamed: which rows they compute, and how plans share a small budget."""

from dataclasses import replace

import numpy as np
import pytest
from budgets import masks
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.events import TileDone
from cqs.kernels import KERNELS
from cqs.masks import Mask, Ranges, SlidingWindow
from cqs.schedule import Grain, Setting
from cqs.testing import assert_exact

T = 1500
Q, K, V = np.random.default_rng(0).standard_normal((3, 1, T, 8), dtype=np.float32)


def streamed(mask: Mask | None, rows: int, keys: int, kernel: str = "numba") -> cqs.Plan:
    plan = cqs.plan(Q, K, V, mask=mask, workers=1, strategy="tiles", kernel=kernel, return_lse=True)
    return replace(plan, grain=Grain(None, 1, rows, keys))


@given(masks(T), st.integers(200, T), st.integers(100, T), st.sampled_from(["numba", "numpy"]))
def test_results_are_exact_and_all_pairs_are_reported(mask: Mask | None, rows: int, keys: int, kernel: str) -> None:
    plan, events = streamed(mask, rows, keys, kernel), []
    tiler, task = cqs.Tiler(plan, np.empty_like(V)), plan.task(0)
    tiler.add(cqs.Worker.of(plan, cqs.ArraySource(Q, K, V), emit=events.append).run(task))
    assert_exact(tiler.result().out, Q, K, V, mask=mask, lse=tiler.result().lse)
    done = sum(event.n_rows * event.n_columns for event in events if isinstance(event, TileDone))
    assert done == sum(len(tile.query) * len(tile.key) for tile in task.tiles)


def test_rows_far_from_a_window_are_left_out_of_calls() -> None:
    plan, heights = streamed(SlidingWindow(10), rows=T, keys=250), []

    def attend(q: np.ndarray, *arguments: object, **options: object) -> cqs.Partial:
        heights.append(q.shape[-2])
        return KERNELS["numpy"].attend(q, *arguments, **options)

    cqs.Worker(plan.problem, cqs.ArraySource(Q, K, V), attend, grain=plan.grain).run(plan.task(0))
    assert len(heights) == 6
    assert set(heights) <= {256, 512, 768}  # up to 260 rows see each part


@pytest.mark.parametrize("row", [0, 255, 256, 511, 512, 1279, 1280, T - 1])
def test_the_only_row_that_sees_keys_is_not_left_out(row: int) -> None:
    mask = Ranges(0, np.where(np.arange(T) == row, 20, 0))
    plan = streamed(mask, rows=T, keys=10, kernel="numpy")
    (partial,) = cqs.Worker.of(plan, cqs.ArraySource(Q, K, V)).run(plan.task(0)).partials
    assert_exact(partial.out, Q, K, V, mask=mask)


def test_a_small_budget_is_not_all_spent_on_blocks_of_scores() -> None:
    """Then few queries would fit, and chunks be decompressed again for each few."""
    N = 40_000
    problem = cqs.plan(*[(1, N, 64)] * 3, is_causal=True).problem
    on_disk = Setting("numba", threads=2, in_flight=1, is_staged=True, output="written", keeps_lse=False)
    on_disk = replace(on_disk, query_chunk=(1, 2048), key_chunk=(1, 2048), read_bytes=2 << 20)
    plan = cqs.Scheduler(memory="16 MiB", setting=on_disk).plan(problem)
    assert plan.traffic.read <= 6 * problem.input_bytes(N, N)
