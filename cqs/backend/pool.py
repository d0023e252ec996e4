"""A pool of threads that always wakes the first one that is idle.

Those of a `ThreadPoolExecutor` take turns. But glibc keeps freed memory for the thread that allocated it, so calls on 4
of 64 threads would end up holding buffers for all 64. And its `submit` takes locks that are written in Python, which
stay held if a signal handler raises an exception, as that of Ctrl-C or of a time limit does.
"""

import _thread
import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from cqs.locks import new_lock

__all__ = ["Pool", "map_in_threads"]

_NAME = "cqs-compute"
_LONGEST_START = 1.0  # seconds that an interrupt waits for a thread, which may never start

Work = Callable[[], object]


class _Sleeper(NamedTuple):
    thread: threading.Thread
    bell: threading.Lock  # which the thread waits for

    def wake(self) -> None:
        with suppress(RuntimeError):  # it has been woken already
            self.bell.release()


class Pool:
    """Threads that are started when first needed. Only the first `size` are woken; that may be changed any time."""

    def __init__(self) -> None:
        self.size = 0
        self._lock = new_lock()
        self._sleepers: list[_Sleeper] = []
        self._are_busy = [False]  # with an entry for the next new thread
        self._waiting: deque[Work] = deque()
        self._is_dismissed = False

    def submit(self, work: Work) -> None:
        """Run some work, which must not raise, as soon as a thread is idle.

        Raises
        ------
        RuntimeError
            After `shutdown`, or if no thread can be started. In that case, another one may still run the work.
        """
        with self._lock:
            if self._is_dismissed:
                raise RuntimeError("the threads have ended")
            self._waiting.append(work)
            if (n := self._are_busy.index(False)) >= self.size:
                return
            if n == len(self._sleepers):
                self._add_thread(n)
            self._sleepers[n].wake()
            self._are_busy[n] = True

    def dismiss(self) -> None:
        """Let the threads end when all work is done. This never waits, so nobody may `submit` meanwhile."""
        self._is_dismissed = True
        for sleeper in self._sleepers:
            sleeper.wake()
        _pools.discard(self)

    def shutdown(self) -> None:
        """Wait for all work, and end the threads."""
        with self._lock:
            self.dismiss()
        for sleeper in self._sleepers:
            if sleeper.thread.is_alive():  # else its start was interrupted
                sleeper.thread.join()

    def _add_thread(self, n: int) -> None:
        """Start a thread. It is noted first, so that it can be dismissed if this is interrupted."""
        _pools.add(self)
        bell = _held_lock()
        thread = threading.Thread(target=self._serve, args=(n, bell), name=f"{_NAME}_{n}")
        self._are_busy.append(False)
        self._sleepers.append(_Sleeper(thread, bell))
        if _is_exiting or not _started(thread):
            del self._sleepers[n], self._are_busy[-1]
            if not self._sleepers:  # nobody would take the work, or free what it refers to
                self._waiting.clear()
            raise RuntimeError("no thread can be started")

    def _serve(self, n: int, bell: threading.Lock) -> None:
        is_last = False
        while not is_last:
            bell.acquire()
            is_last = self._is_dismissed
            while (work := self._next(n)) is not None:
                work()

    def _next(self, n: int) -> Work | None:
        with self._lock:
            self._are_busy[n] = bool(self._waiting)
            return self._waiting.popleft() if self._waiting else None


def map_in_threads[Item, Result](
    function: Callable[[Item], Result], items: Sequence[Item], n_threads: int = 1
) -> list[Result]:
    """Return the function's result for each item, computed in new threads; in this one only if none can be started.

    After an error or Ctrl-C, no further item is begun, and it is raised when the threads have ended. Of several errors,
    that of the first item is raised. A second Ctrl-C does not wait.

    Ctrl-C can deadlock `ThreadPoolExecutor.map`, and in `Threads.share` the calling thread takes items, too.
    """
    waiting, results, errors = deque(range(len(items))), dict[int, Result](), dict[int, BaseException]()

    def work() -> None:
        with suppress(IndexError):  # no item is left
            while True:
                n = waiting.popleft()
                try:
                    results[n] = function(items[n])
                except BaseException as error:
                    errors[n] = error
                    waiting.clear()

    pool = Pool()
    pool.size = n_threads
    try:
        with suppress(RuntimeError):  # Python starts no threads in a browser, or while it shuts down
            for _ in items[:n_threads]:
                pool.submit(work)
        pool.shutdown()
    except BaseException:
        waiting.clear()
        pool.shutdown()
        raise
    work()
    if errors:
        raise errors[min(errors)]
    return [results[n] for n in range(len(items))]


def _held_lock() -> threading.Lock:
    lock = threading.Lock()
    lock.acquire()
    return lock


def _started(thread: threading.Thread) -> bool:
    """Try to start a thread from a bare one, in which no signal handler runs: that could break `Thread.start`."""
    tried = _held_lock()

    def start() -> None:
        try:
            with suppress(RuntimeError, MemoryError):
                thread.start()
        finally:
            tried.release()

    try:
        _thread.start_new_thread(start, ())
        tried.acquire()
    except RuntimeError:
        pass
    except BaseException:  # such as Ctrl-C; `shutdown` can wait only for a thread that has started
        if not thread.is_alive():
            tried.acquire(timeout=_LONGEST_START)
        raise
    return thread.ident is not None


_pools: set[Pool] = set()  # that have threads
_is_exiting = False


def _shut_all_down() -> None:
    global _is_exiting
    _is_exiting = True
    for pool in _pools.copy():
        pool.shutdown()


# As in `concurrent.futures`: `atexit` would run after Python has waited for the threads. They are no daemons, or else
# those that a caller's function starts would be, too.
try:
    threading._register_atexit(_shut_all_down)  # type: ignore[attr-defined]
except RuntimeError:
    _is_exiting = True

if hasattr(os, "register_at_fork"):  # a forked child has none of their threads
    os.register_at_fork(after_in_child=_pools.clear)
