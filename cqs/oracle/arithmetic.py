"""Arithmetic of the formulas, where long double is slow, and where it is only another name for float64."""

from functools import reduce
from typing import Any

import numpy as np

from cqs.types import Floats

__all__ = ["matmul", "shifted_exp", "weights_of", "wider"]

_LIMITS, _VANISHING = np.finfo(np.float64), -790  # weights of lower exponents are 0 even if they are scaled by 2^64
_COARSE = 2.0**53  # scores from which on numbers are 2 apart
_N_ERRORS = 1021  # a prime, so that all bits of a score choose its error


def wider(dtype: np.dtype[Any]) -> np.dtype[Any]:
    """Return the dtype of the exact formula. On Windows and on Apple's processors, none is wider than float64."""
    return np.dtype(np.float64 if dtype == np.float32 else np.longdouble)


def weights_of(scores: Floats, *shifts: Floats, rng: "np.random.Generator | None") -> Floats:
    """Return `shifted_exp`, with random rounding errors if there is `rng` and no `wider` dtype.

    The exact formula then rounds just as the plain one does, which would seem to have no error. Other queries do
    not reveal it either if a bias or a cap absorbs the difference.
    """
    weights = shifted_exp(scores, *shifts)
    if rng is not None and wider(scores.dtype).itemsize == scores.itemsize:
        ulps = np.spacing(np.where(abs(scores) < _COARSE, scores, 0))
        errors = rng.triangular(-1, 0, 1, _N_ERRORS)  # scores are rounded twice: changed, and shifted
        weights *= np.exp(ulps * errors[scores.view(np.uint64) % _N_ERRORS])  # equal scores keep equal weights
        is_subnormal = (weights < _LIMITS.smallest_normal) & (reduce(np.subtract, shifts, scores) > _VANISHING)
        weights[is_subnormal] += _LIMITS.smallest_subnormal
    return weights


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
