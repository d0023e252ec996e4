"""An output that replaces a file is open to the same people, as if it had been written into that file.

Permissions are set by descriptors, since another user could make a path lead to a private file. Windows has none.
"""

import os
import stat
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple, Self

from cqs.sources.files import tolerated

__all__ = ["copy_permissions", "copy_permissions_inside", "first_mode"]

# Where Linux keeps access control lists: that of the file itself, and the one that new files in a directory inherit
_LISTS = ("system.posix_acl_access", "system.posix_acl_default") if hasattr(os, "getxattr") else ()
_ENTRY, _OF_GROUP = struct.Struct("<HHI"), 4  # kind, rights and number of a user or group; see Linux's posix_acl.h


class _Permissions(NamedTuple):
    """Who may use a file or directory. Its owner always may."""

    group: int
    mode: int  # with an access control list, the bits of the group are only the most that it grants to anyone
    lists: tuple[bytes | None, ...]

    @classmethod
    def of(cls, file: Path | int, is_for_directory: bool) -> Self:
        """Read those of a file or directory, as a directory or a file would get them."""
        status = os.stat(file)
        kept, of_owner = (0o777 | stat.S_ISGID, 0o700) if is_for_directory else (0o777, 0o600)
        lists = tuple(_list_of(file, name) for name in _LISTS[: 1 + is_for_directory])
        return cls(status.st_gid, status.st_mode & kept | of_owner, lists)

    def give_to(self, descriptor: int) -> None:
        """Give them to an open file. If it must keep its group, or its lists, that group gets what others have."""
        due, has = self, self.of(descriptor, os.path.isdir(descriptor))
        try:
            if has.group != due.group:
                os.chown(descriptor, -1, due.group)
        except OSError:  # the user is not in that group
            due = due._for_another_group()
        try:
            for name, entries, found in zip(_LISTS, due.lists, has.lists, strict=False):
                if entries is None and found is not None:
                    os.removexattr(descriptor, name)
                elif entries is not None and entries != found:
                    os.setxattr(descriptor, name, entries)
        except OSError:
            due = due._replace(lists=())._for_another_group()
        os.chmod(descriptor, due.mode)

    def _for_another_group(self) -> Self:
        of_others = self.mode & stat.S_IRWXO
        if not self.lists or (listed := self.lists[0]) is None:
            return self._replace(mode=self.mode & ~stat.S_IRWXG | of_others << 3)
        version, rows = listed[:4], _ENTRY.iter_unpack(listed[4:])
        entries = (_ENTRY.pack(kind, of_others if kind == _OF_GROUP else rights, who) for kind, rights, who in rows)
        return self._replace(lists=(version + b"".join(entries), *self.lists[1:]))


def first_mode(old: Path) -> int:
    """Return the mode in which to create what replaces a file. Whoever opens it then can go on reading it."""
    with tolerated():
        mode = old.stat().st_mode
        return 0o600 | (mode & mode >> 3 & 0o6) * 0o11  # what both its group and others may do
    return 0o666


def copy_permissions(old: Path | int, descriptor: int) -> None:
    """Give an open file or directory the permissions of another. Do nothing if there is none, or the system cannot."""
    if hasattr(os, "chown"):
        with tolerated():
            _Permissions.of(old, os.path.isdir(descriptor)).give_to(descriptor)


def copy_permissions_inside(old: Path, descriptor: int) -> None:
    """Give the folders in an open Zarr array the permissions of an old array, and its files those of the old metadata.

    All files were created alike, so nothing is changed if the metadata already has them. Else O(number of files).
    """
    if not hasattr(os, "fwalk"):
        return
    with tolerated():
        metadata = old / "zarr.json" if (old / "zarr.json").exists() else old / ".zarray"
        of_folders, of_files = _Permissions.of(old, True), _Permissions.of(metadata, False)
        with _opened("zarr.json", descriptor) as file:
            if _Permissions.of(file, False) == of_files:
                return
        for _, _, names, folder in os.fwalk(dir_fd=descriptor):
            of_folders.give_to(folder)
            for name in names:
                with tolerated(), _opened(name, folder) as file:  # another user may have put links there
                    if os.fstat(file).st_nlink <= 1:
                        of_files.give_to(file)


@contextmanager
def _opened(name: str, folder: int) -> Iterator[int]:
    descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _list_of(file: Path | int, name: str) -> bytes | None:
    with tolerated():  # there is none, or the file system has no such lists
        return os.getxattr(file, name)
    return None
