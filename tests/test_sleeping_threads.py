"""Threads sleep between calls without keeping buffers, are reused by later calls, and end after a failure."""

import gc
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from itertools import count
from typing import Any
from unittest.mock import Mock, patch

import numpy as np
import pytest
from engine_cases import BrokenError

import cqs
from cqs.backend import threads as pools
from cqs.backend.pool import Pool
from cqs.backend.threads import compute_threads
from cqs.engines import LocalEngine


@pytest.fixture(autouse=True)
def nobody_sleeps() -> Iterator[None]:
    """End all sleeping threads before and after each test."""
    end_all()
    yield
    end_all()


def end_all() -> None:
    while pools._resting:
        pools._resting.pop().shutdown()


def ours() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name.startswith("cqs-compute")}


def assert_all_end() -> None:
    until = time.perf_counter() + 60
    while ours() and time.perf_counter() < until:
        time.sleep(0.001)
    assert not ours()


def share(n_threads: int) -> None:
    """Keep several threads busy at the same time."""
    together = threading.Barrier(n_threads)
    with compute_threads() as own:
        own.share(range(n_threads), lambda *_: together.wait(60), n_threads)


@pytest.mark.parametrize("workers", [1, 7])
def test_the_next_call_finds_the_threads_of_the_last(workers: int) -> None:
    x = np.random.default_rng(0).standard_normal((4, 700, 64), dtype=np.float32)
    found = []
    for _ in range(3):
        cqs.attention(x, x, x, workers=workers, engine=LocalEngine(2))
        found.append(ours())
    assert found[0]
    assert found[0] == found[1] == found[2]
    assert not any(own._spare for own in pools._resting)  # no buffers are kept


def test_calls_for_other_numbers_of_threads_share_one_pool() -> None:
    for n in (2, 5, 3, 4, 2, 5):
        share(n)
    assert 4 <= len(ours()) <= 5


def test_threads_are_ended_if_anybody_failed_even_if_another_leaves_last() -> None:
    failed = threading.Event()

    def broken(*_: object) -> None:
        raise BrokenError

    def fail() -> None:
        with compute_threads() as own:
            own.share(range(3), broken, 3)

    def call() -> None:
        share(3)
        with pytest.raises(BrokenError):
            fail()
        failed.set()

    with compute_threads():
        other = threading.Thread(target=call)
        other.start()
        assert failed.wait(60)
        assert ours()
    other.join()
    assert_all_end()


def test_the_threads_of_a_pool_that_is_dropped_end() -> None:
    share(3)
    pools._resting.clear()
    assert_all_end()


def test_work_that_no_thread_can_take_is_not_kept() -> None:
    pool, work = Pool(), lambda: None
    pool.size, held = 1, weakref.ref(work)
    with patch.object(threading.Thread, "start", side_effect=RuntimeError), pytest.raises(RuntimeError):
        pool.submit(work)
    del work
    assert held() is None


def test_threads_that_a_callers_function_starts_are_no_daemons() -> None:
    pool, started = Pool(), list[threading.Thread]()
    pool.size = 1
    pool.submit(lambda: started.append(threading.Thread()))
    pool.shutdown()
    assert not started[0].daemon


def test_no_handler_of_signals_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("signal.signal", Mock(side_effect=AssertionError))  # that would remove handlers written in C
    share(3)


def times_out(n_chances: int) -> bool:
    """Raise an exception as a signal handler would, after so many chances while threads are started and woken."""
    chances, pool = count(), Pool()

    def profile(_: Any, event: str, __: object) -> None:
        if event in ("call", "c_return") and next(chances) == n_chances:
            raise TimeoutError

    pool.size = 2
    gc.disable()  # or else the exception might be raised in its callbacks
    try:
        sys.setprofile(profile)
        for _ in range(3):
            pool.submit(int)
        sys.setprofile(None)
    except TimeoutError:
        return True
    finally:
        sys.setprofile(None)
        gc.enable()
        pool.shutdown()
    return False


def test_a_time_limit_at_any_moment_leaves_no_thread_waiting() -> None:
    assert next(n for n in count() if not times_out(n)) > 20
    assert_all_end()


def test_python_waits_for_threads_that_still_compute() -> None:
    code = """
import time
from cqs.backend.pool import Pool
pool = Pool()
pool.size = 1
pool.submit(lambda: time.sleep(0.2) or print("done"))
"""
    assert subprocess.check_output([sys.executable, "-c", code], text=True, timeout=120) == "done\n"


@pytest.mark.parametrize("before", ["cqs.attention(x, x, x)", "no_call_before = True"])
def test_a_thread_that_outlives_the_main_one_can_still_call(before: str) -> None:
    code = f"""
import threading, time
import numpy as np
import cqs
x = np.ones((4, 700, 64), np.float32)
{before}
def late():
    threading.main_thread().join()
    for workers in (1, 7):
        print(cqs.attention(x, x, x, workers=workers).mean())
threading.Thread(target=late).start()
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout.split() == ["1.0", "1.0"], done.stderr
