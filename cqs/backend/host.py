"""The CPU as a device, for tests and teaching without a GPU. It supports any array-API library."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from time import perf_counter
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.backend.arrays import is_numpy, on_host
from cqs.backend.device import ALIGNED_BYTES
from cqs.events import DeviceBusy, Emit
from cqs.types import Array, Namespace

__all__ = ["HostDevice"]

HostArray = npt.NDArray[Any]


@dataclass(frozen=True, slots=True, eq=False)
class HostDevice:
    """The host memory, or a device of an array library, used like a separate device.

    Inputs and results are copied as for a GPU, but each copy blocks, so nothing overlaps.

    Parameters
    ----------
    xp : namespace
        Namespace of the device's arrays. By default NumPy.
    device : object, optional
        Device of that library.
    memory : int
        Number of bytes to report as free. It limits plans unless `memory` is given, and never allocations.
    """

    xp: Namespace = np
    device: object = None
    memory: int = 1 << 30

    @property
    def name(self) -> str:
        """Name of the library and its device."""
        library = self.xp.__name__.removeprefix("array_api_compat.")
        return library if self.device is None else f"{library} on {self.device}"

    def free_bytes(self) -> int:
        """Return `memory`."""
        return self.memory

    @contextmanager
    def opened(self, memory: int | None = None) -> Iterator[HostSession]:
        """Open the device. See `cqs.backend.Device`."""
        yield HostSession(self.xp, self.device, self.name)


@dataclass(slots=True, eq=False)
class HostSession:
    """A session in which every copy is complete when the call returns."""

    xp: Namespace
    device: object
    name: str = ""
    emit: Emit = None

    def upload(self, array: HostArray) -> Array:
        """Return a copy of an array."""
        with self.spent("copy in", array.nbytes):
            return self.xp.asarray(np.array(array), device=self.device)

    def slot(self, size: int) -> HostSlot:
        """Allocate a slot."""
        return HostSlot(self, size)

    def download(self, array: Array) -> HostDownload:
        """Copy an array."""
        host_array = on_host(array)
        with self.spent("copy out", host_array.nbytes):
            return HostDownload(np.array(host_array))

    def synchronise(self) -> None:
        """Do nothing: all work is already complete."""

    def listen(self, emit: Emit) -> None:
        """Report copies and computations to `emit` from now on."""
        self.emit = emit

    def timed(self, task: int) -> AbstractContextManager[None]:
        """Report the time spent inside the context as computing."""
        return self.spent("compute", task=task)

    @contextmanager
    def spent(self, what: str, n_bytes: int = 0, task: int = -1) -> Iterator[None]:
        """Report the time spent inside the context."""
        start = perf_counter()
        yield
        if self.emit is not None:
            labels: dict[str, Any] = {"device": self.name, "what": what, "lane": f"{self.name} {what}"}
            self.emit(DeviceBusy(task=task, start=start, n_bytes=n_bytes, **labels))


class HostSlot:
    """A slot in host memory. Only NumPy arrays are views of it; arrays of other libraries are newly allocated."""

    def __init__(self, session: HostSession, size: int) -> None:
        self._session = session
        self.size = size
        self._bytes = np.empty(size, np.uint8)

    def fill(self, arrays: Sequence[HostArray]) -> tuple[Array, ...]:
        """Copy arrays into the slot."""
        offset, filled = 0, []
        for array in arrays:
            place = self._bytes[offset : offset + array.nbytes].view(array.dtype).reshape(array.shape)
            if is_numpy(self._session.xp):
                with self._session.spent("copy in", array.nbytes):
                    place[...] = array
            else:
                place[...] = array
                place = self._session.upload(place)
            filled.append(place)
            offset += -(-array.nbytes // ALIGNED_BYTES) * ALIGNED_BYTES
        return tuple(filled)

    def wait(self) -> None:
        """Do nothing: the slot is already full."""

    def free(self) -> None:
        """Do nothing: all computations have already finished."""

    def is_free(self) -> bool:
        """Return True."""
        return True


@dataclass(frozen=True, slots=True, eq=False)
class HostDownload:
    """A download that is already complete."""

    array: HostArray

    def result(self) -> HostArray:
        """Return the copy."""
        return self.array
