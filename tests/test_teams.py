"""Machines with many CPUs: few tasks run at a time, and still every thread has work."""

import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from budgets import MIB, Call, measured
from hypothesis import given
from hypothesis import strategies as st

import cqs
import cqs.backward.heads
from cqs.backend.threads import Threads, compute_threads
from cqs.engines import ExecutorEngine, LocalEngine
from cqs.kernels import numpy_threads
from cqs.problem import AttentionProblem
from cqs.schedule import Plan, Scheduler, Setting, Task
from cqs.schedule.teams import stages
from cqs.scores import ALiBi
from cqs.worker import TaskResult

pytestmark = pytest.mark.usefixtures("nothing_is_left_behind")

SECONDS = 60  # after which a thread that waits for others gives up


def ones(*shape: int) -> np.ndarray:
    return np.broadcast_to(np.float32(1), (*shape, 64))


class PlannedError(Exception):
    """Ends a call, with its plan as argument."""


def plan_of(function: Any, *arrays: Any, threads: int, **options: Any) -> Plan:
    class Engine(LocalEngine):
        def run(self, plan: Plan, *_: Any) -> None:  # type: ignore[override]
            raise PlannedError(plan)

    with pytest.raises(PlannedError) as planned:
        function(*arrays, engine=Engine(threads), **options)
    return planned.value.args[0]


def backward_plan(H: int, G: int, N: int, threads: int, **options: Any) -> Plan:
    q, k = ones(H, N), ones(G, N)
    return plan_of(cqs.attention_backward, q, q, k, k, q, q[..., 0], threads=threads, check_weights=False, **options)


@given(st.integers(0, 500), st.integers(1, 200), st.integers(1, 200), st.integers(0, 9))
def test_stages_run_all_tasks_and_leave_few_threads_idle(n: int, threads: int, in_flight: int, parts: int) -> None:
    found = list(stages(n, threads, in_flight, parts))
    assert sum(stage.n_tasks for stage in found) == n
    for n_tasks, at_once in found:
        team = threads // at_once
        assert n_tasks % at_once == 0
        assert at_once <= in_flight
        assert at_once * team > 0.9 * threads or team >= parts > 0


@pytest.mark.parametrize("threads", [2, 7, 24, 64, 192])
@pytest.mark.parametrize("shape", [(8, 131_072), (1, 1 << 20), (8, 1 << 20)])
def test_a_long_call_holds_little_more_for_each_thread(shape: tuple[int, int], threads: int) -> None:
    x = ones(*shape)
    plan = cqs.plan(x, x, x, engine=LocalEngine(threads))
    assert plan.projected_bytes < 1.5 * x.size * 4 + threads * (48 << 20)


@pytest.mark.parametrize("threads", [2, 8, 32, 64])
def test_an_interruption_loses_a_small_part_of_a_long_job(threads: int, tmp_path: Any) -> None:
    x = ones(8, 1 << 20)
    plan = cqs.plan(x, x, x, engine=LocalEngine(threads), job=tmp_path / "job")
    assert plan.setting.in_flight <= len(plan) // 20


def test_small_tasks_have_a_thread_each() -> None:
    x = ones(8, 8192)
    assert cqs.plan(x, x, x, workers=57, engine=LocalEngine(8)).setting.in_flight == 8


def test_no_more_tasks_are_in_flight_than_there_are() -> None:
    x = ones(8, 8192)
    assert cqs.plan(x, x, x, workers=7, engine=LocalEngine(64)).setting.in_flight == 7


def test_tasks_of_a_team_and_their_threads_all_run_at_the_same_time() -> None:
    x, together = np.ones((1, 60, 4), np.float32), threading.Barrier(12, timeout=SECONDS)
    plan = cqs.plan(x, x, x, workers=3, kernel="numpy", engine=LocalEngine(12))

    class Meeting(cqs.Worker):
        def run(self, task: Task, threads: int = 1, feed: Any = None) -> Any:
            with compute_threads() as pool:
                pool.share(range(threads), lambda *_: together.wait(), threads)
            return super().run(task)

    results: list[Any] = []
    with compute_threads() as pool:
        pool.has_failed = True  # so that the run does not find threads of other tests
    LocalEngine(12).run(plan, Meeting.of(plan, cqs.ArraySource(x, x, x)), results.append)
    assert [result.task.index for result in results] == [0, 1, 2]


def test_the_last_tasks_run_side_by_side_if_threads_cannot_share_them() -> None:
    x, together = np.ones((1, 60, 4), np.float32), threading.Barrier(3, timeout=SECONDS)
    plan = cqs.plan(x, x, x, workers=7, kernel="blockwise", engine=LocalEngine(4))

    class Meeting(cqs.Worker):
        def run(self, task: Task, threads: int = 1, feed: Any = None) -> Any:
            if task.index >= 4:
                together.wait()
            return super().run(task)

    LocalEngine(4).run(plan, Meeting.of(plan, cqs.ArraySource(x, x, x)), lambda _: None)


@pytest.mark.parametrize("is_executor", [False, True])
def test_a_plan_for_one_team_runs_side_by_side_on_an_engine_with_room_for_more(is_executor: bool) -> None:
    x, together = ones(8, 65_536), threading.Barrier(2, timeout=SECONDS)
    plan = cqs.plan(x, x, x, workers=4, engine=LocalEngine(2))
    assert plan.setting.is_one_by_one

    class Meeting(cqs.Worker):
        def run(self, task: Task, threads: int = 1, feed: Any = None) -> Any:
            together.wait()
            return TaskResult(task, ())

    with ThreadPoolExecutor(2) as pool:
        engine = ExecutorEngine(pool, in_flight=2) if is_executor else LocalEngine(4)
        engine.run(plan, Meeting.of(plan, cqs.ArraySource(x, x, x)), lambda _: None)


@pytest.mark.parametrize("limit", [{"memory": 1 << 30}, {"is_staged": True}])
def test_a_larger_engine_runs_no_more_than_a_limited_plan_counts(limit: dict[str, Any]) -> None:
    x, lanes, teams = ones(1, 60), set[int](), set[int]()
    plan = cqs.plan(x, x, x, workers=8, engine=LocalEngine(2))
    plan = replace(plan, setting=replace(plan.setting, **limit))

    class Noting(cqs.Worker):
        def run(self, task: Task, threads: int = 1, feed: Any = None) -> Any:
            lanes.add(threading.get_ident())
            teams.add(threads)
            return TaskResult(task, ())

    LocalEngine(64).run(plan, Noting.of(plan, cqs.ArraySource(x, x, x)), lambda _: None)
    assert len(lanes) * max(teams) <= plan.setting.in_flight == 2


@pytest.mark.parametrize("in_flight", [2, 3, 6])
def test_teams_give_the_same_bits(in_flight: int) -> None:
    x = np.random.default_rng(0).standard_normal((8, 1600, 64), dtype=np.float32)
    plan = cqs.plan(x, x, x, workers=7, is_causal=True, engine=LocalEngine(6))
    plan = replace(plan, setting=replace(plan.setting, in_flight=in_flight))
    tiler = cqs.Tiler(plan, np.empty_like(x))
    LocalEngine(6).run(plan, cqs.Worker.of(plan, cqs.ArraySource(x, x, x)), tiler.add)
    assert np.array_equal(tiler.result().out, cqs.attention(x, x, x, workers=7, is_causal=True, engine=LocalEngine(1)))


@pytest.mark.parametrize("memory", [None, "2 GiB"])
@pytest.mark.parametrize("heads", [(1, 1), (8, 1), (32, 8)])
def test_gradients_of_few_heads_have_tasks_for_all_threads(heads: tuple[int, int], memory: str | None) -> None:
    pytest.importorskip("numba")
    plan = backward_plan(*heads, 32_768, threads=64, memory=memory)
    assert min(plan.setting.in_flight, len(plan)) * plan.setting.call_parts >= 64
    assert backward_plan(*heads, 32_768, threads=4).workers == 1


@pytest.mark.parametrize(("kernel", "least"), [("numba", 16), ("blockwise", 4)])
def test_a_budget_that_is_too_small_for_all_threads_keeps_many_busy(kernel: str, least: int) -> None:
    pytest.importorskip("numba")
    setting = backward_plan(1, 1, 32_768, threads=64, memory="150 MiB", kernel=kernel).setting
    assert min(setting.threads, setting.in_flight * setting.call_parts) >= least


@pytest.mark.parametrize(
    ("H", "G", "options"),
    [
        (1, 1, {}),
        (6, 3, {}),
        (8, 8, {}),
        (4, 1, {"bias": ALiBi([1, 2, 3, 4])}),
        (4, 2, {"bias": ALiBi([1, 2, 3, 4])}),
        (4, 2, {"kernel": "blockwise"}),
        (4, 4, {"bias": np.zeros((1, 1100), np.float32), "return_dbias": True}),
        (4, 2, {"bias": np.zeros((4, 1, 1100), np.float32), "return_dbias": True}),
    ],
)
def test_gradients_have_as_many_parts_as_planned(
    H: int, G: int, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    q, k, counts, share = ones(H, 1100), ones(G, 1100), list[int](), Threads.share

    def counting(self: Threads, items: Sequence[Any], work: Any, n_threads: int, most: int = 0) -> None:
        counts.append(min(len(items), n_threads))
        share(self, items, work, n_threads, most)

    planned = backward_plan(H, G, 1100, threads=16, workers=1, **options).setting.call_parts
    monkeypatch.setattr(Threads, "share", counting)
    cqs.attention_backward(q, q, k, k, q, q[..., 0] * 20, workers=1, engine=LocalEngine(16), **options)
    assert max(counts) == planned


def test_gradients_of_batch_entries_with_masks_of_their_own_are_computed_side_by_side(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    together, differentiate = threading.Barrier(6, timeout=SECONDS), cqs.backward.heads.differentiate

    def meeting(*args: Any, **options: Any) -> Any:
        together.wait()
        return differentiate(*args, **options)

    monkeypatch.setattr(cqs.backward.heads, "differentiate", meeting)
    x, options = ones(3, 2, 20), {"workers": 1, "kernel": "blockwise", "engine": LocalEngine(6)}
    cqs.attention_backward(x, x, x, x, x, 20 * x[..., 0], mask=cqs.masks.KeyLengths([5, 9, 20]), **options)


@pytest.mark.parametrize("memory", [None, "256 MiB"])
@pytest.mark.parametrize("threads", [8, 24, 64])
def test_calls_for_files_have_blocks_for_all_threads(threads: int, memory: str | None) -> None:
    pytest.importorskip("numba")
    from cqs.kernels.numba.kernel import _Call

    x = ones(1, 1 << 20)
    setting = Setting("numba", threads, in_flight=1, is_staged=True, output="written", keeps_lse=False)
    plan = Scheduler(memory=memory, setting=setting).plan(AttentionProblem.of(x, x, x))
    keys = cqs.kernels.KeyChunk(*[ones(1, plan.sizes.call_keys)] * 2)
    n_blocks = len(_Call.of(ones(1, plan.sizes.call_rows), [keys], 1.0, None, plan.grain.block_bytes).cut.blocks)
    assert n_blocks > 0.85 * threads * -(-n_blocks // threads)


@pytest.mark.parametrize("workers", [None, 1, 31])
def test_bits_of_short_calls_and_of_given_workers_do_not_depend_on_threads(workers: int | None) -> None:
    x = ones(1, 1 << 20 if workers else 1 << 15)
    settings = (Setting("numba", threads, in_flight=1, is_staged=True) for threads in (2, 24, 64))
    assert len({Scheduler(workers, setting=s).plan(AttentionProblem.of(x, x, x)).cut for s in settings}) == 1


def test_no_queries_need_no_blocks() -> None:
    k = ones(8, 1 << 16)
    assert cqs.plan(ones(8, 0), k, k, workers=2, memory="1 GiB", engine=LocalEngine(8)).workers == 2


@pytest.mark.parametrize("kernel", ["auto", "numpy"])
def test_the_longest_blocks_of_a_causal_call_come_first(kernel: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else other threads would wait for them at the end. The rows need several tables of the compiled kernel."""
    x = np.ones((1, 9000, 1), np.float32)
    plan, begun = cqs.plan(x, x, x, is_causal=True, kernel=kernel, workers=1), list[int]()
    monkeypatch.setattr(numpy_threads.Call, "run", lambda _, unit, *__: begun.append(unit.blocks[0].start))
    monkeypatch.setattr(
        "cqs.kernels.numba.kernel._Call._attend",
        lambda _, round_, *__: begun.extend(round_.table.blocks[round_.items[:, 4], 0].tolist()),
    )
    cqs.Worker.of(plan, cqs.ArraySource(x, x, x)).run(plan.task(0))
    assert len(begun) > 8
    assert begun[0] > 8000  # blocks differ a little in height, so the order is not strict
    assert begun[-1] == 0


@pytest.mark.parametrize("kernel", ["auto", "numpy"])
def test_threads_share_the_lists_of_many_heads(kernel: str, tmp_path: Path) -> None:
    def projected(threads: int) -> int:
        return cqs.plan(*[(100_000, 8, 16, 16)] * 3, kernel=kernel, engine=LocalEngine(threads)).projected_bytes

    assert projected(64) - projected(1) < 63 * 16 * MIB
    call = Call(((20_000, 8, 4, 4),) * 3, "float32", False, "given", {"kernel": kernel, "engine": LocalEngine(16)})
    cqs.attention(*np.ones((3, 1, 9, 4), np.float32))  # loads code
    plan, peak = measured(call, tmp_path)
    assert peak <= plan.projected_bytes
