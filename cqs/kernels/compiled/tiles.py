"""Attention of a block of queries to some keys: tiles of scores become weights, and are multiplied by values."""

import numpy as np
from numba import boolean, int64, void
from numba.extending import register_jitable

from cqs.schedule.block_sizes import FEW_LANES, PANEL, TILE_KEYS

from .decorators import compiled, inlined, linked, of_vectors
from .dots import SCORE_ROW, is_of_few, score_few
from .functions import LIFT, two_sum, weight_of
from .gathering import NOT_LISTED, gathered, list_keys
from .hashing import hide_at_random
from .hiding import (
    Keys,
    are_hidden,
    clear_hidden,
    hidden_where,
    hide,
    hides_any,
    is_any_hidden,
    seen_by_lanes,
    seen_part,
    seen_where,
    tokens_of,
)
from .low_bias import bias_hides_all, is_outside_limits
from .mask_array import array_hides_all, hide_by_array, shown_by_array
from .micro_panels import score_tile
from .number import ITEM, LIMITS, OWN_KIND, REAL, as_real
from .panels import PANEL_TYPE, n_panels_of, panel_of
from .products import multiply_ahead
from .reading import (
    COPIED,
    HALVES_IN_PLACE,
    IN_PLACE,
    ROW,
    TOKEN_BYTES,
    is_contiguous,
    locate,
    padded,
    read,
    readable,
    span_of,
    transpose_all,
    write,
)
from .rounding import round_small_to_zero
from .scores import change_row, change_scores
from .vectors import (
    LANES,
    VECTOR_BYTES,
    any_less,
    larger,
    largest_of,
    load,
    spread,
    store,
    sum_of,
    where_less,
)

__all__ = [
    "FOLD_KEYS",
    "add_keys",
    "compared",
    "fill",
    "fold",
    "is_skipped",
    "next_tile",
    "raise_tops",
    "rescale",
    "tile_at",
    "weigh",
]

FOLD_KEYS = 3072  # keys per partial sum: short sums, and short sums of those, are more accurate
_ZERO, _NOTHING = as_real(0), as_real(-np.inf)
_LIFTED, _LOWER = as_real(2.0**LIFT), as_real(2.0**-LIFT)
_LOWEST = LIMITS.min
_MOST_IN_PLACE = 128 * 256  # queries times bytes of a row; beyond it, a copy of the rows saves more time than it takes
_MOST_KEY_BYTES = 1024  # of a key that any number of queries read in place
_MOST_CONVERTING = 32  # queries that convert 16-bit values whenever they load them; more gain nothing from it
_ENOUGH = as_real(8)  # weights may reach 2^8 before the maximum is raised


@of_vectors
def _largest(scores, n_keys, top):
    """Return the maximum score in each lane of a vector. Four running maxima keep the dependency chains short."""
    a, b, c, d = top, top, top, top
    whole = n_keys // 4 * 4
    for i in range(0, whole, 4):
        place = scores + i * ROW
        a, b = larger(a, load(place)), larger(b, load(place + ROW))
        c, d = larger(c, load(place + 2 * ROW)), larger(d, load(place + 3 * ROW))
    for i in range(whole, n_keys):
        a = larger(a, load(scores + i * ROW))
    return larger(larger(a, b), larger(c, d))


@of_vectors
def raise_tops(scores, n_keys, factor, top, total, target):
    """Raise the maxima of a vector of lanes where the scores of a tile exceed them by much.

    The totals of the weights are rescaled. The multiplier, scaled by 2^LIFT like weights, is written to `target`.
    Return whether any maximum was raised.
    """
    one, grew = spread(_LIFTED), False
    before, growth = load(top), one
    largest = _largest(scores, n_keys, before)
    largest = where_less((largest - before) * spread(factor), spread(_ENOUGH), before, largest)
    if any_less(before, largest):
        grew, growth = True, where_less(before, largest, weight_of(before - largest, factor), one)
        store(load(total) * spread(_LOWER) * growth, total)
        store(largest, top)
    store(growth, target)
    return grew


@of_vectors
def compared(tops):
    """Return the numbers to subtract from scores: the maxima, or 0 where they are -inf, since -inf - -inf is NaN."""
    return where_less(tops, spread(_LOWEST), spread(_ZERO), tops)


@linked(int64(int64, int64, int64, REAL, int64, int64, int64))
def weigh(scores, n_keys, n_vectors, factor, tops, totals, factors):
    """Turn a tile of scores into weights, and add them to the totals.

    A weight is 2^(`factor` * (score - top)). The top is about the largest score so far; see `raise_tops`. So weights
    are as accurate for large scores as for small ones. Weights, totals and factors are scaled by 2^LIFT, so that the
    weights of keys that matter little, and their products, keep all digits.

    Return the vectors of lanes whose top was raised, as a bit mask. Their previous sums must be multiplied by
    `factors`.
    """
    grew = 0
    for n in range(n_vectors):
        offset = n * VECTOR_BYTES
        if raise_tops(scores + offset, n_keys, factor, tops + offset, totals + offset, factors + offset):
            grew |= 1 << n
    for n in range(n_vectors):  # a loop of its own, whose constants fit in 16 registers
        offset = n * VECTOR_BYTES
        shift = compared(load(tops + offset))
        part = spread(_ZERO)  # a separate sum, so that small weights are not lost beside the total
        for i in range(n_keys):
            place = scores + i * ROW + offset
            weight = weight_of(load(place) - shift, factor)
            store(weight, place)
            part = part + weight
        store(load(totals + offset) + part, totals + offset)
    return grew


@linked(int64(int64, int64, int64, REAL, int64, int64, int64))
def _weigh_rows(scores, n_keys, n_lanes, factor, tops, totals, factors):
    """Do what `weigh` does, for the rows of `score_few`."""
    grew = 0
    for n in range(-(-n_lanes // LANES)):
        offset = n * VECTOR_BYTES
        store(spread(_NOTHING), factors + offset)  # until they are known, it has the maxima, as a tile of one key
        for j in range(n * LANES, min((n + 1) * LANES, n_lanes)):
            row, largest = scores + j * SCORE_ROW, spread(_NOTHING)
            for i in range(n_keys, padded(n_keys)):
                write(_NOTHING, row + i * ITEM)
            for place in range(row, row + n_keys * ITEM, VECTOR_BYTES):
                largest = larger(largest, load(place))
            write(largest_of(largest), factors + j * ITEM)
        if raise_tops(factors + offset, 1, factor, tops + offset, totals + offset, factors + offset):
            grew |= 1 << n
    for j in range(n_lanes):
        row, shift, part = scores + j * SCORE_ROW, compared(spread(read(tops + j * ITEM, _ZERO))), spread(_ZERO)
        for place in range(row, row + n_keys * ITEM, VECTOR_BYTES):
            weight = weight_of(load(place) - shift, factor)
            store(weight, place)
            part = part + weight
        write(read(totals + j * ITEM, _ZERO) + sum_of(part), totals + j * ITEM)
    return grew


@inlined
def _change_and_hide_rows(panel, keys, key, n, seen, shown, change, room):
    """Apply changes and the mask to the rows of `score_few`. For a mask, which few tiles need, they become a tile."""
    (key_token, listed), n_rows, n_lanes, tile = tokens_of(keys, key), panel.n_rows, panel.n_lanes, room.tile
    for j in range(n_lanes if change.is_made else 0):
        token = read(panel.tokens + j % n_rows * TOKEN_BYTES, np.int64(0))
        change_row(change, room.rows + j * SCORE_ROW, n, key_token, listed, token, j // n_rows, room.noted)
    first, stop = change.first_hash, change.end_hash
    if first < stop or shown.words != 0 or hides_any(key, n, keys, seen):
        transpose_all(room.rows, SCORE_ROW, n_lanes, n, tile, ROW)
        if first < stop:
            hide_at_random(
                change.state, first, stop, tile, n, key_token, listed, panel.tokens, n_rows, 0, n_lanes, room.noted
            )
        hide(tile, key, n, keys, seen, n_rows, 0, n_lanes, room.between)
        hide_by_array(tile, shown, n_lanes)
        transpose_all(tile, ROW, n, n_lanes, room.rows, SCORE_ROW)


@compiled(void(int64, int64, REAL))
def fill(address, n, number):
    """Write a number n times; n is a multiple of `LANES`."""
    for place in range(address, address + n * ITEM, VECTOR_BYTES):
        store(spread(number), place)


@linked(void(int64, int64, int64, boolean))
def fold(sums, kept, n, adds):
    """Move sums to `kept`, or add them to it. What rounding leaves out stays in `sums`, as in Kahan's summation."""
    for place in range(0, n * ITEM, VECTOR_BYTES):
        total, lost = load(sums + place), spread(_ZERO)
        if adds:
            total, lost = two_sum(total, load(kept + place))
        store(total, kept + place)
        store(lost, sums + place)


@of_vectors
def _lowered(factor):
    """Return two factors for a lifted one, such that nothing overflows or underflows between them."""
    one, lower = spread(as_real(1)), spread(_LOWER)
    return factor * where_less(factor, one, one, lower), where_less(factor, one, lower, one)


@linked(void(int64, PANEL_TYPE, int64, int64))
def _rescale_sums(sums, panel, factors, grew):
    width = panel.width
    for n in range(PANEL // LANES):
        if grew >> n & 1 == 0:
            continue
        if panel.pieces > 0:
            first, second = _lowered(load(factors + n * VECTOR_BYTES))
            for place in range(sums + n * VECTOR_BYTES, sums + width * ROW, ROW):
                store(load(place) * first * second, place)
            continue
        for j in range(n * LANES, min((n + 1) * LANES, panel.n_lanes)):
            (first, second), row = _lowered(spread(read(factors + j * ITEM, _ZERO))), sums + j * width * ITEM
            for e in range(0, width, LANES):
                store(load(row + e * ITEM) * first * second, row + e * ITEM)


@compiled(void(PANEL_TYPE, int64, int64, boolean))
def rescale(panel, factors, grew, is_kept):
    """Multiply the sums of each lane by its factor, which is scaled by 2^LIFT, for the vectors marked in `grew`.

    The kept sums and their totals are multiplied, too. `weigh` has already multiplied the totals of recent keys.
    """
    _rescale_sums(panel.sums, panel, factors, grew)
    if is_kept:
        _rescale_sums(panel.kept, panel, factors, grew)
        for place in range(0, -(-panel.n_lanes // LANES) * VECTOR_BYTES, VECTOR_BYTES):
            total = panel.kept + panel.width * ROW + place
            store(load(total) * spread(_LOWER) * load(factors + place), total)


@inlined
def _add_tile(panel, keys, k_ahead, v_ahead, change, room, factor, is_kept, is_first):
    """Add the keys of one tile to the sums of a panel, and prefetch the next."""
    seen = seen_by_lanes(keys, panel.n_rows, panel.lane, panel.n_lanes, room.between)
    key, n = seen_part(seen, keys.first, keys.first + keys.n)
    shown = shown_by_array(change, panel, keys, key, n, room.words)
    key, n = key + shown.first, shown.n
    if n <= 0 or is_outside_limits(change, panel, keys.token + key, n):
        return
    k, v = keys.k + (key - keys.first) * keys.k_row, keys.v + (key - keys.first) * keys.v_row
    lane, n_lanes, factors, totals = panel.lane, panel.n_lanes, room.between + 2 * ROW, panel.sums + panel.width * ROW
    if is_of_few(panel):
        tile, of_lane, of_key = room.rows, SCORE_ROW, ITEM
        score_few(k, keys.k_row, keys.k_type, n, panel.queries, n_lanes, panel.depth, tile, k_ahead)
        _change_and_hide_rows(panel, keys, key, n, seen, shown, change, room)
        grew = _weigh_rows(tile, n, n_lanes, factor, panel.tops, totals, factors)
    else:
        tile, of_lane, of_key, n_vectors = room.tile, ITEM, ROW, -(-n_lanes // LANES)
        score_tile(k, keys.k_row, n, panel.queries, n_vectors, panel.depth, panel.part, tile, k_ahead, room.rows)
        if change.is_made:
            change_scores(change, tile, n, tokens_of(keys, key), panel.tokens, panel.n_rows, lane, n_lanes, room.noted)
        if hides_any(key, n, keys, seen):
            hide(tile, key, n, keys, seen, panel.n_rows, lane, n_lanes, room.between)
        hide_by_array(tile, shown, n_lanes)
        grew = weigh(tile, n, n_vectors, factor, panel.tops, totals, factors)
    if grew != 0 and not is_first:
        rescale(panel, factors, grew, is_kept)
    v_row, row, n_wide = keys.v_row, panel.width * ITEM, panel.width // LANES
    multiply_ahead(tile, of_lane, of_key, v, v_row, panel.sums, row, n_lanes, n_wide, n, True, keys.v_type, v_ahead)


@register_jitable
def tile_at(chunks, batch, head, runs, p, key, most_keys):
    """Return the `Rows` of the keys and values of the tile that begins at number `key` of run `p`."""
    return locate(chunks, batch, runs[p, 0], head, runs[p, 1] + key, min(TILE_KEYS, most_keys, runs[p, 2] - key))


@register_jitable
def _access_of(block, rows, are_keys):
    """Return how a block reads keys or values; see `readable`.

    Keys are read number by number, and a few rows at a time, so a copy gains nothing unless these share cache sets.
    Values, and the keys of dot products, are read as vectors, so 16-bit ones can be converted in registers. But rows
    with gaps would leave the cache before more than `FEW_LANES` queries have used them.
    """
    if is_of_few(block) and (block.n_lanes <= FEW_LANES or is_contiguous(rows)):
        return HALVES_IN_PLACE
    if not are_keys and rows.kind != OWN_KIND and block.n_lanes <= _MOST_CONVERTING and is_contiguous(rows):
        return HALVES_IN_PLACE
    gains_little = block.n_lanes * rows.row_bytes <= _MOST_IN_PLACE or (are_keys and rows.row_bytes <= _MOST_KEY_BYTES)
    return IN_PLACE if gains_little and rows.kind == OWN_KIND and is_contiguous(rows) else COPIED


@register_jitable(forceinline=True)
def is_skipped(change, block, key_token, n_keys):
    """Return whether an array, or a low bias, hides all of these keys from a block."""
    if change.mask == 0 and np.isnan(change.low):  # saves calls with dozens of arguments
        return False
    return array_hides_all(change, block, key_token, n_keys) or bias_hides_all(change, block, key_token, n_keys)


@inlined
def next_tile(chunks, batch, head, runs, p, key, most_keys, block, room, values, flags, change):
    """Return the `Keys` of the tile from number `key` of run `p` on, and the key to continue with.

    There are none if `is_skipped` says so. `values` is the buffer for values, or 0 if they are not needed.
    """
    k_rows, v_rows = tile_at(chunks, batch, head, runs, p, key, most_keys)
    n, kind, token, hidden = k_rows.n, runs[p, 3], runs[p, 5], hidden_where(runs[p, 0], runs[p, 1], flags)
    seen_at, hidden_here = seen_where(kind, runs[p, 4], flags), hidden + key if hidden != 0 else 0
    n_listed, end = list_keys(change, block, runs[p], hidden, key, n, is_of_few(block), room.words)
    if n_listed != NOT_LISTED:
        k_rows, v_rows = locate(chunks, batch, runs[p, 0], head, runs[p, 1], n_listed)
        k = gathered(k_rows, room.words, room.keys, block.depth)
        v = gathered(v_rows, room.words, values, block.width) if values != 0 else k
        return Keys(*k, *v, 0, n_listed, kind, seen_at, token, 0, room.words), end
    if are_hidden(hidden_here, n) or is_skipped(change, block, token + key, n):
        return Keys(0, 0, 0, 0, 0, 0, key, 0, kind, seen_at, token, hidden, 0), key + n
    k = v = readable(k_rows, room.keys, block.depth, _access_of(block, k_rows, are_keys=True))
    if values != 0:
        # for few queries, a copy would take a fifth of the time
        is_cleared = not is_of_few(block) and is_any_hidden(hidden_here, n)
        v = readable(v_rows, values, block.width, COPIED if is_cleared else _access_of(block, v_rows, are_keys=False))
        if is_cleared:
            clear_hidden(v[0], v[1], block.width, hidden_here, n)
    return Keys(*k, *v, key, n, kind, seen_at, token, hidden, 0), key + n


@inlined
def add_keys(chunks, batch, head, runs, p, key, end, most_keys, block, room, flags, change, factor, is_kept, is_first):
    """Add the keys of one tile, from number `key` of run `p` on, to the sums of all panels of a block.

    Return their number, and the run and key to continue with. See `attend` for the arguments, and for the buffers in
    `room`. The runs of the block end before number `end`. If the tile `is_first`, sums are 0, and are not rescaled.
    """
    keys, after = next_tile(chunks, batch, head, runs, p, key, most_keys, block, room, room.values, flags, change)
    next_p, next_key = (p, after) if after < runs[p, 2] else (p + 1, 0)
    round_small_to_zero()
    k_ahead, v_ahead, n_panels = (keys.k, 0), (keys.v, 0), n_panels_of(block)
    for i in range(n_panels if keys.n > 0 else 0):
        if i == n_panels - 1 and next_p < end and after - key <= 2 * keys.n:  # else most would not be read
            next_k, next_v = tile_at(chunks, batch, head, runs, next_p, next_key, most_keys)
            k_ahead, v_ahead = span_of(next_k), span_of(next_v)
        _add_tile(panel_of(block, i), keys, k_ahead, v_ahead, change, room, factor, is_kept, is_first)
    return after - key if keys.n == 0 else keys.n, next_p, next_key
