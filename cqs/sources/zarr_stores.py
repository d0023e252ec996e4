"""Where a Zarr array is stored, and whether another process can read it there.

Zarr reads a missing chunk as the fill value. So a process that does not see a store gets wrong numbers, not an error.
"""

import json
import os
import platform
import re
import sys
from copy import deepcopy
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

from cqs.errors import BackendError, SourceError
from cqs.sources.marks import refuse_unfinished

__all__ = [
    "current_of",
    "directory_behind",
    "directory_of",
    "import_zarr",
    "is_outdated",
    "is_remote",
    "is_zarr",
    "is_zarr_path",
    "read_again",
    "reason_in",
    "refuse_absent",
    "refuse_incomplete",
    "to_send",
]


def import_zarr() -> ModuleType:
    """Import Zarr.

    Raises
    ------
    BackendError
        If Zarr is missing or older than version 3.1.
    """
    try:
        import zarr
    except ImportError:
        raise BackendError('Zarr arrays need the package zarr; `pip install "cqs-attention[zarr]"`') from None
    if is_outdated(zarr):
        raise BackendError(
            f'Zarr arrays need zarr 3.1 or later, got {zarr.__version__}; `pip install "cqs-attention[zarr]"`'
        )
    return zarr


def is_outdated(zarr: ModuleType) -> bool:
    """Whether this Zarr is older than version 3.1."""
    return [int(n) for n in re.findall(r"\d+", zarr.__version__)[:2]] < [3, 1]


def is_zarr(x: object) -> bool:
    """Whether an object is a Zarr array. This does not import Zarr: if there is an array, it has been imported."""
    zarr: Any = sys.modules.get("zarr")
    return zarr is not None and isinstance(x, zarr.Array)


def is_zarr_path(path: str | os.PathLike[str]) -> bool:
    """Whether a path stands for a Zarr array, existing or not: it is a directory, or has a part that ends in .zarr."""
    return os.path.isdir(path) or any(part.endswith(".zarr") for part in Path(path).parts)


def directory_of(array: Any) -> Path | None:
    """Return the local directory of a Zarr array, or None if it is stored elsewhere."""
    return _directory_in(_unwrapped(array.store), array.path)


def directory_behind(array: Any) -> Path | None:
    """Return the local directory that an array is probably read from, also through stores that wrap others."""
    store = array.store
    while isinstance(store, import_zarr().storage.WrapperStore):
        store = store._store
    return _directory_in(store, array.path)


def _directory_in(store: Any, path: str) -> Path | None:
    root = getattr(store, "root", None)
    if "file" in _protocols(store):  # whose path may be relative, or begin with ~ or file://
        root = import_module("fsspec.core").strip_protocol(store.path)
    return Path(root) / path if isinstance(root, (str, Path)) else None


def is_remote(array: Any) -> bool:
    """Whether a Zarr array may be on another machine, so that each request for a chunk has to wait."""
    storage, store = import_zarr().storage, _unwrapped(array.store)
    is_here = type(store) in (storage.MemoryStore, storage.ZipStore) or "memory" in _protocols(store)
    return not is_here and directory_of(array) is None


def _open_again(array: Any) -> Any:
    """Open an array by the metadata that its store has now. Raise a `FileNotFoundError` if it has none."""
    return import_zarr().open_array(array.store_path, mode="r", zarr_format=array.metadata.zarr_format)


def current_of(array: Any, name: str) -> Any:
    """Open an array again, to see the attributes that it has now; the same one if its store cannot.

    Raises
    ------
    SourceError
        If the request fails, since checks that rest on the answer must not pass for lack of one.
    """
    import_zarr()  # whose error is not the store's
    try:
        return _open_again(array)
    except FileNotFoundError, NotImplementedError, ValueError:  # no metadata of its own, or no way to open it to read
        return array
    except Exception as error:  # stores raise errors of any type
        raise SourceError(f"`{name}` cannot be read: {reason_in(error)}; run again") from error


def read_again(array: Any, name: str, *, may_grow: bool = False) -> Any:
    """Return what `current_of` does, for an array that is read or written. If it `may_grow`, appending is no change.

    Raises
    ------
    SourceError
        If other metadata has changed: Zarr would read wrong numbers, and write the old metadata with any attribute.
    """
    current = current_of(array, name)
    now, before = _description(current), _description(array)
    if may_grow:
        now["shape"] = [*map(min, now["shape"], before["shape"], strict=False)]
    if now != before:
        remedy = "open it again, without consolidated metadata"
        raise SourceError(f"`{name}` was resized or replaced since it was opened; {remedy}")
    return current


def refuse_incomplete(array: Any, current: Any, name: str) -> None:
    """Check an input, given its `current_of`.

    Raises
    ------
    SourceError
        If it is marked as an incomplete output, or its store seems to have neither metadata nor chunks.
    """
    refuse_unfinished(current, name)
    if current is array and _lacks_chunks(array):  # some stores have chunks, and only consolidated metadata
        refuse_absent(array, name, "check whether it was moved")


def _lacks_chunks(array: Any) -> bool:
    """Whether the first chunk, the last and one between them are missing. Padding need not be stored."""
    sync = import_module("zarr.core.sync").sync
    try:
        last = [(n - 1) // size for n, size in zip(array.shape, array.shards or array.chunks, strict=True)]
        keys = {array.metadata.encode_chunk_key(tuple(n * half // 2 for n in last)) for half in range(3)}
        return array.size > 0 and not any(sync((array.store_path / key).exists()) for key in keys)
    except Exception:  # of any type, from a store that cannot tell
        return False


def refuse_absent(array: Any, name: str, remedy: str = "store it where all workers can read it") -> None:
    """Raise a `SourceError` if this process does not find the metadata of an array."""
    try:
        _open_again(array)
    except FileNotFoundError:
        reason = f"{array.store_path} has no array that {platform.node()} can open"
        raise SourceError(f"`{name}` cannot be read: {reason}; {remedy}") from None
    except Exception as error:  # stores raise errors of any type
        raise SourceError(f"`{name}` cannot be read: {reason_in(error)}; run again") from error


def reason_in(error: Exception) -> str:
    """Return the first line of an error of a store or a codec."""
    return str(error).partition("\n")[0] or type(error).__name__


def _description(array: Any) -> dict[str, Any]:
    """Return the metadata as it is stored, without attributes. The objects themselves are unequal if they hold NaN."""
    files = array.metadata.to_buffer_dict(import_module("zarr.buffer").default_buffer_prototype())
    stored = json.loads(files["zarr.json" if "zarr.json" in files else ".zarray"].to_bytes(), parse_constant=str)
    return {key: value for key, value in stored.items() if key != "attributes"}


def to_send(array: Any, name: str) -> Any:
    """Return an array that reads the same files in a process with another working directory.

    Raises
    ------
    SourceError
        If it is in a ZIP file that is being created. Zarr would create it again there, and so empty it. Also if it is
        at memory://, which is another place in each process.
    """
    storage, store = import_zarr().storage, _unwrapped(array.store)
    rule = "be readable in other processes"
    if "memory" in _protocols(store) or isinstance(store, getattr(storage, "ManagedMemoryStore", ())):
        raise SourceError.of(name, rule, "an array at memory://", "give `array[...]`, or store it in files")
    is_zip = isinstance(store, storage.ZipStore)
    modes = getattr(store, "_zmode", None), getattr(getattr(store, "_zf", None), "mode", None)
    if is_zip and not {"w", "x"}.isdisjoint(modes):  # newer versions of Zarr only tell by the open file
        raise SourceError.of(name, rule, "a ZIP file that is being created", "close it, and open it with mode 'r'")
    attribute = "path" if is_zip else "root"
    place = getattr(store, attribute, None)
    if not isinstance(place, Path) or place.is_absolute():
        return array
    array = deepcopy(array)
    setattr(_unwrapped(array.store), attribute, place.absolute())
    return array


def _unwrapped(store: Any) -> Any:
    """Return the store inside of Zarr's own wrappers, such as `LoggingStore`. Other wrappers may rename the files."""
    while type(store).__module__.startswith("zarr.") and hasattr(store, "_store"):
        store = store._store
    return store


def _protocols(store: Any) -> tuple[str, ...]:
    """Return the names of a store's file system, if it is one of fsspec."""
    protocol = getattr(getattr(store, "fs", None), "protocol", ())
    return (protocol,) if isinstance(protocol, str) else tuple(protocol)
