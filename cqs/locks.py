"""Locks for `with` blocks, which Ctrl-C cannot leave held.

Python 3.14 may run a signal handler after a lock's `__enter__` has returned, and before the block has begun. If it
raises, the lock is never released. That does not happen after a function that is written in Python.
"""

import _thread
import os
import threading
from contextlib import suppress
from typing import cast

from cqs.machine import WAIT

__all__ = ["awaited_by_forks", "new_lock"]


def new_lock() -> threading.RLock:
    """Return a reentrant lock. If gevent or eventlet have replaced Python's, it is one of theirs."""
    lock = threading.RLock()
    return cast(threading.RLock, _Lock()) if isinstance(lock, _thread.RLock) else lock


def awaited_by_forks() -> threading.RLock:
    """Return a reentrant lock for imports. `os.fork` waits while another thread holds it.

    In the child, a module that this thread was importing would stay incomplete and locked for ever.
    """
    lock, forking = _Lock(), []

    def wait() -> None:
        lock.__enter__()
        forking.append(_thread.get_ident())

    def go_on() -> None:
        if _thread.get_ident() in forking:  # else Ctrl-C ended the wait, or the lock is younger than the fork
            forking.pop()
            lock.release()

    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=wait, after_in_parent=go_on, after_in_child=go_on)
    return cast(threading.RLock, lock)


class _Lock(_thread.RLock):  # type: ignore[misc]
    """`__exit__` stays that of C, since a handler may also run when a function of Python begins."""

    def __enter__(self) -> None:  # type: ignore[override]
        try:
            while not self.acquire(True, WAIT):  # the holder may wait for the main thread, as functions of R do
                pass
        except BaseException:
            with suppress(RuntimeError):  # if it was still waiting
                self.release()
            raise
