"""The arrays that a Dask array reads, as far as its graph shows them."""

from collections.abc import Iterator
from typing import Any

__all__ = ["sources_of"]


def sources_of(array: Any) -> list[Any]:
    """Return the arrays that a Dask array was made from, also inside xarray. Not what its functions open themselves."""
    graph = array.__dask_graph__() if hasattr(array, "__dask_graph__") else None
    found: dict[int, Any] = {}
    for layer in getattr(graph, "layers", {}).values():
        # a layer that is not materialised may stand for millions of tasks, which all get the same arguments
        held = [*layer.values()] if layer.is_materialized() else getattr(layer, "indices", ())
        found |= {id(x): x for x in _arrays_in(held)}
    return [*found.values()]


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
