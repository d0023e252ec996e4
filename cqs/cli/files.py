"""Inputs in .npy, .npz, .safetensors and Zarr files, and checks of output paths."""

import errno
import lzma
import os
import pickle
import zipfile
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from tokenize import TokenError
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.backend.arrays import dtype_of
from cqs.backend.views import viewed_by
from cqs.cli.npz import read_npz
from cqs.cli.safetensors import is_safetensors, read_safetensors
from cqs.errors import OptionError
from cqs.sources.damage import remedy_for_damage
from cqs.sources.files import Stamp, changed_error, output_path, refuse_pipe, refuse_url, settle
from cqs.sources.npy import read_header
from cqs.sources.overlap import is_in
from cqs.sources.unfinished import unfinished_of
from cqs.units import format_bytes, shortened

__all__ = [
    "FileInput",
    "MappedFiles",
    "check_output",
    "input_of",
    "inputs_of",
    "is_loaded",
    "read_archive",
    "read_array",
    "refuse_missing",
    "refuse_unfinished",
]

type FileInput = str | npt.NDArray[Any]  # a path, which is read in slices, or an array

_BEYOND_THE_END = 8  # "not enough memory", the error of Windows for a map that is longer than its file
# errors that NumPy and `zipfile` raise when they read a damaged file
_UNREADABLE = (
    ValueError, EOFError, KeyError, TypeError, OverflowError, RuntimeError, lzma.LZMAError, zipfile.BadZipFile,
    zlib.error, pickle.UnpicklingError, SyntaxError, TokenError,
)  # fmt: skip


def inputs_of(paths: Sequence[str]) -> tuple[tuple[FileInput, ...], list[str]]:
    """Return the queries, keys and values for `cqs.attention`, from three paths or one archive; and its other names.

    A .npy file in Fortran order cannot be read by rows, so it is memory-mapped.

    Raises
    ------
    OptionError
        If the number of paths is not one or three, or a file is invalid.
    OSError
        If a file is missing or cannot be read.
    """
    if len(paths) == 3:
        return tuple(map(input_of, paths)), []
    if len(paths) != 1:
        raise OptionError.of("FILE", "be q.npy k.npy v.npy, or one inputs.npz", f"{len(paths)} files", "give 1 or 3")
    arrays, names = read_archive(paths[0], ("q", "k", "v"))
    return tuple(arrays.values()), [name for name in names if name not in arrays]


def read_archive(
    path: str, needed: Sequence[str], optional: Sequence[str] = ()
) -> tuple[dict[str, npt.NDArray[Any]], list[str]]:
    """Return arrays of an archive by their names, in the order given, and the names of all its arrays.

    They are mapped into memory, except that compressed ones are loaded.
    """
    if os.path.isdir(path) or not _is_archive(path):
        rule = f"be an .npz archive or a .safetensors file with {_listed(needed)}, if it is the only input"
        remedy = remedy_for_damage(path, "or give each as a .npy or Zarr file")
        raise OptionError.of(path, rule, "another kind of file", remedy)
    _refuse_pickles(path)
    names, arrays = (read_safetensors if is_safetensors(path) else _read_npz)(path, [*needed, *optional])
    if not set(needed) <= set(arrays):
        remedy = "give them these names, as in `np.savez(path, q=q, k=k, v=v)`"
        raise OptionError.of(path, f"hold the arrays {_listed(needed)}", shortened(", ".join(names)) or "none", remedy)
    return arrays, names


def _read_npz(path: str, wanted: Sequence[str]) -> tuple[list[str], dict[str, npt.NDArray[Any]]]:
    try:
        names, arrays = read_npz(path, wanted)
    except (*_UNREADABLE, OSError) as error:
        if isinstance(error, OSError) and error.errno not in (None, errno.EINVAL):
            raise  # of the disk; the others come from damaged bzip2, and from a wrong offset
        raise _unreadable(path, "a complete .npz archive of numbers", error) from None
    return names, {name: _as_saved(x) for name, x in arrays.items()}


def _as_saved(array: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return a loaded array as a plain one, with the dtype that it had: NumPy saves bfloat16 as two bytes."""
    array = np.asarray(array)
    return array.view(dtype_of(np, "bfloat16")) if array.dtype == np.dtype("V2") else array


def _listed(names: Sequence[str]) -> str:
    return f"{', '.join(names[:-1])} and {names[-1]}"


def input_of(path: str) -> FileInput:
    """Return the path itself, or for a .npy file in Fortran order its memory-mapped array."""
    if os.path.isdir(path):
        return path
    _refuse_archive(path)
    try:
        array = _mapped(path)
    except (*_UNREADABLE, OSError):  # Windows reports a truncated file as a lack of memory
        return path  # reading it later raises an error that explains the problem
    return path if array.flags.c_contiguous else read_array(path, path)


def read_array(option: str, path: str) -> npt.NDArray[Any]:
    """Return the .npy file that an option names, as a read-only memory map."""
    _refuse_missing(option, path)
    refuse_unfinished(path)
    if os.path.isdir(path):
        raise OptionError.of(option, "be a .npy file", f"the directory {path}", "save the array by `np.save`")
    _refuse_archive(path)
    try:
        array = _mapped(path)
    except (*_UNREADABLE, OSError) as error:
        if isinstance(error, OSError) and getattr(error, "winerror", None) != _BEYOND_THE_END:
            raise
        raise _unreadable(path, "a complete .npy file of numbers", error) from None
    if (n_spare := os.path.getsize(path) - array.offset - array.nbytes) > 0:
        raise OptionError.of(path, "end where its header says", f"{format_bytes(n_spare)} more", "write it again")
    return _as_saved(array)


def _mapped(path: str) -> np.memmap[Any, Any]:
    """Map a .npy file. Its header is checked first, since some invalid ones make NumPy crash."""
    with open(path, "rb") as file:
        read_header(file)
    array: np.memmap[Any, Any] = np.lib.format.open_memmap(path, "r")
    return array


def is_loaded(x: FileInput) -> bool:
    """Whether an input is in memory, and no longer depends on its file."""
    return not isinstance(x, str) and not any(isinstance(base, np.memmap) for base in viewed_by(x))


class MappedFiles:
    """Files that are mapped into memory, whose changes `cqs.attention` cannot notice. Make this before mapping them."""

    def __init__(self, paths: Iterable[str | None]) -> None:
        self._stamps = {path: Stamp.of(path) for path in paths if path is not None and os.path.isfile(path)}
        for path in self._stamps:
            with suppress(OSError), open(path, "rb") as file:  # reading it later says what is wrong
                settle(file.fileno())

    def forget(self, path: str) -> None:
        """Let a file change that has been loaded after all."""
        self._stamps.pop(path, None)

    def check(self) -> None:
        """Raise `SourceError` if a file was written to. One that was removed or replaced keeps its numbers."""
        for path, stamp in self._stamps.items():
            with suppress(FileNotFoundError):
                now = Stamp.of(path)
                if now != stamp and now.inode == stamp.inode:
                    raise changed_error(path, stamp.difference(now))


def refuse_missing(paths: Sequence[str], output: str | None = None) -> None:
    """Raise OptionError if an input, or an output to be verified, does not exist or is a pipe."""
    names = ("Q", "K", "V") if len(paths) == 3 else ("INPUTS.npz",) * len(paths)
    for name, path in zip(names, paths, strict=False):
        _refuse_missing(name, path)
    if output is not None:
        _refuse_missing("OUT", output)


def _refuse_missing(name: str, path: str) -> None:
    refuse_url(name, path, "download it, or give an array of `zarr.open_array` to `cqs.attention` in Python")
    shown = path if path.isprintable() else repr(path)
    try:
        os.lstat(path)
    except PermissionError as error:
        raise OptionError.of(
            name, "be a file that may be read", f"{shown}: {error.strerror}", "ask its owner"
        ) from None
    except OSError, ValueError:
        remedy = "check its name" if os.path.isabs(path) else f"there is none of that name in {os.getcwd()}"
        raise OptionError.of(name, "be a file that exists", shown, remedy) from None
    refuse_pipe(name, path)


def refuse_unfinished(path: str) -> None:
    """Raise OptionError if the name of an output says that its run has not completed it."""
    if path.rstrip(os.sep).endswith(".unfinished"):
        got = "the unfinished output of a run that was interrupted or is still going on"
        raise OptionError.of(path, "be a finished output", got, "run `cqs run` again")


def _has_pickle(path: str) -> bool:
    with suppress(*_UNREADABLE, OSError), zipfile.ZipFile(path) as archive:
        return any(name.endswith("/data.pkl") for name in archive.namelist())
    return False


def _refuse_pickles(path: str) -> None:
    if path.endswith((".pt", ".pth")) or _has_pickle(path):
        remedy = "`torch.load` it, and give `{'q': q.contiguous().clone(), ...}` to `safetensors.torch.save_file`"
        raise OptionError.of(path, "be a file of NumPy, Zarr or safetensors", "a file of PyTorch", remedy)


def _refuse_archive(path: str) -> None:
    if _is_archive(path):
        _refuse_pickles(path)
        remedy = "save each array as a .npy file, or give one archive with all of them, alone"
        raise OptionError.of(path, "be a .npy file", "an archive", remedy)


def _is_archive(path: str) -> bool:
    with open(path, "rb") as file:
        return file.read(2) == b"PK" or is_safetensors(path)


def _unreadable(path: str, expected: str, error: Exception) -> OptionError:
    reason = str(error).partition("\n")[0] or type(error).__name__
    return OptionError.of(path, f"be {expected}", f"a file that NumPy refuses ({reason})", remedy_for_damage(path))


def check_output(option: str, path: str, inputs: Sequence[str], force: bool, kinds: Sequence[str] = (".npy",)) -> Path:
    """Return the path of an output with links resolved, after checking that it can be written.

    `inputs` are the paths of all files that are read.

    Raises
    ------
    OptionError
        If the path has the wrong suffix, cannot be written, is one of the inputs, or exists and `force` is False.
    """
    target = output_path(option, path, kinds)
    for written in (target, unfinished_of(target)):
        if any(is_in(x, written) or (_is_zarr(x) and is_in(written, x)) for x in map(Path, inputs)):
            raise OptionError.of(option, "not be one of the inputs", str(written), "write to another file")
    if target.exists() and not force:
        raise OptionError.of(option, "not exist yet", path, "give --force to replace it")
    return target


def _is_zarr(path: Path) -> bool:
    return any((path / name).is_file() for name in ("zarr.json", ".zarray"))
