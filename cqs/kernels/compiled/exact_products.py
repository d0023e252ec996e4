"""Products of vectors that are not rounded before something is subtracted from them, on any processor.

The compiler fuses `a * b - c` only where it sees a gain, and some processors cannot: virtual machines often hide the
instruction.
"""

import numpy as np
from numba.extending import intrinsic

from .decorators import of_vectors
from .number import LIMITS, as_real
from .vectors import HAS_FMA, VECTOR_TYPE, generate_multiply_add, rounded_product, spread, where_less

__all__ = ["product_minus"]

_ZERO, _INFINITY = as_real(0), as_real(np.inf)
_SPLITTER = as_real(2 ** (LIMITS.nmant // 2 + 1) + 1)


@intrinsic
def _fused(typing, a, b, c):
    """Return `a * b - c`, rounded once."""

    def generate(_, builder, __, args):
        return generate_multiply_add(builder, args[0], args[1], builder.fneg(args[2]))

    return VECTOR_TYPE(VECTOR_TYPE, VECTOR_TYPE, VECTOR_TYPE), generate


@of_vectors
def _halves(x):
    """Return two numbers that sum to x, with half of its digits each."""
    large = rounded_product(x, spread(_SPLITTER))
    high = large - (large - x)
    return high, x - high


@of_vectors
def _by_halves(a, b, c):
    """Return what `_fused` does if c is within a factor of 2 of the product, else with one more rounding.

    Products of halves are exact (T. J. Dekker, Numerische Mathematik 18, 1971). The product of factors that are too
    large to be split is rounded.
    """
    product, (a_high, a_low), (b_high, b_low) = rounded_product(a, b), _halves(a), _halves(b)
    error = a_high * b_high - product + a_high * b_low + a_low * b_high + a_low * b_low
    return product - c + where_less(error - error, spread(_INFINITY), error, spread(_ZERO))  # inf - inf is NaN


product_minus = _fused if HAS_FMA else _by_halves
