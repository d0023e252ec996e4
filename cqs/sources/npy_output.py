"""A `.npy` file as output, which gets its final name when it is complete."""

import errno
import io
import os
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from cqs.errors import OutputError
from cqs.sources.files import is_full, reason_of, refuse_full, write_at
from cqs.sources.npy import runs
from cqs.sources.output import byte_parts
from cqs.sources.pieces import bounds_of
from cqs.sources.unfinished import Hold, hold, replaced_error, unfinished_of
from cqs.types import HeadIndex

__all__ = ["NpyOutput"]


@dataclass(frozen=True, slots=True, eq=False)
class NpyOutput:
    """A `.npy` file that is called `NAME.unfinished` until it is complete. Use `NpyOutput.create` to make one.

    Parameters
    ----------
    path : Path
        Final path of the file, with links resolved. A file that exists at the start is replaced at the end.
    shape : tuple of int
        Shape of the array, `(*B, H, T, E)`.
    dtype : NumPy dtype
        Dtype of the array. Rows are rounded to it.

    Notes
    -----
    The unfinished file is locked, so a second run cannot write the same output. If a run is killed, the next one takes
    over its unfinished file, and removes it if it fails itself. The header is written last, so no program takes an
    incomplete file for an array, whatever its name.
    """

    path: Path
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    _held: Hold
    _file: Any
    _header: bytes
    _replaces: bool

    @classmethod
    def create(cls, path: str | os.PathLike[str], shape: tuple[int, ...], dtype: npt.DTypeLike) -> Self:
        """Create the unfinished file and reserve its disk space, so that a full disk is noticed at the start.

        Raises
        ------
        OutputError
            If the file cannot be written, the disk has no room for it, or another run is writing it.
        """
        target, dtype = Path(os.path.realpath(path)), np.dtype(dtype)
        header, n_bytes = _header_of(shape, dtype), prod(shape) * dtype.itemsize
        held = hold(target)
        file = os.fdopen(held.descriptor, "r+b", buffering=0)  # closed by `finish` or `abandon`
        try:
            file.truncate(0)
            refuse_full(target.parent, len(header) + n_bytes)
            _claim(file, len(header) + n_bytes)
        except OSError as error:
            held.discard(file)
            raise OutputError(f"{target} cannot be written: {reason_of(error)}") from None
        except BaseException:  # such as Ctrl-C, since reserving space may take long
            held.discard(file)
            raise
        return cls(target, shape, dtype, held, file, header, os.path.exists(target))

    def write(self, lead: HeadIndex, start: int, stop: int, rows: npt.NDArray[Any]) -> None:
        """Write some rows, of some heads or all heads. If they must be copied first, this is done in small parts.

        Raises
        ------
        OutputError
            If the disk is full or fails.
        """
        if not rows.size:
            return
        width, is_contiguous = self.shape[-1], rows.flags.c_contiguous  # else to join heads would copy them
        n_rows, firsts = runs(self.shape, bounds_of(self.shape, lead, start, stop), joins=is_contiguous)
        rows = rows.reshape(-1, n_rows, width) if is_contiguous else rows
        for first, place in zip(firsts, np.ndindex(*rows.shape[:-2]), strict=True):
            offset = len(self._header) + first * width * self.dtype.itemsize
            for part in byte_parts(rows[place], self.dtype):
                self._write_from(part, offset)
                offset += len(part)

    def finish(self) -> npt.NDArray[Any]:
        """Rename the file to its final name, and return it as a read-only memory map.

        Raises
        ------
        OutputError
            If not all data can be written to the disk, or the file cannot be renamed. If only renaming fails, or
            something else has taken the name meanwhile, it is kept.
        """
        try:
            self._write_from(memoryview(self._header), 0)
            os.fsync(self._file.fileno())
            is_kept = self._held.keep(self._file, self._replaces, self._header)
        except OutputError:
            self.abandon()
            raise
        except OSError as error:
            is_complete = self._file.closed  # only its name is wrong
            self.abandon()
            remark = f"; the complete output is {unfinished_of(self.path)}, and may be renamed" if is_complete else ""
            raise OutputError(f"{self.path} cannot be written: {reason_of(error)}{remark}") from None
        if not is_kept:
            raise replaced_error(self.path)
        if 0 in self.shape:
            return np.empty(self.shape, self.dtype)
        try:
            finished: npt.NDArray[Any] = np.load(self.path, mmap_mode="r")
        except ValueError, EOFError:  # another run began between the last check and the renaming
            raise replaced_error(self.path) from None
        except (OverflowError, OSError) as error:
            if isinstance(error, OSError) and error.errno != errno.ENOMEM:
                raise
            reason = "it does not fit in the address space, as with 32 bits or `ulimit -v`"
            raise OutputError(f"{self.path} is complete, but cannot be returned as a memory map: {reason}") from None
        return finished

    def abandon(self) -> None:
        """Remove the unfinished file. Do nothing if the output was already finished or abandoned."""
        if not self._file.closed:  # the lock is still held, so the unfinished file belongs to this run
            self._held.discard(self._file)

    def _write_from(self, buffer: memoryview, offset: int) -> None:
        while buffer:
            try:
                n = write_at(self._file, buffer, offset)
            except OSError as error:
                raise OutputError(f"{self.path} cannot be written: {reason_of(error)}; nothing was kept") from None
            buffer, offset = buffer[n:], offset + n


def _header_of(shape: tuple[int, ...], dtype: np.dtype[Any]) -> bytes:
    header, descr = io.BytesIO(), np.lib.format.dtype_to_descr(dtype)
    np.lib.format.write_array_header_2_0(header, {"descr": descr, "fortran_order": False, "shape": shape})
    return header.getvalue()


def _claim(file: Any, n_bytes: int) -> None:
    """Extend an empty file, and reserve disk space for it if the file system supports that.

    Elsewhere glibc would write a byte to each block, which takes a mounted bucket a second for each MiB. It does not do
    that to a file that is open for appending; see posix_fallocate(3).
    """
    write_at(file, memoryview(b"\0"), n_bytes - 1)  # on Windows, `ftruncate` would write zeros everywhere
    try:
        from fcntl import F_GETFL, F_SETFL, fcntl
        from os import posix_fallocate
    except ImportError:  # on Windows and macOS, and in browsers
        return
    flags = fcntl(file, F_GETFL)
    try:
        fcntl(file, F_SETFL, flags | os.O_APPEND)
        posix_fallocate(file.fileno(), 0, n_bytes)
    except OSError as error:
        if is_full(error):  # other errors mean that it is not supported
            raise
    finally:
        fcntl(file, F_SETFL, flags)
