"""Arrays of an .npz archive as memory maps. NumPy always loads them, whatever their size.

An .npz is a ZIP file of .npy files. Unless they are compressed, each lies in it as it is, after a short header.
"""

import struct
import zipfile
from collections.abc import Iterable
from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.sources.npy import read_header

__all__ = ["read_npz"]

_SMALL = 1 << 20  # bytes of an array that is simply loaded
_ZIP_HEADER = struct.Struct("<26xHH")  # of a member; it ends with the lengths of two fields that follow it


def read_npz(path: str, wanted: Iterable[str]) -> tuple[list[str], dict[str, npt.NDArray[Any]]]:
    """Return the names of all arrays, and the wanted ones that are there: loaded if small or compressed, else mapped.

    Each is read once, for its checksum. A damaged file raises the errors of NumPy and `zipfile`.
    """
    with open(path, "rb") as file, np.load(file, allow_pickle=False) as archive:
        members = {member.filename.removesuffix(".npy"): member for member in archive.zip.infolist()}
        mapped = {name: _mapped(path, archive.zip, members[name]) for name in wanted if name in members}
        return archive.files, {name: archive[name] if x is None else x for name, x in mapped.items()}


def _mapped(path: str, archive: zipfile.ZipFile, member: zipfile.ZipInfo) -> npt.NDArray[Any] | None:
    """Map a member. None if it is left to NumPy, which also says what is wrong with an invalid one."""
    with archive.open(member) as npy:
        shape, is_fortran, dtype, start = read_header(npy)
        n_spare = member.file_size - start - prod(shape) * dtype.itemsize
        if n_spare and not dtype.hasobject:  # NumPy would stop before the checksum, or allocate what the header says
            than = "more" if n_spare > 0 else "fewer"
            raise ValueError(f"{member.filename} has {abs(n_spare)} bytes {than} than its header says")
        if dtype.hasobject or member.compress_type != zipfile.ZIP_STORED or member.file_size <= _SMALL:
            return None
        while npy.read(_SMALL):  # at the end, `zipfile` compares the checksum
            pass
    with open(path, "rb") as file:
        file.seek(member.header_offset)
        start += sum(_ZIP_HEADER.unpack(file.read(_ZIP_HEADER.size))) + file.tell()
        return np.memmap(file, dtype, "r", start, shape, "F" if is_fortran else "C")
