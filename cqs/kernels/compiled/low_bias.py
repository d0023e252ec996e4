"""Tiles whose bias is so low that all of their weights are 0: under a mask of numbers, or far away under ALiBi.

A score exceeds its bias by at most the *reach*, scale |q| |k|. If that leaves it `UNDERFLOW` below a row's *level*, its
largest score or its log-sum-exp, then its weight is exactly 0. Leaving out such a tile changes no bit, unless inputs
are not finite, since 0 times NaN is NaN. The reach is then NaN, and nothing is left out.

Gradients and maps know the levels. The forward pass does not, so it puts off the tiles that look low, and afterwards
computes those that matter after all. The order decides the last bits of a row, which must not depend on what it does
not see. So queries and keys have no say in it. And of an array, only what looks like a mask is put off: if a row has
keys with and without such a bias, it gets the same bits in either order.

A *limit* is a bias up to which tiles are left out. It is NaN if none are.
"""

from typing import NamedTuple

import numpy as np
from numba import int64, types
from numba.extending import register_jitable

from cqs.schedule.block_sizes import LINE_BYTES, TILE_KEYS

from .decorators import linked, of_vectors
from .fields import replacing
from .functions import UNDERFLOW
from .number import ITEM, LIMITS, REAL, as_real
from .prefetching import prefetch
from .reading import ROW, TOKEN_BYTES, nth, number_at, read
from .scores import CHANGE_TYPE
from .vectors import LANES, any_less, larger, largest_of, load_any, spread, where_less

__all__ = ["bias_hides_all", "is_outside_limits", "limit_by_levels", "may_leave_out", "put_off_low_tiles"]

_ZERO, _NOTHING, _INFINITE, _NAN = as_real(0), as_real(-np.inf), as_real(np.inf), as_real(np.nan)
_LOWEST, _LARGEST = LIMITS.min, LIMITS.max
_ROUNDING = as_real(2.0**-16)  # relative; far more than the errors of adding a bias and subtracting a level
_GAP_START, _GAP_END = as_real(-5000), as_real(-9000)  # models mask by -10,000 or less, and may add a position bias
_LANES_OF_REACH = 24  # finding the reach of a key takes at most as long as computing it for this many lanes

_with_limits = replacing("low", "high")


@of_vectors
def _with_row(highest, row, item_bytes, kind, n):
    """Raise a vector, so that it has the largest of n numbers in some lane. NaN counts as infinite."""
    infinite = spread(_INFINITE)
    for i in range(n if n < LANES else 0):
        numbers = spread(number_at(row + i * item_bytes, kind))
        highest = larger(highest, where_less(numbers, infinite, numbers, infinite))
    for i in range(0, n if n >= LANES else 0, LANES):
        numbers = load_any(row + min(i, n - LANES) * item_bytes, item_bytes, kind)
        highest = larger(highest, where_less(numbers, infinite, numbers, infinite))
    return highest


@register_jitable
def _highest_of_array(change, head, tokens, n_rows, key_token, n_keys, enough):
    """Do what `_highest` does, for some rows of one head of an array."""
    highest, item = spread(_NOTHING), change.bias_item
    for i in range(n_rows if change.bias_row != 0 else 1):
        row = change.bias + head * change.bias_head + nth(tokens, i) * change.bias_row + key_token * item
        highest = _with_row(highest, row, item, change.bias_kind, n_keys)
        if any_less(spread(enough), highest):
            break
        for offset in range(0, TILE_KEYS * min(item, ITEM), LINE_BYTES):  # of the next tile
            prefetch(row + n_keys * item + offset)
    return largest_of(highest)


@register_jitable
def _highest_of_alibi(change, head, tokens, n_rows, key_token, n_keys):
    """Return the largest bias of some keys, and the tokens from the first of some rows to the last, in one head."""
    first = last = nth(tokens, 0)
    for i in range(n_rows):
        first, last = min(first, nth(tokens, i)), max(last, nth(tokens, i))
    least, most = first + change.offset - (key_token + n_keys - 1), last + change.offset - key_token
    slope = read(change.slopes + head * ITEM, _ZERO) if change.slopes != 0 else change.slope
    distance = max(least, -most, 0) if slope > 0 else max(-least, most)
    return max(-slope * as_real(distance), _LOWEST) if np.isfinite(slope) else _INFINITE


@linked(REAL(CHANGE_TYPE, *[int64] * 6, REAL))
def _highest(change, tokens, n_rows, lane, n_lanes, key_token, n_keys, enough):
    """Return the largest bias of some lanes and keys, or any that is more than `enough`. See `change_scores`."""
    (head, row), highest = divmod(lane, n_rows), _NOTHING
    while n_lanes > 0 and not highest > enough:
        of_rows, n = tokens + row * TOKEN_BYTES, min(n_rows - row, n_lanes)
        if change.bias == 0:
            highest = max(highest, _highest_of_alibi(change, head, of_rows, n, key_token, n_keys))
        else:
            highest = max(highest, _highest_of_array(change, head, of_rows, n, key_token, n_keys, enough))
        head, row, n_lanes = head + 1, 0, n_lanes - n
    return highest


@register_jitable
def _highest_of(change, lanes, lane, key_token, n_keys, enough):
    """Return `_highest` of a block or a panel. The last lane comes first, since later queries usually see more."""
    tokens, n_rows, n = lanes.tokens, lanes.n_rows, lanes.n_lanes
    last = _highest(change, tokens, n_rows, lane + n - 1, 1, key_token, n_keys, as_real(enough))
    return last if last > enough else _highest(change, tokens, n_rows, lane, n, key_token, n_keys, as_real(enough))


@register_jitable
def bias_hides_all(change, block, key_token, n_keys):
    """Return whether all panels of a block leave out these keys for a low bias. They need not be copied then."""
    return not np.isnan(change.low) and _highest_of(change, block, 0, key_token, n_keys, change.low) <= change.low


@register_jitable
def is_outside_limits(change, panel, key_token, n_keys):
    """Return whether the largest bias of a tile is outside of the limits of a `Change`. It has at least one key."""
    if np.isnan(change.low) and np.isnan(change.high):
        return False
    enough = change.low if np.isnan(change.high) else change.high
    highest = _highest_of(change, panel, panel.lane, key_token, n_keys, enough)
    return highest <= change.low or highest > change.high


@register_jitable
def _far_below(level, reach):
    """Return the limit for rows with at least this level. It is NaN if an argument is."""
    finite = _LARGEST if level > _LARGEST else level
    return finite - (abs(finite) * _ROUNDING + reach + UNDERFLOW)


@linked(REAL(int64, int64, int64))
def _lowest_level(levels, n_lanes, n_wide):
    """Return the lowest level of a block, or NaN if one is. Those of each panel of `n_wide` lanes have a `ROW`."""
    lowest = _INFINITE
    for n in range(-(-n_lanes // n_wide)):
        for j in range(min(n_wide, n_lanes - n * n_wide)):
            lowest = np.minimum(lowest, read(levels + n * ROW + j * ITEM, _ZERO))
    return lowest


class _LowTiles(NamedTuple):
    """The tiles of one lane that are within a limit."""

    highest: np.floating  # their largest bias
    share: np.floating  # of the keys


@linked(types.NamedUniTuple(REAL, 2, _LowTiles)(CHANGE_TYPE, int64, int64, int64, int64[:, ::1], REAL))
def _low_tiles(change, tokens, n_rows, lane, runs, limit):
    highest, n_low, n_keys = _NOTHING, 0, 0
    for p in range(len(runs)):
        for key in range(0, runs[p, 2], TILE_KEYS):
            n = min(TILE_KEYS, runs[p, 2] - key)
            of_tile = _highest(change, tokens, n_rows, lane, 1, runs[p, 5] + key, n, limit)
            if of_tile <= limit:
                highest, n_low = max(highest, of_tile), n_low + n
            n_keys += n
    return _LowTiles(highest, as_real(n_low / max(n_keys, 1)))


@register_jitable
def _sample(change, block, runs, limit):
    """Return the `_LowTiles` of the first and of the last lane of a block."""
    first = _low_tiles(change, block.tokens, block.n_rows, 0, runs, limit)
    return first, _low_tiles(change, block.tokens, block.n_rows, block.n_lanes - 1, runs, limit)


@register_jitable
def _saves_time(block, first, last):
    return (first.share + last.share) / 2 * block.n_lanes > _LANES_OF_REACH


@register_jitable
def _may_gain(change, block, flags):
    """Return False for few lanes, and beside booleans, which may hide most of the keys that the reach would read."""
    has_bias, has_booleans = change.bias != 0 or change.slope != _ZERO, change.mask != 0 or flags.hidden_keys != 0
    return has_bias and not has_booleans and block.n_lanes > _LANES_OF_REACH


@register_jitable
def _look_masked(tiles):
    """Return whether `_LowTiles` lie beyond a gap, and are not all that their lane has weights for."""
    return tiles.highest <= _GAP_END and (tiles.share < 1 or tiles.highest == _NOTHING)


@register_jitable
def may_leave_out(change, block, runs, flags, levels):
    """Return whether so many tiles of a block's runs seem far below its levels that it pays to find the reach."""
    if not _may_gain(change, block, flags):
        return False
    limit = _far_below(_lowest_level(levels, block.n_lanes, block.n_wide), _ZERO)
    return _saves_time(block, *_sample(change, block, runs, limit))


@register_jitable
def put_off_low_tiles(change, block, runs, flags):
    """Return a `Change` that leaves out the tiles of a block's runs that will probably not matter."""
    if not _may_gain(change, block, flags):
        return change
    limit, is_alibi = _GAP_START, change.bias == 0
    if is_alibi:
        first, last = _sample(change, block, runs, _LARGEST)
        limit = _far_below(min(first.highest, last.highest), _ZERO)
    first, last = _sample(change, block, runs, limit)
    may_reorder = is_alibi or (_look_masked(first) and _look_masked(last))
    return _with_limits(change, (limit, _NAN)) if may_reorder and _saves_time(block, first, last) else change


@register_jitable
def limit_by_levels(change, block, levels, reach):
    """Return a `Change` for the tiles that may have weights; if `change` has put off some, only among these."""
    return _with_limits(change, (_far_below(_lowest_level(levels, block.n_lanes, block.n_wide), reach), change.low))
