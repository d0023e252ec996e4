"""Numbers of 64 significant bits as two float64 and an exponent, and their basic operations.

The rounding error of a sum or product of two float64 is itself a float64, and can be computed exactly (T. J. Dekker,
"A floating-point technique for extending the available precision", 1971). The caller turns NumPy's warnings off.
"""

from typing import Any, NamedTuple

import numpy as np

__all__ = [
    "LEAST_EXPONENT", "Parts", "absolute", "add", "compare", "divide", "largest", "maximum", "minimum", "multiply",
    "negative", "normalized", "parts_of", "rounded", "subtract", "to_grid", "where",
]  # fmt: skip

_BITS = 64
LEAST_EXPONENT = -(1 << 24)  # that of 0, so that any other term sets the exponent of a sum


class Parts(NamedTuple):
    """The numbers `(high + low) * 2**exponent`, as three arrays of one shape.

    `high` has a magnitude in [1/2, 1), and `low` has the next 11 bits. Or `high` is 0, infinite or NaN, and `low` is 0.
    """

    high: Any
    low: Any
    exponent: Any


def parts_of(x: Any) -> Parts:
    """Convert numbers that float64 can hold."""
    high, exponent = np.frexp(np.asarray(x, np.float64))
    return Parts(high, np.zeros_like(high), np.where(high == 0, LEAST_EXPONENT, exponent))


def rounded(x: Parts) -> Any:
    """Return the nearest float64."""
    return np.ldexp(x.high, x.exponent)


def normalized(first: Any, rest: Any, exponent: Any) -> Parts:
    """Return `(first + rest) * 2**exponent`. A rest that is not finite is due to infinity, and is ignored."""
    if np.isfinite(rest).all() and np.isfinite(first).all():
        high, low = _two_sum(first, rest)
    else:
        high, low = _two_sum(first, np.where(np.isfinite(rest), rest, 0))
        low = np.where(np.isfinite(low), low, 0)
    high, shift = np.frexp(high)
    return Parts(high, to_grid(np.ldexp(low, -shift), _BITS), np.where(high == 0, LEAST_EXPONENT, exponent + shift))


def to_grid(x: Any, n_bits: int) -> Any:
    """Round to multiples of `2**-n_bits`. Magnitudes must be below `2**(51 - n_bits)`."""
    absorbing = 1.5 * 2.0 ** (52 - n_bits)
    return (x + absorbing) - absorbing


def add(a: Parts, b: Parts) -> Parts:
    """Return `a + b`."""
    exponent = np.maximum(a.exponent, b.exponent)
    # a term 2**200 times smaller is lost anyway; a factor of 0 would turn infinity into NaN
    for_a, for_b = (np.ldexp(1.0, np.maximum(x.exponent - exponent, -200)) for x in (a, b))
    total, error = _two_sum(a.high * for_a, b.high * for_b)
    return normalized(total, error + (a.low * for_a + b.low * for_b), exponent)


def subtract(a: Parts, b: Parts) -> Parts:
    """Return `a - b`."""
    return add(a, negative(b))


def multiply(a: Parts, b: Parts) -> Parts:
    """Return `a * b`."""
    product, error = _two_product(a.high, b.high)
    return normalized(product, error + (a.high * b.low + a.low * b.high), a.exponent + b.exponent)


def divide(a: Parts, b: Parts) -> Parts:
    """Return `a / b`."""
    quotient = a.high / b.high
    product, error = _two_product(quotient, b.high)
    remainder = (a.high - product) - error + (a.low - quotient * b.low)
    return normalized(quotient, remainder / b.high, a.exponent - b.exponent)


def negative(x: Parts) -> Parts:
    """Return `-x`."""
    return Parts(-x.high, -x.low, x.exponent)


def absolute(x: Parts) -> Parts:
    """Return `abs(x)`."""
    return Parts(abs(x.high), x.low * np.copysign(1, x.high), x.exponent)


def where(condition: Any, a: Parts, b: Parts) -> Parts:
    """Return `a` where the condition holds, and `b` elsewhere."""
    return Parts(*(np.where(condition, x, y) for x, y in zip(a, b, strict=True)))


def compare(relation: np.ufunc, a: Parts, b: Parts) -> Any:
    """Apply a relation such as `np.less`."""
    are_finite = np.isfinite(a.high) & np.isfinite(b.high)
    return np.where(are_finite, relation(subtract(a, b).high, 0), relation(a.high, b.high))


def maximum(a: Parts, b: Parts) -> Parts:
    """Return the larger numbers, or NaN if one is."""
    return where(compare(np.greater, a, b) | np.isnan(a.high), a, b)


def minimum(a: Parts, b: Parts) -> Parts:
    """Return the smaller numbers, or NaN if one is."""
    return negative(maximum(negative(a), negative(b)))


def largest(x: Parts, axis: Any) -> Parts:
    """Return the maximum over some axes, which are kept; -inf if they are empty."""
    rank = np.where(np.isfinite(x.high), np.sign(x.high) * (x.exponent - LEAST_EXPONENT), x.high)
    is_candidate, found = np.True_, []
    for key, least in (rank, -np.inf), (x.high, -np.inf), (x.low, -np.inf), (x.exponent, LEAST_EXPONENT):
        found.append(key.max(axis, keepdims=True, initial=least, where=is_candidate))
        is_candidate = is_candidate & ~(key < found[-1])  # NaN rules nothing out
    return normalized(*found[1:])


def _two_sum(a: Any, b: Any) -> tuple[Any, Any]:
    """Return the rounded sum, and what it lacks."""
    total = a + b
    of_b = total - a
    return total, (a - (total - of_b)) + (b - of_b)


def _two_product(a: Any, b: Any) -> tuple[Any, Any]:
    """Return the rounded product, and what it lacks. The halves of the factors have 26 bits, and exact products."""
    (a1, a2), (b1, b2), product = _halves(a), _halves(b), a * b
    return product, ((a1 * b1 - product) + a1 * b2 + a2 * b1) + a2 * b2


def _halves(x: Any) -> tuple[Any, Any]:
    scaled = x * (2.0**27 + 1)
    upper = scaled - (scaled - x)
    return upper, x - upper
