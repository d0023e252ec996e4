"""What to tell the user about a file that is not in its format."""

import os
from contextlib import suppress

__all__ = ["remedy_for_damage"]

_POINTER = b"version https://git-lfs"  # how the stand-in for a large file begins in a clone


def remedy_for_damage(path: str, usual: str = "write it again") -> str:
    """Return the usual remedy, unless the file has never been downloaded."""
    if os.path.isfile(path):  # to open a pipe might never return
        with suppress(OSError), open(path, "rb") as file:
            if file.read(len(_POINTER)) == _POINTER:
                return "it is only a pointer of Git LFS: run `git lfs pull`"
    return usual
