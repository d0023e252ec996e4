"""Changes of the scores of a tile before the mask: a soft cap, a bias or ALiBi, and dropping at random."""

import numpy as np
from numba import boolean, int64, types, void

from cqs.kernels.numba.scores import Change
from cqs.schedule.scratch import LINE_BYTES, PANEL, TILE_KEYS

from .decorators import inlined, linked
from .functions import tanh
from .hashing import hide_at_random
from .number import ITEM, REAL, as_real
from .prefetching import prefetch
from .reading import ROW, TOKEN_BYTES, address_of, copy_row, padded, read, write
from .vectors import LANES, VECTOR_BYTES, load, spread, store, transpose, where_less

__all__ = ["CHANGE_ITEMS", "CHANGE_TYPE", "PLAIN_CHANGE_TYPE", "change_of_head", "change_row", "change_scores"]

_ZERO, _ONE = as_real(0), as_real(1)
_KEYS_BYTES = TILE_KEYS * ITEM
CHANGE_ITEMS = PANEL * (1 + TILE_KEYS) + LANES * LANES  # size of the buffer of `change_scores`, in numbers


_FIELDS = (boolean, REAL, REAL, REAL, *[int64] * 10)
CHANGE_TYPE = types.NamedTuple(_FIELDS, Change)
PLAIN_CHANGE_TYPE = types.Tuple(_FIELDS)  # for calls from Python: Numba finds out its type faster


@inlined
def change_of_head(change, of_heads, slopes, head):
    """Return the `Change` of the first head of an item; see `cqs.kernels.numba.scores.Changes`."""
    if len(of_heads) == 0:
        return change
    slope, of_slopes = (slopes[head], address_of(slopes) + head * ITEM) if len(slopes) > 0 else (_ZERO, 0)
    return Change(
        change.is_made, change.factor, change.cap, slope, of_heads[head, 2], of_heads[head, 0],
        change.bias_row, change.bias_item, change.bias_kind, of_heads[head, 1], change.first_hash, change.end_hash,
        change.bias_head, of_slopes,
    )  # fmt: skip


@linked(void(int64, int64, int64, REAL, REAL))
def _scale(tile, n_keys, n_vectors, factor, cap):
    """Multiply products by a factor, and apply the soft cap."""
    times, most, inverse = spread(factor), spread(cap), spread(_ONE / cap if cap != _ZERO else _ONE)
    for n in range(n_vectors):
        for i in range(n_keys):
            place = tile + i * ROW + n * VECTOR_BYTES
            score = load(place) * times
            if cap != _ZERO:
                score = tanh(score * inverse) * most
            store(score, place)


@linked(void(int64, int64, int64, int64, int64))
def _subtract_distances(tile, n_keys, n_vectors, slopes, distances):
    """Subtract slope times distance for each lane and key, given each lane's slope and distance from the first key."""
    zero = spread(_ZERO)
    for n in range(n_vectors):
        times, from_first = load(slopes + n * VECTOR_BYTES), load(distances + n * VECTOR_BYTES)
        for i in range(n_keys):
            place, distance = tile + i * ROW + n * VECTOR_BYTES, from_first - spread(as_real(i))
            distance = where_less(distance, zero, zero - distance, distance)
            store(load(place) - times * distance, place)


@linked(void(int64, int64, int64, int64, int64))
def _add_rows(tile, n_keys, n_vectors, rows, square):
    """Add rows of numbers, one for each lane, to the columns of a tile."""
    for n in range(n_vectors):
        for first in range(0, n_keys, LANES):
            transpose(rows + n * LANES * _KEYS_BYTES + first * ITEM, _KEYS_BYTES, square, VECTOR_BYTES)
            for i in range(min(LANES, n_keys - first)):
                place = tile + (first + i) * ROW + n * VECTOR_BYTES
                store(load(place) + load(square + i * VECTOR_BYTES), place)


@linked(void(int64, int64, int64, int64))
def _add_to_keys(tile, n_keys, n_vectors, numbers):
    """Add one number for each key to its row of a tile."""
    for i in range(n_keys):
        number = spread(read(numbers + i * ITEM, _ZERO))
        for n in range(n_vectors):
            place = tile + i * ROW + n * VECTOR_BYTES
            store(load(place) + number, place)


@linked(void(CHANGE_TYPE, int64, int64, int64, int64, int64, int64, int64, int64))
def change_scores(change, tile, n_keys, key_token, tokens, n_rows, lane, n_lanes, room):
    """Turn a tile of products into scores, in place.

    Parameters
    ----------
    change : Change
        Changes of the scores.
    tile : address of REAL numbers
        Products, with a row for each key and a column for each lane.
    n_keys, key_token : int
        Number of keys, and token number of the first.
    tokens : address of int64 numbers
        Token numbers of the block's rows.
    n_rows, lane, n_lanes : int
        Rows of the block for each head, first lane of the tile, and number of lanes. Lanes are numbered head by head,
        row by row.
    room : address
        Buffer for `CHANGE_ITEMS` numbers.
    """
    n_vectors, rows = -(-n_lanes // LANES), room + PANEL * ITEM
    _scale(tile, n_keys, n_vectors, change.factor, change.cap)
    (head, row), last_head = divmod(lane, n_rows), (lane + n_lanes - 1) // n_rows
    has_slopes = change.slope != _ZERO or (change.slopes != 0 and last_head > 0)
    has_rows = change.bias != 0 and (change.bias_row != 0 or (change.bias_head != 0 and last_head > 0))
    for j in range(padded(n_lanes) if has_slopes or has_rows else 0):
        token = read(tokens + row * TOKEN_BYTES, np.int64(0))
        if has_slopes:  # there is no other bias then, so `rows` is free
            write(as_real(token + change.offset - key_token), room + j * ITEM)
            write(read(change.slopes + head * ITEM, _ZERO) if change.slopes != 0 else change.slope, rows + j * ITEM)
        if has_rows:
            place = change.bias + head * change.bias_head + token * change.bias_row + key_token * change.bias_item
            n_here = n_keys if j < n_lanes else 0
            for offset in range(0, n_here * min(change.bias_item, ITEM), LINE_BYTES):  # of the next tile
                prefetch(place + n_keys * change.bias_item + offset)
            copy_row(place, change.bias_item, change.bias_kind, n_here, _ONE, rows + j * _KEYS_BYTES, padded(n_keys))
        head, row = (head, row + 1) if row + 1 < n_rows else (min(head + 1, last_head), 0)
    if has_slopes:
        _subtract_distances(tile, n_keys, n_vectors, rows, room)
    if has_rows:
        _add_rows(tile, n_keys, n_vectors, rows, rows + PANEL * _KEYS_BYTES)
    elif change.bias != 0:  # the same for all queries, as for padding
        place = change.bias + key_token * change.bias_item
        copy_row(place, change.bias_item, change.bias_kind, n_keys, _ONE, rows, padded(n_keys))
        _add_to_keys(tile, n_keys, n_vectors, rows)
    first, stop = change.first_hash, change.end_hash
    if first < stop:
        hide_at_random(change.state, first, stop, tile, n_keys, key_token, tokens, n_rows, lane, n_lanes, room)


@linked(void(CHANGE_TYPE, *[int64] * 6))
def change_row(change, row, n_keys, key_token, token, head, room):
    """Do what `change_scores` does, except for dropping, to the products of one query, which are side by side.

    `token` is the number of the query, and `head` is counted from the first head of the block.
    """
    _scale(row, 1, -(-n_keys // LANES), change.factor, change.cap)
    slope = read(change.slopes + head * ITEM, _ZERO) if change.slopes != 0 else change.slope
    if change.bias != 0:
        place = change.bias + head * change.bias_head + token * change.bias_row + key_token * change.bias_item
        copy_row(place, change.bias_item, change.bias_kind, n_keys, _ONE, room, padded(n_keys))
        times = spread(_ONE)
    elif slope != _ZERO:
        for i in range(padded(n_keys)):
            write(as_real(abs(token + change.offset - key_token - i)), room + i * ITEM)
        times = spread(-slope)
    else:
        return
    for place in range(0, n_keys * ITEM, VECTOR_BYTES):
        store(load(row + place) + times * load(room + place), row + place)
