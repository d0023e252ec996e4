"""Under masks that scatter keys, tasks read little more than their heads see, and compute it in few kernel calls."""

from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from budgets import Call, measured
from hypothesis import given
from hypothesis import strategies as st
from test_disk_counters import CountingInput

import cqs
from cqs.errors import OptionError
from cqs.events import TaskRetried, TileDone
from cqs.masks import Blocks, Causal, KeyLengths, Mask, Ranges, Sinks, SlidingWindow
from cqs.masks.runs import at_most
from cqs.schedule import Grain, Group, Strip
from cqs.schedule.gathered_reads import GatheredReads
from cqs.schedule.gathering import n_steps, runs_of_a_step, steps_of
from cqs.schedule.traffic import counted_reads
from cqs.sources import ShapeInput
from cqs.testing import assert_exact

T, S = 48, 16384
SHAPES = (2, 4, T, 128), (2, 2, S, 128), (2, 2, S, 8)
CUTS = st.sets(st.integers(0, 3000), max_size=40).map(sorted)


def random_blocks(shape: tuple[int, ...], share: float, size: Any) -> Blocks:
    return Blocks(np.random.default_rng(0).random(shape) < share, size)


STARTS = np.random.default_rng(0).integers(0, S, T)
MASKS = {
    "pages": random_blocks((1, S // 4), 0.04, (T, 4)),
    "pages of each head": random_blocks((2, 4, 3, S // 16), 0.01, 16) & Causal(offset=S - 3000),
    "ranges": Ranges(STARTS, STARTS + 9),
    "sinks": SlidingWindow(100, offset=S - T) | Sinks(4),
    "lengths": KeyLengths([0, 5000]),
}


def staged(*shapes: tuple[int, ...]) -> list[Any]:
    return [ShapeInput(shape, is_staged=True) for shape in shapes]


@pytest.fixture(scope="module")
def qkv() -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    return [rng.standard_normal(shape, dtype=np.float32) for shape in SHAPES]


@given(CUTS, st.integers(1, 400), st.sampled_from([None, 0]))
def test_steps_have_each_key_once_and_keep_their_limits(cuts: list[int], keys: int, gap: int | None) -> None:
    strip = Strip(Group(0, 0, 1), tuple(Group(0, *ends) for ends in pairwise(cuts))[::2])
    grain = Grain(keys=keys, gap=gap)
    steps = list(steps_of(strip, grain))
    assert [j for step in steps for part in step for j in part.tokens] == [j for x in strip.keys for j in x.tokens]
    assert all(0 < sum(map(len, step)) <= keys and len(step) <= runs_of_a_step(grain) for step in steps)
    assert n_steps(strip, grain) == len(steps)


@given(CUTS, st.integers(1, 20), st.integers(1, 100))
def test_too_many_runs_skip_the_widest_gaps(cuts: list[int], n_runs: int, unit: int) -> None:
    parts = [range(*ends) for ends in pairwise(sorted({cut // unit for cut in cuts}))][::2]  # with equal gaps
    runs = at_most(n_runs, parts, most_gap=0)
    given_gaps, gaps = (sorted((b.start - a.stop for a, b in pairwise(x)), reverse=True) for x in (parts, runs))
    assert gaps == given_gaps[: n_runs - 1]
    assert {j for part in parts for j in part} <= {j for run in runs for j in run}


@pytest.mark.parametrize("kernel", ["numba", "numpy", "blockwise"])
@pytest.mark.parametrize("name", MASKS)
@pytest.mark.lengthy_in_part
def test_results_are_exact_and_reads_are_those_of_the_plan(name: str, kernel: str, qkv: list[np.ndarray]) -> None:
    inputs, scores = list(map(CountingInput, qkv)), {"mask": MASKS[name], "bias": cqs.scores.ALiBi(np.full(4, 1e-4))}
    options: dict[str, Any] = {"memory": "12 MiB", "kernel": kernel, "return_lse": True, **scores}
    plan, (out, lse) = cqs.plan(*inputs, **options), cqs.attention(*inputs, **options)
    assert plan.grain.gap == 64
    assert sum(sum(x.n_bytes) for x in inputs) == plan.traffic.read < sum(x.nbytes for x in qkv) / 3
    assert_exact(out, *qkv, lse=lse, **scores)


def test_short_runs_share_kernel_calls(qkv: list[np.ndarray]) -> None:
    inputs, events = list(map(CountingInput, qkv)), list[Any]()
    cqs.attention(*inputs, mask=MASKS["pages"], memory="64 MiB", on_event=events.append)
    assert len(inputs[1].reads) > 30 * sum(isinstance(event, TileDone) for event in events) > 0


def test_each_head_reads_its_own_pages() -> None:
    mask = random_blocks((8, 1, 16384), 0.02, (1, 64))
    plan = cqs.plan(*staged((8, 1, 128), *[(8, 1 << 20, 128)] * 2), mask=mask, memory="64 MiB")
    assert plan.traffic.read <= 1.05 * mask.layout.sum() * 64 * 1024


@pytest.mark.parametrize(("n_heads", "n_keys"), [(1, 2048), (32, S)])
def test_short_heads_are_not_asked_one_by_one(n_heads: int, n_keys: int) -> None:
    mask = random_blocks((64, n_heads, 1, n_keys // 64), 0.3, 64)
    inputs = staged((64, n_heads, 1, 128), *[(64, 1, n_keys, 128)] * 2)
    assert cqs.plan(*inputs, mask=mask, memory="64 MiB").grain.gap is None


def test_traffic_is_exact_if_the_last_block_has_fewer_heads() -> None:
    plan = cqs.plan(*staged((7, 2, 128), *[(7, S, 128)] * 2), mask=random_blocks((7, 1, 256), 0.1, 64), memory="9 MiB")
    plan = replace(plan, grain=replace(plan.grain, kv_heads=3))
    assert plan.n_different == 3
    assert plan.traffic.read == sum(read.n_bytes for read in plan.reads())


@pytest.mark.parametrize("memory", ["16 MiB", "256 MiB"])
def test_a_query_of_bigbird_is_in_few_calls_and_estimates_are_close(memory: str, tmp_path: Path) -> None:
    n = 1 << 18
    mask = Blocks(random_blocks((4096, 4096), 3 / 4096, 64).layout | np.eye(4096, dtype=bool), 64)
    plan = cqs.plan(*staged(*[(1, n, 64)] * 3), mask=mask, memory=memory, strategy="tiles", out=tmp_path / "out.npy")
    assert max(n_steps(task.strips[0], plan.grain) for task in plan.tasks()) <= 8
    counted = counted_reads(plan.tasks(), "tiles", plan.workers, plan.grain)
    estimated = GatheredReads(plan.problem, 128).of(plan.workers, plan.grain)
    assert estimated.keys == pytest.approx(counted.keys, rel=0.2)
    assert counted.keys <= 5 * n


def test_runs_of_a_task_do_not_share_chunks(qkv: list[np.ndarray]) -> None:
    zarr = pytest.importorskip("zarr")
    keys = [zarr.create_array({}, shape=shape, dtype="float32", chunks=(1, 1, 256, 8)) for shape in SHAPES[1:]]
    runs = cqs.plan(qkv[0], *keys, mask=MASKS["ranges"], memory="64 MiB").task(0).key_groups
    assert len(runs) > 5
    assert all((a.stop - 1) // 256 < b.start // 256 for a, b in pairwise(runs))


def test_a_step_is_divided_if_there_is_no_memory_for_one_of_its_runs(qkv: list[np.ndarray]) -> None:
    class Failing(CountingInput):
        def read(self, lead: Any, start: int, stop: int) -> np.ndarray:
            rows = super().read(lead, start, stop)
            if len(self.reads) == 5:
                raise MemoryError
            return rows

    (q, k, v), events = qkv, list[Any]()
    out = cqs.attention(q, Failing(k), v, mask=MASKS["pages"], memory="16 MiB", on_event=events.append)
    assert sum(isinstance(event, TaskRetried) for event in events) == 1
    assert_exact(out, *qkv, mask=MASKS["pages"])


@pytest.mark.parametrize("kernel", ["numba", "numpy"])
@pytest.mark.parametrize("mask", MASKS.values(), ids=MASKS)
def test_the_budget_holds(mask: Mask, kernel: str, tmp_path: Path) -> None:
    options = {"mask": mask, "memory": "8 MiB", "kernel": kernel}
    plan, peak = measured(Call(SHAPES, "float32", True, "file", options), tmp_path)
    assert plan.grain.gap is not None
    assert peak <= plan.projected_bytes <= 8 << 20


def test_a_job_that_gathers_keys_gives_the_same_bits_from_arrays(qkv: list[np.ndarray], tmp_path: Path) -> None:
    inputs, options = list(map(CountingInput, qkv)), dict[str, Any](mask=MASKS["pages of each head"], memory="12 MiB")
    cqs.work(*inputs, job=tmp_path / "begun", tasks=[0], **options)
    plan = cqs.plan(*qkv, job=tmp_path / "begun", **options)
    assert plan.grain.gap is not None
    assert len(plan) > 1
    resumed = cqs.attention(*qkv, job=tmp_path / "begun", **options)
    np.testing.assert_array_equal(resumed, cqs.attention(*inputs, job=tmp_path / "whole", **options))


def test_a_gap_is_kept_in_json_and_refused_without_streaming() -> None:
    plan = cqs.plan(*staged(*SHAPES), mask=MASKS["sinks"], memory="12 MiB")
    assert cqs.Plan.from_json(plan.to_json()).grain.gap == 64
    with pytest.raises(OptionError, match="`gap` must be None unless"):
        replace(plan, grain=Grain(gap=0))
