"""Arrays on disk of other libraries: any object with `shape`, `dtype` and slicing, such as an h5py dataset."""

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from math import prod
from pathlib import Path
from typing import Any, Self

import numpy as np
import numpy.typing as npt
from array_api_compat import is_dask_array

from cqs.caching import lazy_property
from cqs.checks import refuse_units
from cqs.errors import BackendError, DTypeError, OutputError, SourceError
from cqs.schedule.memory import WRITE_BYTES
from cqs.sources.files import Stamp, changed_error, reading, refresh
from cqs.sources.hdf5 import PLAIN_DRIVERS, dataset_of, file_of, is_of_h5py, name_in_file, reopened, stamp_of
from cqs.sources.lazy_arrays import Stores, computed, sources_of
from cqs.sources.marks import mark, refuse_unfinished
from cqs.sources.on_disk import OnDisk, absolute, chunk_shape, native
from cqs.sources.pieces import bounds_of, grown, pieces, shape_read
from cqs.sources.virtual import Viewed, refuse_gaps, viewed_datasets
from cqs.sources.zarr_stores import is_zarr
from cqs.types import HeadIndex

__all__ = ["SliceInput", "SliceOutput", "cached_bytes", "check_sliceable", "is_sliceable"]

_MOST_CHUNKS = 128  # of one read or write of HDF5, which takes about 7 KiB for each
_INDEX_BYTES, _MOST_INDEX_BYTES = 640, 14 << 20  # that HDF5 was measured to keep for each chunk, and for all
_ENTRY_BYTES = 400  # the same for a chunk in its cache, beside the numbers
_without_gaps: deque[tuple[str, str, Stamp]] = deque(maxlen=16)  # virtual datasets that an earlier task has checked


def is_sliceable(x: object) -> bool:
    """Whether an object can be read like an array on disk: it has `shape`, `dtype` and `__getitem__`."""
    return all(hasattr(x, name) for name in ("shape", "dtype", "__getitem__"))


def check_sliceable(name: str, x: Any) -> None:
    """Refuse an object with slices that has a unit, or a dtype of its own library, as pandas and TensorStore have."""
    refuse_units(name, x)
    try:
        np.dtype(x.dtype)
    except TypeError, ValueError:
        got = f"{x.dtype} of {type(x).__module__.partition('.')[0]}"
        remedy = "convert it, as in `np.asarray(x, 'float64')`"
        raise DTypeError.of(name, "have a dtype of NumPy", got, remedy) from None


def _chunk_of(array: Any) -> tuple[int, ...] | None:
    return chunk_shape(dataset_of(array))


def _chunk_bytes(array: Any) -> int:
    itemsize: int = np.dtype(dataset_of(array).dtype).itemsize
    return prod(_chunk_of(array) or (0,)) * itemsize


def _cache_bytes(array: Any) -> int:
    """Return the most bytes that HDF5 keeps for a dataset: of chunks, 8 MiB by default, and of their index."""
    dataset, chunk = dataset_of(array), _chunk_of(array)
    if chunk is None or file_of(dataset) is None:
        return 0
    n_chunks = prod(-(-n // size) for n, size in zip(array.shape, chunk, strict=True))
    n_slots, cache_bytes, _ = map(int, dataset.id.get_access_plist().get_chunk_cache())
    n_kept = min(n_chunks, n_slots, cache_bytes // _chunk_bytes(array))  # whole chunks, even where they pass the edge
    # gzip doubles its buffer until a chunk fits, and the cache keeps that buffer; `shuffle` makes a copy that fits
    is_doubled = dataset.compression == "gzip" and not dataset.shuffle
    kept = n_kept * ((1 + is_doubled) * _chunk_bytes(array) + _ENTRY_BYTES)
    return kept + min(_INDEX_BYTES * n_chunks, _MOST_INDEX_BYTES)


@dataclass(frozen=True, slots=True, eq=False)
class SliceInput(OnDisk):
    """An input that wraps any object that returns NumPy arrays for slices. Reading copies into memory.

    Parameters
    ----------
    array : object
        Object with a `shape` `(*B, heads, tokens, width)`, a `dtype`, and `__getitem__` for integers and slices.
    name : str
        Name of the input in error messages.
    viewed : tuple of Viewed
        Its sources, if it is a virtual dataset.

    Notes
    -----
    An h5py dataset is pickled as the path of its file and its name, and opened again where it is read. For that,
    the file must be open read-only. If it is, every read checks that it has not changed.
    """

    array: Any
    name: str
    _stamp: Stamp | None = None
    _stores: Stores | None = None
    _is_sent: bool = False
    viewed: tuple[Viewed, ...] = field(default=(), kw_only=True, repr=False)

    is_staged: bool = field(default=True, init=False)

    @classmethod
    def of(cls, array: Any, name: str) -> Self:
        """Wrap an array as an input.

        Raises
        ------
        SourceError
            If the array, or one that it reads, is marked as an incomplete output or is gone.
        """
        sources = sources_of(array)
        stores = Stores.of(sources, name)
        for source in (dataset_of(array), *(x for x in sources if stores is None or not is_zarr(x))):
            refuse_unfinished(source, name)
        viewed = tuple(viewed_datasets(dataset_of(array)))  # a lazy array may not need all of those inside it
        refuse_gaps(viewed, name)
        return cls(array, name, stamp_of(dataset_of(array)), stores, viewed=viewed)

    @property
    def dtype(self) -> np.dtype[Any]:
        """The dtype of the slices that are read. HDF5 converts them to native byte order."""
        if is_of_h5py(self.array) and file_of(self.array) is not None:
            return native(self.array.dtype)
        dtype: np.dtype[Any] = np.dtype(self.array.dtype)
        return dtype

    @property
    def chunk(self) -> tuple[int, ...] | None:
        """Shape of the smallest part that can be read, or None."""
        return _chunk_of(self.array)

    @property
    def read_bytes(self) -> int:
        """Bytes that reading needs beyond its result: a chunk as stored and decompressed."""
        return 3 * _chunk_bytes(self.array)

    @property
    def first(self) -> npt.NDArray[Any] | None:
        """The first token of all heads, if slices are views of memory. Otherwise None."""
        with self.turn:
            return _first_if_viewed(self.array, lambda lead: self.read(lead, 0, min(self.shape[-2], 1)))

    def read(self, lead: HeadIndex, start: int, stop: int) -> npt.NDArray[Any]:
        """Read some tokens, of some heads or all heads.

        Raises
        ------
        SourceError
            If the library fails or returns something else than the requested numbers, or if the file has changed.
        BackendError
            If the numbers have a unit.
        """
        index = (slice(None),) * (len(self.shape) - 2) if lead is None else lead
        if self._is_sent and self._stores is not None:
            self._stores.check_elsewhere(self.name)
        try:
            with self.turn:
                block = self._sliced(index, start, stop)
            block = computed(block, without_pool=self._is_sent)
            refuse_units(self.name, block)
            rows = np.asarray(block)
        except MemoryError, BackendError:
            raise
        except Exception as error:  # libraries raise errors of any type
            reason = str(error) or type(error).__name__
            raise SourceError(f"`{self.name}` cannot be read: {reason}; check it") from error
        self._check(rows, index, start, stop)
        if self._stores is not None:
            self._stores.refuse_moved(self.name)
        if np.ma.is_masked(block):
            remedy = "fill them, and hide them by a `mask`"
            raise SourceError(f"`{self.name}` has missing values among tokens {start}..{stop - 1}; {remedy}")
        with reading(f"`{self.name}`"):
            stamp = self._stamp and stamp_of(dataset_of(self.array))
        if self._stamp is not None and self._stamp != stamp:
            change = "it was opened again" if stamp is None else self._stamp.difference(stamp)
            raise _changed(self.name, dataset_of(self.array).file.filename, change)
        return rows

    def _sliced(self, index: tuple[int | slice, ...], start: int, stop: int) -> Any:
        """Return a slice. HDF5 reads some chunks at a time, since it takes memory for each that a read meets."""
        bounds, chunk = bounds_of(self.shape, index, start, stop), self.chunk
        array = self.array if np.dtype(self.array.dtype) == self.dtype else self.array.astype(self.dtype)
        met = (-(-axis.stop // n) - axis.start // n for axis, n in zip(bounds, chunk or (), strict=True))
        if not chunk or prod(met) <= _MOST_CHUNKS or not is_of_h5py(array) or stop > self.shape[-2]:
            return array[(*index, slice(start, stop), slice(None))]
        rows = np.empty([len(axis) for axis in bounds], self.dtype)
        for in_array, in_rows in pieces(bounds, chunk, _MOST_CHUNKS):
            dataset_of(array).read_direct(rows, in_array, in_rows)
        return rows.reshape(shape_read(bounds, index))

    def _check(self, rows: npt.NDArray[Any], index: tuple[int | slice, ...], start: int, stop: int) -> None:
        """Check that a slice has the shape and the dtype that the array promises."""
        n_rows = rows.shape[-2] if rows.ndim > 1 else 0
        if n_rows != stop - start:
            raise changed_error(f"`{self.name}`", f"of {stop - start} rows {n_rows} are there")
        due = shape_read(bounds_of(self.shape, index, start, stop), index)
        if rows.shape != due or rows.dtype != self.dtype:
            got = f"{rows.shape} of {rows.dtype} where its `shape` and `dtype` promise {due} of {self.dtype}"
            raise SourceError(f"`{self.name}` returned a slice {got}; convert it, as in `np.asarray(x)`")

    def __reduce__(self) -> tuple[Any, ...]:
        dataset = dataset_of(self.array)
        if file_of(dataset) is None or not is_of_h5py(self.array) or dataset.dtype.names:
            stores = self._stores and self._stores.for_sending(self.name)
            return type(self), (self.array, self.name, None, stores, True)
        file = dataset.file
        described = self.name, self._stamp, tuple(self.shape), self.dtype, file.mode != "r", file.driver
        return _Elsewhere, (absolute(file.filename), name_in_file(dataset), *described)


@dataclass(frozen=True)
class _Elsewhere:
    """A dataset that was sent to this process. It is opened by `read`, since an error while unpickling would end it."""

    path: str
    dataset: str
    name: str
    stamp: Stamp | None
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    is_writable: bool
    driver: str

    is_staged: bool = field(default=True, init=False)

    def read(self, lead: HeadIndex, start: int, stop: int) -> npt.NDArray[Any]:
        """Read some tokens, of some heads or all heads. See `SliceInput.read`."""
        return self._opened.read(lead, start, stop)

    @lazy_property
    def _opened(self) -> SliceInput:
        if self.is_writable:  # what was written may not be in the file yet
            raise _unreadable(self.name, f"{self.path} is open for writing", ", and give another file as `out`")
        if self.driver not in PLAIN_DRIVERS:  # for others, the name may mean another file
            raise _unreadable(self.name, f"{self.path} is open with the driver {self.driver!r}", ", and no `driver`")
        refresh(reversed(Path(self.path).parents))
        try:
            current = Stamp.of(self.path)
            array = reopened(self.path, self.dataset, current)
        except (OSError, KeyError) as error:
            raise _unreadable(self.name, str(error)) from error
        if self.stamp is not None and current[:2] != self.stamp[:2]:  # another machine may have a copy
            raise _changed(self.name, self.path, self.stamp.difference(current))
        if array.is_virtual and (place := (self.path, self.dataset, current)) not in _without_gaps:
            refuse_gaps([*viewed_datasets(array)], self.name)  # which may differ in this directory, or on this machine
            _without_gaps.append(place)
        return SliceInput(array if array.dtype == self.dtype else array.astype(self.dtype), self.name, current)


def _first_if_viewed(array: Any, read: Callable[[tuple[slice, ...]], npt.NDArray[Any]]) -> npt.NDArray[Any] | None:
    """Return what `read` gives for all heads, unless that would be a copy, which no budget counts.

    Slices are views if one head is in the same place each time that it is read.
    """
    if file_of(array) is not None or is_dask_array(array):
        return None
    one, every = ((heads,) * (len(array.shape) - 2) for heads in (slice(0, 1), slice(None)))
    return read(every) if np.may_share_memory(read(one), read(one)) else None


def cached_bytes(opened: Iterable[object]) -> int:
    """Return the bytes of chunks that HDF5 keeps between calls, once for each dataset among inputs and outputs."""
    arrays = [x.array for x in opened if isinstance(x, SliceInput | SliceOutput)]
    return sum({file_of(dataset_of(x)): _cache_bytes(x) for x in arrays}.values())


def _changed(name: str, path: str, change: str) -> SourceError:
    return changed_error(f"`{name}`", f"{path}: {change}")


def _unreadable(name: str, reason: str, more: str = "") -> SourceError:
    remedy = "open a file on a disk that all processes see, with mode 'r'"
    return SourceError(f"`{name}` cannot be read in another process: {reason}; {remedy}{more}")


@dataclass(frozen=True, slots=True, eq=False)
class SliceOutput(OnDisk):
    """An output that wraps any object whose slices can be set to NumPy arrays.

    If the object has attributes, like an h5py dataset, `attrs["cqs"]` says whether it is complete.

    Parameters
    ----------
    array : object
        Object with a `shape` `(*B, H, T, E)`, a `dtype`, and `__setitem__` for integers and slices.
    """

    array: Any

    @property
    def chunk(self) -> tuple[int, ...] | None:
        """Shape of the smallest part that can be written, or None."""
        return _chunk_of(self.array)

    @property
    def write_bytes(self) -> int:
        """Bytes that writing needs beyond the rows: copies of one chunk."""
        return 3 * _chunk_bytes(self.array)

    @property
    def first(self) -> npt.NDArray[Any] | None:
        """See `SliceInput.first`. Also None if the array cannot be read before it is written."""
        with suppress(Exception), self.turn:  # libraries raise errors of any type
            return _first_if_viewed(self.array, lambda lead: np.asarray(self.array[(*lead, slice(0, 1), slice(None))]))
        return None

    def begin(self) -> Self:
        """Mark the array as incomplete.

        Raises
        ------
        OutputError
            If the array cannot be written to.
        """
        self._mark(False)
        self._flush()  # else rows reach the file before the mark, which a killed process would never write
        return self

    def write(self, lead: HeadIndex, start: int, stop: int, rows: npt.NDArray[Any]) -> None:
        """Write some rows, of some heads or all heads, in pieces that follow chunk boundaries.

        Raises
        ------
        OutputError
            If the library fails, for example because the disk is full.
        """
        bounds = bounds_of(self.shape, lead, start, stop)
        block = rows.reshape([len(axis) for axis in bounds])
        chunk = self.chunk or (*(1 for _ in self.shape[:-1]), self.shape[-1])
        most = min(WRITE_BYTES // 8, _MOST_CHUNKS * prod(chunk)) if self.chunk else WRITE_BYTES // 8
        for in_array, in_block in pieces(bounds, grown(chunk, self.shape, most)):
            try:
                with self.turn:
                    self.array[in_array] = block[in_block].astype(self.dtype, copy=False)
            except MemoryError:
                raise
            except Exception as error:  # libraries raise errors of any type
                raise OutputError(f"`out` cannot be written: {str(error) or type(error).__name__}; check it") from error

    def finish(self) -> Any:
        """Flush the data, mark the array as complete, and return it."""
        self._flush()
        self._mark(True)
        self._flush()
        return self.array

    def abandon(self) -> None:
        """Do nothing. The contents of the array are undefined, and it stays marked as incomplete."""

    def _mark(self, is_complete: bool) -> None:
        try:
            mark(getattr(self.array, "attrs", None), is_complete)
        except Exception as error:
            raise OutputError(f"`out` cannot be written: {error}; open it for writing") from error

    def _flush(self) -> None:
        if file_of(self.array) is not None:
            try:
                self.array.file.flush()
            except Exception as error:
                raise OutputError(f"`out` cannot be written: {error}; check it") from error
