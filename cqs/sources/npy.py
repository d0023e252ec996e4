"""`.npy` files as inputs, read slice by slice into memory.

They are never memory-mapped. The system would count the mapped pages as memory of this process, and a disk error or a
truncated file would kill the process.
"""

import io
import os
import platform
import weakref
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import product
from math import prod
from operator import mul
from pathlib import Path
from tokenize import TokenError
from typing import IO, Any

import numpy as np
import numpy.typing as npt

from cqs.backend.arrays import dtype_of
from cqs.caching import lazy_property
from cqs.errors import SourceError
from cqs.sources.damage import remedy_for_damage
from cqs.sources.files import Stamp, changed_error, read_at, reading, refresh, settle
from cqs.sources.on_disk import absolute, native
from cqs.sources.pieces import bounds_of, shape_read
from cqs.types import HeadIndex
from cqs.units import format_bytes

__all__ = ["NpyInput", "read_header", "runs"]

_LONGEST_HEADER = 1 << 14  # bytes; NumPy refuses a longer one only after it has read all of it


class NpyInput:
    """A `.npy` file in C order. Slices are read on demand, from any thread.

    Parameters
    ----------
    path : str or Path
        Path of the file, in version 1, 2 or 3 of the format.

    Raises
    ------
    SourceError
        If the file is missing, is not a `.npy` file of numbers in C order, or is shorter or longer than its header
        says. `read` raises it if the file has changed since it was opened.

    Notes
    -----
    Files of dtype `V2` are read as bfloat16, because that is how NumPy saves the bfloat16 of `ml_dtypes`.

    Big-endian numbers are converted as they are read. Structured files can be opened, but `cqs.problem` then refuses
    their dtype by name.

    A pickled input consists of the absolute path, and the file's size and time of modification. The other process opens
    the file when it first reads from it. The file may be a copy, but must be unchanged.
    """

    is_staged = True
    read_bytes = 0

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = os.fspath(path)
        self.place = absolute(self.path)
        try:
            self._file = open(self.path, "rb", buffering=0)  # noqa: SIM115  # closed by `close`
        except OSError as error:
            raise SourceError(f"{self.path} cannot be read: {error.strerror}; check the path") from None
        try:
            self.shape, stored, self._offset = _checked_header(self.path, self._file)
            self.dtype, self._is_native = native(stored), stored.isnative
            self.stamp = Stamp.of(self._file.fileno())
            self._check_size()
        except BaseException:
            self._file.close()
            raise

    def read(self, lead: HeadIndex, start: int, stop: int) -> npt.NDArray[Any]:
        """Read some tokens, of some heads or all heads.

        Raises
        ------
        SourceError
            If the file cannot be read, or has changed since it was opened.
        """
        bounds = bounds_of(self.shape, lead, start, stop)
        rows = np.empty(shape_read(bounds, lead), self.dtype)
        with reading(self.path):
            if rows.size:
                (n_rows, firsts), row_bytes = runs(self.shape, bounds), self.shape[-1] * self.dtype.itemsize
                flat, size = rows.reshape(-1).view(np.uint8).data, n_rows * row_bytes
                for i, first in enumerate(firsts):
                    self._read_into(flat[i * size : (i + 1) * size], self._offset + first * row_bytes)
            stamp = Stamp.of(self._file.fileno())
        if stamp != self.stamp:
            raise changed_error(self.path, self.stamp.difference(stamp))
        return rows if self._is_native else rows.byteswap(inplace=True)

    def settle(self) -> None:
        """Make later writes through a memory map change the time of the file, where that is possible."""
        settle(self._file.fileno())

    def close(self) -> None:
        """Close the file."""
        with suppress(OSError):  # of a mount that is gone; nothing was written
            self._file.close()

    def _check_size(self) -> None:
        needed, size = self._offset + prod(self.shape) * self.dtype.itemsize, self.stamp.size
        if size < needed:
            got = f"{format_bytes(size)} of {format_bytes(needed)}"
            raise SourceError(f"{self.path} is truncated: {got} are there; write it again")
        if size > needed:
            got = f"{format_bytes(size - needed)} follow the {format_bytes(needed)} that its header says"
            raise SourceError(f"{self.path} is too long: {got}; write it again")

    def _read_into(self, buffer: memoryview, offset: int) -> None:
        while buffer:
            n = read_at(self._file, buffer, offset)
            if n == 0:
                raise changed_error(self.path, "it was cut off")
            buffer, offset = buffer[n:], offset + n

    def __reduce__(self) -> tuple[Any, ...]:
        return _Elsewhere, (self.place, self.stamp, self.shape, self.dtype)


@dataclass(frozen=True)
class _Elsewhere:
    """An `NpyInput` that was sent to this process. It is opened by `read`, whose errors reach the caller.

    The file is closed when the task lets go of this object, so an idle worker does not keep a deleted file on the disk.
    """

    path: str
    stamp: Stamp
    shape: tuple[int, ...]
    dtype: np.dtype[Any]

    is_staged: bool = field(default=True, init=False)
    read_bytes: int = field(default=0, init=False)

    def read(self, lead: HeadIndex, start: int, stop: int) -> npt.NDArray[Any]:
        """Read some tokens, of some heads or all heads. See `NpyInput.read`."""
        try:
            return self._opened.read(lead, start, stop)
        except SourceError as error:
            raise SourceError(f"{error} (on {platform.node()})") from None

    def close(self) -> None:
        """Do nothing: the caller has opened nothing."""

    @lazy_property
    def _opened(self) -> NpyInput:
        refresh(reversed(Path(self.path).parents))
        opened = NpyInput(self.path)
        if opened.stamp[:2] != self.stamp[:2]:  # the inode of a copy differs
            opened.close()
            raise changed_error(self.path, self.stamp.difference(opened.stamp))
        weakref.finalize(self, opened.close)
        return opened


# NumPy parses the header as Python, which fails in many ways; other exceptions come from signal handlers
_UNREADABLE = (
    ArithmeticError, AttributeError, EOFError, LookupError, MemoryError, RecursionError, SyntaxError, TokenError,
    TypeError, ValueError,
)  # fmt: skip


def read_header(file: IO[bytes]) -> tuple[tuple[int, ...], bool, np.dtype[Any], int]:
    """Return the shape of a .npy file, whether it is in Fortran order, its dtype, and the offset of its data.

    Raises
    ------
    ValueError
        If the header is invalid. The message is one line.
    """
    content = b""
    while part := file.read(_LONGEST_HEADER - len(content)):  # a file system may return less than it is asked for
        content += part
    head = io.BytesIO(content)
    try:
        version = np.lib.format.read_magic(head)
        if version not in ((1, 0), (2, 0), (3, 0)):
            raise ValueError(f"version {version[0]}.{version[1]}")
        # version 3 differs from 2 only in the encoding of field names, which arrays of numbers do not have
        read = np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0
        shape, is_fortran, dtype = read(head)
    except _UNREADABLE as error:
        raise ValueError(str(error).partition("\n")[0] or type(error).__name__) from None
    if any(n < 0 for n in shape) or dtype.shape:
        raise ValueError(f"shape {shape} of {dtype}")
    return shape, is_fortran, dtype, head.tell()


def _checked_header(path: str, file: IO[bytes]) -> tuple[tuple[int, ...], np.dtype[Any], int]:
    """Return the shape, the dtype, and the offset of the data of a file that can be read by rows."""
    try:
        shape, is_fortran, dtype, offset = read_header(file)
    except OSError as error:
        raise SourceError(f"{path} cannot be read: {error.strerror}; check the path") from None
    except ValueError as error:
        remedy = remedy_for_damage(path, "write it with `np.save`")
        raise SourceError(f"{path} is not a complete .npy file ({error}); {remedy}") from None
    if dtype == np.dtype("V2"):  # how `np.save` writes the bfloat16 of ml_dtypes, and no other common dtype
        dtype = dtype_of(np, "bfloat16")
    if dtype.hasobject:
        raise SourceError(f"{path} holds Python objects; convert it to numbers")
    if is_fortran and len(shape) > 1:
        raise SourceError(f"{path} is in Fortran order; write it again with `np.save(path, np.ascontiguousarray(x))`")
    return shape, dtype, offset


def runs(shape: tuple[int, ...], bounds: tuple[range, ...], joins: bool = True) -> tuple[int, Iterator[int]]:
    """Cut a slice into runs of rows that are consecutive in the file. Return their length, and the first row of each.

    Unless `joins`, a run is of one head, even if the slice has all tokens.

    >>> n_rows, firsts = runs((2, 3, 10, 4), (range(2), range(1, 3), range(10), range(4)))
    >>> n_rows, list(firsts)
    (20, [10, 40])
    """
    axis = len(shape) - 2
    while joins and axis > 0 and len(bounds[axis]) == shape[axis]:
        axis -= 1
    steps = [prod(shape[n + 1 : -1]) for n in range(axis + 1)]
    places = product(*bounds[:axis], bounds[axis][:1])
    return len(bounds[axis]) * steps[-1], (sum(map(mul, place, steps, strict=True)) for place in places)
