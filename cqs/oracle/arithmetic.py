"""Two operations of the formulas, with the same bits as NumPy's plain spelling, but faster in long double."""

from functools import reduce

import numpy as np

from cqs.types import Floats

__all__ = ["matmul", "shifted_exp"]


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
    return x.itemsize > 8
