"""Checking whether an output on disk is also an input."""

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import chain, product
from pathlib import Path
from typing import Any

import numpy as np
from numpy.lib.array_utils import byte_bounds

from cqs.backend.views import may_overlap, viewed_by
from cqs.errors import OptionError
from cqs.sources.hdf5 import dataset_of, file_of
from cqs.sources.lazy_arrays import sources_of
from cqs.sources.npy import NpyInput
from cqs.sources.slices import SliceInput
from cqs.sources.source import Input
from cqs.sources.virtual import Viewed, identity_of, viewed_datasets
from cqs.sources.zarr_stores import directory_behind, is_zarr

__all__ = ["is_in", "is_same_file", "refuse_shared", "shared_error", "zarr_arrays_of"]


def refuse_shared(out: Any, inputs: Mapping[str, Input], out_name: str = "out") -> None:
    """Refuse an output that is also an input, or that contains one.

    Parameters
    ----------
    out : path, or array on disk or mapped into memory
        The output.
    inputs : mapping of str to Input
        What is read while the output is written, by the names of the arguments.
    out_name : str
        Name of the output's argument.

    Raises
    ------
    OptionError
        If an input is in the output. The message names the input.
    """
    written = [out, *viewed_datasets(out)]
    places = [Path(out)] if isinstance(out, (str, os.PathLike)) else [p for x in written for p in _places_of(x)]
    for name, x in inputs.items():
        for array in _arrays_of(x, in_files=bool(places)):
            if _mapped(out) is not None and isinstance(array, np.ndarray):  # separate parts of a file are fine
                is_shared = _share_bytes(out, array)
            else:
                is_shared = any(_is_same(target, array) for target in written)
                is_shared |= any(is_in(*pair) for pair in product(_places_of(array), places))
            if is_shared:
                raise shared_error(out_name, name, str(places[0] if places else out))


def shared_error(out_name: str, name: str, where: str) -> OptionError:
    """Return the error for an output that is the input `name`."""
    rule = f"not be an input: `{name}` is still read while it is written"
    return OptionError.of(out_name, rule, where, "write to another file")


def zarr_arrays_of(x: Input) -> list[Any]:
    """Return the Zarr arrays that an input is read from."""
    array = getattr(x, "array", x)
    return list(filter(is_zarr, (array, *sources_of(array))))


def _arrays_of(x: Input, *, in_files: bool) -> Iterator[Any]:
    """Yield what an input is read from; with `in_files` also sources of views, and a token of a map that it wraps."""
    array = dataset_of(getattr(x, "array", x))
    yield from (array, *(sources := sources_of(array)))
    if in_files and isinstance(x, SliceInput):
        yield from chain(x.viewed, *map(viewed_datasets, sources))
        if getattr(array, "_in_memory", True) and (first := x.first) is not None:  # else xarray computes a whole chunk
            yield first


def _places_of(array: Any) -> list[Path]:
    """Return the path of an array, or none if it is not on a local disk.

    For h5py, it is the path of the file joined with the name of the dataset.
    """
    if isinstance(array, NpyInput | Viewed):
        return [Path(array.place)]
    if (place := file_of(array)) is not None:
        return [Path(place[0], place[1].lstrip("/"))]
    mapped = _mapped(array)
    if mapped is not None:
        return [Path(mapped.filename)]
    directory = directory_behind(array) if is_zarr(array) else None
    return [] if directory is None else [directory]


def _is_same(out: Any, array: Any) -> bool:
    """Whether two objects are the same array, or stand for the same array in a store or in an HDF5 file."""
    if out is array:
        return True
    if (identity := identity_of(out)) is not None:
        return identity == identity_of(array)
    places = [str(getattr(x, "store_path", "")) for x in (out, array)]  # Zarr's, with the address of the store
    return bool(places[0]) and places[0] == places[1]


def _mapped(array: Any) -> Any:
    """Return the memory-mapped file that an array is a view of, or None."""
    mapped = next((x for x in reversed([*viewed_by(array)]) if isinstance(x, np.memmap)), None)
    return mapped if isinstance(getattr(mapped, "filename", None), (str, os.PathLike)) else None


def _share_bytes(a: Any, b: Any) -> bool:
    """Whether two memory-mapped arrays overlap in the same file. False if one of them is not mapped."""
    maps, ends = (_mapped(a), _mapped(b)), []
    if any(mapped is None for mapped in maps) or not is_in(*(Path(mapped.filename) for mapped in maps)):
        return False  # `is_in` also knows files that were removed after they were mapped
    if maps[0] is maps[1]:  # whose views may be interleaved
        return may_overlap(a, b)
    for array, mapped in zip((a, b), maps, strict=True):
        begin = mapped.offset - byte_bounds(mapped)[0]
        ends.append([begin + end for end in byte_bounds(array)])
    return bool(ends[0][0] < ends[1][1] and ends[1][0] < ends[0][1])


def is_in(place: Path, target: Path) -> bool:
    """Whether a path is the target or inside it. Hard and symbolic links are followed."""
    for path in (place, *place.parents):
        if path == target or (path.exists() and target.exists() and is_same_file(path, target)):
            return True
    real = Path(os.path.realpath(place))
    return Path(os.path.realpath(target)) in (real, *real.parents)


def is_same_file(one: Path, other: Path) -> bool:
    """Do what `Path.samefile` does, also where inodes do not tell: Windows may give a file the number 0."""
    if one.stat().st_ino and other.stat().st_ino:
        if one.samefile(other):
            return True
        if one.name.casefold() != other.name.casefold():  # to resolve links takes longer
            return False
    return _are_spellings(Path(os.path.realpath(one)), Path(os.path.realpath(other)))


def _are_spellings(one: Path, other: Path) -> bool:
    """Whether two existing paths differ at most in a case that their file system ignores. FUSE gives each an inode."""
    if str(one).casefold() != str(other).casefold():
        return False
    steps = zip((one, *one.parents), (other, *other.parents), strict=True)
    with suppress(OSError):  # of a folder that may not be listed
        return not any(a.name != b.name and {a.name, b.name} <= set(os.listdir(a.parent)) for a, b in steps)
    return False
