"""Lending the threads of teams that have no task left to the kernel calls that still run.

Tasks are equally heavy, but cores are not equally fast: some are built to save energy, and others are shared with other
programs. Without help, the fast teams would wait for the slowest at the end.
"""

from collections.abc import Callable, Hashable, Iterable
from contextlib import suppress

from cqs.locks import new_lock

__all__ = ["Lender"]

Work = Callable[[], None]


class Lender:
    """A number of idle threads, at first none, and requests for help that wait for one of them, the oldest first.

    Parameters
    ----------
    start : function
        Function that runs some work on another thread.
    most_borrowed : int
        Most threads that a kernel call should ask for.
    """

    def __init__(self, start: Callable[[Work], object], most_borrowed: int) -> None:
        self.most_borrowed = most_borrowed
        self._start = start
        self._lock = new_lock()
        self._n_idle = 0
        self._requests: dict[Hashable, Work] = {}

    def lend(self, n_threads: int) -> None:
        """Allow so many more threads to run."""
        with self._lock:
            self._n_idle += n_threads
            n_needed = min(self._n_idle, len(self._requests))
            self._n_idle -= n_needed
        if n_needed:
            with suppress(RuntimeError):  # without help, each call does its own work
                for _ in range(n_needed):
                    self._start(self._serve)

    def request(self, key: Hashable, work: Work) -> None:
        """Run some work, which must not raise, as soon as a thread is idle."""
        with self._lock:
            self._requests[key] = work
        self.lend(0)

    def withdraw(self, keys: Iterable[Hashable]) -> None:
        """Forget those of these requests that still wait."""
        with self._lock:
            for key in keys:
                self._requests.pop(key, None)

    def _serve(self) -> None:
        while True:
            with self._lock:
                if not self._requests:
                    self._n_idle += 1
                    return
                work = self._requests.pop(next(iter(self._requests)))
            work()
