"""The backward pass for one panel of queries and some keys: gradients computed from tiles of scores."""

from typing import NamedTuple

from numba import int64, types, void

from cqs.schedule.block_sizes import TILE_KEYS

from .backward_bias import BiasSums, add_to_bias, add_to_diagonals
from .decorators import compiled, inlined, linked
from .dots import SCORE_ROW, score_few
from .fields import replacing
from .functions import tanh_and_slope
from .hiding import are_hidden, hide, seen_by_lanes, seen_part, tokens_of
from .low_bias import is_outside_limits
from .mask_array import hide_by_array, shown_by_array
from .micro_panels import score_tile
from .number import ITEM, OWN_KIND, REAL, as_real
from .products import multiply, multiply_ahead
from .reading import ROW, TOKEN_BYTES, nth, padded, transpose_all
from .recomputed_weights import weigh_by_lse
from .rounding import round_as_before, round_small_to_zero
from .scores import CHANGE_ITEMS, change_scores
from .vectors import LANES, VECTOR_BYTES, load, spread, store

__all__ = ["PANEL_TYPE", "BackwardPanel", "add_pairs"]

_ZERO, _ONE = as_real(0), as_real(1)
_with_scaling = replacing("factor", "cap")


class BackwardPanel(NamedTuple):
    """Queries side by side, and their buffers."""

    queries: int  # address of their micro-panels
    douts: int  # the same for the gradients of their outputs
    q_rows: int  # address of the queries row by row, `(64, D')`, without the factor
    dout_rows: int  # address, `(64, E')`
    depth: int  # D
    value_depth: int  # E
    n_rows: int  # rows per head: lane = head * n_rows + row
    lane: int  # first lane of the panel
    n_lanes: int
    dq: int  # address of sums, `(64, D')`
    lse: int  # address of log-sum-exps, `(64,)`
    delta: int  # address, `(64,)`
    tokens: int  # address of the token numbers of the block's rows
    dots: int  # 0, or the address of the rows for `score_few`; then `queries` and `douts` are rows, too
    part: int  # see `part_of_block`


PANEL_TYPE = types.NamedUniTuple(int64, len(BackwardPanel._fields), BackwardPanel)


@compiled(void(int64, int64, int64, int64, REAL, REAL))
def _cap(tile, slopes, n_keys, n_vectors, factor, cap):
    """Turn a tile of products into capped scores, and write the derivative of the cap to `slopes`."""
    times, most, inverse = spread(factor), spread(cap), spread(_ONE / cap)
    for i in range(n_keys):
        for n in range(n_vectors):
            place = i * ROW + n * VECTOR_BYTES
            capped, slope = tanh_and_slope(load(tile + place) * times * inverse)
            store(capped * most, tile + place)
            store(slope, slopes + place)


@linked(void(int64, int64, int64, int64))
def _subtract(dweights, delta, n_keys, n_vectors):
    """Subtract the delta of each lane from the gradients of its weights."""
    for n in range(n_vectors):
        offset = n * VECTOR_BYTES
        mean = load(delta + offset)
        for i in range(n_keys):
            place = i * ROW + offset
            store(load(dweights + place) - mean, dweights + place)


@linked(void(int64, int64, int64, int64))
def _times(dtile, factors, n_keys, n_vectors):
    """Multiply each number of a tile by that of another."""
    for i in range(n_keys):
        for n in range(n_vectors):
            place = i * ROW + n * VECTOR_BYTES
            store(load(dtile + place) * load(factors + place), dtile + place)


@linked(void(PANEL_TYPE, *[int64] * 6, types.UniTuple(int64, 2), int64))
def _products(panel, rows, row_bytes, n, lanes, depth, tile, ahead, room):
    """Write the products of n keys or values with the lanes to a tile. Few lanes prefetch `ahead` meanwhile.

    `room` is a tile that may be overwritten.
    """
    if panel.dots == 0:
        score_tile(rows, row_bytes, n, lanes, -(-panel.n_lanes // LANES), depth, panel.part, tile, (0, 0), room)
        return
    score_few(rows, row_bytes, OWN_KIND, n, lanes, panel.n_lanes, padded(depth), panel.dots, ahead)
    transpose_all(panel.dots, SCORE_ROW, panel.n_lanes, n, tile, ROW)


@inlined
def _add_to_bias(panel, keys, key, n, dtile, bias, room):
    """Add the gradients of the scores of n keys, from number `key` on, to those of a bias; a list key by key."""
    step = 1 if keys.listed != 0 and bias.item != 0 else n
    for i in range(0, n, step):
        sums = BiasSums(bias.place + nth(keys.listed, key + i) * bias.item, bias.row, bias.item)
        if bias.row < 0:
            add_to_diagonals(dtile + i * ROW, step, panel.n_lanes, sums, panel.tokens + panel.lane * TOKEN_BYTES, room)
        else:
            add_to_bias(dtile + i * ROW, step, panel.n_lanes, sums, room)


@inlined
def add_pairs(panel, keys, change, tile, between, room, factor, dk, dv, bias):
    """Add the contribution of a panel and some keys to the gradients of both.

    Parameters
    ----------
    panel : BackwardPanel
        Queries, and the accumulator of their gradients.
    keys : Keys
        Keys and values, with rows padded to whole vectors.
    change : Change
        Changes of the scores.
    tile, between, room : address
        Buffers for three tiles, for `seen_by_lanes`, and for `change_scores` followed by `shown_by_array`.
    factor : REAL
        Factor that turns products into scores, if these are not changed.
    dk, dv : address of sums `(n, D')` and `(n, E')`
        Accumulators for the gradients of keys and values; 0 for one that is not wanted.
    bias : BiasSums
        Accumulator for gradients of scores, for the first key of the piece and the panel's first lane, or token 0 if
        diagonals share a sum. If there is one, all lanes belong to one head.
    """
    n_vectors, end = -(-panel.n_lanes // LANES), keys.first + keys.n
    lane, n_lanes, n_rows = panel.lane, panel.n_lanes, panel.n_rows
    row, value_row = padded(panel.depth) * ITEM, padded(panel.value_depth) * ITEM
    dtile, slopes, is_bent = tile + TILE_KEYS * ROW, tile + 2 * TILE_KEYS * ROW, change.cap != _ZERO
    # the remaining changes, for scores that are already scaled and capped
    rest_of_change = _with_scaling(change, (_ONE if is_bent else change.factor, _ZERO))
    seen = seen_by_lanes(keys, n_rows, lane, n_lanes, between)
    for first in range(keys.first, end, TILE_KEYS):
        key, n = seen_part(seen, first, min(first + TILE_KEYS, end))
        shown = shown_by_array(change, panel, keys, key, n, room + CHANGE_ITEMS * ITEM)
        key, n = key + shown.first, shown.n
        n_before, flags = key - keys.first, keys.hidden_at + key if keys.hidden_at != 0 else 0
        if n <= 0 or are_hidden(flags, n) or is_outside_limits(change, panel, keys.token + key, n):
            continue
        k, v = keys.k + n_before * keys.k_row, keys.v + n_before * keys.v_row
        dk_here, dv_here = dk + n_before * row, dv + n_before * value_row
        # both products come first, since they overwrite `slopes`
        _products(panel, k, keys.k_row, n, panel.queries, panel.depth, tile, (v, n * value_row), slopes)
        ahead = dv_here, (n * value_row if dv != 0 else 0)
        _products(panel, v, keys.v_row, n, panel.douts, panel.value_depth, dtile, ahead, slopes)
        if is_bent:
            _cap(tile, slopes, n, n_vectors, change.factor, change.cap)
        if change.is_made:
            change_scores(rest_of_change, tile, n, tokens_of(keys, key), panel.tokens, n_rows, lane, n_lanes, room)
        hide(tile, key, n, keys, seen, n_rows, lane, n_lanes, between)
        hide_by_array(tile, shown, n_lanes)
        _subtract(dtile, panel.delta, n, n_vectors)
        rounding = round_small_to_zero()  # from here on, all but the sums of a bias is scaled by 2^LIFT
        weigh_by_lse(tile, n, n_vectors, _ONE if change.is_made else factor, panel.lse)
        _times(dtile, tile, n, n_vectors)  # the gradients of the scores
        if bias.place != 0:
            round_as_before(rounding)
            _add_to_bias(panel, keys, key, n, dtile, bias, room)
            round_small_to_zero()
        if is_bent:
            _times(dtile, slopes, n, n_vectors)
        n_wide, n_value_wide = padded(panel.depth) // LANES, padded(panel.value_depth) // LANES
        ahead = dk_here, (n * row if panel.dots != 0 and dk != 0 else 0)
        multiply_ahead(dtile, ITEM, ROW, k, keys.k_row, panel.dq, row, n_lanes, n_wide, n, True, OWN_KIND, ahead)
        if dv != 0:
            multiply(tile, ROW, ITEM, panel.dout_rows, value_row, dv_here, value_row, n, n_value_wide, n_lanes, True)
        if dk != 0:
            multiply(dtile, ROW, ITEM, panel.q_rows, row, dk_here, row, n, n_wide, n_lanes, True)
        round_as_before(rounding)
