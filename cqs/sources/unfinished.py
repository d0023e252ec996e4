"""Outputs have another name until they are complete, and a lock keeps other runs from writing them meanwhile.

Windows cannot rename or remove files that are open, nor open directories.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cqs.backend.interrupts import delayed_interrupts
from cqs.errors import OutputError
from cqs.sources.file_locks import PLAINLY, forget, is_at, remove_locked, try_lock
from cqs.sources.files import reason_of, tolerated
from cqs.sources.permissions import copy_permissions, first_mode

__all__ = ["Hold", "hold", "rename", "replaced_error", "try_hold", "unfinished_of"]


_IS_WINDOWS = os.name == "nt"
_PATIENCE = 1.0  # seconds to wait for programs that read new files, such as virus scanners, to close them


@dataclass(frozen=True, slots=True)
class Hold:
    """The right to write an output. It ends with one call: `keep` or `discard` for a file, `release` for a directory.

    Parameters
    ----------
    target : Path
        Final path of the output.
    descriptor : int
        Of the unfinished file or directory; for a directory on Windows, a duplicate of `lock`. The file object that
        `keep` and `discard` get is made from it.
    lock : int or None
        Descriptor of a locked file beside it, which directories have, and on Windows all outputs.
    """

    target: Path
    descriptor: int
    lock: int | None = None

    def keep(self, file: Any, replaces: bool = True, head: bytes = b"") -> bool:
        """Rename the unfinished file to its final name, and close it. If that fails, it keeps its name.

        Unless it `replaces` one, a file that has the final name raises a `FileExistsError`.

        Return False, and keep nothing, if the file was removed or replaced. Another run does so only where locks have
        no effect: some file systems of clusters have none, or only between processes of the same machine. Mounts by
        FUSE even give the other file the same inode, so it is told by lacking the `head` that complete ones have.
        """
        with self._closing(file):
            if not self._is_ours() or _lacks(unfinished_of(self.target), head):
                return False
            if not replaces and self.target.exists():
                raise FileExistsError("something else has taken this name")
            try:
                rename(unfinished_of(self.target), self.target)
            except FileNotFoundError:  # since the check, or NFS answered that from its cache
                return False
        return True

    def discard(self, file: Any) -> None:
        """Remove the unfinished file, and close it. If the disk fails, an earlier error has said so."""
        with suppress(OSError), self._closing(file):
            if self._is_ours():
                unfinished_of(self.target).unlink(missing_ok=True)

    @delayed_interrupts()
    def release(self) -> None:
        """Let other runs write the output. What is unfinished stays."""
        forget(self.descriptor)
        try:
            os.close(self.descriptor)
        finally:
            _unlock(self.target, self.lock)

    @contextmanager
    def _closing(self, file: Any) -> Iterator[None]:
        """Close the file after the block, so that no other run can take it over earlier; on Windows, before it."""
        forget(file.fileno())
        if _IS_WINDOWS:
            file.close()
        try:
            yield
        finally:
            try:
                file.close()  # where network file systems report failed writes
            finally:
                _unlock(self.target, self.lock)

    def _is_ours(self) -> bool:
        return _IS_WINDOWS or is_at(unfinished_of(self.target), self.descriptor)  # Windows always has locks


def unfinished_of(target: Path) -> Path:
    """Return the path of an output until it is complete. It is in the same directory, so a rename finishes it."""
    return target.with_name(f"{target.name}.unfinished")


def replaced_error(target: Path) -> OutputError:
    """Return the error for an output whose unfinished file or directory is no longer the one that the run created."""
    reason = f"{unfinished_of(target)} was removed or replaced, perhaps by another run"
    remedy = "let only one run write it, as this file system may have no locks that prevent a second"
    return OutputError(f"{target} cannot be written: {reason}; {remedy}")


def hold(target: Path, is_directory: bool = False) -> Hold:
    """Create and lock the unfinished file or directory of an output.

    If a run was killed, the system has released its lock, and its unfinished output is taken over.

    Raises
    ------
    OutputError
        If the output cannot be created, or another run is writing it.
    """
    try:
        held = try_hold(target, is_directory, first_mode(target))
    except OSError as error:
        raise OutputError(f"{target} cannot be written: {reason_of(error)}") from None
    if held is None:
        locked = _lock_file_of(target) if is_directory or _IS_WINDOWS else unfinished_of(target)
        remedy = f"wait for it, or choose another path. If its machine is down, remove {locked.name}"  # as on NFS 3
        raise OutputError(f"{target} cannot be written: another run is writing it; {remedy}")
    try:
        copy_permissions(target, held.descriptor)
        if held.lock is not None:  # whoever may write to the directory must be able to see that it is locked
            copy_permissions(held.descriptor, held.lock)
    except BaseException:  # such as Ctrl-C
        held.release()
        raise
    return held


def try_hold(target: Path, is_directory: bool = False, mode: int = 0o666) -> Hold | None:
    """Do the same as `hold`, but return None if another run holds the lock, and raise plain OSErrors.

    A file is created with this `mode`, and gets no permissions of an old one.
    """
    if _IS_WINDOWS:
        return _try_hold_on_windows(target, is_directory)
    if is_directory:
        return _try_hold_directory(target)
    descriptor = try_lock(unfinished_of(target), mode=mode)
    return None if descriptor is None else Hold(target, descriptor)


def rename(path: Path, target: Path) -> None:
    """Rename a file or directory. A file replaces an existing one."""
    _patiently(lambda: path.replace(target))


def _try_hold_directory(target: Path) -> Hold | None:
    """Lock a file beside it as well: on NFS and SMB, the lock of a directory holds only within one machine."""
    lock = descriptor = None
    with tolerated():  # some mounts cannot open a file for writing again
        if (lock := try_lock(_lock_file_of(target))) is None:
            return None
    try:
        descriptor = try_lock(unfinished_of(target), is_directory=True)
    finally:
        if descriptor is None:
            _unlock(target, lock)
    return None if descriptor is None else Hold(target, descriptor, lock)


def _try_hold_on_windows(target: Path, is_directory: bool) -> Hold | None:
    """Lock a file of its own, because the output must be closed before it is renamed, which would unlock it."""
    import msvcrt

    if not is_directory and target.exists():
        _patiently(lambda: target.replace(target))  # fails if it is mapped, and could not be replaced at the end
    lock = _patiently(lambda: os.open(_lock_file_of(target), os.O_RDWR | os.O_CREAT | PLAINLY, 0o666))
    try:
        msvcrt.locking(lock, msvcrt.LK_NBLCK, 1)  # type: ignore[attr-defined]  # only on Windows
    except PermissionError:
        os.close(lock)
        return None
    path = unfinished_of(target)
    try:
        if is_directory:  # which Windows cannot open
            path.mkdir(exist_ok=True)
            return Hold(target, os.dup(lock), lock)
        if path.exists() and path.stat().st_nlink > 1:  # a backup has left a hard link
            path.unlink()
        return Hold(target, os.open(path, os.O_RDWR | os.O_CREAT | PLAINLY, 0o666), lock)
    except OSError:
        _unlock(target, lock)
        raise


def _lock_file_of(target: Path) -> Path:
    """Return the path of the file that is locked while a directory is written, and on Windows any output."""
    return target.with_name(f"{target.name}.unfinished.lock")


def _unlock(target: Path, lock: int | None) -> None:
    """Close and remove the locked file beside an output, if it has one."""
    if lock is None:
        return
    if _IS_WINDOWS:
        os.close(lock)
        with suppress(OSError):  # another run has opened it meanwhile
            _lock_file_of(target).unlink()
    else:
        remove_locked(_lock_file_of(target), lock)


def _patiently[Result](call: Callable[[], Result]) -> Result:
    """Call a function. On Windows, try for up to a second, as another program may have opened the file for a moment."""
    end = time.monotonic() + _PATIENCE
    while True:
        try:
            return call()
        except PermissionError:
            if not _IS_WINDOWS or time.monotonic() > end:
                raise
            time.sleep(0.01)


def _lacks(path: Path, head: bytes) -> bool:
    """Whether a file is known not to begin with these bytes. On SMB, our own lock keeps us from reading it."""
    if head:
        with suppress(OSError), open(path, "rb", buffering=0) as file:
            return file.read(len(head)) != head
    return False
