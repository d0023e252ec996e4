"""The BLAS libraries of this process, and how to limit them to one thread.

The NumPy kernel computes one block of scores on each of its own threads, so BLAS must not start threads as well. Two
levels of threads would compete for the same cores, and work would no longer be divided as planned.
"""

import os
import threading
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import cache
from typing import Any

from threadpoolctl import OpenBLASController, ThreadpoolController

from cqs.locks import new_lock

__all__ = ["BlasLibrary", "blas_libraries", "is_inside", "leave_all", "limited_in_this_thread", "single_threaded_blas"]

_lock = new_lock()
_users: set[_Entries] = set()
_limited: list[tuple[Any, int]] = []  # libraries whose limit was changed, and what it was


class _Entries:
    """How often a thread has entered `single_threaded_blas` without leaving, and the limit that is set for it alone."""

    def __init__(self) -> None:
        self.depth = 0
        self.limit: AbstractContextManager[object] = nullcontext()


class _Local(threading.local):
    def __init__(self) -> None:
        self.entries = _Entries()


_local = _Local()


class single_threaded_blas:  # noqa: N801  # used like a function
    """Limit every BLAS of the process to one thread while any thread is inside, then restore the limits.

    Most libraries have one limit for the whole process, so the threads inside are counted. The context can be nested;
    an inner entry takes 1 µs instead of 20. It may be left by another thread than the one that entered it. A process
    that is forked meanwhile starts outside.
    """

    def __enter__(self) -> None:
        entries = self._entries = _local.entries  # for `__exit__`, which another thread may call
        with _lock:
            if entries.depth == 0:
                try:
                    _enter(entries)
                except BaseException:
                    _leave(entries)
                    raise
            entries.depth += 1

    def __exit__(self, *error: object) -> None:
        entries = self._entries
        with _lock:
            if entries.depth == 1:
                _leave(entries)
            else:  # 0 if it was entered before a fork, or before `leave_all`
                entries.depth = max(entries.depth - 1, 0)


def is_inside() -> bool:
    """Whether this thread is inside `single_threaded_blas`."""
    return _local.entries.depth > 0


def leave_all() -> None:
    """Make this thread count as outside `single_threaded_blas`, even if it was interrupted as it entered or left."""
    entries, _local.entries = _local.entries, _Entries()
    with _lock:
        _leave(entries)


def _enter(entries: _Entries) -> None:
    entries.limit = limited_in_this_thread()
    if not _users:
        _limited[:] = _limited or _with_several_threads()  # an error may have kept them from being restored
        _change([(library, 1) for library, _ in _limited])
    _users.add(entries)


def _leave(entries: _Entries) -> None:
    """Undo as much of `_enter` as has been done. This may be repeated."""
    entries.depth = 0
    _users.discard(entries)
    try:
        entries.limit.__exit__(None, None, None)
        entries.limit = nullcontext()
    finally:
        if not _users:
            _change(_limited)
            _limited.clear()


def _after_fork() -> None:
    """Reset all state in a forked child. Other threads do not exist there, and this thread counts as outside."""
    global _lock
    _lock = new_lock()
    if _users or _limited:
        _users.clear()
        leave_all()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)


def limited_in_this_thread() -> AbstractContextManager[object]:
    """Limit those BLAS libraries to one thread whose limit applies only to the thread that sets it."""
    of_threads = _controller_of_threads()
    return of_threads.limit(limits=1) if of_threads.lib_controllers else nullcontext()


def _with_several_threads() -> list[tuple[Any, int]]:
    """Return the BLAS libraries that are not limited to one thread, each with its limit."""
    limits = [(library, library.num_threads) for library in _controller().lib_controllers]
    return [(library, n_threads) for library, n_threads in limits if n_threads is not None and n_threads > 1]


def _change(limits: list[tuple[Any, int]]) -> None:
    """Set the limits of libraries, and allow any thread to change them again.

    threadpoolctl lets only one thread control OpenBLAS, until it gives up control. Here, the first thread to enter and
    the last to leave may be different ones.
    """
    for library, n_threads in limits:
        library.set_num_threads(n_threads)
    let_go = getattr(OpenBLASController, "clear_controlling_thread", None)  # older versions have no such rule
    if let_go is not None:
        let_go()


@cache
def _controller() -> Any:
    return ThreadpoolController().select(user_api="blas")


@cache
def _controller_of_threads() -> Any:
    """Return the controller of libraries whose limit applies only to the thread that sets it."""
    return _controller().select(filepath=[x.filepath for x in _controller().lib_controllers if _limits_one_thread(x)])


def _limits_one_thread(library: Any) -> bool:
    """Whether the limit of a library applies only to the thread that sets it.

    This is so for OpenBLAS built on OpenMP, for newer versions of BLIS (with 0.9 it was for the process), and for MKL
    since threadpoolctl 3.8, which before limited MKL for the process.
    """
    if library.internal_api != "blis":
        is_on_openmp = getattr(library, "threading_layer", "") == "openmp"
        return is_on_openmp or "MKL_Set_Num_Threads_Local" in library.check_symbols
    n_threads = library.num_threads
    other = threading.Thread(target=library.set_num_threads, args=(n_threads + 1,))
    try:
        other.start()
    except RuntimeError:  # there are no other threads then
        return True
    other.join()
    is_unchanged: bool = library.num_threads == n_threads
    if not is_unchanged:
        library.set_num_threads(n_threads)
    return is_unchanged


@dataclass(frozen=True, slots=True)
class BlasLibrary:
    """A loaded BLAS library: its name, version, the CPU architecture of its kernels, and its number of threads."""

    name: str
    version: str
    architecture: str
    n_threads: int


def blas_libraries() -> tuple[BlasLibrary, ...]:
    """Return the BLAS libraries that are loaded into this process."""
    libraries = ThreadpoolController().select(user_api="blas").info()
    return tuple(
        BlasLibrary(lib["internal_api"], str(lib["version"]), str(lib.get("architecture", "")), lib["num_threads"])
        for lib in libraries
    )
