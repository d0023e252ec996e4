"""Functions for inputs and outputs in files: detecting changes, and explaining errors.

They also hide differences between systems. Windows reads and writes only at the current position of a file.
"""

import errno
import os
import shutil
import stat
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from cqs.errors import OptionError, SourceError
from cqs.locks import new_lock
from cqs.units import format_bytes

__all__ = [
    "Stamp",
    "changed_error",
    "files_in",
    "free_bytes",
    "is_full",
    "is_there",
    "output_path",
    "read_at",
    "reading",
    "reason_of",
    "refresh",
    "refuse_full",
    "refuse_pipe",
    "refuse_url",
    "settle",
    "size_of",
    "sync",
    "tolerated",
    "write_at",
]

_IS_WINDOWS = os.name == "nt"
_MOVING = new_lock()  # protects the position of files where there is no `preadv` or `pwrite`

_NO_SPACE = (errno.ENOSPC, errno.EFBIG, errno.EDQUOT)
_DISCONNECTED = (errno.ENOTCONN, errno.ECONNABORTED, errno.ETIMEDOUT, errno.EHOSTDOWN)
_MOST_AT_ONCE = 1 << 30  # bytes of one read or write; macOS refuses 2 GiB or more


class Stamp(NamedTuple):
    """File attributes that change when a file is written to, truncated or replaced."""

    size: int
    mtime_ns: int
    inode: int

    @classmethod
    def of(cls, file: int | str | os.PathLike[str]) -> Stamp:
        """Return the stamp of an open file or of a path."""
        status = os.stat(file)
        return cls(status.st_size, status.st_mtime_ns, status.st_ino)

    def difference(self, later: Stamp) -> str:
        """Describe how a later stamp differs from this one."""
        if self.size != later.size:
            return f"it had {self.size} bytes and has {later.size}"
        return "it was replaced" if self.inode != later.inode else "it was written to"


def settle(descriptor: int) -> None:
    """Make later writes through a memory map change the stamp of an open file, where that is possible.

    Linux sets the time when a page is first written to after it was last saved, so this saves all pages.
    """
    if sys.platform == "linux":
        with suppress(OSError):  # not every file system can
            os.fsync(descriptor)


@contextmanager
def tolerated() -> Iterator[None]:
    """Suppress errors of the system, but not the `TimeoutError` of a signal handler, which has no number."""
    try:
        yield
    except OSError as error:
        if error.errno is None:
            raise


def refresh(folders: Iterable[Path]) -> None:
    """Make NFS forget the names in some folders if these have changed. Give outer folders before those inside them.

    Else a name leads to what it led to up to a minute ago, or to nothing. NFS asks its server when a folder is opened.
    """
    for folder in folders:
        with tolerated():  # it need not exist, or be open to us; Windows opens no folders
            os.close(os.open(folder, os.O_RDONLY | getattr(os, "O_DIRECTORY", 0)))


def changed_error(path: str, change: str) -> SourceError:
    """Return the error for an input that has changed in this way."""
    return SourceError(f"{path} changed while it was read: {change}; run again when it is complete")


@contextmanager
def reading(name: str) -> Iterator[None]:
    """Turn a failure of the disk into a `SourceError` that names the input."""
    try:
        yield
    except SourceError:
        raise
    except OSError as error:
        if error.errno == errno.ESTALE:
            raise changed_error(name, "another machine has removed or replaced it") from None
        raise SourceError(f"{name} cannot be read: {error.strerror}; check the disk") from None


def is_full(error: OSError) -> bool:
    """Whether an error means that there is no space left for a file."""
    return error.errno in _NO_SPACE


def free_bytes(folder: Path, *, with_reserved: bool = False) -> int:
    """Return the free space of a folder's disk. It has no limit if the disk does not tell its size, as some mounts."""
    with suppress(OSError):
        usage = shutil.disk_usage(folder)
        if usage.total > 0:
            return usage.total - usage.used if with_reserved else usage.free
    return sys.maxsize


def refuse_full(folder: Path, n_bytes: int) -> None:
    """Raise the `OSError` of a full disk if it has less free space than this."""
    is_root = hasattr(os, "geteuid") and os.geteuid() == 0  # who may use the reserved blocks, too
    if (free := free_bytes(folder, with_reserved=is_root)) < n_bytes:
        raise OSError(errno.ENOSPC, f"{format_bytes(n_bytes)} are needed, and {format_bytes(free)} are free")


def reason_of(error: OSError) -> str:
    """Return a message that says why a file could not be written, and what to do."""
    if error.errno == errno.EFBIG:
        return "it is larger than its file system or `ulimit -f` allows; choose another path"
    if is_full(error):
        return f"the disk is full ({error.strerror}); free some space or choose another path"
    if error.errno == errno.ESPIPE:  # as in some mounts of object stores
        return "its file system only writes files from start to end; choose a path on a local disk, and copy it"
    if error.errno == errno.ESTALE:
        return "another machine has removed or replaced it; let only one run write it"
    if error.errno in _DISCONNECTED:
        return f"{error.strerror}; check that its file system is mounted, and run again"
    if _IS_WINDOWS and isinstance(error, PermissionError):
        return f"{error.strerror}; if an earlier result still maps it, `del` that array, or choose another path"
    return f"{error.strerror or error}; choose another path"


def refuse_url(name: str, path: str | os.PathLike[str], remedy: str) -> None:
    """Raise an `OptionError` if a path is the address of an object store or a server."""
    if "://" in os.fspath(path):
        raise OptionError.of(name, "be a path on this machine", os.fspath(path), remedy)


def refuse_pipe(name: str, path: str | os.PathLike[str]) -> None:
    """Raise an `OptionError` if an input is a pipe: reading would wait for ever, or use up what is in it."""
    if os.path.exists(path) and stat.S_ISFIFO(os.stat(path).st_mode):
        rule = "be a file, which can be read in any order"
        raise OptionError.of(name, rule, f"{os.fspath(path)}, a pipe", "write it to a file")


def output_path(name: str, path: str | os.PathLike[str], suffixes: Sequence[str]) -> Path:
    """Return the path of a new output with links resolved.

    Raises
    ------
    OptionError
        If it ends in none of the suffixes, or no file can be created there. `name` is that of the argument.
    """
    refuse_url(name, path, "write a file here, or open a Zarr array there and give it as `out`")
    target, text = Path(os.path.realpath(path)), os.fspath(path)
    if target.suffix not in suffixes:
        got = f"{text}, a link to {target}" if os.path.islink(path) else text
        remedy = f"write {target if os.path.islink(path) else text}{suffixes[0]}, say"
        raise OptionError.of(name, f"end in {' or '.join(suffixes)}", got, remedy)
    try:
        is_there(Path(path))  # the system may refuse to follow a link that another user has put in a shared folder
        exists = is_there(target)
    except OSError as error:
        raise OptionError.of(name, "be the name of a file", f"{text}: {error.strerror}", "choose another") from None
    if not target.parent.is_dir():
        raise OptionError.of(name, "be in a directory that exists", text, f"make {target.parent} first")
    if not os.access(target.parent, os.W_OK | os.X_OK):
        raise OptionError.of(name, "be in a directory that may be written to", text, "write elsewhere")
    if target.suffix != ".zarr" and exists and not target.is_file():
        kind = "a directory" if target.is_dir() else "neither a file nor a directory"
        raise OptionError.of(name, "be a regular file", f"{text}, which is {kind}", "write to another file")
    if exists and not os.access(target, os.W_OK):  # which a rename would ignore
        raise OptionError.of(name, "not be write-protected", text, "write to another file, or remove this one")
    return target


def is_there(path: Path) -> bool:
    """Whether a path exists. Raise an `OSError` if it cannot be known, where `Path.exists` returns False."""
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def size_of(path: Path) -> int:
    """Return the bytes of a file, or of all files in a directory; 0 if there is none."""
    return sum(file.stat().st_size for file in (path, *path.rglob("*")) if file.is_file())


def files_in(directory: Path) -> Iterator[Path]:
    """Yield the files of a directory, including those of subdirectories."""
    return (Path(folder, name) for folder, _, names in os.walk(directory) for name in names)


def sync(files: Iterable[Path]) -> int:
    """Wait until files are on disk, and return their number."""
    n_files = 0
    for file in files:
        descriptor = os.open(file, os.O_RDWR if _IS_WINDOWS else os.O_RDONLY)  # as Windows and buckets require
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        n_files += 1
    return n_files


def read_at(file: Any, buffer: memoryview, offset: int) -> int:
    """Read into a buffer, or only its first part, from an offset in an unbuffered file. Return the byte count."""
    buffer = buffer[:_MOST_AT_ONCE]
    if hasattr(os, "preadv"):
        return os.preadv(file.fileno(), [buffer], offset)
    with _MOVING:
        file.seek(offset)
        return int(file.readinto(buffer))


def write_at(file: Any, buffer: memoryview, offset: int) -> int:
    """Write a buffer, or only its first part, at an offset in an unbuffered file. Return the byte count."""
    buffer = buffer[:_MOST_AT_ONCE]
    if hasattr(os, "pwrite"):
        return os.pwrite(file.fileno(), buffer, offset)
    with _MOVING:
        file.seek(offset)
        return int(file.write(buffer))
