"""Copies between host memory and a CUDA device, through pinned buffers.

A thread copies more slowly than the connection to a GPU carries, above all into pages that were never written. So
arrays are cut into pieces, and several threads each take a piece all the way.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from itertools import accumulate
from typing import Any

import numpy as np

from cqs.backend.device import COPYING_THREADS, HostArray, row_parts
from cqs.backend.threads import compute_threads
from cqs.locks import new_lock
from cqs.machine import available_cpus

__all__ = ["Ring"]

_PINNED_BYTES = 4 << 20  # of a buffer
_LEAST_BYTES = 1 << 20  # for a thread, which take longer than waking it

type Piece = tuple[int, HostArray]  # an address on the device, and the array that is there in C order


class _Buffer:
    """Pinned memory, which the device can access directly, and the event of its last copy."""

    def __init__(self, cupy: Any, memory: Any) -> None:
        self.memory = memory
        self.address = int(memory.ptr)
        self.copied = cupy.cuda.Event(disable_timing=True)

    def like(self, array: HostArray) -> HostArray:
        """Return a view with the shape and dtype of an array."""
        return np.frombuffer(self.memory, np.uint8, array.nbytes).view(array.dtype).reshape(array.shape)


class Ring:
    """Pinned buffers for the copies of one stream, which are allocated when first needed and used in turn.

    Parameters
    ----------
    cupy : module
        The CuPy module. The device must be current.
    stream : Stream
        Stream that the copies are put on.

    Attributes
    ----------
    span : function
        Function that takes a number of bytes, and returns a context around their copy. It may be set to time them.
    """

    def __init__(self, cupy: Any, stream: Any) -> None:
        self.span: Callable[[int], AbstractContextManager[object]] = nullcontext
        self._cupy, self._stream = cupy, stream
        self._device = cupy.cuda.Device().id
        self._kept = _kept_memory(self._device, _PINNED_BYTES)
        self._spare: deque[_Buffer | None] = deque([None] * COPYING_THREADS)
        self._lock = new_lock()

    def copy_in(self, pieces: Sequence[Piece]) -> None:
        """Start to copy arrays to the device. They may be changed as soon as this returns."""

        def copy(buffer: _Buffer, address: int, array: HostArray) -> None:
            buffer.copied.synchronize()
            np.copyto(buffer.like(array), array)
            self._start(buffer, address, buffer.address, array.nbytes, self._cupy.cuda.runtime.memcpyHostToDevice)

        self._share(pieces, copy)

    def copy_out(self, pieces: Sequence[Piece]) -> None:
        """Copy from the device into arrays, and wait for that."""

        def copy(buffer: _Buffer, address: int, array: HostArray) -> None:
            self._start(buffer, buffer.address, address, array.nbytes, self._cupy.cuda.runtime.memcpyDeviceToHost)
            buffer.copied.synchronize()
            np.copyto(array, buffer.like(array))

        self._share(pieces, copy)

    def close(self) -> None:
        """Keep the memory of the buffers for later rings. All copies must be complete."""
        self._kept.extend(buffer.memory for buffer in self._spare if buffer is not None)
        self._spare.clear()

    def _share(self, pieces: Sequence[Piece], copy: Callable[[_Buffer, int, HostArray], None]) -> None:
        """Cut pieces so that they fit a buffer and are enough for all threads, and copy each."""
        n_bytes = sum(array.nbytes for _, array in pieces)
        n_threads = available_cpus(min(n_bytes // _LEAST_BYTES, COPYING_THREADS) or 1)
        parts = [part for piece in pieces for part in _cut(piece, min(-(-n_bytes // n_threads), _PINNED_BYTES))]

        def of_part(part: Piece, _: object) -> None:
            self._cupy.cuda.runtime.setDevice(self._device)  # to switch back would create a context on GPU 0
            with self._taken() as buffer:
                copy(buffer, *part)

        with compute_threads(uses_blas=False) as pool:
            pool.share(parts, of_part, n_threads)

    def _start(self, buffer: _Buffer, target: int, source: int, n_bytes: int, kind: int) -> None:
        """Put a copy on the stream, and then the buffer's event; also after an error, as the copy may have begun."""
        with self._lock:  # or a span might include the copies of other threads
            try:
                with self.span(n_bytes):
                    self._cupy.cuda.runtime.memcpyAsync(target, source, n_bytes, kind, self._stream.ptr)
            finally:
                buffer.copied.record(self._stream)

    @contextmanager
    def _taken(self) -> Iterator[_Buffer]:
        """Lend the buffer that has been spare for the longest time. There is one for every thread."""
        buffer = self._spare.popleft()
        try:
            buffer = buffer or _Buffer(self._cupy, self._memory())
            yield buffer
        finally:
            self._spare.append(buffer)

    def _memory(self) -> Any:
        try:
            return self._kept.pop()
        except IndexError:
            return self._cupy.cuda.PinnedMemoryPointer(self._cupy.cuda.PinnedMemory(_PINNED_BYTES), 0)


def _cut(piece: Piece, most_bytes: int) -> Iterator[Piece]:
    address, array = piece
    parts = row_parts(array, most_bytes)
    return zip(accumulate((part.nbytes for part in parts), initial=address), parts, strict=False)


@cache
def _kept_memory(device: int, size: int) -> deque[Any]:
    """Return the pinned memory that no run uses, enough for one. To allocate and free it is slow."""
    return deque(maxlen=2 * COPYING_THREADS)
