"""Sums and matrix products in extended precision, at a few times the cost of float64.

Terms are cut into heads, which have so few bits that float64 adds them exactly, and tails, which are so small that
their rounding errors do not matter (Ozaki, Ogita, Oishi and Rump, "Error-free transformations of matrix multiplication
by using fast routines of matrix multiplication and its applications", 2012).
"""

from typing import Any

import numpy as np

from cqs.oracle.extended.parts import LEAST_EXPONENT, Parts, multiply, normalized, to_grid

__all__ = ["matmul", "total"]

_TAILS = 2.0**-12  # share of a sum's magnitudes that tails may have, so that their errors are those of 65 bits
_UNDERFLOW = 2.0**-900  # sums below this may have lost terms
_AREA = 1 << 14  # terms that are multiplied one by one at a time


def total(x: Parts, axis: Any) -> Parts:
    """Return the sum over some axes, which are kept."""
    heads, tails, exponent = _cut(x, axis, 51 - x.high.size.bit_length())
    return normalized(heads.sum(axis, keepdims=True), tails.sum(axis, keepdims=True), exponent)


def matmul(a: Parts, b: Parts) -> Parts:
    """Return `a @ b` for matrices or stacks of them. Errors are relative to the elements of `abs(a) @ abs(b)`."""
    n_bits = (52 - a.high.shape[-1].bit_length()) // 2
    (a_heads, a_tails, of_rows), (b_heads, b_tails, of_columns) = _cut(a, -1, n_bits), _cut(b, -2, n_bits)
    b_whole = b_heads + b_tails
    product = normalized(a_heads @ b_heads, a_heads @ b_tails + a_tails @ b_whole, of_rows + of_columns)
    # where large numbers only meet small ones, as a tiny weight does a huge value, tails are all that counts
    of_tails = abs(a_heads) @ abs(b_tails) + abs(a_tails) @ abs(b_whole)
    is_inaccurate = ~(of_tails + _UNDERFLOW < _TAILS * (abs(a_heads) @ abs(b_heads)))
    if is_inaccurate.any():
        has_terms = abs(a.high) @ abs(b.high) != 0
        _replace_by_terms(product, a, b, np.nonzero(is_inaccurate & has_terms))
    return product


def _cut(x: Parts, axis: Any, n_bits: int) -> tuple[Any, Any, Any]:
    """Return heads and tails of at most 1, and the exponent that they share along some axes."""
    exponent = x.exponent.max(axis, keepdims=True, initial=LEAST_EXPONENT)
    high, low = (np.ldexp(part, x.exponent - exponent) for part in (x.high, x.low))
    heads = to_grid(high, n_bits)
    return heads, (high - heads) + low, exponent


def _replace_by_terms(product: Parts, a: Parts, b: Parts, places: tuple[Any, ...]) -> None:
    """Compute some elements of a matrix product again, without BLAS."""
    leading, step = product.high.shape[:-2], max(_AREA // max(a.high.shape[-1], 1), 1)
    for start in range(0, len(places[0]), step):
        *matrix, i, j = (index[start : start + step] for index in places)
        rows = Parts(*(np.broadcast_to(x, leading + x.shape[-2:])[*matrix, i] for x in a))
        columns = Parts(*(np.broadcast_to(x, leading + x.shape[-2:]).mT[*matrix, j] for x in b))
        for part, sums in zip(product, total(multiply(rows, columns), -1), strict=True):
            part[*matrix, i, j] = sums[:, 0]
