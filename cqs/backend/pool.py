"""A pool of threads that always wakes the first one that is idle, in a way that no signal can break.

Those of a `ThreadPoolExecutor` take turns. But glibc keeps freed memory for the thread that allocated it, so calls on 4
of 64 threads would end up holding buffers for all 64. And its `submit` takes locks that are written in Python, which
stay held if a signal handler raises an exception, as that of Ctrl-C or of a time limit does.
"""

import _thread
import atexit
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue
from typing import NamedTuple

__all__ = ["Pool"]

_NAME = "cqs-compute"

Work = Callable[[], object]


class _Sleeper(NamedTuple):
    thread: threading.Thread
    bell: SimpleQueue[bool]  # True wakes the thread, and False ends it


class _Board:
    """What a pool shares with its threads. They do not refer to the pool, so that they end if it is dropped."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.are_busy = [False]  # with an entry for the next new thread
        self.waiting: deque[Work] = deque()

    def serve(self, n: int, bell: SimpleQueue[bool]) -> None:
        while bell.get():
            while (work := self._next(n)) is not None:
                work()

    def _next(self, n: int) -> Work | None:
        with self.lock:
            self.are_busy[n] = bool(self.waiting)
            return self.waiting.popleft() if self.waiting else None


class Pool:
    """Threads that are started when first needed. Only the first `size` are woken; that may be changed any time."""

    def __init__(self) -> None:
        self.size = 0
        self._board = _Board()
        self._sleepers: list[_Sleeper] = []
        self._is_shut_down = False
        _pools.add(self)
        weakref.finalize(self, _dismiss, self._sleepers)

    def submit(self, work: Work) -> None:
        """Run some work, which must not raise, as soon as a thread is idle.

        Raises
        ------
        RuntimeError
            After `shutdown`, or if no thread can be started. In that case, another one may still run the work.
        """
        board = self._board
        with board.lock:
            if self._is_shut_down:
                raise RuntimeError("the threads have ended")
            board.waiting.append(work)
            if (n := board.are_busy.index(False)) >= self.size:
                return
            if n == len(self._sleepers):
                self._add_thread(n)
            self._sleepers[n].bell.put(True)
            board.are_busy[n] = True

    def shutdown(self) -> None:
        """Wait for all work, and end the threads."""
        with self._board.lock:
            self._is_shut_down = True
        _dismiss(self._sleepers)
        for sleeper in self._sleepers:
            sleeper.thread.join()

    def _add_thread(self, n: int) -> None:
        """Start a thread. It is a daemon, or else Python would wait for it before `_shut_all_down` can end it."""
        bell = SimpleQueue[bool]()
        thread = threading.Thread(target=self._board.serve, args=(n, bell), name=f"{_NAME}_{n}", daemon=True)
        try:
            _start(thread)
            self._board.are_busy.append(False)
            self._sleepers.append(_Sleeper(thread, bell))
        except BaseException:
            if n == len(self._sleepers):  # it may run all the same
                bell.put(False)
            if not self._sleepers:  # nobody would take the work, or free what it refers to
                self._board.waiting.clear()
            raise


def _start(thread: threading.Thread) -> None:
    """Start a thread from a bare one, in which no signal handler runs: `Thread.start` does not survive an exception."""
    outcome = SimpleQueue[BaseException | None]()

    def start() -> None:
        try:
            thread.start()
        except BaseException as error:
            outcome.put(error)
        else:
            outcome.put(None)

    _thread.start_new_thread(start, ())
    if (error := outcome.get()) is not None:
        raise RuntimeError(f"no thread can be started: {error!r}")


def _dismiss(sleepers: list[_Sleeper]) -> None:
    for sleeper in sleepers:
        sleeper.bell.put(False)


_pools: weakref.WeakSet[Pool] = weakref.WeakSet()


@atexit.register
def _shut_all_down() -> None:
    """Wait for threads that still compute. BLAS frees its buffers when the process ends."""
    for pool in list(_pools):
        pool.shutdown()


if hasattr(os, "register_at_fork"):  # a forked child has none of their threads
    os.register_at_fork(after_in_child=_pools.clear)
