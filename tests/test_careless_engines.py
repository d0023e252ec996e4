"""Engines that retry, duplicate, split or outlive a call get an error or the right output, but never a wrong one."""

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from job_cases import Arrays

import cqs
from cqs.engines import Accept
from cqs.errors import CQSError, OptionError, TileError
from cqs.events import Event
from cqs.partial import RowRuns
from cqs.schedule import Plan
from cqs.sources import ArraySource
from cqs.testing import assert_exact
from cqs.tiler import Tiler
from cqs.worker import TaskResult, Worker

Q, K, V = np.random.default_rng(0).standard_normal((3, 2, 400, 8), dtype=np.float32)


@dataclass
class Engine:
    """An engine that calls a function for each task."""

    each: Callable[[Plan, Worker, Accept, int], None]

    def run(self, plan: Plan, worker: Worker, accept: Accept, tasks: Sequence[int] | None = None) -> None:
        for i in range(len(plan)) if tasks is None else tasks:
            self.each(plan, worker, accept, i)


def plainly(plan: Plan, worker: Worker, accept: Accept, i: int) -> None:
    accept(worker.run(plan.task(i)))


def retrying(plan: Plan, worker: Worker, accept: Accept, i: int) -> None:
    result = worker.run(plan.task(i))
    for _ in range(2):
        with suppress(ConnectionError, CQSError):
            accept(result)
            return


@pytest.mark.parametrize("failing", [0, 5, 12])
def test_a_result_whose_merge_failed_is_not_merged_again(failing: int) -> None:
    def listen(event: Event) -> None:
        if event.kind == "ResultMerged" and event.task == failing:
            raise ConnectionError("the listener is gone")

    with pytest.raises(TileError, match=rf"merging task {failing} failed \(ConnectionError.*, so the output"):
        cqs.attention(Q, K, V, workers=13, engine=Engine(retrying), on_event=listen)


def test_the_same_result_from_four_threads_at_once_is_merged_once() -> None:
    with ThreadPoolExecutor(4) as pool:

        def twice(plan: Plan, worker: Worker, accept: Accept, i: int) -> None:
            result, gate = worker.run(plan.task(i)), threading.Barrier(4, timeout=60)

            def give() -> None:
                gate.wait()
                with suppress(TileError):
                    accept(result)

            for future in [pool.submit(give) for _ in range(4)]:
                future.result()

        out = cqs.attention(Q, K, V, workers=31, engine=Engine(twice))
    assert np.array_equal(out, cqs.attention(Q, K, V, workers=31))


def test_a_result_that_comes_after_its_call_has_failed_changes_nothing() -> None:
    late: list[tuple[Accept, TaskResult]] = []

    def timing_out(plan: Plan, worker: Worker, accept: Accept, i: int) -> None:
        late.append((accept, worker.run(plan.task(i))))
        if i == 12:
            raise TimeoutError

    out = np.empty_like(Q)
    with pytest.raises(TimeoutError):
        cqs.attention(Q, K, V, workers=13, engine=Engine(timing_out), out=out)
    expected = cqs.attention(Q, K, V, workers=13, out=out).copy()
    for accept, result in late:
        with pytest.raises(TileError, match="no result is accepted any more: the call has ended; start another call"):
            accept(result)
    assert np.array_equal(out, expected)


def test_a_result_that_is_still_merged_when_the_engine_returns_is_not_lost(tmp_path: Path) -> None:
    threads, merging = [], threading.Event()

    def listen(event: Event) -> None:
        if event.kind == "ResultMerged" and event.task == 12:
            merging.set()
            time.sleep(0.2)

    def leaving(plan: Plan, worker: Worker, accept: Accept, i: int) -> None:
        if i < 12:
            accept(worker.run(plan.task(i)))
            return
        threads.append(threading.Thread(target=accept, args=[worker.run(plan.task(i))]))
        threads[0].start()
        merging.wait(60)

    out = cqs.attention(Q, K, V, workers=13, engine=Engine(leaving), on_event=listen, out=tmp_path / "out.npy")
    assert np.array_equal(out, cqs.attention(Q, K, V, workers=13))
    threads[0].join()


def test_results_may_be_read_only() -> None:
    def sent(plan: Plan, worker: Worker, accept: Accept, i: int) -> None:
        result = worker.run(plan.task(i))
        for partial in result.partials:
            for array in (partial.out, partial.lse, partial.rest):
                array.flags.writeable = False
        accept(result)

    sinks = np.array([0.5, 1], np.float32)
    for workers in (1, 13):
        out = cqs.attention(Q, K, V, workers=workers, engine=Engine(sent), sink_logits=sinks)
        assert_exact(out, Q, K, V, sink_logits=sinks)


def split(plan: Plan, worker: Worker, accept: Accept, i: int) -> None:
    task = plan.task(i)
    accept(worker.join(task, [worker.run(part) for part in cqs.divide(task)]))


def of_another_plan(plan: Plan, worker: Worker, accept: Accept, i: int) -> None:
    with suppress(TileError):
        accept(worker.run(replace(plan, base=(0, 1, 5, 11)).task(i)))


@pytest.mark.parametrize("each", [split, of_another_plan])
def test_a_job_keeps_only_results_of_its_own_tasks(each: Any, tmp_path: Path) -> None:
    expected = cqs.attention(Q, K, V, workers=13)
    with suppress(TileError):
        np.testing.assert_allclose(
            cqs.attention(Q, K, V, workers=13, job=tmp_path / "job", engine=Engine(each)), expected, atol=1e-5
        )
    assert np.array_equal(cqs.attention(Q, K, V, workers=13, job=tmp_path / "job", engine=Engine(plainly)), expected)


@pytest.mark.parametrize("options", [{}, {"job": "job"}], ids=str)
def test_what_is_no_task_or_no_result_is_refused(
    options: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for each, error, message in (
        (lambda plan, worker, accept, i: accept(None), TileError, "`result` must be a `TaskResult`, got NoneType"),
        (lambda plan, worker, accept, i: worker.run(i), OptionError, "`task` must be a `Task`, got int"),
    ):
        with pytest.raises(error, match=message):
            cqs.attention(Q, K, V, workers=13, engine=Engine(each), **options)


def test_closing_waits_for_a_merge_in_another_thread(qkv: Arrays) -> None:
    plan, waited = cqs.plan(*qkv, workers=1), []

    def meanwhile(event: object) -> None:
        if isinstance(event, cqs.events.ResultMerged) and event.task == len(plan) - 1:
            other.start()
            other.join(0.1)
            waited.append(other.is_alive())

    tiler = Tiler(plan, np.empty(plan.problem.out_shape, np.float32), emit=meanwhile)
    other = threading.Thread(target=tiler.close)
    for task in plan.tasks():
        tiler.add(Worker.of(plan, ArraySource(*qkv)).run(task))
    other.join()
    assert waited == [True]


def test_a_result_whose_rows_are_cut_at_other_places_is_refused(qkv: Arrays) -> None:
    plan = cqs.plan(*qkv, workers=7)
    result = Worker.of(plan, ArraySource(*qkv)).run(plan.task(0))
    first, second, *others = result.partials.runs
    moved = RowRuns(result.partials.whole, (first[:1], range(1, second.stop), *others))
    with pytest.raises(TileError, match="must have an output of shape"):
        Tiler(plan, np.empty(plan.problem.out_shape, np.float32)).add(replace(result, partials=moved))
