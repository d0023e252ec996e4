"""Checking whether an output on disk is also an input."""

import os
from collections.abc import Mapping
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
from numpy.lib.array_utils import byte_bounds

from cqs.backend.arrays import may_overlap, viewed_by
from cqs.errors import OptionError
from cqs.sources.arrays import ArrayInput
from cqs.sources.hdf5 import dataset_of, file_of
from cqs.sources.lazy_arrays import sources_of
from cqs.sources.npy import NpyInput
from cqs.sources.source import Input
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
    places = [Path(out)] if isinstance(out, (str, os.PathLike)) else _places_of(out)
    for name, x in inputs.items():
        array = dataset_of(getattr(x, "array", x))
        if isinstance(x, ArrayInput) and _mapped(out) is not None and not _share_bytes(out, array):
            continue  # separate parts of the same file are fine
        arrays = [x for source in (array, *sources_of(array)) for x in _with_viewed(source, out)]
        input_places = [Path(x.place)] if isinstance(x, NpyInput) else [p for a in arrays for p in _places_of(a)]
        if any(_is_same(out, a) for a in arrays) or any(is_in(p, target) for p in input_places for target in places):
            raise shared_error(out_name, name, str(places[0] if places else out))


def shared_error(out_name: str, name: str, where: str) -> OptionError:
    """Return the error for an output that is the input `name`."""
    rule = f"not be an input: `{name}` is still read while it is written"
    return OptionError.of(out_name, rule, where, "write to another file")


def zarr_arrays_of(x: Input) -> list[Any]:
    """Return the Zarr arrays that an input is read from."""
    array = getattr(x, "array", x)
    return list(filter(is_zarr, (array, *sources_of(array))))


def _with_viewed(array: Any, out: Any) -> list[Any]:
    """Return an array, and the datasets that it is a virtual dataset of, at any depth, in its file or that of `out`."""
    if not getattr(array, "is_virtual", False):
        return [array]
    files, found = [x.file for x in (array, out) if file_of(x) is not None], [array]
    for dataset in found:  # which grows
        for path in _places_of(dataset)[1:]:
            for file, parent in product(files, path.parents):
                if parent.is_file() and is_same_file(parent, Path(file.filename)):
                    source = file.get(path.relative_to(parent).as_posix())
                    found += [source] if source is not None and source not in found else []
    return found


def _places_of(array: Any) -> list[Path]:
    """Return the path of an array, and those of the datasets that it is a view of; none if it is not on local disks.

    For h5py, a path is that of the file joined with the name of the dataset.
    """
    place = file_of(array)
    if place is not None:
        file = Path(place[0])
        views = array.virtual_sources() if getattr(array, "is_virtual", False) else ()
        files = [file if view.file_name == "." else file.parent / view.file_name for view in views]
        names = [place[1], *(view.dset_name for view in views)]
        return [path / name.lstrip("/") for path, name in zip([file, *files], names, strict=True)]
    mapped = _mapped(array)
    if mapped is not None:
        return [Path(mapped.filename)]
    directory = directory_behind(array) if is_zarr(array) else None
    return [] if directory is None else [directory]


def _is_same(out: Any, array: Any) -> bool:
    """Whether two objects are the same array, or stand for the same array in a store or in an HDF5 file."""
    if out is array:
        return True
    if file_of(out) is not None and file_of(array) is not None:
        return bool(out == array)  # h5py also compares datasets with several names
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
    """Do what `Path.samefile` does, but compare paths if Windows gives a file the number 0, which means unknown."""
    if one.stat().st_ino and other.stat().st_ino:
        return one.samefile(other)
    return Path(os.path.realpath(one)) == Path(os.path.realpath(other))
