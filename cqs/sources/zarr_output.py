"""Zarr arrays as outputs, written chunk by chunk and marked as complete at the end."""

import json
import logging
import os
import shutil
import uuid
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from math import prod
from pathlib import Path
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from cqs.backend.interrupts import delayed_interrupts
from cqs.backend.threads import Threads
from cqs.errors import OutputError, SourceError
from cqs.sources.files import files_in, reason_of, refuse_full, sync
from cqs.sources.marks import NAME, mark, run_of
from cqs.sources.on_disk import OnDisk
from cqs.sources.overlap import shared_error, zarr_arrays_of
from cqs.sources.permissions import copy_permissions_inside
from cqs.sources.pieces import bounds_of, grown, pieces
from cqs.sources.source import Input
from cqs.sources.unfinished import Hold, hold, rename, replaced_error, unfinished_of
from cqs.sources.zarr_stores import current_of, directory_of, import_zarr, read_again
from cqs.sources.zarrs import A_CHUNK, A_FILE, PLAIN_WRITE, Layout, layout_of
from cqs.types import HeadIndex

__all__ = ["ZarrFileOutput", "ZarrOutput", "file_write_bytes", "may_replace", "output_chunks"]

CHUNK_BYTES = 1 << 20  # bytes per chunk of new arrays
_LEAST_CHUNK_BYTES = 1 << 18  # up to which short heads share a chunk, since each chunk is a file
_NO_RUN = "none"  # the owner of an array that is marked as complete
_TORN = "if it is there, it may lack chunks: run again"


def output_chunks(shape: tuple[int, ...], itemsize: int) -> tuple[int, ...]:
    """Return the chunk shape of a new array: rows of one head, about 1 MiB, or several short heads.

    >>> output_chunks((8, 100_000, 64), 4), output_chunks((5000, 12, 16, 64), 4)
    ((1, 4096, 64), (5, 12, 16, 64))
    """
    rows = min(max(CHUNK_BYTES // max(shape[-1] * itemsize, 1), 1), max(shape[-2], 1))
    return grown((*(1 for _ in shape[:-2]), rows, max(shape[-1], 1)), shape, _LEAST_CHUNK_BYTES // itemsize)


def file_write_bytes(shape: tuple[int, ...], itemsize: int) -> int:
    """Return the `ZarrOutput.write_bytes` of a new array before it is created. Zarr must be installed."""
    import_zarr()
    return PLAIN_WRITE * prod(output_chunks(shape, itemsize)) * itemsize + A_CHUNK + A_FILE


def may_replace(path: Path) -> bool:
    """Whether a new array may get this name: nothing has it, or a Zarr array."""
    try:
        return bool(json.loads((path / "zarr.json").read_bytes())["node_type"] == "array")
    except OSError, ValueError, KeyError, TypeError:
        return not path.exists() or (path / ".zarray").is_file()


@dataclass(frozen=True, slots=True, eq=False)
class ZarrOutput(OnDisk):
    """An existing Zarr array as output. While it is written, `attrs["cqs"]` says that it is incomplete.

    Parameters
    ----------
    array : zarr.Array
        Array of shape `(*B, H, T, E)`, open for writing.
    layout : Layout
        Layout of the array, see `layout_of`.
    inputs : mapping of str to Input
        What is read while the array is written, by the names of the arguments.
    """

    array: Any
    layout: Layout
    inputs: Mapping[str, Input] = field(default_factory=dict, kw_only=True)
    _run: str = field(default_factory=lambda: uuid.uuid4().hex, kw_only=True)
    _witnesses: list[tuple[int, ...]] = field(default_factory=list, kw_only=True)  # see `_has_lost_rows`

    @classmethod
    def of(cls, array: Any, **inputs: Input) -> Self:
        """Wrap an array as an output. It is not modified before `begin`.

        Raises
        ------
        OutputError
            If the array was resized or replaced since it was opened.
        """
        output = cls(array, layout_of(array, "out"), inputs=inputs)
        output._current()
        return output

    @property
    def where(self) -> str:
        """Name of the output in error messages."""
        directory = directory_of(self.array)
        return str(self.array.store_path if directory is None else directory.absolute())

    @property
    def chunk(self) -> tuple[int, ...]:
        """Shape of the smallest part that can be written: a chunk, or a shard."""
        return self.layout.files

    @property
    def write_bytes(self) -> int:
        """Bytes needed to write part of a chunk or shard, which is read, modified and written back."""
        return self.layout.write_bytes

    def begin(self) -> Self:
        """Mark the array as incomplete.

        Raises
        ------
        OptionError
            If the mark shows in an input, too. It is then taken back. An array in an object store has many addresses,
            which cannot be compared.
        OutputError
            If the array cannot be written to.
        """
        earlier = dict(self._current().attrs)
        self._mark(earlier, is_complete=False)
        try:
            for name, x in self.inputs.items():
                if any(run_of(current_of(array, name).attrs) == self._run for array in zarr_arrays_of(x)):
                    raise shared_error("out", name, self.where)
        except BaseException:
            with suppress(Exception):  # the first error says more
                self.array.attrs.put(earlier)
            raise
        return self

    def write(self, lead: HeadIndex, start: int, stop: int, rows: npt.NDArray[Any]) -> None:
        """Write some rows, of some heads or all heads, chunk by chunk.

        Raises
        ------
        OutputError
            If a chunk cannot be written, for example because the disk is full.
        """
        bounds = bounds_of(self.shape, lead, start, stop)
        block = rows.reshape([len(axis) for axis in bounds])
        parts, threads = pieces(bounds, self.chunk) if block.size else iter(()), Threads()
        try:
            while some := [(place, block[part]) for place, part in islice(parts, self.layout.n_written)]:
                threads.share(some, lambda part, _: self._write_chunk(*part), len(some))
        finally:
            threads.shutdown()
        if block.size and not (self._witnesses or self.array.filters):  # which may round numbers to the fill value
            largest = np.abs(row := block[(-1,) * (block.ndim - 1)]).argmax()
            if not self._is_fill(row[largest].astype(self.dtype)):
                self._witnesses.append((*(axis[-1] for axis in bounds[:-1]), int(largest)))

    def _write_chunk(self, place: tuple[slice, ...], rows: npt.NDArray[Any]) -> None:
        """Write to one chunk, and wait for the request to end in any case.

        If Zarr is interrupted, or one of several chunks fails, its requests go on, and could spoil the next run.

        Zarr's threads let go of a chunk later, and a view would keep a whole result alive beside the next. So they get
        a copy. Zarr makes that itself of a part of a chunk, but not of the whole chunks in a part of a shard.
        """
        is_passed_on = rows.shape == self.chunk or self.array.shards is not None
        try:
            with delayed_interrupts():
                self.array.set_basic_selection(place, rows.astype(self.dtype, copy=is_passed_on))
        except MemoryError:
            raise
        except Exception as error:
            raise _failed(self.where, error) from error

    def finish(self) -> Any:
        """Mark the array as complete, and return it.

        Raises
        ------
        OutputError
            If another run has written to the array as well or emptied it, or its store fails. It stays marked as
            incomplete.
        """
        attributes = dict((current := self._current()).attrs)
        if (current is self.array or NAME not in attributes) and self._has_lost_rows():
            self._mark(attributes, is_complete=False)
            raise OutputError(f"{self.where} was removed or created anew while it was written; run again")
        is_ours = NAME not in attributes or run_of(attributes) == self._run
        self._mark(attributes, is_complete=is_ours)
        if not is_ours:
            raise OutputError(f"{self.where} was written to by another run at the same time; run one after the other")
        return self.array

    def abandon(self) -> None:
        """Do nothing. The contents of the array are undefined, and it stays marked as incomplete."""

    def _has_lost_rows(self) -> bool:
        """Whether a number that was written early is gone. The mark also goes if an old handle sets attributes."""
        try:
            return any(self._is_fill(self.array[index]) for index in self._witnesses)
        except Exception as error:  # stores raise errors of any type
            raise _failed(self.where, error) from error

    def _is_fill(self, number: Any) -> bool:
        return bool(np.isnan(number) or number == (self.array.fill_value or 0))

    def _current(self) -> Any:
        """Return the array with the attributes in the store, which others may have set; see `current_of`."""
        try:
            return read_again(self.array, "out")
        except SourceError as error:
            raise OutputError(str(error)) from error

    def _mark(self, attributes: Mapping[str, Any], is_complete: bool) -> None:
        """Store attributes with the mark."""
        marked = dict(attributes)
        mark(marked, is_complete, **({} if is_complete else {"run": self._run}))
        try:
            self.array.attrs.put(marked)
        except Exception as error:
            raise _failed(self.where, error) from error


@dataclass(frozen=True, slots=True, eq=False)
class ZarrFileOutput(ZarrOutput):
    """A new Zarr array in a directory that is called `NAME.unfinished` until the array is complete.

    Parameters
    ----------
    array, layout
        Array and its layout, see `ZarrOutput`.
    path : Path
        Final path of the array, with links resolved. A Zarr array that exists at the start is replaced at the end.
    """

    path: Path
    _held: list[Hold]  # empty once it is released
    _replaces: bool

    @property
    def where(self) -> str:
        """Name of the output in error messages."""
        return str(self.path)

    @classmethod
    def create(cls, path: str | os.PathLike[str], shape: tuple[int, ...], dtype: npt.DTypeLike) -> Self:
        """Create the unfinished array, with uncompressed chunks of about 1 MiB and the fill value NaN.

        Compression is off because Zstandard saves only 8 % on results of attention, and takes four times as long.

        Raises
        ------
        BackendError
            If Zarr is missing.
        OutputError
            If the array cannot be written, the disk has no room for it, or another run is writing it.
        """
        zarr, target, dtype = import_zarr(), Path(os.path.realpath(path)), np.dtype(dtype)
        held, unfinished, run = None, unfinished_of(target), uuid.uuid4().hex
        attributes: dict[str, str] = {}
        mark(attributes, is_complete=False, run=run)
        try:
            with delayed_interrupts():
                held = hold(target, is_directory=True)
            for entry in unfinished.iterdir():  # left by a killed run
                shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
            refuse_full(target.parent, prod(shape) * dtype.itemsize)
            array = zarr.create_array(
                unfinished,
                shape=shape,
                dtype=dtype,
                chunks=output_chunks(shape, dtype.itemsize),
                compressors=None,
                fill_value=np.nan,
                config={"write_empty_chunks": True},  # otherwise each chunk is compared with the fill value
                attributes=attributes,
            )
        except BaseException as error:
            if held is None:
                raise
            shutil.rmtree(unfinished, ignore_errors=True)
            held.release()
            if not isinstance(error, Exception):
                raise
            raise _failed(str(target), error) from error
        return cls(array, layout_of(array, "out"), target, [held], os.path.exists(target), _run=run)

    def write(self, lead: HeadIndex, start: int, stop: int, rows: npt.NDArray[Any]) -> None:
        """Write some rows, see `ZarrOutput.write`, unless the directory was removed or another run has taken it."""
        self._refuse_foreign()
        ZarrOutput.write(self, lead, start, stop, rows)

    def finish(self) -> Any:
        """Wait until all data is on disk, rename the directory to its final name, and return the array, read-only.

        Raises
        ------
        OutputError
            If not all data can be written to the disk. The new array is then removed. If only renaming fails, or
            something else has taken the name meanwhile, it is kept. An array that existed before is kept, too,
            if the file system renames a directory in one step.
        """
        unfinished, is_marked = unfinished_of(self.path), False
        try:
            n_files = sync(files_in(unfinished))
            self._refuse_foreign()
            is_marked = True
            self._mark({}, is_complete=True)
            copy_permissions_inside(self.path, self._held[0].descriptor)
            sync([unfinished / "zarr.json"])
        except OSError as error:
            self._remove(is_marked)
            raise error if isinstance(error, OutputError) else _failed(self.where, error) from error
        try:
            with delayed_interrupts():  # for a moment, neither array has the name
                _replace(unfinished, self.path, self._replaces)
        except OSError as error:
            is_whole = sum(1 for _ in files_in(unfinished)) == n_files  # a mounted bucket moves them one by one
            remedy = f"the complete output is {unfinished}, and may be renamed" if is_whole else _TORN
            raise OutputError(f"{self.path} cannot be written: {error.strerror or error}; {remedy}") from error
        finally:
            self._held.pop().release()
        return import_zarr().open_array(self.path, mode="r")

    def abandon(self) -> None:
        """Remove the unfinished array. Do nothing if the output was already finished or abandoned."""
        self._remove(is_marked=False)

    def _remove(self, is_marked: bool) -> None:
        """Abandon it. A complete array stays unless this run marked it: on NFS, a name may outlast a renaming."""
        if self._held:
            with suppress(OutputError):  # if the disk fails, an earlier error has said so
                if (owner := self._owner()) in (None, self._run) or (is_marked and owner == _NO_RUN):
                    shutil.rmtree(unfinished_of(self.path), ignore_errors=True)
            self._held.pop().release()

    def _owner(self) -> str | None:
        """Return the run that the unfinished directory belongs to. It is another only where locks have no effect."""
        try:
            return run_of(json.loads((unfinished_of(self.path) / "zarr.json").read_bytes())["attributes"]) or _NO_RUN
        except FileNotFoundError, NotADirectoryError, ValueError, KeyError:
            return None
        except OSError as error:
            raise _failed(self.where, error) from error

    def _refuse_foreign(self) -> None:
        if self._owner() != self._run:  # Zarr would create the directory again, and read lost chunks as NaN
            raise replaced_error(self.path)


def _failed(name: str, error: Exception) -> OutputError:
    if not (os.path.isabs(name) or isinstance(error, ValueError)):  # a store elsewhere may work the next time
        reason = f"{str(error) or type(error).__name__}; run again"
    else:
        reason = reason_of(error) if isinstance(error, OSError) else f"{str(error) or type(error).__name__}; check it"
    return OutputError(f"{name} cannot be written: {reason}")


def _replace(unfinished: Path, target: Path, replaces: bool) -> None:
    """Rename a directory to its final name, replacing an existing array, which is restored if renaming fails."""
    if not target.exists():
        rename(unfinished, target)
        return
    if not (replaces and may_replace(target)):
        raise FileExistsError("something else has taken this name")
    # SeaweedFS takes a folder whose name begins with that of another for a part of it. Unlike one of `mkdtemp`, this
    # one is open to the owner of the old array, who may have to remove it.
    (old := target.with_name(f"replaced-{target.name}-{uuid.uuid4().hex[:8]}")).mkdir()
    try:
        rename(target, old / target.name)
        rename(unfinished, target)
    except OSError:
        if not target.exists():
            rename(old / target.name, target)
        old.rmdir()
        raise
    shutil.rmtree(old, ignore_errors=True)
    if old.exists():  # as when its folders belong to another user
        logging.getLogger("cqs").warning("The array that %s has replaced cannot be removed: it is in %s", target, old)
