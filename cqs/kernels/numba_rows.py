"""Compiled passes over the rows of NumPy arrays. One thread runs them while the others wait, so they must be fast."""

import numpy as np

from cqs.backend import arrays
from cqs.kernels.numba_modules import compiled
from cqs.kernels.numba_tables import KINDS, places
from cqs.problem import dtype_name
from cqs.types import Array, DType, Integers

__all__ = ["round_into", "row_dots"]


def row_dots(a: Array, b: Array, dtype: DType) -> Array:
    """Do what `cqs.backend.arrays.row_dots` does for arrays `(*B, H, T, E)`, up to rounding."""
    rows = compiled("rows", np.dtype(dtype).name) if a.size and a.dtype.isnative and b.dtype.isnative else None
    if rows is None:
        return arrays.row_dots(a, b, dtype)
    dots = np.empty(a.shape[:-1], dtype)
    rows.dot_rows(_place_of(a), _place_of(b), dots.reshape(-1, *a.shape[-3:-1]))
    return dots


def round_into(out: Array, numbers: Array) -> bool:
    """Round float32 numbers `(*B, H, T, E)` into a 16-bit array of that shape, as NumPy does.

    Return False, and leave `out` as it is, if the compiled code does not support these arrays.
    """
    if not all(isinstance(x, np.ndarray) and x.dtype.isnative and x.strides[-1] == x.itemsize for x in (out, numbers)):
        return False
    if out.shape != numbers.shape or not out.size or (out.itemsize, numbers.itemsize) != (2, 4):
        return False
    rows = compiled("rows")
    if rows is None or (dtype_name(out) == "float16" and not rows.HAS_FLOAT16):
        return False
    rows.round_rows(_place_of(numbers), _place_of(out), *out.shape[-3:-1])
    return True


def _place_of(array: Array) -> Integers:
    return places([array], KINDS[dtype_name(array)])[:, 0]
