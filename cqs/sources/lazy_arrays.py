"""The arrays that a lazy array of Dask or xarray reads, as far as it shows them."""

import os
import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from importlib import import_module
from itertools import compress
from typing import Any, Self

import numpy as np

from cqs.backend.pool import map_in_threads
from cqs.errors import OptionError, SourceError
from cqs.sources.files import changed_error
from cqs.sources.zarr_stores import (
    directory_of,
    is_outdated,
    is_zarr,
    read_again,
    refuse_absent,
    refuse_incomplete,
    to_send,
)

__all__ = ["Stores", "computed", "refuse_lazy_output", "sources_of"]

_INSIDE_XARRAY = ("_variable", "_data", "array", "_array")  # attributes that lead from a DataArray to what it reads
_AT_ONCE = 16  # requests for metadata
_checked: deque[str] = deque(maxlen=16)  # keys of the latest `Stores` that were sent to this process, and found


def sources_of(array: Any) -> list[Any]:
    """Return the arrays that a lazy array was made from. Not what its functions open themselves."""
    graph = array.__dask_graph__() if hasattr(array, "__dask_graph__") else None
    held = [array]
    for layer in getattr(graph, "layers", {}).values():
        # a layer that is not materialised may stand for millions of tasks, which all get the same arguments
        held += layer.values() if layer.is_materialized() else getattr(layer, "indices", ())
    return [*{id(x): x for x in map(_unwrapped, _arrays_in(held)) if x is not array}.values()]


def computed(block: Any, *, without_pool: bool) -> Any:
    """Return what a slice of Dask or xarray stands for, with any mask or unit; other slices as they are.

    `without_pool`, Dask computes in this thread if it would use its own pool, which has no threads after a fork.
    """
    block = block.data if type(block).__module__.startswith("xarray.") else block
    if "dask" not in sys.modules or not sys.modules["dask"].is_dask_collection(block):
        return block
    is_threaded = import_module("dask.base").get_scheduler(collections=[block]) is import_module("dask.threaded").get
    return block.compute(scheduler="synchronous") if is_threaded and without_pool else block.compute()


def refuse_lazy_output(out: Any) -> None:
    """Raise an `OptionError` for an array of xarray that is not in memory. It would be written to a copy there."""
    if type(out).__module__.startswith("xarray.") and not getattr(out, "_in_memory", True):
        got = f"a lazy {type(out).__name__}, which xarray would copy into memory, and not write to its file"
        remedy = "give the array of Zarr or h5py itself, or `out.load()` for a result in memory"
        raise OptionError.of("out", "be writable in place", got, remedy)


def _arrays_in(held: Any) -> Iterator[Any]:
    """Yield the arrays in tasks and their arguments, where they are if Dask has inlined them or fused the tasks."""
    pending = [held]
    while pending:
        x = pending.pop()
        if hasattr(x, "shape"):
            yield x
        elif isinstance(x, (tuple, list, dict)):
            pending += x.values() if isinstance(x, dict) else x
        elif type(x).__module__.startswith("dask."):
            pending += (getattr(x, name) for name in ("args", "kwargs", "value") if hasattr(x, name))


def _unwrapped(x: Any) -> Any:
    """Return the stored array inside xarray's wrappers, without reading it."""
    while type(x).__module__.startswith("xarray."):
        inner = next((getattr(x, name) for name in _INSIDE_XARRAY if hasattr(x, name)), None)
        if inner is None or isinstance(inner, np.ndarray):
            break
        x = inner
    return x


@dataclass(frozen=True, slots=True)
class Stores:
    """The Zarr arrays inside a lazy array. Those that a process does not find would be read as their fill value.

    Parameters
    ----------
    arrays : list of zarr.Array
        All of them.
    found : list of zarr.Array
        Those whose metadata the caller could read, so that other processes must be able to.
    directory : str or None
        Working directory of their sender, if a path is relative to it. Such a path cannot be changed inside a graph.
    key : str
        Random name, by which a process knows that it has checked these for an earlier task.
    """

    arrays: list[Any]
    found: list[Any]
    directory: str | None = None
    key: str = field(default_factory=lambda: os.urandom(16).hex())

    @classmethod
    def of(cls, sources: Sequence[Any], name: str) -> Self | None:
        """Check that the Zarr arrays among some `sources_of` are complete and not replaced. None if there are none."""
        arrays = list(filter(is_zarr, sources))
        if not arrays or is_outdated(sys.modules["zarr"]):
            return None

        def is_found(array: Any) -> bool:
            current = read_again(array, name, may_grow=True)
            refuse_incomplete(array, current, name)
            return current is not array

        return cls(arrays, [*compress(arrays, _requested(is_found, arrays))])

    def for_sending(self, name: str) -> Self:
        """Return what another process has to check. Raise a `SourceError` if none can read them, see `to_send`."""
        relative = [x for x in self.arrays if to_send(x, name) is not x]
        return replace(self, directory=self.directory or os.getcwd()) if relative else self

    def refuse_moved(self, name: str) -> None:
        """Raise a `SourceError` if the local directory of an array is gone. Call this after reading."""
        for directory in filter(None, map(directory_of, self.found)):
            if not directory.is_dir():
                raise changed_error(f"`{name}`", f"{directory} was moved or removed")

    def check_elsewhere(self, name: str) -> None:
        """Raise a `SourceError` unless this process, which they were sent to, reads the same arrays."""
        if self.key in _checked:
            return
        if self.directory is not None and self.directory != os.getcwd():
            got = f"one relative to {self.directory}, while a worker is in {os.getcwd()}"
            raise SourceError.of(name, "have been opened by an absolute path", got, "open it by `os.path.abspath`")
        _requested(lambda array: refuse_absent(array, name), self.found)
        _checked.append(self.key)


def _requested(request: Callable[[Any], Any], arrays: Sequence[Any]) -> list[Any]:
    """Make a request for each array, several at a time: there may be hundreds, on another machine."""
    return map_in_threads(request, arrays, _AT_ONCE)
