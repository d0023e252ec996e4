"""Pinned buffers, through which arrays in host memory reach a CUDA device and return from it."""

from collections import deque
from functools import cache
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.backend.row_parts import by_rows
from cqs.machine import available_cpus

__all__ = ["Buffer", "Ring", "copy_on_threads"]

_PINNED = 4  # buffers for each direction
_COPYING_THREADS = 4  # one copies about 10 GB/s, less than the connection to a GPU carries


def copy_on_threads(target: npt.NDArray[Any], source: npt.NDArray[Any]) -> None:
    """Copy an array to another of the same shape and dtype."""
    if target.ndim == 1 and target.size % _COPYING_THREADS == 0:
        target, source = (x.reshape(_COPYING_THREADS, -1) for x in (target, source))
    by_rows(np.copyto, target, source, threads=available_cpus(_COPYING_THREADS) if target.ndim > 1 else 1)


class Buffer:
    """Pinned memory, which the device can access directly, and the event of its last copy."""

    def __init__(self, cupy: Any, memory: Any) -> None:
        self.memory = memory
        self.address = int(memory.ptr)
        self.copied = cupy.cuda.Event(disable_timing=True)

    def viewed(self, size: int) -> npt.NDArray[np.uint8]:
        """Return a view of the first `size` bytes."""
        return np.frombuffer(self.memory, np.uint8, size)


class Ring:
    """Pinned buffers for the current device, which are allocated when first needed and used in turn."""

    def __init__(self, cupy: Any, size: int) -> None:
        self._cupy, self._size = cupy, size
        self._kept = _kept_memory(cupy.cuda.Device().id, size)
        self._spare: deque[Buffer] = deque()
        self._n_made = 0

    def taken(self, may_wait: bool = False) -> Buffer | None:
        """Return a free buffer, or None if all are in use. If `may_wait`, wait until its last copy is complete."""
        if self._n_made < _PINNED:
            buffer = Buffer(self._cupy, self._memory())
            self._n_made += 1
            return buffer
        if not self._spare:
            return None
        buffer = self._spare.popleft()
        if may_wait:
            buffer.copied.synchronize()
        return buffer

    def give_back(self, buffer: Buffer) -> None:
        """Make a buffer available again."""
        self._spare.append(buffer)

    def close(self) -> None:
        """Keep the memory of free buffers for later rings. All copies must be complete."""
        while self._spare:
            self._kept.append(self._spare.pop().memory)

    def _memory(self) -> Any:
        try:
            return self._kept.pop()
        except IndexError:
            return self._cupy.cuda.PinnedMemoryPointer(self._cupy.cuda.PinnedMemory(self._size), 0)


@cache
def _kept_memory(device: int, size: int) -> deque[Any]:
    """Return the pinned memory that no run uses, enough for one. To allocate and free it is slow."""
    return deque(maxlen=2 * _PINNED)
