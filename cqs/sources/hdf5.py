"""The files behind datasets of h5py: where they are, whether they have changed, and opening them in other processes."""

import sys
from dataclasses import fields, is_dataclass
from typing import Any

from cqs.errors import OptionError
from cqs.locks import new_lock
from cqs.sources.files import Stamp

__all__ = [
    "PLAIN_DRIVERS",
    "dataset_of",
    "file_of",
    "holds_hdf5_lock",
    "is_of_h5py",
    "name_in_file",
    "refuse_other_threads",
    "reopened",
    "stamp_of",
]

PLAIN_DRIVERS = ("sec2", "windows")  # h5py's defaults, for a single file on a disk
_MOST_OPEN = 8
_still_open: dict[tuple[str, str, Stamp], Any] = {}  # datasets that were sent to this process, by file, name and stamp
_opening = new_lock()


def file_of(array: Any) -> tuple[str, str] | None:
    """Return the path of an h5py dataset's file, and the dataset's name in it. None for other arrays."""
    path, name = getattr(getattr(array, "file", None), "filename", None), getattr(array, "name", None)
    return (path, name) if isinstance(path, str) and isinstance(name, str) else None


def name_in_file(dataset: Any) -> str:
    """Return a name that a dataset has in its own file. After a soft link to another file, `name` is the link's."""
    file = dataset.file
    return str((dataset if file.get(dataset.name) == dataset else file[dataset.ref]).name)


def dataset_of(array: Any) -> Any:
    """Return the dataset behind a view by h5py's `astype`, and any other array as it is."""
    return getattr(array, "_dset", array)


def is_of_h5py(array: Any) -> bool:
    """Whether an array has the numbers that its file has. Subclasses and wrappers of datasets may change them."""
    return type(array).__module__.startswith("h5py.")


def holds_hdf5_lock() -> bool:
    """Whether this thread holds the lock of h5py, so that no other can read or write a dataset.

    It does in a loop over the `items` or `values` of a group, and in the function of `visit` or `visititems`.
    """
    return getattr(getattr(sys.modules.get("h5py._objects"), "phil", None), "_is_owned", bool)()


def refuse_other_threads(worker: object, has_functions: bool) -> None:
    """Raise an `OptionError` if other threads, or pickling, may wait for a dataset of a worker or of its functions."""
    if holds_hdf5_lock() and (has_functions or _has_dataset(worker)):
        rule, got = "not be an executor while h5py holds its lock", "a call in a loop of `items`, `values` or `visit`"
        got += ", with a `score_mod` or mask that may read the file" if has_functions else ""
        raise OptionError.of("engine", rule, got, "collect the groups first, as in `list(file.items())`")


def _has_dataset(x: Any) -> bool:
    if is_dataclass(x):
        return any(_has_dataset(getattr(x, field.name, None)) for field in fields(x))
    return file_of(dataset_of(x)) is not None


def stamp_of(array: Any) -> Stamp | None:
    """Return the stamp of an h5py dataset's file. None if it is open for writing, or is not a single file on a disk."""
    if file_of(array) is None or array.file.mode != "r" or array.file.driver not in PLAIN_DRIVERS:
        return None
    return Stamp.of(array.file.id.get_vfd_handle())


def reopened(path: str, dataset: str, stamp: Stamp) -> Any:
    """Open a dataset in another process, or return it if it is still open, with the chunks that HDF5 has kept.

    HDF5 shares its caches among all who have a file open, so files that have changed are closed first.
    """
    import h5py

    with _opening:
        for place, array in list(_still_open.items()):
            if stamp_of(array) != place[2]:
                _still_open.pop(place).file.close()
        if (path, dataset, stamp) in _still_open:
            return _still_open[path, dataset, stamp]
        try:
            file = h5py.File(path, "r", locking=False)  # a lock would last as long as this process
        except OSError:  # a forked process has the file open already, with a lock
            file = h5py.File(path, "r")
        array = file[dataset]
        if not array.is_virtual:  # whose stamp does not show changes of its sources
            _still_open[path, dataset, stamp] = array
        if len(_still_open) > _MOST_OPEN:
            del _still_open[next(iter(_still_open))]
        return array
