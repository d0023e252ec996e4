"""Common base of inputs and outputs that wrap an array on disk of another library."""

from contextlib import AbstractContextManager, nullcontext
from threading import RLock
from typing import Any

import numpy as np

__all__ = ["OnDisk", "native"]

_NOT_THREAD_SAFE = ("netCDF4.", "tables.")  # not even for different files: they crash, or return wrong numbers
_one_at_a_time = RLock()


def native(dtype: Any) -> np.dtype[Any]:
    """Return a dtype in the machine's byte order, to which numbers on disk are converted as they are read."""
    stored: np.dtype[Any] = np.dtype(dtype)
    return stored.newbyteorder("=") if stored.kind in "fiuc" else stored  # others are refused by name


class OnDisk:
    """A wrapper of an `array` that has `shape` and `dtype`, such as a Zarr array or an h5py dataset."""

    __slots__ = ()

    array: Any

    @property
    def turn(self) -> AbstractContextManager[object]:
        """What to enter while the array is used: a lock, if its library must not be called by two threads at once."""
        return _one_at_a_time if type(self.array).__module__.startswith(_NOT_THREAD_SAFE) else nullcontext()

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the array."""
        with self.turn:
            return tuple(self.array.shape)

    @property
    def dtype(self) -> np.dtype[Any]:
        """The dtype of the array."""
        dtype: np.dtype[Any] = np.dtype(self.array.dtype)
        return dtype
