"""Threads without a task help the tasks that still run, and no more threads compute than the engine has."""

import gc
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.backend.lending import Lender
from cqs.backend.threads import Threads, borrowing_from, compute_threads, most_borrowed
from cqs.engines import LocalEngine
from cqs.schedule import Task
from cqs.worker import TaskResult

pytestmark = pytest.mark.usefixtures("nothing_is_left_behind")

SECONDS = 60  # after which a thread that waits for others gives up


def run_tasks(compute: Callable[[int, int], None], n_tasks: int, n_teams: int, team: int) -> None:
    """Let an engine call `compute(index, threads)` for each task."""
    x, engine = np.ones((1, 60, 4), np.float32), LocalEngine(n_teams * team)
    plan = cqs.plan(x, x, x, workers=n_tasks, kernel="numpy", engine=engine)
    plan = replace(plan, setting=replace(plan.setting, in_flight=n_teams))

    class Computing(cqs.Worker):
        def run(self, task: Task, threads: int = 1, feed: Any = None) -> Any:
            compute(task.index, threads)
            return TaskResult(task, ())

    engine.run(plan, Computing.of(plan, cqs.ArraySource(x, x, x)), lambda _: None)


def share(n_items: int, work: Callable[[], object], threads: int) -> None:
    """Share work as a kernel does."""
    with compute_threads() as pool:
        pool.share(range(n_items), lambda *_: work(), threads, threads + most_borrowed())


@pytest.mark.parametrize(("n_teams", "team"), [(2, 1), (4, 1), (2, 3)])
@pytest.mark.parametrize("from_last", [0, 1])
def test_all_threads_help_a_task_that_cannot_finish_without_them(n_teams: int, team: int, from_last: int) -> None:
    n_tasks, together = 3 * n_teams, threading.Barrier(n_teams * team, timeout=SECONDS)

    def compute(index: int, threads: int) -> None:
        if index == n_tasks - 1 - from_last:
            share(together.parties, together.wait, threads)

    run_tasks(compute, n_tasks, n_teams, team)


@pytest.mark.parametrize(("n_tasks", "n_teams", "team"), [(2, 2, 1), (7, 3, 1), (6, 3, 2), (13, 6, 1)])
def test_no_more_threads_compute_than_the_engine_has(n_tasks: int, n_teams: int, team: int) -> None:
    computing, counts, done = set[int](), list[int](), list[int]()

    def work(index: int) -> None:
        computing.add(threading.get_ident())
        counts.append(len(computing))
        time.sleep(0.001 * (1 + index % 3) ** 2)
        computing.remove(threading.get_ident())
        done.append(index)

    def compute(index: int, threads: int) -> None:
        for _ in range(3):  # lent threads come back between calls
            share(6, lambda: work(index), threads)

    with compute_threads() as pool:
        pool.reserve(40)  # so the size of the pool is no limit
        run_tasks(compute, n_tasks, n_teams, team)
    assert max(counts) <= n_teams * team
    assert sorted(done) == sorted(list(range(n_tasks)) * 18)


@pytest.mark.parametrize("kernel", ["numba", "numpy"])
@pytest.mark.parametrize("is_causal", [False, True])
def test_kernels_borrow_threads_and_give_the_same_bits(
    kernel: str, is_causal: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip(kernel)
    x = np.random.default_rng(0).standard_normal((4, 900, 32), dtype=np.float32)
    options: dict[str, Any] = {"workers": 2, "is_causal": is_causal, "kernel": kernel}

    def results(threads: int) -> list[bytes]:
        out, lse = cqs.attention(x, x, x, return_lse=True, engine=LocalEngine(threads), **options)
        counts.append(len(requests))
        gradients = cqs.attention_backward(
            x, x, x, x, out, lse, workers=2, is_causal=is_causal, engine=LocalEngine(threads)
        )
        return [array.tobytes() for array in (out, lse, *gradients)]

    def at_once(self: Lender, key: object, work: Callable[[], None]) -> None:
        requests.append(key)
        self.lend(1)
        request(self, key, work)

    request, requests, counts = Lender.request, list[object](), list[int]()
    monkeypatch.setattr(Lender, "request", at_once)
    assert results(1) == results(2)
    assert counts == [0, 2]
    assert len(requests) > 2 or kernel == "numpy"


@pytest.mark.parametrize("options", [{}, {"workers": 1}, {"workers": 3}], ids=str)
def test_a_call_inside_a_task_borrows_no_threads_of_the_outer_call(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    x, requests, outer = np.ones((4, 500, 64), np.float32), list[Lender](), Lender(print, most_borrowed=3)
    monkeypatch.setattr(Lender, "request", lambda self, *_: requests.append(self))
    monkeypatch.setattr("cqs.shortcut.usual_threads", lambda _: 1)
    with borrowing_from(outer):
        cqs.attention(x, x, x, **options)
    assert outer not in requests


def test_an_error_of_a_lent_thread_is_raised() -> None:
    together = threading.Barrier(2, timeout=SECONDS)

    def compute(index: int, threads: int) -> None:
        own = threading.get_ident()

        def work() -> None:
            together.wait()
            if threading.get_ident() != own:
                raise ZeroDivisionError

        if index == 1:
            share(2, work, threads)

    with pytest.raises(ZeroDivisionError):
        run_tasks(compute, 2, 2, 1)


def test_requests_end_with_their_call() -> None:
    started, array = list[object](), np.zeros(1)
    lender, is_alive = Lender(started.append, most_borrowed=3), weakref.ref(array)
    with borrowing_from(lender):
        share(4, array.sum, 1)
    del array
    gc.collect()
    lender.lend(3)
    assert (started, is_alive()) == ([], None)


def test_work_is_done_if_no_thread_can_be_started() -> None:
    def refuse(_: object) -> None:
        raise RuntimeError("can't start new thread")

    lender, done = Lender(refuse, most_borrowed=3), list[int]()
    lender.lend(3)
    with borrowing_from(lender):
        Threads().share(range(5), lambda item, _: done.append(item), 1, most=4)
    assert done == list(range(5))
    assert most_borrowed() == 0


@pytest.mark.parametrize(("n_calls", "threads"), [(2, 2), (3, 4)])
def test_calls_at_the_same_time_each_get_their_threads(
    n_calls: int, threads: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cqs.backend.threads.available_cpus", lambda wanted: min(wanted, n_calls * threads))
    pool, together = Threads(), threading.Barrier(n_calls * threads, timeout=SECONDS)
    with ThreadPoolExecutor(n_calls) as callers:
        calls = [
            callers.submit(pool.share, range(threads), lambda *_: together.wait(), threads) for _ in range(n_calls)
        ]
    pool.shutdown()
    assert [call.exception() for call in calls] == [None] * n_calls
