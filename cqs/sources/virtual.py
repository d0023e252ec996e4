"""The sources of HDF5's virtual datasets. HDF5 reads one that it does not find as the fill value, without an error."""

import os
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from cqs.errors import SourceError
from cqs.sources.hdf5 import PLAIN_DRIVERS, file_of, is_of_h5py
from cqs.sources.marks import NAME, refuse_unfinished

__all__ = ["Viewed", "identity_of", "refuse_gaps", "viewed_datasets"]


class Viewed(NamedTuple):
    """A source of a virtual dataset. It keeps no file open."""

    place: Path  # of its file, joined with its name; as it is declared, if it cannot be opened
    is_missing: bool = False
    identity: Hashable = None  # see `identity_of`
    attrs: Mapping[str, Any] | None = None  # only the completion mark


def viewed_datasets(array: Any, above: tuple[Any, ...] = ()) -> Iterator[Viewed]:
    """Yield the datasets that an array is a virtual dataset of, at any depth. It is a source of those `above`."""
    if not getattr(array, "is_virtual", False) or file_of(array) is None or array in above:
        return
    views, own = array.id.get_create_plist(), Path(array.file.filename)
    names = ((views.get_virtual_filename(n), views.get_virtual_dsetname(n)) for n in range(views.get_virtual_count()))
    for path, name in dict.fromkeys(names):
        dataset, is_missing = None, False
        with suppress(OSError):  # then it is unknown what HDF5 would find
            file = array.file if path == "." else _found(array, Path(path))
            dataset = None if file is None else file.get(name)
            is_missing = "%" not in path + name  # which stands for the number of a block
        if dataset is None:
            yield Viewed(Path(own if path == "." else own.parent / path, name.lstrip("/")), is_missing)
        else:
            place = Path(dataset.file.filename, name.lstrip("/"))
            yield Viewed(place, identity=identity_of(dataset), attrs={NAME: dataset.attrs.get(NAME)})
            yield from viewed_datasets(dataset, (*above, array))


def identity_of(array: Any) -> Hashable:
    """Return what all names of a dataset have in common, as long as anyone has its file open. None for other arrays."""
    if isinstance(array, Viewed):
        return array.identity
    if file_of(array) is None or not is_of_h5py(getattr(array, "id", None)):
        return None
    import h5py

    status = h5py.h5g.get_objinfo(array.id)
    return status.fileno, status.objno


def refuse_gaps(sources: Sequence[Viewed], name: str) -> None:
    """Raise a `SourceError` if a source of a virtual dataset is missing, or marked as an incomplete output."""
    for source in sources:
        if source.is_missing:
            got = f"no {source.place}, which HDF5 would read as the fill value"
            remedy = "put its file there, or set HDF5_VDS_PREFIX"
            raise SourceError.of(name, "have all the sources of its virtual dataset", got, remedy)
        refuse_unfinished(source, name)


def _found(view: Any, path: Path) -> Any:
    """Open the file of a source. Return None if there is none, and raise an `OSError` if that cannot be told."""
    import h5py

    file = view.file
    has_name = file.driver in PLAIN_DRIVERS and os.path.exists(file.filename)
    is_in_place = has_name and os.path.samestat(os.stat(file.filename), os.fstat(file.id.get_vfd_handle()))
    if not (is_in_place or (path.is_absolute() and path.exists())):  # as after a change of directory
        raise FileNotFoundError(file.filename)
    if (found := next(filter(Path.exists, _searched(view, path)), None)) is None:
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
