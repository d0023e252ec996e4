"""Arrays of a .safetensors file as memory maps. Its own library copies them for NumPy, and maps them only for PyTorch.

The file begins with the length of a header, in 8 bytes. That is JSON with the dtype, shape and bytes of each array.
"""

import json
import os
from collections.abc import Iterable
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.backend.arrays import dtype_of
from cqs.errors import DTypeError, OptionError
from cqs.sources.damage import remedy_for_damage

__all__ = ["is_safetensors", "read_safetensors"]

_DTYPES = {"F64": "float64", "F32": "float32", "F16": "float16", "BF16": "bfloat16"}
_LONGEST_HEADER = 100_000_000  # bytes, as in the format's own library


def is_safetensors(path: str) -> bool:
    """Whether a path is named like such a file."""
    return path.endswith(".safetensors")


def read_safetensors(path: str, wanted: Iterable[str]) -> tuple[list[str], dict[str, npt.NDArray[Any]]]:
    """Return the names of all arrays, and read-only maps of the wanted ones that are there.

    Raises
    ------
    OptionError, DTypeError
        If the file is damaged, or a wanted array has no floating-point numbers of 16 bits or more.
    """
    with open(path, "rb") as file:
        length, size = int.from_bytes(file.read(8), "little"), os.fstat(file.fileno()).st_size
        if length > min(size - 8, _LONGEST_HEADER):
            raise _damaged(path, "its header is cut off")
        try:
            header = dict(json.loads(file.read(length)))
            entries = {name: header[name] for name in wanted if name in header}
            data = np.memmap(file, np.uint8, "r").view(np.ndarray)[8 + length :]
            arrays = {name: _array(name, entry, data) for name, entry in entries.items()}
            _check_offsets([x["data_offsets"] for name, x in header.items() if name != "__metadata__"], len(data))
        except DTypeError:
            raise
        except (ValueError, TypeError, LookupError, OverflowError, RecursionError) as error:
            raise _damaged(path, f"{type(error).__name__}: {error}") from None
    return [str(name) for name in header if name != "__metadata__"], arrays


def _check_offsets(offsets: list[list[int]], n_bytes: int) -> None:
    """Raise a `ValueError` unless each byte after the header belongs to exactly one array, as the format demands."""
    end = 0
    for start, stop in sorted(offsets):
        if start != end or stop < start:
            raise ValueError(f"an array ends at byte {end}, and the next is from {start} to {stop}")
        end = stop
    if end != n_bytes:
        raise ValueError(f"its arrays have {end} bytes, but {n_bytes} follow its header")


def _array(name: str, entry: dict[str, Any], data: npt.NDArray[Any]) -> npt.NDArray[Any]:
    if entry["dtype"] not in _DTYPES:
        raise DTypeError.of(name, f"have one of the types {', '.join(_DTYPES)}", entry["dtype"], "convert it first")
    dtype, shape, (start, stop) = dtype_of(np, _DTYPES[entry["dtype"]]), entry["shape"], entry["data_offsets"]
    if min(start, *shape, 0) < 0 or stop > len(data):
        raise ValueError(f"the bytes of {name} are not all there")
    word = f"u{np.dtype(dtype).itemsize}"  # the format is little-endian, so other machines need a copy
    array: npt.NDArray[Any] = data[start:stop].view(f"<{word}").astype(word, copy=False).view(dtype)
    return array.reshape(shape)


def _damaged(path: str, reason: str) -> OptionError:
    got = f"one that is not ({reason})"
    return OptionError.of(path, "be a complete .safetensors file", got, remedy_for_damage(path))
