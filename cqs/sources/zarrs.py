"""Zarr arrays as inputs, read chunk by chunk to keep peak memory low.

Zarr itself would read many chunks at a time, and hold each of them both as stored and decompressed. That only pays with
remote stores; see `cqs.sources.remote`.
"""

import hashlib
import io
import os
import platform
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import product
from math import prod
from pathlib import Path
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from cqs.errors import SourceError
from cqs.sources.files import changed_error, reading, refresh
from cqs.sources.on_disk import OnDisk, absolute, native
from cqs.sources.pieces import bounds_of, pieces, shape_read
from cqs.sources.zarr_changes import Before, mtime_of, stamp_of_folder, walk_array
from cqs.sources.zarr_stores import (
    directory_of,
    import_zarr,
    read_again,
    reason_in,
    refuse_absent,
    refuse_incomplete,
    to_send,
)
from cqs.types import HeadIndex

__all__ = ["A_CHUNK", "A_FILE", "PLAIN_WRITE", "Layout", "ZarrInput", "layout_of"]

_AT_ONCE, _MOST_AT_ONCE = 512 << 10, 4  # most bytes, and number, of small chunks to read together; by far the fastest
A_CHUNK = 24_000  # bytes of Python objects for each chunk that is read or written
A_FILE = io.DEFAULT_BUFFER_SIZE  # buffer of a file that is written, or read in parts
_INDEX_BYTES = 100  # bytes of the index for each chunk of a shard
_INNER_BYTES = 3000  # bytes of Python objects for each chunk of a shard that is decoded as a whole
# Peak memory of reading a chunk, and of writing part of one, as multiples of its size. The figures are measured, and
# tests check them. A chunk exists as stored, decoded, copied for modification, and encoded again. Codecs such as gzip
# double their buffers. Zarr's threads release a chunk only after the next one has been started.
_LEAN_CODECS = ("ZstdCodec", "BloscCodec", "Crc32cCodec", "TransposeCodec", "Zstd", "Blosc")
_ZSTD_DEFAULT = 3  # level, whose tables take less than 1 MiB
PLAIN_WRITE = 5
_PLAIN, _ONE_CODEC, _SHARDS, _CODECS, _WASTEFUL = (3, PLAIN_WRITE), (4, 6), (5, 7), (5, 8), (9, 11)


@dataclass(frozen=True, slots=True)
class Layout:
    """How a Zarr array is divided into chunks and files, and the memory needed to read and write it.

    Parameters
    ----------
    files : tuple of int
        Shape of the part that is stored in one file: a chunk, or a shard of chunks.
    unit : tuple of int
        Shape of the smallest part that can be read: a chunk, or a shard that is compressed as a whole.
    n_read, n_written : int
        Numbers of units that are read, and of files that are written, at a time.
    read_bytes, write_bytes : int
        Bytes that reading and writing need beyond the slice itself.
    """

    files: tuple[int, ...]
    unit: tuple[int, ...]
    n_read: int
    n_written: int
    read_bytes: int
    write_bytes: int


def layout_of(array: Any, name: str, requests: int = 1) -> Layout:
    """Return the layout of a Zarr array, for so many `requests` of chunks at a time, or more of small ones.

    Raises
    ------
    SourceError
        If its chunks or shards differ in shape, or are empty.
    """
    try:
        chunks, shards, itemsize = tuple(array.chunks), array.shards, np.dtype(array.dtype).itemsize
    except NotImplementedError:
        remedy = "use an array whose `chunks` and `shards` are one number for each axis"
        raise SourceError.of(name, "have a regular grid of chunks", "a rectilinear one", remedy) from None
    files = tuple(shards or chunks)
    if 0 in (*chunks, *files) and 0 not in array.shape:
        got = f"shape {chunks if 0 in chunks else files}"
        raise SourceError.of(name, "have chunks that are not empty", got, "its metadata is damaged: create it again")
    # chunks of a shard can be read individually, unless the shard as a whole is compressed
    n_codecs = len(getattr(array.metadata, "codecs", ()))
    unit = chunks if shards is None or n_codecs == 1 else files
    n_small = min(_AT_ONCE // max(prod(unit) * itemsize, 1), _MOST_AT_ONCE)
    n_read, n_written = _at_most(max(n_small, requests), unit, array.shape), _at_most(requests, files, array.shape)
    n_inner = prod(files) // max(prod(chunks), 1)
    reads, writes = _multiples(array)
    innermost = _innermost(array.metadata, chunks)
    objects = A_CHUNK + A_FILE * (shards is not None)
    objects += _INNER_BYTES * (prod(unit) // max(prod(innermost), 1)) * (unit != innermost)
    tables = _table_bytes(array, prod(unit) * itemsize)
    return Layout(
        files,
        unit,
        n_read,
        n_written,
        n_read * (reads * prod(unit) * itemsize + objects) + min(n_read, requests) * _INDEX_BYTES * n_inner,
        n_written * (writes * prod(files) * itemsize + A_CHUNK * n_inner + A_FILE + tables),
    )


def _at_most(n: int, chunk: tuple[int, ...], shape: tuple[int, ...]) -> int:
    """Return n, or the number of chunks of an array if it has fewer, but at least 1."""
    return max(min(n, prod(-(-length // max(size, 1)) for length, size in zip(shape, chunk, strict=True))), 1)


def _innermost(coded: Any, chunks: tuple[int, ...]) -> tuple[int, ...]:
    """Return the shape of the smallest chunks. Zarr does not tell it if shards are compressed as a whole, or nested."""
    sharding = next((codec for codec in getattr(coded, "codecs", ()) if hasattr(codec, "chunk_shape")), None)
    return chunks if sharding is None else _innermost(sharding, tuple(sharding.chunk_shape))


def _multiples(array: Any) -> tuple[int, int]:
    codecs = [*array.filters, *array.compressors]
    if any(type(codec).__name__ not in _LEAN_CODECS for codec in codecs):
        return _WASTEFUL
    if len(codecs) > 1:
        return _CODECS
    if array.shards is not None:
        return _SHARDS
    return _ONE_CODEC if codecs else _PLAIN


def _table_bytes(array: Any, chunk_bytes: int) -> int:
    """Bound the tables in which Zstandard searches for matches, above its default level. It sizes them by its input."""
    codecs = [x for x in array.compressors if type(x).__name__ in ("ZstdCodec", "Zstd")]
    level: int = max((getattr(x, "codec_config", vars(x)).get("level", 0) for x in codecs), default=0)
    return min(16 << (chunk_bytes - 1).bit_length(), 1 << 20 + level // 2) if level > _ZSTD_DEFAULT else 0


@dataclass(slots=True, eq=False)
class ZarrInput(OnDisk):
    """A Zarr array as input. Slices are copied into memory in pieces that follow chunk boundaries.

    Parameters
    ----------
    array : zarr.Array
        Array of shape `(*B, heads, tokens, width)`.
    name : str
        Name of the input in error messages: the argument or the path.

    Notes
    -----
    Changes are detected if the array is in a local directory: no file that is read may be newer than the newest file
    was at the first read or fingerprint, nor may the directory be replaced. A chunk without a file holds the fill
    value, unless all chunks had one then.
    """

    array: Any
    name: str
    layout: Layout
    _before: Before | None = None  # known after the first read or fingerprint, if it is in a local directory
    _has_metadata: bool = False  # whether the process that opened the array could read it from the store
    _is_unchecked: bool = False  # whether it was sent to a process that has yet to do so, too
    _refreshed: Sequence[Path] = field(default=(), init=False)  # the folders of the latest chunk; see `_refresh`

    is_staged: bool = field(default=True, init=False)

    @classmethod
    def of(cls, array: Any, name: str) -> Self:
        """Wrap an array as an input.

        Raises
        ------
        SourceError
            If its chunks differ in shape; also see `read_again` and `refuse_incomplete`.
        """
        current = read_again(array, name)
        refuse_incomplete(array, current, name)
        return cls(array, name, layout_of(array, name), _has_metadata=current is not array)

    @classmethod
    def open(cls, path: str | os.PathLike[str]) -> Self:
        """Open an array in a local directory.

        Raises
        ------
        BackendError
            If Zarr is missing.
        SourceError
            If there is no array at the path, its metadata is damaged, or it is marked as incomplete.
        """
        text = os.fspath(path)
        try:
            names = set(os.listdir(text))
        except OSError as error:
            raise SourceError(f"{text} cannot be read: {error.strerror}; check the path") from None
        if not names & {"zarr.json", ".zarray", ".zgroup"}:
            raise SourceError(f"{text} is a directory without zarr.json; give a Zarr array, or a .npy file")
        zarr = import_zarr()
        try:
            node = zarr.open(Path(absolute(text)), mode="r")  # may be sent to another process
        except PermissionError as error:
            raise SourceError(f"{error.filename or text} cannot be read: {error.strerror}; ask its owner") from None
        except Exception as error:  # damaged JSON, unknown codecs
            raise SourceError(f"{text} is not a complete Zarr array ({reason_in(error)}); write it again") from None
        if not isinstance(node, zarr.Array):
            members = ", ".join(sorted(node.array_keys())) or "none"
            raise SourceError(f"{text} is a Zarr group, with the arrays {members}; give one, as in {text}/q")
        return cls.of(node, text)

    @property
    def read_bytes(self) -> int:
        """Bytes that reading needs beyond its result, for chunks as stored and decompressed."""
        return self.layout.read_bytes

    @property
    def dtype(self) -> np.dtype[Any]:
        """The dtype of the slices that are read, in native byte order."""
        return native(self.array.dtype)

    @property
    def chunk(self) -> tuple[int, ...]:
        """Shape of the smallest part that can be read."""
        return self.layout.unit

    def read(self, lead: HeadIndex, start: int, stop: int) -> npt.NDArray[Any]:
        """Read some tokens, of some heads or all heads.

        Raises
        ------
        SourceError
            If a chunk is damaged, cannot be read, or has changed since the first read, or if the array was sent to a
            process that does not find it in the store.
        """
        from zarr.core.buffer.cpu import NDBuffer

        bounds = bounds_of(self.shape, lead, start, stop)
        rows = np.empty([len(axis) for axis in bounds], self.dtype)
        with reading(f"`{self.name}`"):
            self._since()
        self._check_store()
        for in_array, in_rows in pieces(bounds, self.layout.unit, self.layout.n_read) if rows.size else ():
            self._refresh(in_array)
            try:
                self.array.get_basic_selection(in_array, out=NDBuffer.from_numpy_array(rows[in_rows]))
            except MemoryError:
                raise
            except Exception as error:  # codecs and stores raise errors of any type
                region = ", ".join(f"{axis.start}:{axis.stop}" for axis in in_array)
                remedy = "write it again" if _is_damage(error, self.array) else "run again"
                raise SourceError(
                    f"`{self.name}` cannot be read at [{region}]: {reason_in(error)}; {remedy}"
                ) from error
            with reading(f"`{self.name}`"):
                self._check_files(in_array)
        return rows.reshape(shape_read(bounds, lead))

    def files(self) -> dict[str, Any] | None:
        """Return a fingerprint of the array's files, without reading them; None if they are not in a local directory.

        It has the path, and a hash of all names, sizes and modification times. O(number of files).
        """
        directory = directory_of(self.array)
        if directory is None:
            return None
        self._since()  # a job may not read for a long time, if the fingerprint is the one that it knows
        hasher = hashlib.sha256()
        for folder, inner, names in walk_array(directory):
            inner.sort()  # the order in which they are walked
            for name in sorted(names):
                path = Path(folder, name)
                if path.is_file():
                    status = path.stat()
                    hasher.update(f"{path.relative_to(directory)} {status.st_size} {status.st_mtime_ns}\n".encode())
        return {"path": os.path.realpath(directory), "files": hasher.hexdigest()}

    def __reduce__(self) -> tuple[Any, ...]:
        self._since()  # changes count from the start of the run, not from the first read elsewhere
        before = self._before and self._before._replace(directory=None)  # another machine may have a copy
        is_unchecked = self._has_metadata and directory_of(self.array) is None
        array = to_send(self.array, self.name)
        return type(self), (array, self.name, self.layout, before, self._has_metadata, is_unchecked)

    def _check_store(self) -> None:
        if self._is_unchecked:
            refuse_absent(self.array, self.name)
            self._is_unchecked = False

    def _since(self) -> None:
        directory = directory_of(self.array)
        if self._before is None and directory is not None:
            found = Before.of(directory)
            self._before = self._before or found  # another thread may have begun to read meanwhile

    def _keys(self, index: tuple[slice, ...]) -> Iterator[str]:
        """Return the names of the files that hold a part of the array, relative to its directory."""
        numbers = [range(s.start // n, -(-s.stop // n)) for s, n in zip(index, self.layout.files, strict=True)]
        return map(self.array.metadata.encode_chunk_key, product(*numbers))

    def _refresh(self, index: tuple[slice, ...]) -> None:
        """Keep a process that was sent the array from reading an earlier one. The caller has listed all folders."""
        if self._before is None or self._before.directory is not None or not (directory := directory_of(self.array)):
            return
        latest = self._refreshed
        for key in self._keys(index):
            folders = (directory / key).parents[::-1]
            refresh(folder for folder in folders if folder not in latest)
            latest = folders
        self._refreshed = latest

    def _check_files(self, index: tuple[slice, ...]) -> None:
        directory = directory_of(self.array)
        if directory is None:
            return
        assert self._before is not None
        now = stamp_of_folder(directory)
        if now is None:
            reason = f"there is no {directory} on {platform.node()}"
            raise SourceError(f"`{self.name}` cannot be read: {reason}; check the path")
        if self._before.is_replaced(now, directory):
            raise changed_error(f"`{self.name}`", f"{directory} was replaced")
        for key in self._keys(index):
            file = directory / key
            folder = file.parent
            while not folder.exists() and folder != directory:  # chunks that hold only the fill value have no file
                folder = folder.parent
            mtime = mtime_of(file)
            is_lost = not mtime and self._has_lost_chunks(directory)
            # where version 2 has files next to the attributes, these may be set
            of_folder = 0 if mtime and folder == directory else mtime_of(folder)
            if is_lost or self._before.is_new(mtime) or self._before.is_new(of_folder):
                raise changed_error(f"`{self.name}`", f"{file} was written to or removed")

    def _has_lost_chunks(self, directory: Path) -> bool:
        """Whether all chunks had a file, and fewer have one now. In mounted buckets, the time of a folder hides it."""
        assert self._before is not None
        n_chunks = prod(-(-n // size) for n, size in zip(self.shape, self.layout.files, strict=True))
        if self._before.n_chunks < n_chunks:
            return False
        if Before.of(directory).n_chunks < self._before.n_chunks:
            return True
        self._before = self._before._replace(n_chunks=0)  # other files were counted, as beyond a resized array
        return False


def _is_damage(error: Exception, array: Any) -> bool:
    """Whether an error is due to the contents of local files. Codecs may raise an `OSError`, but without a number."""
    return directory_of(array) is not None and getattr(error, "errno", None) is None
