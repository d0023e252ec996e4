"""Locks of files and directories on Unix, which the system releases when their process is killed."""

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from cqs.sources.files import tolerated

__all__ = ["PLAINLY", "forget", "is_at", "remove_locked", "try_lock"]

PLAINLY = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0)  # flags to open exactly this file, as it is
_MOST_TRIES = 100  # to create or open a file that other runs keep creating and renaming
_HELD: dict[int, os.stat_result] = {}  # descriptors that hold a lock, which a forked child has to give up
_NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOTSUP, errno.EINVAL, errno.EPERM)
_GONE = (errno.ENOENT, errno.ESTALE)  # NFS says the second of an open file that another machine has removed


def try_lock(path: Path, is_directory: bool = False, mode: int = 0o666) -> int | None:
    """Create and lock a file or directory, and return its descriptor; None if another one holds the lock.

    A file is created with this `mode`. What a killed run has left is replaced, except that a directory of the same user
    is used again. Call `forget` before closing it.
    """
    for _ in range(_MOST_TRIES):
        with _naming_owner(path):
            opened = _opened_directory(path) if is_directory else _opened_file(path, mode)
        if opened is None:
            return None
        descriptor, is_ours = opened
        try:
            _lock(descriptor)
            is_here = is_at(path, descriptor)
            if is_here and is_ours:
                _HELD[descriptor] = os.fstat(descriptor)
                return descriptor
        except BlockingIOError:
            os.close(descriptor)
            return None
        except BaseException:  # such as Ctrl-C, after which this process could never write the output again
            os.close(descriptor)
            raise
        try:
            if is_here:  # left by a killed run; or by a backup, as a hard link; or in use, where there are no locks
                with _naming_owner(path), suppress(FileNotFoundError):
                    shutil.rmtree(path) if is_directory else path.unlink()
        finally:
            os.close(descriptor)  # or another run has just finished, and renamed what was opened here
    return None


def forget(descriptor: int) -> None:
    """Note that a descriptor is about to be closed, and its number free for other files."""
    _HELD.pop(descriptor, None)


def remove_locked(path: Path, descriptor: int) -> None:
    """Remove a locked file, and then close it, so that no other run takes it over in between."""
    forget(descriptor)
    try:
        with tolerated():  # rclone and SeaweedFS create a file when it is first closed, also if it was removed
            os.write(descriptor, b"\n")
            os.close(os.dup(descriptor))
        with tolerated():
            if is_at(path, descriptor):
                path.unlink()
    finally:
        with tolerated():  # the mount may be gone
            os.close(descriptor)


def is_at(path: Path, descriptor: int) -> bool:
    """Whether an open file still has this name."""
    try:
        return os.path.samestat(os.lstat(path), os.fstat(descriptor))
    except OSError as error:
        if error.errno not in _GONE:
            raise
        return False


def _opened_directory(path: Path) -> tuple[int, bool]:
    """Open a directory. Return its descriptor, and whether this run may write to it, if it gets the lock.

    It may not to one that another user has made, who could read and change what is in it.
    """
    try:
        path.mkdir()
        is_ours = True  # even on mounts that show another owner
    except FileExistsError:
        is_ours = False
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | PLAINLY)
    return descriptor, is_ours or os.fstat(descriptor).st_uid == os.geteuid()


def _opened_file(path: Path, mode: int) -> tuple[int, bool] | None:
    """Open a file. Return its descriptor, and whether it is new, so that this run may write to it if it gets the lock.

    Return None if it can be neither created nor opened, like a removed file on SMB that another run still has open.
    """
    for _ in range(_MOST_TRIES):
        with suppress(FileExistsError):
            return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | PLAINLY, mode), True
        with suppress(FileNotFoundError):  # another run has just finished
            return _opened_for_lock(path), False
    return None


def _opened_for_lock(path: Path) -> int:
    """Open the file of another run, for writing if that is allowed.

    With the flags of that run, SMB would share its handle, and drop its lock on closing.
    """
    try:
        return os.open(path, os.O_RDWR | os.O_NONBLOCK | PLAINLY)
    except PermissionError as error:
        if error.errno != errno.EACCES:
            raise
    return os.open(path, os.O_RDONLY | os.O_NONBLOCK | PLAINLY)


@contextmanager
def _naming_owner(path: Path) -> Iterator[None]:
    """Say so if access is denied to something that another user has left."""
    try:
        yield
    except PermissionError as error:
        with suppress(FileNotFoundError, PermissionError):
            if os.lstat(path).st_uid != os.geteuid():
                error.strerror = f"{path.name} belongs to another user, and cannot be taken over"
        raise


def _lock(descriptor: int) -> None:
    """Lock a file, or raise a `BlockingIOError` if it is locked already. Do nothing where there are no locks."""
    try:
        from fcntl import LOCK_EX, LOCK_NB, LOCK_SH, LOCK_UN, flock
    except ImportError:  # in JupyterLite, where `fcntl` is empty
        return
    try:
        try:
            flock(descriptor, LOCK_EX | LOCK_NB)
        except OSError as error:
            if error.errno not in (errno.EBADF, errno.ENOLCK):
                raise
            # All that NFS allows for a file that is only open for reading. It shows that no run writes it. Two runs
            # that take it over at the same moment notice each other later, as where there are no locks.
            flock(descriptor, LOCK_SH | LOCK_NB)
    except OSError as error:
        if error.errno == errno.EACCES:
            try:
                flock(descriptor, LOCK_UN)
            except PermissionError:  # a security policy forbids locks
                return
            raise BlockingIOError from None  # as SMB says it
        if error.errno not in _NO_LOCKS:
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
