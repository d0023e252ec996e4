"""Failures in a run are raised to the caller, and no threads or limits are left behind."""

import gc
import pickle
import threading
import time
import weakref
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from engine_cases import BrokenError, BrokenSource, ShuffledEngine, on_one_thread, output, planned, results_of

import cqs
from cqs.backend.threads import compute_threads
from cqs.engines import ExecutorEngine, LocalEngine
from cqs.errors import OptionError
from cqs.masks import Predicate
from cqs.worker import TaskResult

pytestmark = pytest.mark.usefixtures("nothing_is_left_behind")


def engines() -> dict[str, Any]:
    return {f"{n} threads": LocalEngine(n) for n in (1, 2, 3, 5)} | {"shuffled": ShuffledEngine(1)}


@pytest.mark.parametrize("engine", engines())
def test_an_error_in_a_task_is_raised_and_ends_every_thread(engine: str) -> None:
    before = set(threading.enumerate())
    with pytest.raises(BrokenError, match="group"):
        results_of(engines()[engine], source=BrokenSource)
    assert set(threading.enumerate()) <= before
    assert output("many small tasks", engines()[engine]) == on_one_thread("many small tasks")


def test_an_error_in_a_task_of_a_pool_is_raised_and_cancels_what_waits() -> None:
    with ThreadPoolExecutor(2) as pool:
        with pytest.raises(BrokenError, match="group"):
            results_of(ExecutorEngine(pool), source=BrokenSource)
        assert output("many small tasks", pool) == on_one_thread("many small tasks")


def test_an_error_in_another_process_is_raised(processes: ProcessPoolExecutor) -> None:
    with pytest.raises(BrokenError, match="group"):
        results_of(ExecutorEngine(processes), source=BrokenSource)
    assert output("many small tasks", processes) == on_one_thread("many small tasks")


def failing_share(n_threads: int, bad: int) -> int:
    """Share 300 items, one of which fails; return how many were done. The first two run at once, on two threads."""
    done: list[int] = []
    both = threading.Barrier(min(n_threads, 2))

    def work(item: int, space: object) -> None:
        if item < 2:
            both.wait()
        if item == bad:
            raise BrokenError(f"item {item}")
        time.sleep(0.001)
        done.append(item)

    with compute_threads() as threads:
        with pytest.raises(BrokenError, match=f"item {bad}"):
            threads.share(range(300), work, n_threads)
        n_done = len(done)
        threads.share(range(2, 20), work, n_threads)  # the threads still work
        assert set(range(2, 20)) <= set(done[n_done:])
    return n_done


@pytest.mark.parametrize("bad", [0, 1, 20, 299])
@pytest.mark.parametrize("n_threads", [1, 2, 5])
def test_an_error_in_a_piece_of_shared_work_is_raised(n_threads: int, bad: int) -> None:
    failing_share(n_threads, bad)


@pytest.mark.parametrize("n_threads", [1, 2, 5])
def test_an_error_in_a_piece_of_shared_work_ends_the_sharing_soon(n_threads: int) -> None:
    assert max(failing_share(n_threads, bad) for bad in (0, 1)) < 100


@pytest.mark.parametrize("n_results", [0, 1, 5])
@pytest.mark.parametrize("n_threads", [1, 2, 3])
def test_a_run_whose_results_are_refused_ends_its_threads(n_threads: int, n_results: int) -> None:
    before, taken = set(threading.enumerate()), []

    def accept(result: TaskResult) -> None:
        if len(taken) == n_results:
            raise BrokenError("enough")
        taken.append(result)

    with pytest.raises(BrokenError, match="enough"):
        LocalEngine(n_threads).run(*planned(), accept)
    assert len(taken) == n_results
    assert set(threading.enumerate()) <= before


@pytest.mark.parametrize("n_threads", [1, 2, 3])
def test_an_error_in_progress_is_raised_and_ends_every_thread(n_threads: int) -> None:
    def fail(done: int, total: int) -> None:
        raise BrokenError(f"{done} of {total}")

    before = set(threading.enumerate())
    with pytest.raises(BrokenError, match="1 of 31"):
        output("many small tasks", LocalEngine(n_threads), progress=fail)
    assert set(threading.enumerate()) <= before


def doubled(scores: Any, *_: Any) -> Any:
    return 2 * scores


def test_a_function_from_before_a_reload_is_called_so(processes: ProcessPoolExecutor, monkeypatch: Any) -> None:
    old, x = doubled, np.ones((2, 64, 8), np.float32)
    monkeypatch.setitem(globals(), "doubled", max)
    with pytest.raises(OptionError, match="if it was defined again or reloaded, give the new one"):
        cqs.attention(x, x, x, score_mod=old, engine=processes)


@pytest.mark.parametrize("option", ["score_mod", "mask"])
def test_a_function_that_cannot_be_pickled_is_refused(option: str, processes: ProcessPoolExecutor) -> None:
    def unnamed(*of: Any) -> Any:
        return of[0]

    options = {option: unnamed if option == "score_mod" else Predicate(lambda b, h, q_idx, k_idx: q_idx >= k_idx)}
    x = np.ones((2, 64, 8), np.float32)
    with pytest.raises(OptionError, match=r"`engine` must be able to pickle .* with `def`, at the top of a module"):
        cqs.attention(x, x, x, workers=3, engine=processes, **options)


def test_a_function_that_dask_cannot_pickle_is_refused_with_the_reason() -> None:
    class LikeDask(ThreadPoolExecutor):
        def submit(self, *call: Any) -> Any:
            reason = TypeError("cannot pickle '_thread.lock' object")
            raise TypeError("Could not serialize object of type LLGExpr", "LLGExpr(dsk={...})") from reason

    x = np.ones((2, 64, 8), np.float32)
    with LikeDask(1) as pool, pytest.raises(OptionError, match=r"`engine` must be able to pickle .*'_thread.lock'"):
        cqs.attention(x, x, x, workers=3, engine=pool)


class FailingDask:
    """Like Dask's executor, it keeps the errors of its tasks, and reads the names of their functions."""

    def __init__(self, error: Exception, **of_client: Any) -> None:
        self._client = SimpleNamespace(nthreads=lambda: {"tcp://one": 1}, **of_client)
        self.error, self.names = error, set[str]()

    def submit(self, function: Any, *args: Any) -> Future[Any]:
        self.names.add(function.__name__)
        future: Future[Any] = Future()
        future.set_exception(self.error)
        return future


def test_an_error_that_dask_keeps_does_not_keep_the_inputs() -> None:
    executor, x = FailingDask(ZeroDivisionError("mine")), np.ones((2, 64, 8), np.float32)
    with pytest.raises(ZeroDivisionError, match="mine"):
        cqs.attention(x, x, x, engine=executor)
    inputs = weakref.ref(x)
    del x
    gc.collect()
    assert inputs() is None
    assert executor.names == {"attention"}


class TwoWordsError(Exception):
    def __init__(self, first: str, second: str) -> None:
        super().__init__(f"{first} {second}")


class OneWordError(TwoWordsError):
    def __init__(self, word: str) -> None:
        super().__init__("bad", word)


@pytest.mark.parametrize("error", [TwoWordsError("bad", "luck"), OneWordError("luck")], ids=["two", "one"])
def test_an_error_of_dask_that_its_args_do_not_make_again_is_raised_as_it_is(error: Exception) -> None:
    with pytest.raises(type(error), match=r"^bad luck$"):
        cqs.attention(*np.ones((3, 2, 64, 8), np.float32), engine=FailingDask(error))


@pytest.mark.parametrize(
    ("engine", "message"),
    [
        (FailingDask(KeyError(), status="closed"), "open, blocking client of Dask, got a closed one"),
        (FailingDask(KeyError(), status="running", asynchronous=True), "got an asynchronous one"),
        (FailingDask(AttributeError("Can't get attribute 'f' on <module>")), "that the workers can import"),
        (SimpleNamespace(get_client=lambda: None), r"give its `get_client\(\)`"),
    ],
    ids=["closed", "asynchronous", "unknown function", "cluster"],
)
def test_mistakes_with_a_cluster_have_a_remedy(engine: Any, message: str) -> None:
    with pytest.raises(OptionError, match=message):
        cqs.attention(*np.ones((3, 2, 64, 8), np.float32), engine=engine)


def test_no_task_of_a_thread_pool_runs_after_its_call_has_failed() -> None:
    """It would read arrays that the caller may change, and a job would save the result."""
    x, both, n_running, blocks = np.ones((1, 40_000, 8), np.float32), threading.Barrier(2), [0], []

    def slow(scores: Any, b: int, h: int, q_idx: Any, k_idx: Any) -> Any:
        if threading.current_thread() is not threading.main_thread():
            blocks.append(scores.size)
            if len(blocks) <= 2:
                both.wait(100)
            if q_idx.max() < 20_000:  # in the first task
                raise BrokenError
            n_running[0] += 1
            time.sleep(0.1)
            n_running[0] -= 1
        return scores

    with ThreadPoolExecutor(2) as pool:
        with pytest.raises(BrokenError):
            cqs.attention(x, x, x, workers=2, strategy="ring", engine=pool, score_mod=slow)
        assert n_running == [0]
    assert sum(blocks) < 40_000**2 / 10  # the other task was stopped


def test_a_pool_of_threads_may_pickle_its_tasks() -> None:
    class Pickling(ThreadPoolExecutor):
        def submit(self, *call: Any) -> Any:
            return super().submit(*pickle.loads(pickle.dumps(call)))

    with Pickling(2) as pool:
        assert output("many small tasks", pool) == on_one_thread("many small tasks")
