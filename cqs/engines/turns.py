"""Putting results that arrive from several threads into the order of their tasks."""

import threading
from bisect import bisect_left
from collections.abc import Callable, Sequence

from cqs.backend.threads import raise_if_stopped
from cqs.locks import new_lock
from cqs.machine import WAIT
from cqs.worker import TaskResult

__all__ = ["Accept", "Turns"]

# Callback that takes one result, such as `Tiler.add`
Accept = Callable[[TaskResult], object]


class Turns:
    """A buffer that passes on results in the order of their tasks, and blocks threads that are too far ahead.

    The `Tiler` would accept any order, but it keeps results that come early. This buffer limits how many there are.

    Parameters
    ----------
    accept : function
        Callback that takes one result.
    tasks : sequence of int
        Indices of the tasks whose results will be added, in increasing order.
    most_ahead : int
        Distance, in tasks, from the next result in order at which `add` blocks the calling thread.
    """

    def __init__(self, accept: Accept, tasks: Sequence[int], most_ahead: int) -> None:
        self._accept = accept
        self._tasks = tasks
        self._most_ahead = most_ahead
        self._waiting: dict[int, TaskResult] = {}
        self._next = 0
        self._is_closed = False
        self._lock = new_lock()
        # Held by `with`, as Ctrl-C can prevent the release of a `Condition`. It is not held while `accept` runs, which
        # may need the main thread: a `Condition` takes its lock back without a timeout.
        self._of_changes = new_lock()
        self._changed = threading.Condition(self._of_changes)

    def add(self, result: TaskResult) -> None:
        """Add a result and pass on all results that are next in order. After `close`, discard it instead."""
        i = bisect_left(self._tasks, result.task.index)
        with self._lock:
            if self._is_closed:
                return
            self._waiting[i] = result
            while self._next in self._waiting:
                self._accept(self._waiting.pop(self._next))
                self._next += 1
        with self._of_changes:
            self._changed.notify_all()
            while not self._changed.wait_for(lambda: self._is_closed or i < self._next + self._most_ahead, WAIT):
                raise_if_stopped()  # the result that it waits for may never come

    def close(self) -> None:
        """Discard all waiting results, and release blocked threads. Nothing is passed on any more."""
        with self._lock:
            self._is_closed = True
            self._waiting.clear()
        with self._of_changes:
            self._changed.notify_all()
