"""Rounding to 16 bits by compiled code. NumPy takes longer for that than a kernel for a few hundred keys."""

import numpy as np

from cqs.kernels.numba.modules import compiled
from cqs.kernels.numba.tables import KINDS, places
from cqs.problem import dtype_name
from cqs.types import Array

__all__ = ["round_into"]


def round_into(out: Array, numbers: Array) -> bool:
    """Round float32 numbers `(*B, H, T, E)` into a 16-bit array of that shape, as NumPy does, but for the bits of NaN.

    Return False, and leave `out` as it is, if the compiled code does not support these arrays.
    """
    if not all(isinstance(x, np.ndarray) and x.dtype.isnative and x.strides[-1] == x.itemsize for x in (out, numbers)):
        return False
    if out.shape != numbers.shape or not out.size or (out.itemsize, numbers.itemsize) != (2, 4):
        return False
    narrowing = compiled("narrowing", "float32")
    if narrowing is None or (dtype_name(out) == "float16" and not narrowing.HAS_FLOAT16):
        return False
    sources, targets = (places([x], KINDS[dtype_name(x)])[:, 0] for x in (numbers, out))
    narrowing.round_rows(sources, targets, *out.shape[-3:-1])
    return True
