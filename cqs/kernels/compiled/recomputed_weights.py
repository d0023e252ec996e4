"""Weights from scores whose log-sum-exps are known, for gradients and attention maps."""

import numpy as np
from numba import int64, void

from .decorators import compiled
from .exact_products import product_minus
from .functions import lifted_exp
from .number import REAL, ROUNDED, as_real
from .reading import ROW
from .vectors import VECTOR_BYTES, any_less, load, spread, store, where_less

__all__ = ["weigh_by_lse"]

_ZERO, _ONE = as_real(0), as_real(1)
_MOST, _NAN = as_real(41), as_real(np.nan)  # exponents above this are impossible, and become NaN
_ROUNDED, _INFINITY = as_real(ROUNDED), as_real(np.inf)


@compiled(void(int64, int64, int64, REAL, int64))
def weigh_by_lse(tile, n_keys, n_vectors, factor, lse):
    """Turn scores into weights times 2^LIFT, so that small weights keep all their digits.

    A weight above e^41 is impossible if the log-sum-exp belongs to these scores. It becomes NaN.

    Scores are usually not rounded before the log-sum-exp is subtracted. Huge ones are, as in the forward pass, since
    their rounding error would change weights by many times.
    """
    zero, most, nan, huge = spread(_ZERO), spread(_MOST), spread(_NAN), spread(_ROUNDED)
    for n in range(n_vectors):
        offset = n * VECTOR_BYTES
        level, times = load(lse + offset), spread(factor)
        size = where_less(level, zero, zero - level, where_less(level, spread(_INFINITY), level, zero))
        if any_less(huge, size):
            first, times = where_less(huge, size, times, spread(_ONE)), where_less(huge, size, spread(_ONE), times)
            for i in range(n_keys):
                place = tile + i * ROW + offset
                store(load(place) * first, place)
        for i in range(n_keys):
            place = tile + i * ROW + offset
            power = product_minus(load(place), times, level)
            store(lifted_exp(where_less(most, power, nan, power)), place)
