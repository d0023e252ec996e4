"""Arrays whose axes of length 1 stand for all: their shapes, their indices, and views without the repetitions."""

from collections.abc import Sequence

from cqs.types import Array

__all__ = ["broadcasts", "index_before_broadcast", "unexpanded"]


def broadcasts(shape: Sequence[int], full: Sequence[int]) -> bool:
    """Return whether arrays of this shape broadcast to the full shape.

    >>> broadcasts((3, 1), (2, 3, 4)), broadcasts((2, 1), (2, 3, 4))
    (True, False)
    """
    return len(shape) <= len(full) and all(n in (1, m) for n, m in zip(shape[::-1], full[::-1], strict=False))


def index_before_broadcast(index: Sequence[int], shape: Sequence[int]) -> tuple[int, ...]:
    """Return where an array of this shape has the element that is at `index` once it is broadcast.

    >>> index_before_broadcast((1, 2, 3), (3, 1))
    (2, 0)
    """
    return tuple(i if n > 1 else 0 for i, n in zip(index[len(index) - len(shape) :], shape, strict=True))


def unexpanded(array: Array) -> Array:
    """Return a view of a NumPy array or a tensor in which the axes that only repeat a number have length 1.

    >>> import numpy as np
    >>> unexpanded(np.broadcast_to(np.arange(4), (3, 4)))
    array([[0, 1, 2, 3]])
    """
    strides = array.strides if hasattr(array, "strides") else array.stride()
    return array[(*(slice(None if stride else 1) for stride in strides), ...)]
