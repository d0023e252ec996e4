"""The arrays that a lazy array of Dask or xarray reads, as far as it shows them."""

import os
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Self

from cqs.errors import SourceError
from cqs.sources.zarr_stores import is_zarr, read_again, refuse_absent, to_send

__all__ = ["SentStores", "sources_of"]

_INSIDE_XARRAY = ("_variable", "_data", "array", "_array")  # attributes that lead from a DataArray to what it reads


def sources_of(array: Any) -> list[Any]:
    """Return the arrays that a lazy array was made from. Not what its functions open themselves."""
    graph = array.__dask_graph__() if hasattr(array, "__dask_graph__") else None
    held = [array]
    for layer in getattr(graph, "layers", {}).values():
        # a layer that is not materialised may stand for millions of tasks, which all get the same arguments
        held += layer.values() if layer.is_materialized() else getattr(layer, "indices", ())
    return [*{id(x): x for x in map(_unwrapped, _arrays_in(held)) if x is not array}.values()]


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
    """Return the array inside xarray's wrappers, without reading it."""
    while type(x).__module__.startswith("xarray."):
        inner = next((getattr(x, name) for name in _INSIDE_XARRAY if hasattr(x, name)), None)
        if inner is None:
            break
        x = inner
    return x


@dataclass(slots=True)
class SentStores:
    """The Zarr arrays inside a lazy array that is sent to another process, which would read missing ones as zeros.

    Parameters
    ----------
    unchecked : list of zarr.Array
        Arrays whose metadata the sender could read, and the receiver has yet to.
    directory : str or None
        Working directory of the sender, if a path is relative to it. Such a path cannot be changed inside a graph.
    """

    unchecked: list[Any]
    directory: str | None

    @classmethod
    def of(cls, array: Any, name: str) -> Self:
        """Note what a lazy array reads. Raise a `SourceError` if no other process can read that."""
        stored = list(filter(is_zarr, sources_of(array)))
        relative = [x for x in stored if to_send(x, name) is not x]
        return cls([x for x in stored if read_again(x, name) is not x], os.getcwd() if relative else None)

    def check(self, name: str) -> None:
        """Raise a `SourceError` unless this process reads the same arrays."""
        if self.directory is not None and self.directory != os.getcwd():
            got = f"one relative to {self.directory}, while a worker is in {os.getcwd()}"
            raise SourceError.of(name, "have been opened by an absolute path", got, "open it by `os.path.abspath`")
        for array in self.unchecked:
            refuse_absent(array, name)
        self.unchecked = []
