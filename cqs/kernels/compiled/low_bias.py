"""Tiles whose bias is so low that all of their weights are 0: under a mask of numbers, or far away under ALiBi.

A score exceeds its bias by at most the *reach*, scale |q| |k|. If that leaves it `UNDERFLOW` below a row's *level*, its
largest score or its log-sum-exp, then its weight is exactly 0. Leaving out such a tile changes no bit, unless inputs
are not finite, since 0 times NaN is NaN. The reach is then NaN, and nothing is left out.

Gradients and maps know the levels. The forward pass does not, so it puts off the tiles that look low, and afterwards
computes those that matter after all. Which it puts off depends on the bias alone: the order decides the last bits of a
row, which must not depend on other queries, or on keys that it does not see.

A *limit* is a bias up to which tiles are left out. It is NaN if none are.
"""

import numpy as np
from numba import int64, types
from numba.extending import register_jitable

from cqs.kernels.numba.scores import Change
from cqs.schedule.block_sizes import LINE_BYTES, TILE_KEYS

from .decorators import linked, of_vectors
from .functions import UNDERFLOW
from .hiding import tokens_of
from .number import ITEM, LIMITS, REAL, as_real
from .prefetching import prefetch
from .reading import ROW, TOKEN_BYTES, nth, number_at, read
from .scores import CHANGE_TYPE
from .vectors import LANES, any_less, larger, largest_of, load_any, spread, where_less

__all__ = ["is_left_out", "is_low", "may_leave_out", "putting_off", "without_underflow"]

_ZERO, _NOTHING, _INFINITE, _NAN = as_real(0), as_real(-np.inf), as_real(np.inf), as_real(np.nan)
_LOWEST, _LARGEST = LIMITS.min, LIMITS.max
_ROUNDING = as_real(2.0**-16)  # relative; far more than the errors of adding a bias and subtracting a level
_LANES_OF_REACH = 24  # finding the reach of a key takes at most as long as computing it for this many lanes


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
def _with_limits(change, low, high):
    return Change(*(change[:-2] + (np.float64(low), np.float64(high))))  # noqa: RUF005 (Numba takes one star)


@register_jitable
def is_low(change, block, key_token, n_keys):
    """Return whether all panels of a block leave out these keys for a low bias. They need not be copied then."""
    return not np.isnan(change.low) and _highest_of(change, block, 0, key_token, n_keys, change.low) <= change.low


@register_jitable
def is_left_out(change, panel, keys, first, n):
    """Return whether the largest bias of a tile is outside of the limits. It has n > 0 `Keys` from number `first` on.

    For a list, the keys in its gaps count too.
    """
    if np.isnan(change.low) and np.isnan(change.high):
        return False
    (token, listed), enough = tokens_of(keys, first), change.low if np.isnan(change.high) else change.high
    start, last = nth(listed, 0), nth(listed, n - 1)
    highest = _highest_of(change, panel, panel.lane, token + start, last + 1 - start, enough)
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


@linked(types.UniTuple(REAL, 2)(CHANGE_TYPE, int64, int64, int64, int64[:, ::1], REAL))
def _tiles_of_lane(change, tokens, n_rows, lane, runs, limit):
    """Return the largest bias of those tiles of a lane that are within a limit, and their share of the keys."""
    highest, n_low, n_keys = _NOTHING, 0, 0
    for p in range(len(runs)):
        for key in range(0, runs[p, 2], TILE_KEYS):
            n = min(TILE_KEYS, runs[p, 2] - key)
            of_tile = _highest(change, tokens, n_rows, lane, 1, runs[p, 5] + key, n, limit)
            if of_tile <= limit:
                highest, n_low = max(highest, of_tile), n_low + n
            n_keys += n
    return highest, as_real(n_low / max(n_keys, 1))


@register_jitable
def _sample(change, block, runs, limit):
    """Return `_tiles_of_lane` of the first and the last lane of a block, and whether leaving these out saves time."""
    first, of_first = _tiles_of_lane(change, block.tokens, block.n_rows, 0, runs, limit)
    last, of_last = _tiles_of_lane(change, block.tokens, block.n_rows, block.n_lanes - 1, runs, limit)
    return first, last, (of_first + of_last) / 2 * block.n_lanes > _LANES_OF_REACH


@register_jitable
def _may_gain(change, block):
    return (change.bias != 0 or change.slope != _ZERO) and block.n_lanes > _LANES_OF_REACH


@register_jitable
def may_leave_out(change, block, runs, levels):
    """Return whether so many tiles of a block's runs seem far below its levels that it pays to find the reach."""
    if not _may_gain(change, block):
        return False
    return _sample(change, block, runs, _far_below(_lowest_level(levels, block.n_lanes, block.n_wide), _ZERO))[2]


@register_jitable
def putting_off(change, block, runs):
    """Return a `Change` that leaves out the tiles of a block's runs that will probably not matter.

    The limit is in the middle of the gap between these and others. If that is wide, they need no second look.
    """
    if not _may_gain(change, block):
        return change
    first, last, _ = _sample(change, block, runs, _LARGEST)
    limit = _far_below(min(first, last), _ZERO)
    first, last, saves_time = _sample(change, block, runs, limit)
    return _with_limits(change, as_real(max(first, last) / 2 + limit / 2), _NAN) if saves_time else change


@register_jitable
def without_underflow(change, block, levels, reach):
    """Return a `Change` for the tiles that may have weights. After `putting_off`, only for those that were put off."""
    return _with_limits(change, _far_below(_lowest_level(levels, block.n_lanes, block.n_wide), reach), change.low)
