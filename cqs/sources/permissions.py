"""An output that replaces a file is open to the same people, as if it had been written into that file."""

import os
import stat
from contextlib import suppress
from pathlib import Path

__all__ = ["copy_permissions"]


def copy_permissions(old: Path, new: Path) -> None:
    """Give a file or directory the group and mode of another. Do nothing if there is none, or the system cannot."""
    with suppress(OSError):
        status = old.stat()
        mode = status.st_mode & (0o777 | stat.S_ISGID) | 0o700 if new.is_dir() else status.st_mode & 0o777 | 0o600
        if status.st_gid != new.stat().st_gid:  # never on Windows
            try:
                os.chown(new, -1, status.st_gid)
            except OSError:  # the user is not in that group, so the new one gets what others had
                mode = mode & ~stat.S_IRWXG | (mode & stat.S_IRWXO) << 3
        new.chmod(mode)
