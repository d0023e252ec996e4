"""Locks of files and directories on Unix, which the system releases when their process is killed."""

import errno
import os
from contextlib import suppress
from pathlib import Path

from cqs.sources.files import tolerated

__all__ = ["PLAINLY", "forget", "is_at", "remove_locked", "try_lock"]

PLAINLY = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0)  # flags to open exactly this file, as it is
_MOST_TRIES = 100  # to create or open a file that other runs keep creating and renaming
_HELD: dict[int, os.stat_result] = {}  # descriptors that hold a lock, which a forked child has to give up
_NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOTSUP, errno.EINVAL)
_GONE = (errno.ENOENT, errno.ESTALE)  # NFS says the second of an open file that another machine has removed


def try_lock(path: Path, is_directory: bool = False) -> int | None:
    """Create and lock a file or directory, and return its descriptor; None if another one holds the lock.

    A file that a killed run has left is replaced, and a directory is used again. Call `forget` before closing it.
    """
    while True:
        if (opened := _opened(path, is_directory)) is None:
            return None
        descriptor, is_new = opened
        try:
            _lock(descriptor)
        except BlockingIOError:
            os.close(descriptor)
            return None
        is_here = is_at(path, descriptor)
        if is_here and is_new:
            _HELD[descriptor] = os.fstat(descriptor)
            return descriptor
        try:
            if is_here:  # left by a killed run; or by a backup, as a hard link; or in use, where there are no locks
                path.unlink(missing_ok=True)
        finally:
            os.close(descriptor)  # or another run has just finished, and renamed what was opened here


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


def _opened(path: Path, is_directory: bool) -> tuple[int, bool] | None:
    """Open a file or directory. Return its descriptor, and whether this run may write to it, if it gets the lock.

    Return None if it can be neither created nor opened, like a removed file on SMB that another run still has open.
    """
    if is_directory:
        path.mkdir(exist_ok=True)
        return os.open(path, os.O_RDONLY | os.O_DIRECTORY | PLAINLY), True
    for _ in range(_MOST_TRIES):
        with suppress(FileExistsError):
            return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | PLAINLY, 0o666), True
        with suppress(FileNotFoundError):  # another run has just finished
            # with the same flags, SMB would share the handle of the run that writes it, and drop its lock on closing
            return os.open(path, os.O_RDWR | os.O_NONBLOCK | PLAINLY), False
    return None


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
