"""What the files of a Zarr array were like before it was read, by which changes are noticed."""

import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Self

from cqs.errors import SourceError
from cqs.sources.files import Stamp

__all__ = ["Before", "mtime_of", "stamp_of_folder", "walk_array"]

_CHUNK_NAME = re.compile(r"(c\.)?[0-9][0-9.]*")


class Before(NamedTuple):
    """An array before it is read."""

    newest_ns: int  # when a file or folder of it was last changed
    future_ns: range  # the times of those that are dated in the future, as by an archive from another time zone
    n_chunks: int  # files that are named like chunks
    directory: Stamp | None  # unknown on another machine
    metadata: tuple[int, int] | None  # see `_times_of_metadata`

    @classmethod
    def of(cls, directory: Path) -> Self:
        """Look at all files of an array. O(number of files)."""
        now, newest, future, n_chunks = time.time_ns(), 0, range(0), 0
        for folder, _, names in walk_array(directory):
            for mtime in (mtime_of(folder), *(mtime_of(os.path.join(folder, name)) for name in names)):
                if mtime <= now:
                    newest = max(newest, mtime)
                else:
                    future = range(min(future.start or mtime, mtime), max(future.stop, mtime + 1))
            n_chunks += sum(1 for name in names if _CHUNK_NAME.fullmatch(name))
        return cls(newest, future, n_chunks, stamp_of_folder(directory), _times_of_metadata(directory))

    def is_new(self, mtime_ns: int) -> bool:
        """Whether a file or folder with this time was changed since."""
        return mtime_ns > self.newest_ns and mtime_ns not in self.future_ns

    def is_replaced(self, now: Stamp, directory: Path) -> bool:
        """Whether a directory is another one, which takes two of three signs: its inode, its time, and its metadata.

        Inodes may be reused or made up, mounted buckets forget the times of directories, and setting attributes makes
        both the directory and the metadata newer.
        """
        if (then := self.directory) is None or (now.inode == then.inode and now.mtime_ns >= then.mtime_ns):
            return False
        if now.inode != then.inode and now.mtime_ns != then.mtime_ns:
            return True
        return self.metadata != _times_of_metadata(directory)


def walk_array(directory: Path) -> Iterator[tuple[str, list[str], list[str]]]:
    """Walk through the folders of an array, like `os.walk`.

    Raise a `SourceError` at one of chunks that cannot be listed. They might be read, with changes that go unnoticed.
    """

    def refuse(error: OSError) -> None:
        folder = Path(error.filename)
        may_have_chunks = folder == directory or folder.name == "c" or folder.name.isdecimal()
        if isinstance(error, PermissionError) and may_have_chunks:
            remedy = "changes of its chunks could not be noticed; ask its owner for the permission to read it"
            raise SourceError(f"{folder} cannot be listed, so {remedy}") from None

    return os.walk(directory, onerror=refuse, followlinks=True)


def stamp_of_folder(directory: Path) -> Stamp | None:
    """Return the stamp of a directory; None if there is none."""
    try:
        return Stamp.of(directory)
    except FileNotFoundError, NotADirectoryError:
        return None


def mtime_of(path: str | os.PathLike[str]) -> int:
    """Return when a file or folder was modified, in nanoseconds; 0 if there is none."""
    try:
        return os.stat(path).st_mtime_ns
    except FileNotFoundError:
        return 0


def _times_of_metadata(directory: Path) -> tuple[int, int] | None:
    """Return when it was modified, and when its inode was changed, which `cp -a` cannot set back."""
    for name in ("zarr.json", ".zarray"):
        with suppress(FileNotFoundError):
            status = (directory / name).stat()
            return status.st_mtime_ns, status.st_ctime_ns
    return None
