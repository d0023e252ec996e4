"""Pickling of values that hold arrays. NumPy writes a broadcast array in full, such as T x S for a mask of keys."""

from dataclasses import fields
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

__all__ = ["reduce_compactly"]


class _Broadcast(NamedTuple):
    numbers: npt.NDArray[Any]
    shape: tuple[int, ...]


def reduce_compactly(value: Any) -> tuple[Any, ...]:
    """Implement `__reduce__` for a dataclass: arrays are pickled without their broadcast axes, and get them back."""
    return _restored, (type(value), {field.name: _packed(getattr(value, field.name)) for field in fields(value)})


def _packed(x: Any) -> Any:
    if not isinstance(x, np.ndarray) or not any(n > 1 and not step for n, step in zip(x.shape, x.strides, strict=True)):
        return x
    return _Broadcast(x[tuple(slice(None if step else 1) for step in x.strides)], x.shape)


def _restored(cls: type, values: dict[str, Any]) -> Any:
    value: Any = object.__new__(cls)
    for name, x in values.items():
        object.__setattr__(value, name, np.broadcast_to(*x) if isinstance(x, _Broadcast) else x)
    return value
