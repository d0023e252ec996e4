"""Sums of a tile's weights over the bins of its keys and queries, for attention maps.

Only rows can be added as whole vectors. So the keys of each bin are summed first, then the tile is transposed, and the
queries of each bin are summed. Nothing is multiplied by zeros, so NaN stays in its bin.
"""

import numpy as np
from numba import int64, void

from .decorators import linked, of_vectors
from .dots import SCORE_ROW
from .functions import LIFT
from .number import ITEM, as_real
from .reading import ROW, nth, read, transpose_all, write
from .vectors import VECTOR_BYTES, load, spread, store

__all__ = ["WIDE", "add_to_bins"]

WIDE = 8  # bytes of an address, of the number of a bin, and of a sum
_ZERO, _WHOLE, _LOWER = as_real(0), np.int64(0), 2.0**-LIFT


@of_vectors
def _end_of_run(numbers, first, n):
    """Return the index after the last of n sorted int64 numbers that equals number `first`."""
    number, end = read(numbers + first * WIDE, _WHOLE), first + 1
    if read(numbers + (n - 1) * WIDE, _WHOLE) == number:
        return n
    while read(numbers + end * WIDE, _WHOLE) == number:
        end += 1
    return end


@of_vectors
def _sum_rows(rows, row_bytes, n_rows, width, target):
    """Write the sum of some rows to `target`, which may be the first. Four sums are faster and more accurate."""
    whole = n_rows // 4 * 4
    for offset in range(0, width * ITEM, VECTOR_BYTES):
        a = b = c = d = spread(_ZERO)
        for i in range(0, whole, 4):
            place = rows + i * row_bytes + offset
            a, b = a + load(place), b + load(place + row_bytes)
            c, d = c + load(place + 2 * row_bytes), d + load(place + 3 * row_bytes)
        for i in range(whole, n_rows):
            a = a + load(rows + i * row_bytes + offset)
        store((a + b) + (c + d), target + offset)


@linked(void(*[int64] * 6))
def add_to_bins(tile, n_keys, n_lanes, columns, targets, rows):
    """Add the weights of a tile to the sums of their bins.

    Parameters
    ----------
    tile : address of an array `(n_keys, 64)`
        Weights times 2^LIFT. They are overwritten.
    columns : address of int64 numbers
        Column of the sums for each key. They do not decrease, and are overwritten.
    targets : address of int64 numbers
        For each lane, the address of its row of the sums, which are float64. They do not decrease.
    rows : address
        Buffer of the size of a tile.
    """
    column, n_columns, key, lane = nth(columns, 0), 0, 0, 0
    while key < n_keys:
        end = _end_of_run(columns, key, n_keys)
        if end > n_columns + 1:
            _sum_rows(tile + key * ROW, ROW, end - key, n_lanes, tile + n_columns * ROW)
            write(nth(columns, key), columns + n_columns * WIDE)
        n_columns, key = n_columns + 1, end
    are_adjacent = nth(columns, n_columns - 1) - column == n_columns - 1  # then vectors are added
    transpose_all(tile, ROW, n_columns, n_lanes, rows, SCORE_ROW)
    while lane < n_lanes:
        end, row = _end_of_run(targets, lane, n_lanes), rows + lane * SCORE_ROW
        if end > lane + 1:
            _sum_rows(row, SCORE_ROW, end - lane, n_columns, row)
        sums = read(targets + lane * WIDE, _WHOLE)
        for n in range(n_columns):
            place = sums + (column + n if are_adjacent else nth(columns, n)) * WIDE
            write(read(place, 0.0) + read(row + n * ITEM, _ZERO) * _LOWER, place)
        lane = end
