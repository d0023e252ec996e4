"""An output that replaces a file is open to the same people, as if it had been written into that file."""

import os
import stat
from pathlib import Path
from typing import NamedTuple, Self

from cqs.sources.files import tolerated

__all__ = ["copy_permissions", "copy_permissions_inside"]

# Where Linux keeps access control lists: that of the file itself, and the one that new files in a directory inherit
_LISTS = ("system.posix_acl_access", "system.posix_acl_default") if hasattr(os, "getxattr") else ()


class _Permissions(NamedTuple):
    """Who may use a file or directory. Its owner always may."""

    group: int
    mode: int  # with an access control list, the bits of the group are only the most that it grants to anyone
    lists: tuple[bytes | None, ...]

    @classmethod
    def of(cls, path: Path, is_for_directory: bool) -> Self:
        """Read those of a path, as a directory or a file would get them."""
        status = path.stat()
        kept, of_owner = (0o777 | stat.S_ISGID, 0o700) if is_for_directory else (0o777, 0o600)
        mode = status.st_mode & kept | of_owner
        return cls(status.st_gid, mode, tuple(_list_of(path, name) for name in _LISTS[: 1 + is_for_directory]))

    def give_to(self, path: Path) -> None:
        """Give them to a path. If its group or lists cannot be set, its group gets no more than others have."""
        has, mode = self.of(path, path.is_dir()), self.mode
        try:
            if has.group != self.group:  # never on Windows
                os.chown(path, -1, self.group)
            for name, due, found in zip(_LISTS, self.lists, has.lists, strict=False):
                if due is None and found is not None:
                    os.removexattr(path, name)
                elif due is not None and due != found:
                    os.setxattr(path, name, due)
        except OSError:  # as for a user who is not in that group
            mode = mode & ~stat.S_IRWXG | (mode & stat.S_IRWXO) << 3
        path.chmod(mode)


def copy_permissions(old: Path, new: Path) -> None:
    """Give a file or directory the permissions of another. Do nothing if there is none, or the system cannot."""
    with tolerated():
        _Permissions.of(old, new.is_dir()).give_to(new)


def copy_permissions_inside(old: Path, new: Path) -> None:
    """Give the folders in a new Zarr array the permissions of an old array, and its files those of the old metadata.

    All files were created alike, so nothing is changed if the metadata already has them. Else O(number of files).
    """
    with tolerated():
        metadata = old / "zarr.json" if (old / "zarr.json").exists() else old / ".zarray"
        of_folders, of_files = _Permissions.of(old, True), _Permissions.of(metadata, False)
        if of_files != _Permissions.of(new / "zarr.json", False):
            for folder, _, names in os.walk(new):
                of_folders.give_to(Path(folder))
                for name in names:
                    of_files.give_to(Path(folder, name))


def _list_of(path: Path, name: str) -> bytes | None:
    with tolerated():  # there is none, or the file system has no such lists
        return os.getxattr(path, name)
    return None
