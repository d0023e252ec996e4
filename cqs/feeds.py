"""Feeds, which supply a worker with its inputs: read on request, or ahead in a thread, within a memory limit."""

import threading
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from time import perf_counter
from typing import Protocol, cast

import numpy as np

from cqs.events import BytesRead, Emit
from cqs.kernels import KeyChunk
from cqs.locks import new_lock
from cqs.machine import has_threads
from cqs.problem import bytes_of
from cqs.schedule.task import HeadBlock, PlannedRead, Read
from cqs.sources import ArraySource, InputSource, Source
from cqs.sources.arrays import ArrayInput
from cqs.sources.hdf5 import holds_hdf5_lock
from cqs.types import Array

__all__ = ["Direct", "Feed", "ReadAhead"]

Loaded = Array | KeyChunk
_MOST_READY = 256  # groups that are read ahead; the objects of very short ones take more memory than their numbers


class Feed(Protocol):
    """Supplier of the queries and keys of a task, in the order of `cqs.schedule.task.reads`."""

    def take(self, read: Read, task: int) -> Loaded:
        """Return the requested queries, or keys and values as a `KeyChunk`."""

    def release(self, groups: Iterable[Loaded]) -> None:
        """Note that these groups are no longer used. Their memory may only be free once the iterable is used up."""

    def skip(self, task: int) -> None:
        """Note that nothing more will be taken for a task."""


def n_bytes_of(groups: Loaded) -> int:
    """Return the size in bytes of queries, or of keys and values."""
    arrays = groups if isinstance(groups, KeyChunk) else (groups,)
    return sum(map(bytes_of, arrays))


class Direct:
    """Feed that reads each group when it is requested.

    Parameters
    ----------
    source : Source
        Source to read from.
    emit : function, optional
        Function that is called with an event for each read.
    """

    def __init__(self, source: Source, emit: Emit = None) -> None:
        self._source = source
        self._emit = emit

    def take(self, read: Read, task: int) -> Loaded:
        """Read a group."""
        start = 0.0 if self._emit is None else perf_counter()
        read_group = self._source.queries if read.what == "queries" else self._source.keys
        groups: Loaded = read_group(read.group) if read.heads is None else read_group(read.group, read.heads)
        if type(groups) is tuple:
            groups = KeyChunk(*groups)
        if self._emit is not None:
            self._emit(BytesRead(task=task, start=start, what=read.what, n_bytes=n_bytes_of(groups)))
        return groups

    def all_tokens(self, heads: HeadBlock | None) -> tuple[Array, KeyChunk] | None:
        """Return views of all queries, keys and values of some heads, if nobody needs to know of single reads."""
        if self._emit is not None or type(self._source) not in (ArraySource, InputSource):  # not their subclasses
            return None
        source = cast(InputSource, self._source)
        arrays = [x.array for x in (source.q, source.k, source.v) if type(x) is ArrayInput]
        if list(map(type, arrays)) != [np.ndarray] * 3:
            return None
        q, k, v = arrays
        if heads is None:
            return q, KeyChunk(k, v)
        return q[heads.of_queries], KeyChunk(k[heads.of_keys], v[heads.of_keys])

    def release(self, groups: Iterable[Loaded]) -> None:
        """Do nothing: groups are freed when nothing refers to them."""

    def skip(self, task: int) -> None:
        """Do nothing: nothing is read ahead."""


class ReadAhead:
    """Feed that reads in a thread, in the order in which groups will be requested.

    Parameters
    ----------
    source : Source
        Source to read from.
    order : iterator of PlannedRead
        Task, group to read for it, and size in bytes, in the order of `take`.
    limit : int
        Maximum number of bytes that are read and not yet released. Only a read that `take` is waiting for may exceed
        it.
    emit : function, optional
        Function that is called with an event for each read.
    """

    def __init__(self, source: Source, order: Iterator[PlannedRead], limit: int, emit: Emit = None) -> None:
        self._direct = Direct(source, emit)
        self._order = order
        self._limit = limit
        self._lock = new_lock()  # held by `with`, see `cqs.engines.turns.Turns`
        self._changed = threading.Condition(self._lock)
        self._ready: deque[tuple[int, Read, Loaded | BaseException]] = deque()
        self._held_bytes = 0
        self._is_waited_for = False
        self._is_closed = False
        self._skipped: set[int] = set()
        self._failure: BaseException | None = None

    @contextmanager
    def running(self) -> Iterator[Feed]:
        """Run the reading thread inside the `with` block. If no other thread can, this one reads on request."""
        if not has_threads() or holds_hdf5_lock():
            yield self._direct
            return
        thread = threading.Thread(target=copy_context().run, args=(self._run,), name="cqs-read", daemon=True)
        try:
            with suppress(RuntimeError):  # at the system's limit of threads
                thread.start()
            yield self._direct if thread.ident is None else self
        finally:
            with self._lock:
                self._is_closed = True
                self._changed.notify_all()
            if thread.ident is not None:  # else it could not be started
                thread.join()
            self._ready.clear()

    def take(self, read: Read, task: int) -> Loaded:
        """Wait for the next group and return it, or raise the error that occurred when reading it."""
        with self._lock:
            self._is_waited_for = True
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._ready or self._failure is not None)
            self._is_waited_for = False
            if not self._ready:
                assert self._failure is not None
                raise self._failure
            owner, planned, groups = self._ready.popleft()
        assert (owner, planned) == (task, read), "a worker reads in the order of its plan"
        if isinstance(groups, BaseException):
            raise groups
        return groups

    def release(self, groups: Iterable[Loaded]) -> None:
        """Free the space of these groups, so that more can be read."""
        with self._lock:
            self._held_bytes -= sum(map(n_bytes_of, groups))
            self._changed.notify_all()

    def skip(self, task: int) -> None:
        """Drop what was read for a task, and read nothing more for it."""
        with self._lock:
            self._skipped.add(task)
            dropped = [x for owner, _, x in self._ready if owner == task and not isinstance(x, BaseException)]
            self._ready = deque(entry for entry in self._ready if entry[0] != task)
            self._held_bytes -= sum(map(n_bytes_of, dropped))
            self._changed.notify_all()

    def _run(self) -> None:
        try:
            for task, read, size in self._order:
                if self._may_read(task, size):
                    self._read(task, read, size)
                elif self._is_closed:
                    return
        except BaseException as error:  # raised by `order` itself; passed on to `take`
            with self._lock:
                self._failure = error
                self._changed.notify_all()

    def _may_read(self, task: int, size: int) -> bool:
        """Wait until `size` more bytes may be read, and reserve them; return False if they are no longer needed."""

        def is_decided() -> bool:
            is_needed = self._is_waited_for and not self._ready
            has_room = self._held_bytes + size <= self._limit and len(self._ready) < _MOST_READY
            return self._is_closed or task in self._skipped or is_needed or has_room

        with self._lock:
            self._changed.wait_for(is_decided)
            if self._is_closed or task in self._skipped:
                return False
            self._held_bytes += size
            return True

    def _read(self, task: int, read: Read, size: int) -> None:
        """Read a group, and queue it or the error for `take`."""
        try:
            groups: Loaded | BaseException = self._direct.take(read, task)
        except BaseException as error:
            groups = error
        with self._lock:
            if task in self._skipped or isinstance(groups, BaseException):
                self._held_bytes -= size
            if task not in self._skipped:
                self._ready.append((task, read, groups))
            self._changed.notify_all()
