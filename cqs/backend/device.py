"""Interfaces of a device, which computes in its own memory. Inputs are copied to it, and results are copied back.

Opening a `Device` for a run gives a `Session`. It has three streams, for uploads, computing and downloads, which run
concurrently. They are synchronised only by slots and downloads. A `Slot` is filled when its old contents are no longer
read, and it is read when it is full. A `Download` waits until its array has been computed.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol, runtime_checkable

import numpy.typing as npt

from cqs.events import Event
from cqs.types import Array, Namespace

__all__ = [
    "ALIGNED_BYTES", "COPYING_THREADS", "Device", "Download", "HostArray", "Session", "Slot", "TimedSession",
    "padded_bytes", "row_parts",
]  # fmt: skip

ALIGNED_BYTES = 256  # alignment of arrays in a slot
COPYING_THREADS = 8  # of the host, for the inputs and results of a device

HostArray = npt.NDArray[Any]


class Slot(Protocol):
    """A piece of device memory that is reused for successive inputs."""

    @property
    def size(self) -> int:
        """The size in bytes."""

    def fill(self, arrays: Sequence[HostArray]) -> tuple[Array, ...]:
        """Start to copy arrays into the slot, as soon as it is free. Their `padded_bytes` must be at most `size`.

        Returns
        -------
        tuple of array
            Arrays on the device, of the same shapes and dtypes. Use them after `wait` and before `free`.
        """

    def wait(self) -> None:
        """Make all computations that are launched from now on wait until the slot is full."""

    def free(self) -> None:
        """Declare that only computations launched so far read the slot."""

    def is_free(self) -> bool:
        """Whether those computations have finished. If not, the next `fill` has to wait for them."""


class Download(Protocol):
    """An array that is being copied back from a device. Its device memory is kept until then."""

    def result(self) -> HostArray:
        """Wait for the copy, and return it."""


class Session(Protocol):
    """A device that is open for one run, in one thread, in which it is the current device."""

    @property
    def xp(self) -> Namespace:
        """The namespace of its arrays."""

    def upload(self, array: HostArray) -> Array:
        """Return a copy of an array on the device, in newly allocated memory."""

    def slot(self, size: int) -> Slot:
        """Allocate a slot.

        Raises
        ------
        MemoryError, or an error of that kind
            If the device's memory, or the part of it that the run may use, is exhausted.
        """

    def download(self, array: Array) -> Download:
        """Copy an array back once it has been computed, at the latest when the result is asked for. Do not wait."""

    def synchronise(self) -> None:
        """Wait until all computations and copies have finished."""


@runtime_checkable
class TimedSession(Session, Protocol):
    """A session that can also report when its device copies and computes. This is optional."""

    def listen(self, emit: Callable[[Event], object]) -> None:
        """Emit a `cqs.events.DeviceBusy` for every copy from now on, and for everything inside `timed`.

        Events are emitted after the device has finished, at the latest at the end of the run. Reporting must not make
        the run wait for the device.
        """

    def timed(self, task: int) -> AbstractContextManager[None]:
        """Time what is launched inside the context as computing of a task. Do nothing if there is no listener."""


@runtime_checkable
class Device(Protocol):
    """A device that tasks can run on. `cqs.attention` accepts such objects in `devices`."""

    @property
    def name(self) -> str:
        """Name of the device in error messages and plans."""

    @property
    def xp(self) -> Namespace:
        """The namespace of its arrays."""

    def free_bytes(self) -> int:
        """Return the number of free bytes in its memory."""

    def opened(self, memory: int | None = None) -> AbstractContextManager[Session]:
        """Open the device in this thread. On exit, all work is complete and all memory of the session is freed.

        Parameters
        ----------
        memory : int, optional
            Maximum number of bytes that may be allocated on the device.
        """


def padded_bytes(arrays: Sequence[HostArray]) -> int:
    """Return the size in bytes of a slot that can hold the given arrays."""
    return sum(-(-array.nbytes // ALIGNED_BYTES) * ALIGNED_BYTES for array in arrays)


def row_parts(array: HostArray, most: int) -> list[HostArray]:
    """Cut an array into parts of at most `most` bytes, or single elements, in C order.

    >>> import numpy as np
    >>> [part.tolist() for part in row_parts(np.arange(6, dtype=np.int8).reshape(2, 3), 2)]
    [[[0]], [[1, 2]], [[3]], [[4, 5]]]
    """
    if array.nbytes <= most or array.size <= 1:
        return [array] if array.size else []
    axis = next(axis for axis, n in enumerate(array.shape) if n > 1)  # all axes before it have length 1
    middle = array.shape[axis] // 2
    leading = (slice(None),) * axis
    halves = array[(*leading, slice(None, middle))], array[(*leading, slice(middle, None))]
    return [part for half in halves for part in row_parts(half, most)]
