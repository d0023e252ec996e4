"""The precision of the reference, and operations of the formulas that depend on it."""

from functools import reduce
from typing import Any, cast

import numpy as np

from cqs.oracle.extended import Extended
from cqs.types import Floats

__all__ = ["cast_like", "matmul", "n_bytes_each", "shifted_exp", "widened"]

# Only that of x86 is used. Elsewhere it is float64, or has 113 bits, which are slow and would change verdicts.
_HAS_LONG_DOUBLE = np.finfo(np.longdouble).nmant == 63


def widened(x: Floats) -> Floats:
    """Return float64 with 64 significant bits, as long double or `Extended`, and narrower dtypes as float64."""
    if x.itemsize < 8:
        return x.astype(np.float64)
    return x.astype(np.longdouble) if _HAS_LONG_DOUBLE else cast(Floats, Extended(x))


def cast_like(x: Any, like: Floats) -> Floats:
    """Return an array or a number in the precision of another array, without a copy if it has that."""
    if isinstance(like, Extended):
        return cast(Floats, Extended(x))
    return np.asarray(x.astype(like.dtype) if isinstance(x, Extended) else x, like.dtype)


def n_bytes_each(x: Floats) -> int:
    """Return the memory that an operation needs for each element. `Extended` makes many temporary arrays."""
    return 128 if isinstance(x, Extended) else x.itemsize


def matmul(a: Floats, b: Floats) -> Floats:
    """Return `a @ b`. BLAS has no long double, and NumPy's own `matmul` then writes each partial sum to memory."""
    product: Floats = np.vecdot(a[..., None, :], b.mT[..., None, :, :]) if _is_long(a) else a @ b
    return product


def shifted_exp(scores: Floats, *shifts: Floats) -> Floats:
    """Return `exp(scores - shifts[0] - ...)`. In long double, Intel's processors subtract from -inf very slowly."""
    if not _is_long(scores) or not all((shift > -np.inf).all() for shift in shifts):
        weights = reduce(np.subtract, shifts, scores)
        return np.exp(weights, out=weights)
    is_seen = scores != -np.inf
    weights = np.where(is_seen, scores, 0)
    for shift in shifts:
        np.subtract(weights, shift, out=weights, where=is_seen)
    return np.exp(weights, out=weights, where=is_seen)


def _is_long(x: Floats) -> bool:
    return isinstance(x, np.ndarray) and x.itemsize > 8
