"""Keys that are read for some queries, and masking of their scores."""

from typing import NamedTuple

import numpy as np
from llvmlite import ir
from numba import boolean, int64, types, void
from numba.extending import intrinsic, register_jitable

from cqs.kernels.numba.tables import ALL_SEEN, BOUNDED, FLAGGED
from cqs.schedule.block_sizes import WORD_BYTES

from .decorators import compiled, linked
from .flags import hide_flagged, seen_by_flags
from .number import ITEM, as_real
from .reading import ROW, TOKEN_BYTES, nth, read, write
from .vectors import (
    LANES,
    VECTOR,
    VECTOR_BYTES,
    VECTOR_TYPE,
    larger,
    largest_of,
    load,
    pointer,
    spread,
    store,
    where_less,
)

__all__ = [
    "Flags",
    "Keys",
    "are_hidden",
    "clear_hidden",
    "hidden_where",
    "hide",
    "hides_any",
    "is_any_hidden",
    "seen_by_lanes",
    "seen_part",
    "seen_where",
    "tokens_of",
]

_ZERO, _NOTHING = as_real(0), as_real(-np.inf)
_BOUND, _START = 4, 8  # bytes of a bound, and of a number in `starts`


class Flags(NamedTuple):
    """Where a table says which keys the rows see: addresses of arrays, see `attend`."""

    bounds: int
    words: int
    hidden_keys: int  # 0 if no keys are hidden from all rows
    starts: int


class Keys(NamedTuple):
    """Keys and their values, and where their bounds or flags are."""

    k: int  # address
    k_row: int  # bytes between keys
    k_type: int  # dtype of the keys
    v: int
    v_row: int
    v_type: int
    first: int  # number of the first key in its piece
    n: int
    kind: int  # ALL_SEEN, BOUNDED or FLAGGED
    seen_at: int  # address of the piece's bounds or flags
    token: int  # token number of the piece's first key
    hidden_at: int  # address of flags that hide keys of the piece from all rows; 0 if there are none
    listed: int  # 0, or the address of their list; then keys are counted in that, and `first` and `hidden_at` are 0


_KEYS_TYPE, _EXTENT_TYPE = types.NamedUniTuple(int64, len(Keys._fields), Keys), types.UniTuple(int64, 4)


@register_jitable
def tokens_of(keys, first):
    """Return a token and a list, such that key number `first + i` is `token + nth(list, i)`."""
    return (keys.token, keys.listed + first * TOKEN_BYTES) if keys.listed != 0 else (keys.token + first, np.int64(0))


@register_jitable
def seen_where(kind, place, flags):
    """Return the address of the bounds or flags of a run of keys."""
    return flags.bounds + place * _BOUND if kind == BOUNDED else flags.words + place * WORD_BYTES


@register_jitable
def hidden_where(chunk, first, flags):
    """Return the address of the flags that hide keys from all rows, given the chunk and its first key; 0 if none."""
    if flags.hidden_keys == 0:
        return np.int64(0)
    return flags.hidden_keys + read(flags.starts + chunk * _START, np.int64(0)) + first


@compiled(boolean(int64, int64))
def are_hidden(flags, n_keys):
    """Return whether all of these keys are hidden from all rows. `flags` is 0 if none is."""
    n = 0
    while flags != 0 and n < n_keys and read(flags + n, np.uint8(0)):
        n += 1
    return n == n_keys


@compiled(boolean(int64, int64))
def is_any_hidden(flags, n_keys):
    """Return whether one of these keys is hidden from all rows; see `are_hidden`."""
    n = 0
    while flags != 0 and n < n_keys and not read(flags + n, np.uint8(0)):
        n += 1
    return flags != 0 and n < n_keys


@linked(void(int64, int64, int64, int64, int64))
def clear_hidden(rows, row_bytes, width, flags, n_keys):
    """Set copies of keys or values to 0 if they are hidden from all rows. A missing value may be NaN."""
    for i in range(n_keys if flags != 0 else 0):
        if read(flags + i, np.uint8(0)):
            for e in range(0, width * ITEM, VECTOR_BYTES):
                store(spread(_ZERO), rows + i * row_bytes + e)


@linked(void(int64, int64, int64, int64))
def _hide_keys(scores, n_keys, flags, n_vectors):
    """Set the scores of keys that are hidden from all rows to -inf."""
    for i in range(n_keys):
        if read(flags + i, np.uint8(0)):
            for n in range(n_vectors):
                store(spread(_NOTHING), scores + i * ROW + n * VECTOR_BYTES)


@intrinsic
def _load_bounds(typing, address):
    """Return `LANES` consecutive bounds as a vector."""

    def generate(_, builder, __, args):
        bounds = builder.load(pointer(builder, args[0], ir.VectorType(ir.IntType(8 * _BOUND), LANES)), align=1)
        return builder.sitofp(bounds, VECTOR)

    return VECTOR_TYPE(int64), generate


@register_jitable
def _spread_bound(bounds, n_rows, row, n_lanes, target):
    """Write one bound of each lane, beginning with that of a row. Return the minimum and the maximum."""
    j, zero, negated, most = 0, spread(_ZERO), spread(_NOTHING), spread(_ZERO)
    store(zero, target + (n_lanes - 1) // LANES * VECTOR_BYTES)  # old bounds could make a whole vector be rescaled
    while j < n_lanes:
        if row + LANES <= n_rows and j + LANES <= n_lanes:
            n, numbers = LANES, _load_bounds(bounds + row * _BOUND)
            store(numbers, target + j * ITEM)
        else:
            number = as_real(read(bounds + row * _BOUND, np.int32(0)))
            n, numbers = 1, spread(number)
            write(number, target + j * ITEM)
        negated, most = larger(negated, zero - numbers), larger(most, numbers)
        row, j = row + n if row + n < n_rows else 0, j + n
    return np.int64(-largest_of(negated)), np.int64(largest_of(most))


@linked(_EXTENT_TYPE(int64, int64, int64, int64, int64))
def _spread_bounds(bounds, n_rows, lane, n_lanes, between):
    """Write the first key and the end of the keys that each lane sees, given those of each row.

    Return the minimum and maximum of the first keys, and then of the ends.
    """
    row = lane % n_rows
    least_first, most_first = _spread_bound(bounds, n_rows, row, n_lanes, between)
    least_end, most_end = _spread_bound(bounds + n_rows * _BOUND, n_rows, row, n_lanes, between + ROW)
    return least_first, most_first, least_end, most_end


@compiled(void(*[int64] * 6))
def _hide_outside(scores, listed, key, n_keys, n_vectors, between):
    """Set scores of a tile to -inf outside the bounds of each lane. `key` is the number of the first key."""
    nothing = spread(_NOTHING)
    for n in range(n_vectors):
        offset = n * VECTOR_BYTES
        first, end = load(between + offset), load(between + ROW + offset)
        for i in range(n_keys):
            number, place = spread(as_real(nth(listed, key + i))), scores + i * ROW + offset
            score = where_less(number, end, load(place), nothing)
            store(where_less(number, first, nothing, score), place)


@register_jitable
def _in_list(keys, number):
    """Return how many keys of a list come before a key of their piece; without a list, its number."""
    if keys.listed == 0:
        return number
    low, high = 0, keys.n
    while low < high:
        middle = (low + high) // 2
        low, high = (middle + 1, high) if nth(keys.listed, middle) < number else (low, middle)
    return low


@compiled(_EXTENT_TYPE(_KEYS_TYPE, int64, int64, int64, int64))
def seen_by_lanes(keys, n_rows, lane, n_lanes, between):
    """Return four numbers of keys: all lanes see those between the inner two, and none sees any beyond the outer two.

    For BOUNDED keys, the bounds of each lane are written to `between`, for `hide`, which otherwise has words there.
    """
    end = keys.first + keys.n
    if keys.kind == ALL_SEEN or keys.n == 0:
        return keys.first, keys.first, end, end
    if keys.kind == BOUNDED:
        ends = _spread_bounds(keys.seen_at, n_rows, lane, n_lanes, between)
    else:
        first, last = nth(keys.listed, keys.first), nth(keys.listed, end - 1)
        ends = seen_by_flags(keys.seen_at, first, last + 1, n_rows, lane, n_lanes)
    return _in_list(keys, ends[0]), _in_list(keys, ends[1]), _in_list(keys, ends[2]), _in_list(keys, ends[3])


@register_jitable
def seen_part(seen, first, end):
    """Trim a range of keys to those that a lane may see, given `seen_by_lanes`. Return the first, and their number."""
    first = max(first, seen[0])
    return first, max(min(end, seen[3]) - first, 0)


@register_jitable
def _is_cut(here, n, seen):
    return seen[1] > here or seen[2] < here + n


@register_jitable
def hides_any(here, n, keys, seen):
    """Return whether `hide` may change a score."""
    return _is_cut(here, n, seen) or (keys.hidden_at != 0 and is_any_hidden(keys.hidden_at + here, n))


@linked(void(int64, int64, int64, _KEYS_TYPE, _EXTENT_TYPE, int64, int64, int64, int64))
def hide(tile, here, n, keys, seen, n_rows, lane, n_lanes, between):
    """Set hidden scores of a tile to -inf. The tile has n keys, from number `here` on."""
    if keys.hidden_at != 0:
        _hide_keys(tile, n, keys.hidden_at + here, -(-n_lanes // LANES))
    if not _is_cut(here, n, seen):
        return
    if keys.kind == FLAGGED:
        hide_flagged(tile, keys.listed, here, n, keys.seen_at, n_rows, lane, n_lanes, between)
    else:
        _hide_outside(tile, keys.listed, here, n, -(-n_lanes // LANES), between)
