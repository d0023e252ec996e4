"""The sources of HDF5's virtual datasets. HDF5 reads one that it does not find as the fill value, without an error."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from cqs.errors import SourceError
from cqs.sources.hdf5 import PLAIN_DRIVERS, file_of
from cqs.sources.marks import refuse_unfinished

__all__ = ["datasets_behind", "refuse_gaps"]


class _Source(NamedTuple):
    file: str
    name: str
    dataset: Any  # None if it is not found


def datasets_behind(array: Any) -> Iterator[Any]:
    """Yield the datasets that an array is a virtual dataset of, at any depth. Each is open while it is referred to."""
    return (source.dataset for source in _sources(array, ()) if source.dataset is not None)


def refuse_gaps(array: Any, name: str) -> None:
    """Raise a `SourceError` for a virtual dataset with a source that is missing, or marked as an incomplete output."""
    for source in _sources(array, ()):
        if source.dataset is None:
            got = f"no {source.name} in {source.file}, which HDF5 would read as the fill value"
            remedy = "put that file beside the one that refers to it, or set HDF5_VDS_PREFIX"
            raise SourceError.of(name, "have all the sources of its virtual dataset", got, remedy)
        refuse_unfinished(source.dataset, name)


def _sources(array: Any, above: tuple[Any, ...]) -> Iterator[_Source]:
    """Yield the sources, except where it is unknown what HDF5 would find, as for names with a block number."""
    if not getattr(array, "is_virtual", False) or file_of(array) is None or array in above:
        return
    views = array.id.get_create_plist()
    names = ((views.get_virtual_filename(n), views.get_virtual_dsetname(n)) for n in range(views.get_virtual_count()))
    for path, name in dict.fromkeys(names):
        if "%" in path + name:
            continue
        try:
            file = array.file if path == "." else _found(array, Path(path))
            dataset = None if file is None else file.get(name)
        except OSError:
            continue
        yield _Source(array.file.filename if path == "." else path, name, dataset)
        yield from _sources(dataset, (*above, array))


def _found(view: Any, path: Path) -> Any:
    """Open the file of a source. Return None if there is none, and raise an `OSError` if that cannot be told."""
    import h5py

    file, found = view.file, next(filter(Path.exists, _searched(view, path)), None)
    if found is None:
        if file.driver not in PLAIN_DRIVERS or not os.path.exists(file.filename):  # as after a change of directory
            raise FileNotFoundError(file.filename)
        return None
    name, access = os.fsencode(found), file.id.get_access_plist()  # HDF5 refuses to open a file in two ways at once
    with suppress(OSError):
        return h5py.File(h5py.h5f.open(name, h5py.h5f.ACC_RDONLY, access))
    return h5py.File(h5py.h5f.open(name, file.id.get_intent(), access))


def _searched(view: Any, path: Path) -> Iterator[Path]:
    """Yield the places where HDF5 looks for a source, in its order; see its manual on `H5Pset_virtual`."""
    if path.is_absolute():
        yield path
        path = Path(path.name)
    own, prefixes = Path(view.file.filename), os.environ.get("HDF5_VDS_PREFIX", "").split(os.pathsep)
    prefixes.append(os.fsdecode(view.id.get_access_plist().get_virtual_prefix()))
    yield from (Path(prefix.replace("${ORIGIN}", f"{own.parent}{os.sep}"), path) for prefix in prefixes if prefix)
    yield from (own.parent / path, path, own.resolve().parent / path)
