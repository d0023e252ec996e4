"""The buffers that a thread reuses for the items that it works on."""

from collections.abc import Sequence
from itertools import accumulate
from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.backend.allocation import aligned
from cqs.schedule.block_sizes import LINE_BYTES

__all__ = ["Workspace"]


class Workspace:
    """Named buffers for one thread. Each is allocated on first use, and reallocated only to grow."""

    def __init__(self) -> None:
        self._buffers: dict[tuple[str, str], npt.NDArray[Any]] = {}

    def buffer(self, name: str, shape: tuple[int, ...], dtype: np.dtype[Any], most: int = 0) -> npt.NDArray[Any]:
        """Return the buffer `name` in the given shape, without clearing it. It begins at a cache line.

        If it has to be allocated, it gets room for at least `most` elements, so that it need not grow later.
        """
        size, key = prod(shape), (name, dtype.str)
        if key not in self._buffers or self._buffers[key].size < size:
            self._buffers.pop(key, None)  # free the old buffer before allocating the larger one
            self._buffers[key] = aligned((max(size, most),), dtype)
        return self._buffers[key][:size].reshape(shape)

    def buffers(self, name: str, sizes: Sequence[int], dtype: np.dtype[Any]) -> list[npt.NDArray[Any]]:
        """Return parts of the buffer `name` with these numbers of elements. Each begins at a cache line."""
        line = LINE_BYTES // dtype.itemsize
        starts = list(accumulate((-(-size // line) * line for size in sizes), initial=0))
        whole = self.buffer(name, (starts[-1],), dtype)
        return [whole[start : start + size] for start, size in zip(starts, sizes, strict=False)]

    def clear(self) -> None:
        """Free all buffers."""
        self._buffers.clear()
