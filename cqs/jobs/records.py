"""Results of tasks as files: `.npz` archives with checksums, which name the task and job they belong to."""

import errno
import os
import struct
import sys
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from hashlib import sha256
from itertools import accumulate, pairwise
from pathlib import Path
from tokenize import TokenError
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.backend.interrupts import delayed_interrupts
from cqs.errors import OutputError, SourceError
from cqs.partial import Partial
from cqs.schedule import Task
from cqs.sources import byte_parts
from cqs.sources.files import reason_of
from cqs.sources.unfinished import try_hold
from cqs.worker import TaskResult

__all__ = ["OtherTilesError", "is_whole", "read_result", "write_result"]

_ARRAYS = ("out", "lse", "rest")
_TILES = "tiles.sha256"
# errors that `zipfile` and NumPy raise when they read a damaged file
_DAMAGED = (
    zipfile.BadZipFile, zlib.error, struct.error, EOFError, KeyError, OverflowError, RuntimeError, SyntaxError,
    TokenError, TypeError, ValueError,
)  # fmt: skip


class OtherTilesError(SourceError):
    """A result seems undamaged, but has other tiles than its task. The version of cqs that planned it can use it."""


@delayed_interrupts()
def write_result(path: Path, owner: str, result: TaskResult) -> int:
    """Write a result atomically, and return its size in bytes. Return 0 if another run is writing it.

    The file can be read with `numpy.load`. It has the arrays `out`, `(*B, H, t, E)`, and `lse` and `rest`,
    `(*B, H, t)`, with the rows of all strips concatenated. They are written in small parts. The comment of the archive
    is `owner`, and its first member is a hash of the tiles. The first Ctrl-C waits until it is saved.

    Raises
    ------
    OutputError
        If the disk is full or fails. No file is left then.
    """
    try:
        if (held := try_hold(path)) is None:
            return 0
        file = os.fdopen(held.descriptor, "r+b")
        try:
            file.truncate(0)  # a killed run may have left a part
            with zipfile.ZipFile(file, "w") as archive:
                archive.comment = owner.encode()
                archive.writestr(zipfile.ZipInfo(_TILES), _hash_of_tiles(result.task))
                partials = [p.on_host() for p in result.partials]
                _write(archive, "out", [p.out for p in partials])
                _write(archive, "lse", [p.lse[..., None] for p in partials], is_vector=True)
                _write(archive, "rest", [p.rest[..., None] for p in partials], is_vector=True)
            n_bytes = file.tell()
        except BaseException:
            held.discard(file)
            raise
        is_kept = held.keep(file)
    except OSError as error:
        if error.errno == errno.ESTALE:  # on NFS without locks: a run on another machine has replaced the file
            return 0
        if error.errno == errno.ESPIPE:  # another run would fail, too
            raise OutputError(f"{path} cannot be written: {reason_of(error)}") from None
        suspect = "the permissions" if error.errno == errno.EACCES else "the disk"
        remedy = f"earlier results are safe: check {suspect}, and run again"
        raise OutputError(f"{path} cannot be written: {error.strerror or error}; {remedy}") from None
    return n_bytes if is_kept else 0


def read_result(path: Path, owner: str, task: Task, changes_scores: bool) -> tuple[TaskResult, int]:
    """Read the result of a task. Return it and its size in bytes.

    Raises
    ------
    OtherTilesError
        If the task was planned differently when its result was written.
    SourceError
        If the file is damaged, or belongs to another task or job.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            if archive.comment != owner.encode():
                raise ValueError("it is the result of another task, or of another job")
            if archive.read(_TILES) != _hash_of_tiles(task):
                remedy = "finish the job with that version, or choose another `job` to compute everything again"
                reason = "has other tiles than its task, as if another version of cqs had planned it"
                raise OtherTilesError(f"{path} {reason}; {remedy}")
            partial = Partial(*(_read(archive, name) for name in _ARRAYS))
        ends = list(accumulate((len(strip.query) for strip in task.strips), initial=0))
        shapes = partial.out.shape, partial.lse.shape, partial.rest.shape
        if set(shapes[1:]) != {shapes[0][:-1]} or shapes[1][-1] != ends[-1]:
            raise ValueError("shapes {}, {} and {}".format(*shapes))
        partials = tuple(partial.at(..., slice(a, b)) for a, b in pairwise(ends))
        return TaskResult(task, partials, changes_scores=changes_scores), path.stat().st_size
    except OtherTilesError:
        raise
    except (*_DAMAGED, OSError) as error:
        raise SourceError(f"{path} is damaged: {error}") from None


def is_whole(path: Path, owner: str, is_read: bool = False) -> bool:
    """Whether a file is a complete result of this owner.

    The archive's directory at the end of the file is checked and, if `is_read`, also the checksums of all arrays. Raise
    an OSError if the file is missing or cannot be read.
    """
    handled = sys.exception()  # by the caller, which is the context of any error here
    try:
        with zipfile.ZipFile(path) as archive:
            has_all = set(archive.namelist()) == {_TILES, *(f"{name}.npy" for name in _ARRAYS)}
            return has_all and archive.comment == owner.encode() and not (is_read and archive.testzip())
    except (*_DAMAGED, OSError) as error:
        if _is_of_disk(error):
            raise
        if error.__context__ is not handled and _is_of_disk(error.__context__):  # which `zipfile` calls a bad file
            raise OSError(errno.EIO, "its end cannot be read", str(path)) from error
        return False


def _is_of_disk(error: BaseException | None) -> bool:
    """Whether reading has failed. EINVAL instead means that the archive points to before the start of the file."""
    return isinstance(error, OSError) and error.errno != errno.EINVAL


def _hash_of_tiles(task: Task) -> bytes:
    """Return a hash of a task's tiles. A manifest says how tokens are cut, but not how tiles were moved for balance."""
    bounds = [(s.query.start, s.query.stop, keys.start, keys.stop) for s in task.strips for keys in s.keys]
    return sha256(np.array(bounds, "<i8").tobytes()).hexdigest().encode()


def _write(archive: zipfile.ZipFile, name: str, parts: Sequence[npt.NDArray[Any]], is_vector: bool = False) -> None:
    """Write arrays concatenated along their rows, without concatenating them in memory."""
    lead = parts[0].shape[:-2] if parts else ()
    shape = (*lead, sum(x.shape[-2] for x in parts), parts[0].shape[-1] if parts else 0)
    dtype = parts[0].dtype if parts else np.dtype(np.float32)
    header = {
        "descr": np.lib.format.dtype_to_descr(dtype),
        "fortran_order": False,
        "shape": shape[:-1] if is_vector else shape,
    }
    with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
        np.lib.format.write_array_header_2_0(member, header)
        for part in _rows(lead, parts):
            member.write(part)


def _rows(lead: tuple[int, ...], parts: Sequence[npt.NDArray[Any]]) -> Iterator[memoryview]:
    for place in np.ndindex(*lead):
        for part in parts:
            yield from byte_parts(part[place])


def _read(archive: zipfile.ZipFile, name: str) -> npt.NDArray[Any]:
    with archive.open(f"{name}.npy") as member:
        array: npt.NDArray[Any] = np.lib.format.read_array(member, allow_pickle=False)
        if member.read(1):
            raise ValueError(f"{name} is too long")
    return array
