"""Common base of inputs and outputs that wrap an array on disk of another library."""

import os
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np

from cqs.locks import new_lock

__all__ = ["OnDisk", "absolute", "chunk_shape", "native"]

_NOT_THREAD_SAFE = ("netCDF4.", "tables.")  # not even for different files: they crash, or return wrong numbers
_one_at_a_time = new_lock()


def absolute(path: str) -> str:
    """Return an absolute path, which keeps its links if it can. `abspath` alone takes `link/../x` for `x`."""
    plain, real = os.path.abspath(path), os.path.realpath(path)
    return plain if os.path.realpath(plain) == real else real


def native(dtype: Any) -> np.dtype[Any]:
    """Return a dtype in the machine's byte order, to which numbers on disk are converted as they are read."""
    stored: np.dtype[Any] = np.dtype(dtype)
    return stored.newbyteorder("=") if stored.kind in "fiuc" else stored  # others are refused by name


def chunk_shape(array: Any) -> tuple[int, ...] | None:
    """Return the shape of the parts that an array is stored in. None if any slice can be read."""
    with _turn_of(array):
        chunks = _chunks(array)
        if not isinstance(chunks, tuple) or len(chunks) != len(array.shape):
            return None
    return tuple(max(*n, 1) if isinstance(n, tuple) else int(n) for n in chunks)  # Dask lists all sizes


def _chunks(array: Any) -> object:
    """Return what the library of an array says about its chunks."""
    if hasattr(type(array), "chunking"):  # netCDF4, whose other answers are "contiguous" and None
        return tuple(sizes) if isinstance(sizes := array.chunking(), list) else None
    if (chunks := getattr(array, "chunks", None)) is not None:
        return chunks
    is_lazy = getattr(array, "_in_memory", True) is False
    if is_lazy and (of_file := getattr(array, "encoding", {}).get("preferred_chunks")):
        renamed = (n for axis, n in of_file.items() if axis not in array.dims)  # xarray keeps the names of the file
        return tuple(of_file.get(axis) or next(renamed, 1) for axis in array.dims)
    return getattr(array, "chunkshape", None)  # PyTables


def _turn_of(array: Any) -> AbstractContextManager[object]:
    return _one_at_a_time if type(array).__module__.startswith(_NOT_THREAD_SAFE) else nullcontext()


class OnDisk:
    """A wrapper of an `array` that has `shape` and `dtype`, such as a Zarr array or an h5py dataset."""

    __slots__ = ()

    array: Any

    @property
    def turn(self) -> AbstractContextManager[object]:
        """What to enter while the array is used: a lock, if its library must not be called by two threads at once."""
        return _turn_of(self.array)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the array."""
        with self.turn:
            return tuple(self.array.shape or ())  # None for `h5py.Empty`

    @property
    def dtype(self) -> np.dtype[Any]:
        """The dtype of the array."""
        dtype: np.dtype[Any] = np.dtype(self.array.dtype)
        return dtype
