"""Outputs have another name until they are complete, and a lock keeps other runs from writing them meanwhile.

Windows cannot rename or remove files that are open, nor open directories.
"""

import errno
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

from cqs.backend.interrupts import delayed_interrupts
from cqs.errors import OutputError
from cqs.sources.files import reason_of, tolerated
from cqs.sources.permissions import copy_permissions

__all__ = ["discard", "hold", "keep", "release", "rename", "replaced_error", "try_hold", "unfinished_of"]

Result = TypeVar("Result")

_IS_WINDOWS = os.name == "nt"
_PLAINLY = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0)
_PATIENCE = 1.0  # seconds to wait for programs that read new files, such as virus scanners, to close them
_MOST_TRIES = 100  # to create or open a file that other runs keep creating and renaming
_HELD: dict[int, os.stat_result] = {}  # descriptors of unfinished outputs that this process writes, except on Windows
_LOCKS: dict[Path, int] = {}  # on Windows, the descriptor of the lock for each output that this process writes
_BESIDE: dict[int, int] = {}  # elsewhere, for the descriptor of each directory, that of its lock file
_NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOTSUP, errno.EINVAL)
_GONE = (errno.ENOENT, errno.ESTALE)  # NFS says the second of an open file that another machine has removed


def unfinished_of(target: Path) -> Path:
    """Return the path of an output until it is complete. It is in the same directory, so a rename finishes it."""
    return target.with_name(f"{target.name}.unfinished")


def replaced_error(target: Path) -> OutputError:
    """Return the error for an output whose unfinished file or directory is no longer the one that the run created."""
    reason = f"{unfinished_of(target)} was removed or replaced, perhaps by another run"
    remedy = "let only one run write it, as this file system may have no locks that prevent a second"
    return OutputError(f"{target} cannot be written: {reason}; {remedy}")


def hold(target: Path, is_directory: bool = False) -> int:
    """Create and lock the unfinished file or directory of an output, and return the descriptor that holds the lock.

    If a run was killed, the system has released its lock, and its unfinished output is taken over.

    Raises
    ------
    OutputError
        If the output cannot be created, or another run is writing it.
    """
    try:
        descriptor = try_hold(target, is_directory)
    except OSError as error:
        raise OutputError(f"{target} cannot be written: {reason_of(error)}") from None
    if descriptor is None:
        locked = _lock_file_of(target) if is_directory or _IS_WINDOWS else unfinished_of(target)
        remedy = f"wait for it, or choose another path. If its machine is down, remove {locked.name}"  # as on NFS 3
        raise OutputError(f"{target} cannot be written: another run is writing it; {remedy}")
    copy_permissions(target, unfinished_of(target))
    if descriptor in _BESIDE:  # whoever may write to the directory must be able to see that it is locked
        copy_permissions(unfinished_of(target), _lock_file_of(target))
    return descriptor


def try_hold(target: Path, is_directory: bool = False) -> int | None:
    """Do the same as `hold`, but return None if another run holds the lock, and raise plain OSErrors."""
    if _IS_WINDOWS:
        return _try_hold_on_windows(target, is_directory)
    return _try_hold_directory(target) if is_directory else _try_hold_path(unfinished_of(target))


def _try_hold_directory(target: Path) -> int | None:
    """Lock a file beside it as well: on NFS and SMB, the lock of a directory holds only within one machine."""
    lock = descriptor = None
    with tolerated():  # some mounts cannot open a file for writing again
        if (lock := _try_hold_path(_lock_file_of(target))) is None:
            return None
    try:
        descriptor = _try_hold_path(unfinished_of(target), is_directory=True)
    finally:
        if lock is not None and descriptor is not None:
            _BESIDE[descriptor] = lock
        elif lock is not None:
            _remove_lock(lock, target)
    return descriptor


def _remove_lock(lock: int, target: Path) -> None:
    """Remove the locked file beside a directory, and then close it, so that no other run takes it over in between."""
    _HELD.pop(lock, None)
    try:
        with tolerated():  # rclone and SeaweedFS create a file when it is first closed, also if it was removed
            os.write(lock, b"\n")
            os.close(os.dup(lock))
        with tolerated():
            if _is_at(_lock_file_of(target), lock):
                _lock_file_of(target).unlink()
    finally:
        with tolerated():  # the mount may be gone
            os.close(lock)


def _try_hold_path(path: Path, is_directory: bool = False) -> int | None:
    while True:
        if (opened := _opened(path, is_directory)) is None:
            return None
        descriptor, is_new = opened
        try:
            _lock(descriptor)
        except BlockingIOError:
            os.close(descriptor)
            return None
        is_here = _is_at(path, descriptor)
        if is_here and is_new:
            _HELD[descriptor] = os.fstat(descriptor)
            return descriptor
        try:
            if is_here:  # left by a killed run; or by a backup, as a hard link; or in use, where there are no locks
                path.unlink(missing_ok=True)
        finally:
            os.close(descriptor)  # or another run has just finished, and renamed what was opened here


def _opened(path: Path, is_directory: bool) -> tuple[int, bool] | None:
    """Open an unfinished output. Return its descriptor, and whether this run may write to it, if it gets the lock.

    Return None if it can be neither created nor opened, like a removed file on SMB that another run still has open.
    """
    if is_directory:
        path.mkdir(exist_ok=True)
        return os.open(path, os.O_RDONLY | os.O_DIRECTORY | _PLAINLY), True
    for _ in range(_MOST_TRIES):
        with suppress(FileExistsError):
            return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | _PLAINLY, 0o666), True
        with suppress(FileNotFoundError):  # another run has just finished
            # with the same flags, SMB would share the handle of the run that writes it, and drop its lock on closing
            return os.open(path, os.O_RDWR | os.O_NONBLOCK | _PLAINLY), False
    return None


def _try_hold_on_windows(target: Path, is_directory: bool) -> int | None:
    """Lock a file of its own, because the output must be closed before it is renamed, which would unlock it."""
    import msvcrt

    if not is_directory and target.exists():
        _patiently(lambda: target.replace(target))  # fails if it is mapped, and could not be replaced at the end
    lock = _patiently(lambda: os.open(_lock_file_of(target), os.O_RDWR | os.O_CREAT | _PLAINLY, 0o666))
    try:
        msvcrt.locking(lock, msvcrt.LK_NBLCK, 1)  # type: ignore[attr-defined]  # only on Windows
    except PermissionError:
        os.close(lock)
        return None
    _LOCKS[target] = lock
    path = unfinished_of(target)
    try:
        if is_directory:  # which Windows cannot open
            path.mkdir(exist_ok=True)
            return os.open(os.devnull, os.O_RDONLY)
        if path.exists() and path.stat().st_nlink > 1:  # a hard link, as above
            path.unlink()
        return os.open(path, os.O_RDWR | os.O_CREAT | _PLAINLY, 0o666)
    except OSError:
        _unlock(target)
        raise


def _let_go() -> None:
    """Give up the locks that a forked child inherits. It would keep them if its parent were killed."""
    if _HELD:
        null_device = os.open(os.devnull, os.O_RDWR)
        for descriptor, status in _HELD.items():
            with suppress(OSError):  # after Ctrl-C, the file may have been closed, and its number given to another
                if os.path.samestat(os.fstat(descriptor), status):
                    os.dup2(null_device, descriptor, inheritable=False)
        os.close(null_device)
        _HELD.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_let_go)


@delayed_interrupts()
def release(descriptor: int, target: Path) -> None:
    """Release the lock of an unfinished directory."""
    _HELD.pop(descriptor, None)
    lock = _BESIDE.pop(descriptor, None)
    try:
        os.close(descriptor)
    finally:
        if lock is not None:
            _remove_lock(lock, target)
    _unlock(target)


def keep(file: Any, target: Path, replaces: bool = True, head: bytes = b"") -> bool:
    """Rename the unfinished file of an output to its final name, and close it. If that fails, it keeps its name.

    Unless it `replaces` one, a file that has the final name raises a `FileExistsError`.

    Return False, and keep nothing, if the file was removed or replaced. Another run does so only where locks have no
    effect: some file systems of clusters have none, or only between processes of the same machine. Mounts by
    FUSE even give the other file the same inode, so it is told by lacking the `head`, which only complete ones have.
    """
    with _closed(file, target):
        if not _is_ours(file, target) or _lacks(unfinished_of(target), head):
            return False
        if not replaces and target.exists():
            raise FileExistsError("something else has taken this name")
        try:
            rename(unfinished_of(target), target)
        except FileNotFoundError:  # since the check, or NFS answered that from its cache
            return False
    return True


def rename(path: Path, target: Path) -> None:
    """Rename a file or directory. A file replaces an existing one."""
    _patiently(lambda: path.replace(target))


def discard(file: Any, target: Path) -> None:
    """Remove the unfinished file of an output, and close it. If the disk fails, an earlier error has said so."""
    with suppress(OSError), _closed(file, target):
        if _is_ours(file, target):
            unfinished_of(target).unlink(missing_ok=True)


@contextmanager
def _closed(file: Any, target: Path) -> Iterator[None]:
    """Close a file after the block, so that no other run can take it over earlier; on Windows, before the block."""
    _HELD.pop(file.fileno(), None)
    if _IS_WINDOWS:
        file.close()
    try:
        yield
    finally:
        try:
            file.close()  # where network file systems report failed writes
        finally:
            _unlock(target)


def _patiently(call: Callable[[], Result]) -> Result:
    """Call a function. On Windows, try for up to a second, as another program may have opened the file for a moment."""
    end = time.monotonic() + _PATIENCE
    while True:
        try:
            return call()
        except PermissionError:
            if not _IS_WINDOWS or time.monotonic() > end:
                raise
            time.sleep(0.01)


def _lock_file_of(target: Path) -> Path:
    """Return the path of the file that is locked while a directory is written, and on Windows any output."""
    return target.with_name(f"{target.name}.unfinished.lock")


def _unlock(target: Path) -> None:
    """Release the lock of an output on Windows. Elsewhere it is released when the output is closed."""
    if target in _LOCKS:
        os.close(_LOCKS.pop(target))
        with suppress(OSError):  # another run has opened it meanwhile
            _lock_file_of(target).unlink()


def _is_ours(file: Any, target: Path) -> bool:
    return _IS_WINDOWS or _is_at(unfinished_of(target), file.fileno())  # Windows always has locks


def _lacks(path: Path, head: bytes) -> bool:
    """Whether a file is known not to begin with these bytes. On SMB, our own lock keeps us from reading it."""
    if head:
        with suppress(OSError), open(path, "rb", buffering=0) as file:
            return file.read(len(head)) != head
    return False


def _is_at(path: Path, descriptor: int) -> bool:
    try:
        return os.path.samestat(os.lstat(path), os.fstat(descriptor))
    except OSError as error:
        if error.errno not in _GONE:
            raise
        return False


def _lock(descriptor: int) -> None:
    """Lock a file, or raise a `BlockingIOError` if it is locked already."""
    try:
        from fcntl import LOCK_EX, LOCK_NB, flock

        flock(descriptor, LOCK_EX | LOCK_NB)
    except ImportError:  # in JupyterLite, where `fcntl` is empty
        pass
    except OSError as error:
        if error.errno == errno.EACCES:  # as SMB says it
            raise BlockingIOError from None
        if error.errno not in _NO_LOCKS:  # a file system without locks
            raise
