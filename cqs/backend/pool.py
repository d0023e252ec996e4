"""A pool of threads that always wakes the first one that is idle.

Those of a `ThreadPoolExecutor` take turns. But glibc keeps freed memory for the thread that allocated it, so calls on 4
of 64 threads would end up holding buffers for all 64.
"""

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

__all__ = ["Pool"]

_NAME = "cqs-compute"


class Pool:
    """Threads that are started when first needed. Only the first `size` are woken; that may be changed any time."""

    def __init__(self) -> None:
        self.size = 0
        self._lock = threading.Lock()
        self._threads: list[ThreadPoolExecutor] = []  # of one thread each; they know how to end when Python does
        self._are_busy: list[bool] = [False]  # with an entry for the next new thread
        self._waiting: deque[Callable[[], object]] = deque()

    def submit(self, work: Callable[[], object]) -> None:
        """Run some work, which must not raise, as soon as a thread is idle.

        Raises
        ------
        RuntimeError
            If no thread can be started. Another one may still run the work.
        """
        with self._lock:
            self._waiting.append(work)
            if (n := self._are_busy.index(False)) >= self.size:
                return
            if n == len(self._threads):
                self._threads.append(ThreadPoolExecutor(1, _NAME, _name_thread, (n,)))
                self._are_busy.append(False)
            self._threads[n].submit(self._serve, n)
            self._are_busy[n] = True

    def shutdown(self) -> None:
        """Wait for all work, and end the threads."""
        for thread in self._threads:
            thread.shutdown()

    def _serve(self, n: int) -> None:
        while (work := self._next(n)) is not None:
            work()

    def _next(self, n: int) -> Callable[[], object] | None:
        with self._lock:
            self._are_busy[n] = bool(self._waiting)
            return self._waiting.popleft() if self._waiting else None


def _name_thread(n: int) -> None:
    threading.current_thread().name = f"{_NAME}_{n}"
