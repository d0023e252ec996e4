"""Loading of compiled functions from Numba's cache on disk, in less than half of the usual time."""

import hashlib
import logging
import pickle
import zlib
from contextlib import suppress
from fnmatch import fnmatch
from functools import cache, partial
from importlib import resources
from pathlib import Path

from numba.core.caching import CompileResultCacheImpl, FunctionCache
from numba.core.registry import cpu_target
from numba.core.runtime import rtsys
from numba.core.serialize import dumps

from . import DTYPE

__all__ = ["QuickCache"]

# the files of `cqs` that compiled code is made of, including those that it takes constants and types from
_SOURCES = (
    "kernels/compiled/*.py", "kernels/numba/scores.py", "kernels/numba/tables.py", "masks/random_pairs.py",
    "schedule/block_sizes.py",
)  # fmt: skip


@cache
def _version():
    """Return a hash of all sources.

    Numba only notices changes in a function's own file, although compiled code contains all that the function calls.
    After an upgrade of cqs, it would mix two versions, which may disagree about the layout of their buffers.
    """
    sources = []
    for parent, _, pattern in (source.rpartition("/") for source in _SOURCES):
        folder = resources.files("cqs") / parent  # which may be in a zip file
        if folder.is_dir():  # a frozen program may have no sources; Numba then notices changes of its executable
            sources += sorted(file.read_bytes() for file in folder.iterdir() if fnmatch(file.name, pattern))
    return hashlib.sha256(b"".join(sources)).hexdigest()[:8]


class _Files(CompileResultCacheImpl):
    """Names and contents of cached files. Functions for float32 and float64 have the same source, line and name."""

    @property
    def filename_base(self):
        """How the names of a function's files begin.

        Numba numbers the files for different processors without a lock. Machines that compile at the same time in a
        shared folder would take the same number, and one of them would later load the instructions of the other.
        """
        processor = hashlib.sha256(repr(cpu_target.target_context.codegen().magic_tuple()).encode()).hexdigest()[:8]
        return f"{super().filename_base}.{DTYPE}.{_version()}.{processor}"

    def reduce(self, cres):
        """Return what is saved of a compiled function, with a checksum."""
        content = dumps(super().reduce(cres))
        return content, zlib.crc32(content)

    def rebuild(self, target_context, payload):
        """Return a saved function, or None if it is damaged: its code could crash Python, or compute wrong numbers."""
        content, checksum = payload
        return super().rebuild(target_context, pickle.loads(content)) if zlib.crc32(content) == checksum else None


class QuickCache(FunctionCache):
    """Numba's cache of a function, which does not import what is only needed to compile functions.

    Numba imports that before it looks into the cache, among it `scipy.linalg` if it is installed.
    """

    _impl_class = _Files

    def load_overload(self, sig, target_context):
        """Return the compiled function for a signature, or None if it has to be compiled."""
        target_context.refresh = partial(rtsys.initialize, target_context)  # hides the method that imports
        try:
            return super().load_overload(sig, target_context)
        except PermissionError:  # another user's file, in a shared folder; saving will say what to do
            return None
        except Exception as error:  # unpickling a damaged file raises errors of any type
            logging.getLogger("cqs").warning("Code in %s cannot be loaded, and is compiled: %r", self.cache_path, error)
            with suppress(OSError):
                self.flush()
            return None
        finally:
            vars(target_context).pop("refresh", None)  # loading may import a module that loads a function itself

    def save_overload(self, sig, data):
        """Save a compiled function. If the disk is full, the next process will have to compile it again."""
        _remove_other_versions(self.cache_path)
        try:
            super().save_overload(sig, data)
        except OSError as error:
            _warn(self.cache_path, error.strerror)


@cache  # once, not for each function
def _remove_other_versions(folder):
    """Delete what was compiled from earlier sources. Each installation has a folder of its own."""
    with suppress(OSError):
        for path in Path(folder).glob(f"*.{DTYPE}.*nb[ic]"):
            if _version() not in path.name:
                path.unlink(missing_ok=True)


@cache  # once, not for each function
def _warn(folder, reason):
    remedy = "set NUMBA_CACHE_DIR to a folder of your own with 20 MB of room"
    logging.getLogger("cqs").warning(
        "Compiled code cannot be stored in %s (%s), so each process compiles it again: %s.", folder, reason, remedy
    )
