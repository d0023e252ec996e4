"""Arrays whose axes of length 1 stand for all: their shapes, their indices, and views without the repetitions."""

from collections.abc import Sequence
from math import gcd
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.types import Array, Integers

__all__ = ["broadcasts", "index_before_broadcast", "indices_before_broadcast", "part_of", "repeats_along", "unexpanded"]

_MOST_COMPARED = 1 << 18  # elements at a time


def broadcasts(shape: Sequence[int], full: Sequence[int]) -> bool:
    """Return whether arrays of this shape broadcast to the full shape.

    >>> broadcasts((3, 1), (2, 3, 4)), broadcasts((2, 1), (2, 3, 4))
    (True, False)
    """
    # with `or` or `in`, `torch.compile` would have to know each comparison, also of sizes that depend on data
    return len(shape) <= len(full) and all((n == 1) | (n == m) for n, m in zip(shape[::-1], full[::-1], strict=False))


def index_before_broadcast(index: Sequence[int], shape: Sequence[int]) -> tuple[int, ...]:
    """Return where an array of this shape has the element that is at `index` once it is broadcast.

    >>> index_before_broadcast((1, 2, 3), (3, 1))
    (2, 0)
    """
    return tuple(i if n > 1 else 0 for i, n in zip(index[len(index) - len(shape) :], shape, strict=True))


def part_of(array: Array, heads: tuple[int | slice, ...]) -> Array:
    """Return some heads of an array that broadcasts to `(*B, H, T, S)`. Axes of length 1 are not expanded.

    >>> import numpy as np
    >>> part_of(np.zeros((8, 1, 5, 5)), (3, slice(2, 4), slice(0, 6))).shape
    (2, 1, 5, 5)
    """
    axes = zip(heads[len(heads) + 2 - array.ndim :], array.shape[:-2], strict=True)
    return array[(*(i if n > 1 else slice(None) if isinstance(i, slice) else 0 for i, n in axes), ...)]


def unexpanded(array: Array) -> Array:
    """Return a view of a NumPy array or a tensor in which the axes that only repeat a number have length 1.

    >>> import numpy as np
    >>> unexpanded(np.broadcast_to(np.arange(4), (3, 4)))
    array([[0, 1, 2, 3]])
    """
    strides = array.strides if hasattr(array, "strides") else array.stride()
    return array[(*[slice(1) if stride == 0 else slice(None) for stride in strides], ...)]


def indices_before_broadcast(indices: Sequence[tuple[int, ...]], shape: tuple[int, ...]) -> list[Integers]:
    """Return `index_before_broadcast` of n indices, as an array `(n, 1)` for each axis of the shape."""
    axes = np.array(indices, np.int64).T[len(indices[0]) - len(shape) :]
    return [axis[:, None] * (n > 1) for axis, n in zip(axes, shape, strict=True)]


def repeats_along(array: npt.NDArray[Any], axis: int) -> int:
    """Return the largest n such that an array only changes at multiples of n along a negative axis; 0 if it never does.

    >>> repeats_along(np.array([7, 7, 7, 7, 3, 3, 5, 5]), -1)
    2
    """
    if array.ndim < -axis or array.shape[axis] <= 1:
        return 0
    if array.size > max(_MOST_COMPARED, array.shape[axis]):
        outer = next(n for n in range(-array.ndim, 0) if n != axis and array.shape[n] > 1)
        first, second = np.array_split(array, 2, outer)
        return 1 if (step := repeats_along(first, axis)) == 1 else gcd(step, repeats_along(second, axis))
    parts = array.swapaxes(axis, 0)
    return gcd(*(np.flatnonzero((parts[1:] != parts[:-1]).any(axis=tuple(range(1, array.ndim)))) + 1).tolist())
