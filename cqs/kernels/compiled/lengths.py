"""Upper bounds of the lengths of queries, keys and values, and so of scores; see `cqs.kernels.compiled.low_bias`."""

import numpy as np
from numba import boolean, int64

from .decorators import linked
from .number import LIMITS, REAL, as_real
from .reading import ROWS_TYPE, locate, locate_query, number_at
from .scores import CHANGE_TYPE
from .vectors import LANES, load_any, spread, sum_of

__all__ = ["max_query_length", "reach_of"]

_ZERO, _NAN, _TINY = as_real(0), as_real(np.nan), LIMITS.tiny
_MOST_SQUARE = as_real(LIMITS.max / 16)  # so that products of two rows, and differences of these, are finite
_WITH_ERRORS = as_real(1 + 2.0**-6)  # of lengths and products


@linked(REAL(ROWS_TYPE))
def _max_length(rows):
    """Return at least the length of the longest of some `Rows`. NaN if one is not finite, or products may not be."""
    address, row_bytes, item_bytes, kind, width, n_rows = rows
    most = _ZERO
    for i in range(n_rows):
        row, squares = address + i * row_bytes, spread(_ZERO)
        for d in range(0, width - LANES + 1, LANES):
            numbers = load_any(row + d * item_bytes, item_bytes, kind)
            squares = squares + numbers * numbers
        square = sum_of(squares)
        for d in range(width // LANES * LANES, width):
            square += number_at(row + d * item_bytes, kind) ** 2
        if not square < _MOST_SQUARE:
            return _NAN
        most = max(most, square)
    return np.sqrt(most + as_real(width) * _TINY)  # for squares that underflow


@linked(REAL(int64[:, ::1], *[int64] * 6))
def max_query_length(queries, shifts, batch, head, first_row, n_rows, n_lanes):
    """Return `_max_length` for the lanes of a block; see `copy_queries`."""
    most = _ZERO
    for h in range(head, head + n_lanes // n_rows):
        for row in range(first_row, first_row + n_rows):
            most = np.maximum(most, _max_length(locate_query(queries, shifts, batch, h, row)))
    return most


@linked(REAL(CHANGE_TYPE, REAL, int64[:, :, :, ::1], int64, int64, int64[:, ::1], boolean))
def reach_of(change, query_length, chunks, batch, head, runs, has_values):
    """Return by how much scores with the keys of some runs exceed their bias at most; NaN if `_max_length` gives that.

    `query_length` includes the factor of the queries.
    """
    most = _ZERO
    for p in range(len(runs)):
        keys, values = locate(chunks, batch, runs[p, 0], head, runs[p, 1], runs[p, 2])
        if has_values and np.isnan(_max_length(values)):
            return _NAN
        most = np.maximum(most, _max_length(keys))
    reach = abs(query_length) * most * change.factor * _WITH_ERRORS
    if not np.isfinite(reach):
        return _NAN
    return min(reach, change.cap * _WITH_ERRORS) if change.cap != _ZERO else reach
