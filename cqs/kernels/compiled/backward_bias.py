"""The gradient of a bias: gradients of scores are added up tile by tile, in the layout of the bias."""

from typing import NamedTuple

import numpy as np
from numba import int64, types, void

from .decorators import compiled, linked
from .functions import LIFT
from .number import ITEM, REAL, as_real
from .reading import ROW, TOKEN_BYTES, read, write
from .vectors import LANES, VECTOR_BYTES, load, spread, store, transpose

__all__ = ["BiasSums", "add_to_bias", "add_to_diagonals"]

_ZERO, _LOWER, _NAN = as_real(0), as_real(2.0**-LIFT), as_real(np.nan)


class BiasSums(NamedTuple):
    """Accumulator for the rows of a block and some keys. All heads of the block share the bias."""

    place: int  # address for the first row and key; 0 if no gradient is requested
    row: int  # bytes between rows; 0 if all rows share a sum, and negative if those on a diagonal of the scores do
    item: int  # bytes between keys; 0 if all keys share a sum


_SUMS_TYPE = types.NamedUniTuple(int64, 3, BiasSums)


@compiled(void(REAL, int64))
def _add(number, place):
    write(read(place, _ZERO) + number * _LOWER, place)


@compiled(void(REAL, int64, int64))
def _add_sum(total, place, dtile):
    """Add a sum of lifted numbers. If it has overflowed, spoil the tile, so that array code computes it again."""
    _add(total, place)
    if not np.isfinite(total):
        write(_NAN, dtile)


@compiled(REAL(int64))
def _sum_of_vector(place):
    total = _ZERO
    for i in range(LANES):
        total += read(place + i * ITEM, _ZERO)
    return total


@linked(void(int64, int64, int64, _SUMS_TYPE, int64))
def _add_all(dtile, n_keys, n_lanes, sums, square):
    """Add each number to a sum of its own. The sums of consecutive keys are adjacent."""
    for lane in range(0, n_lanes, LANES):
        for key in range(0, n_keys, LANES):
            transpose(dtile + key * ROW + lane * ITEM, ROW, square, VECTOR_BYTES)
            for j in range(min(LANES, n_lanes - lane)):
                place, numbers = sums.place + (lane + j) * sums.row + key * ITEM, square + j * VECTOR_BYTES
                if key + LANES <= n_keys:
                    store(load(place) + load(numbers) * spread(_LOWER), place)
                else:
                    for i in range(n_keys - key):
                        _add(read(numbers + i * ITEM, _ZERO), place + i * ITEM)


@linked(void(int64, int64, int64, _SUMS_TYPE, int64))
def add_to_bias(dtile, n_keys, n_lanes, sums, vector):
    """Add gradients of scores to sums. If all rows or all keys share a sum, add them up first.

    Parameters
    ----------
    dtile : address
        Gradients of scores times 2^LIFT, with a row for each key and a column for each lane. Each lane is a row of the
        bias.
    n_keys, n_lanes : int
        Size of the tile.
    sums : BiasSums
        Accumulator for the first lane and key.
    vector : address
        Buffer for `LANES` x `LANES` numbers.
    """
    if sums.row != 0 and sums.item != 0:
        _add_all(dtile, n_keys, n_lanes, sums, vector)
        return
    if sums.row != 0:
        for lane in range(0, n_lanes, LANES):
            total = spread(_ZERO)
            for i in range(n_keys):
                total = total + load(dtile + i * ROW + lane * ITEM)
            store(total, vector)
            for j in range(min(LANES, n_lanes - lane)):
                _add_sum(read(vector + j * ITEM, _ZERO), sums.place + (lane + j) * sums.row, dtile)
        return
    for i in range(n_keys):
        total = spread(_ZERO)
        for lane in range(0, n_lanes, LANES):  # lanes that fill the last vector have gradients of 0
            total = total + load(dtile + i * ROW + lane * ITEM)
        store(total, vector)
        _add_sum(_sum_of_vector(vector), sums.place + i * sums.item, dtile)


@linked(void(int64, int64, int64, _SUMS_TYPE, int64, int64))
def add_to_diagonals(dtile, n_keys, n_lanes, sums, tokens, room):
    """Add gradients of scores to sums that all pairs with the same distance share.

    Diagonals of the tile are added up first, in the order of lane minus key, so that whole vectors can be added.

    Parameters
    ----------
    dtile, n_keys, n_lanes
        As for `add_to_bias`.
    sums : BiasSums
        Accumulator for token 0 and the first key.
    tokens : address of int64 numbers
        Token numbers of the lanes.
    room : address
        Buffer for `PANEL` + `TILE_KEYS` + `LANES` numbers.
    """
    first = read(tokens, np.int64(0))
    if read(tokens + (n_lanes - 1) * TOKEN_BYTES, np.int64(0)) - first != n_lanes - 1:  # several runs of tokens
        for j in range(n_lanes):
            place = sums.place + read(tokens + j * TOKEN_BYTES, np.int64(0)) * sums.row
            for i in range(n_keys):
                _add(read(dtile + i * ROW + j * ITEM, _ZERO), place + i * sums.item)
        return
    for place in range(room, room + (n_keys + n_lanes + LANES) * ITEM, VECTOR_BYTES):
        store(spread(_ZERO), place)
    for i in range(n_keys):
        row, diagonals = dtile + i * ROW, room + (n_keys - 1 - i) * ITEM
        for lane in range(0, n_lanes, LANES):
            store(load(diagonals + lane * ITEM) + load(row + lane * ITEM), diagonals + lane * ITEM)
    last = sums.place + first * sums.row + (n_keys - 1) * sums.item  # the last key and the first lane
    for n in range(n_keys + n_lanes - 1):
        _add_sum(read(room + n * ITEM, _ZERO), last + n * sums.row, dtile)
