"""The compiled backward pass: blocks of query rows and the keys that they see, tile by tile.

As in the forward pass, queries are side by side in panels of 64, and a tile holds the scores of some keys with one
panel. It becomes two tiles, of weights and of score gradients. Both stay in the core's own caches while they are
multiplied by queries, keys, and output gradients.
"""

from typing import NamedTuple

import numpy as np
from numba import boolean, int32, int64, types, uint32, void

from cqs.kernels.numba.scores import Change
from cqs.schedule.block_sizes import LONGEST_VECTOR, MOST_NUMBA_KEYS, PANEL, TILE_KEYS

from . import deltas
from .backward_bias import BiasSums
from .backward_keys import KeySums, finish_keys, is_finite, open_keys, write_row
from .backward_tiles import PANEL_TYPE, BackwardPanel, add_pairs
from .decorators import compiled, inlined, linked
from .dots import part_of_block
from .functions import LIFT
from .gathering import NOT_LISTED, gathered, list_keys, scatter
from .hiding import Flags, Keys, clear_hidden, hidden_where, is_any_hidden, seen_where
from .lengths import max_query_length, reach_of
from .low_bias import limit_by_levels, may_leave_out
from .mask_array import WORD_ITEMS
from .micro_panels import pack_rows
from .number import ITEM, REAL, as_real
from .reading import (
    COPIED,
    IN_PLACE,
    ROW,
    address_of,
    copy_queries,
    copy_rows,
    locate,
    nth,
    padded,
    pitch,
    read,
    readable,
    write,
)
from .scores import CHANGE_ITEMS, PLAIN_CHANGE_TYPE, change_of_head
from .tiles import FOLD_KEYS, fill, fold, is_skipped
from .vectors import VECTOR_BYTES, load, spread, store

__all__ = ["deltas", "differentiate", "padded", "room_sizes"]

_ZERO, _ONE, _INFINITE = as_real(0), as_real(1), as_real(np.inf)
_LOWER = as_real(2.0**-LIFT)

assert MOST_NUMBA_KEYS >= 2 * TILE_KEYS, "the buffers of keys hold a gathered tile and its sums"


def room_sizes(n_lanes, n_keys, width, value_width):
    """Return the sizes of the buffers that `differentiate` needs, in numbers.

    The buffers hold panels of queries and of output gradients, both of these row by row, three tiles and the rows of
    `score_few`, keys, values, sums (of recent keys, and in the second half of earlier keys), log-sum-exps and deltas,
    temporary values of a panel's lanes, and those of `change_scores` and `shown_by_array`. For the forward pass, see
    `cqs.kernels.compiled.loops._room_sizes`.
    """
    in_panels, wide, value_wide = -(-n_lanes // PANEL) * PANEL, padded(width), padded(value_width)
    of_lanes = in_panels * wide, in_panels * value_wide
    of_keys = n_keys * pitch(wide), n_keys * pitch(value_wide)
    return (
        *of_lanes,
        *of_lanes,
        TILE_KEYS * (3 * PANEL + LONGEST_VECTOR),
        *of_keys,
        2 * of_lanes[0],
        2 * in_panels,
        3 * PANEL,
        CHANGE_ITEMS + WORD_ITEMS,
    )


class Block(NamedTuple):
    """The lanes of one block of rows, in panels: queries of some heads, and their buffers."""

    n_rows: int  # rows per head: lane = head * n_rows + row
    n_lanes: int
    n_wide: int  # lanes per panel, except the last
    depth: int  # D
    value_depth: int  # E
    queries: int  # address, like all following fields
    douts: int
    q_rows: int
    dout_rows: int
    dq: int
    lse: int
    delta: int
    tokens: int  # token numbers of the rows
    dots: int  # see `BackwardPanel`
    part: int


_BLOCK, _OF_ROWS = types.NamedUniTuple(int64, len(Block._fields), Block), types.Array(REAL, 2, "C", readonly=True)


@compiled(PANEL_TYPE(_BLOCK, int64))
def _panel(block, n):
    """Return the n-th panel of a block."""
    lane, row = n * block.n_wide, n * ROW
    wide, value_wide = padded(block.depth) * row, padded(block.value_depth) * row
    return BackwardPanel(
        block.queries + wide, block.douts + value_wide, block.q_rows + wide, block.dout_rows + value_wide, block.depth,
        block.value_depth, block.n_rows, lane, min(block.n_wide, block.n_lanes - lane), block.dq + wide,
        block.lse + row, block.delta + row, block.tokens, block.dots, block.part,
    )  # fmt: skip


@linked(void(PANEL_TYPE, int64, int64, int64, int64, int64))
def _note_rows(panel, lse, delta, head, first_row, head_bytes):
    """Write log-sum-exp and delta of each lane.

    The log-sum-exp is infinite for lanes that see no key, and for those that fill the last vector. Rows that see
    no key are cleared, since padding may hold NaN.
    """
    r, i = divmod(panel.lane, panel.n_rows)
    for j in range(padded(panel.n_lanes)):
        is_lane, place = j < panel.n_lanes, (head + r) * head_bytes + (first_row + i) * ITEM
        level = read(lse + place, _ZERO) if is_lane else _INFINITE
        write(_INFINITE if level == -_INFINITE else level, panel.lse + j * ITEM)
        write(read(delta + place, _ZERO) if is_lane and level != -_INFINITE else _ZERO, panel.delta + j * ITEM)
        if level == -_INFINITE:
            for rows, width in (panel.q_rows, padded(panel.depth)), (panel.dout_rows, padded(panel.value_depth)):
                fill(rows + j * width * ITEM, width, _ZERO)
        r, i = (r, i + 1) if i + 1 < panel.n_rows else (r + 1, 0)


@linked(void(PANEL_TYPE, int64, int64, REAL, int64))
def _arrange(panel, rows, width, factor, target):
    """Copy the rows of all lanes, times a factor, to the layout in which they are multiplied by keys or values."""
    n_lanes, row = panel.n_lanes, width * ITEM
    if panel.dots != 0:
        copy_rows(rows, row, n_lanes, width, target, row)
    else:
        pack_rows(rows, n_lanes, width, target)
    if factor != _ONE:
        for place in range(target, target + (n_lanes if panel.dots != 0 else PANEL) * row, VECTOR_BYTES):
            store(load(place) * spread(factor), place)


@linked(void(_BLOCK, int64[:, ::1], int64[:, ::1], _OF_ROWS, _OF_ROWS, int64, int64, int64, REAL))
def _pack(block, queries, douts, lse, delta, batch, head, first_row, query_factor):
    """Copy the rows of a block to its panels: queries and output gradients, both side by side and row by row."""
    n_rows, first_head = block.n_rows, batch * (len(lse) // len(queries)) + head
    for n in range(-(-block.n_lanes // PANEL)):
        panel = _panel(block, n)
        lane, n_lanes = panel.lane, panel.n_lanes
        copy_queries(queries, 0, batch, head, first_row, n_rows, lane, n_lanes, _ONE, panel.q_rows)
        copy_queries(douts, 0, batch, head, first_row, n_rows, lane, n_lanes, _ONE, panel.dout_rows)
        _note_rows(panel, address_of(lse), address_of(delta), first_head, first_row, lse.shape[1] * ITEM)
        _arrange(panel, panel.q_rows, padded(panel.depth), query_factor, panel.queries)
        _arrange(panel, panel.dout_rows, padded(panel.value_depth), _ONE, panel.douts)
    if block.dots != 0:  # for the lanes that fill the last vector
        fill(block.dots, padded(block.n_lanes) * TILE_KEYS, _ZERO)


@linked(void(_BLOCK, int64, REAL[:, :, ::1], int64, int64, REAL, REAL))
def _write_queries(block, sums, dq, head, first_row, first, second):
    """Write the gradients of a block's queries: sums times two factors."""
    _, n_tokens, width = dq.shape
    for n in range(-(-block.n_lanes // PANEL)):
        panel = _panel(block, n)
        panel_sums, (r, i) = sums + panel.dq - block.dq, divmod(panel.lane, panel.n_rows)
        for j in range(panel.n_lanes):
            row = address_of(dq) + ((head + r) * n_tokens + first_row + i) * width * ITEM
            write_row(panel_sums + j * padded(width) * ITEM, row, width, first, second, False)
            r, i = (r, i + 1) if i + 1 < panel.n_rows else (r + 1, 0)


@inlined
def _readable_keys(block, k_rows, v_rows, keys, values, hidden_at, key):
    """Return `readable` of keys and values. Those that are hidden from all rows are cleared, in a copy."""
    width, value_width, flags = padded(block.depth), padded(block.value_depth), hidden_at + key if hidden_at != 0 else 0
    if block.dots != 0 and not is_any_hidden(flags, k_rows.n):
        return readable(k_rows, keys, width, IN_PLACE), readable(v_rows, values, value_width, IN_PLACE)
    k, v = readable(k_rows, keys, width, COPIED), readable(v_rows, values, value_width, COPIED)
    clear_hidden(k[0], k[1], width, flags, k_rows.n)
    clear_hidden(v[0], v[1], value_width, flags, v_rows.n)
    return k, v


@inlined
def _next_keys(chunks, batch, head, piece, key, most_keys, block, room, flags, change):
    """Return the next `Keys` of a piece, from number `key` on, and the key to continue with; see `next_tile`."""
    chunk, first, n_keys, kind, place, token = piece
    keys, values, listed = address_of(room[5]), address_of(room[6]), address_of(room[10]) + CHANGE_ITEMS * ITEM
    n, seen_at, hidden = min(most_keys, n_keys - key), seen_where(kind, place, flags), hidden_where(chunk, first, flags)
    n_listed, end = list_keys(change, block, piece, hidden, key, n, False, listed)
    if n_listed != NOT_LISTED:
        k_rows, v_rows = locate(chunks, batch, chunk, head, first, n_listed)
        k = gathered(k_rows, listed, keys, padded(block.depth))
        v = gathered(v_rows, listed, values, padded(block.value_depth))
        return Keys(*k, *v, 0, n_listed, kind, seen_at, token, 0, listed), end
    if is_skipped(change, block, token + key, n):
        return Keys(0, 0, 0, 0, 0, 0, key, 0, kind, seen_at, token, hidden, 0), key + n
    k_rows, v_rows = locate(chunks, batch, chunk, head, first + key, n)
    k, v = _readable_keys(block, k_rows, v_rows, keys, values, hidden, key)
    return Keys(*k, *v, key, n, kind, seen_at, token, hidden, 0), key + n


@inlined
def _add_keys(block, keys, column, change, factor, room, sums, bias):
    """Call `add_pairs` for all panels. `column` is that of the piece's first key, and `bias` is for the first row."""
    first, tiles, noted, scratch = column + keys.first, address_of(room[4]), address_of(room[9]), address_of(room[10])
    all_dk, all_dv = sums.dk + first * sums.width * ITEM, sums.dv + first * sums.value_width * ITEM
    if sums.width + sums.value_width == 0:
        dk, dv = np.int64(0), np.int64(0)
    elif keys.listed == 0:
        dk, dv = all_dk, all_dv
        open_keys(sums, first, first + keys.n)
    else:  # a list is at most a tile, so there is room after its copies
        dk, dv = keys.k + keys.n * keys.k_row, keys.v + keys.n * keys.v_row
        fill(dk, keys.n * sums.width, _ZERO)
        fill(dv, keys.n * sums.value_width, _ZERO)
        for i in range(keys.n):  # they may be many pages apart
            open_keys(sums, first + nth(keys.listed, i), first + nth(keys.listed, i) + 1)
    dk, dv = dk * (sums.width != 0), dv * (sums.value_width != 0)
    for n in range(-(-block.n_lanes // PANEL)):
        panel = _panel(block, n)
        of_panel = BiasSums(bias.place + panel.lane * max(bias.row, 0), bias.row, bias.item)
        add_pairs(panel, keys, change, tiles, noted, scratch, factor, dk, dv, of_panel)
    if keys.listed != 0:  # nothing is read for a width of 0
        scatter(dk, keys.n, sums.width, keys.listed, all_dk)
        scatter(dv, keys.n, sums.value_width, keys.listed, all_dv)


@inlined
def _block(room, n_rows, n_heads, summing, depth, value_depth, tokens):
    """Return a block whose panels have about the same size; see `differentiate` for the arguments."""
    n_lanes, levels = n_heads * n_rows, address_of(room[8])
    part = part_of_block(n_rows, summing, depth)
    dots = address_of(room[4]) + 3 * TILE_KEYS * ROW if part == 0 else 0
    return Block(
        n_rows, n_lanes, padded(-(-n_lanes // -(-n_lanes // PANEL))), depth, value_depth, address_of(room[0]),
        address_of(room[1]), address_of(room[2]), address_of(room[3]), address_of(room[7]), levels,
        levels + room[8].size // 2 * ITEM, tokens, dots, part,
    )  # fmt: skip


@inlined
def _change_of_block(change, block, queries, douts, chunks, item, first_row, runs, flags, query_factor):
    """Return a `Change` that leaves out the tiles of a block that add 0 to all gradients, if that saves time."""
    if not may_leave_out(change, block, runs, flags, block.lse):
        return change
    batch, kv_head, head, n_rows, n_lanes = item[0], item[1], item[2], block.n_rows, block.n_lanes
    are_finite = np.isfinite(max_query_length(douts, 0, batch, head, first_row, n_rows, n_lanes))
    for n in range(-(-n_lanes // PANEL)):
        are_finite &= is_finite(_panel(block, n).delta, padded(_panel(block, n).n_lanes), as_real(2))
    length = max_query_length(queries, 0, batch, head, first_row, n_rows, n_lanes) * query_factor
    reach = reach_of(change, length, chunks, batch, kv_head, runs, True)
    return limit_by_levels(change, block, block.lse, reach) if are_finite else change


_ROOM = types.UniTuple(REAL[::1], 11)


@compiled(
    void(
        int64[:, ::1], int64[:, ::1], int64[:, :, :, ::1], int64[:, :, :, ::1], int64[::1], _OF_ROWS, _OF_ROWS,
        REAL, REAL, REAL, int64[:, ::1], int64[:, ::1], int64[:, ::1], int32[::1],
        uint32[::1], boolean[::1], PLAIN_CHANGE_TYPE, int64[:, ::1], REAL[::1], int64[::1], _ROOM,
        types.UniTuple(REAL[::1], 3), int64, REAL[:, :, ::1], types.UniTuple(boolean, 4), boolean[::1],
        types.UniTuple(int64, 3), REAL[::1], types.UniTuple(int64, 2),
    )
)  # fmt: skip
def differentiate(
    queries, douts, chunks, gradients, starts, lse, delta, query_factor, factor, scale, items, blocks, pieces, bounds,
    words, hidden_keys, change, of_heads, slopes, tokens, room, sums, most_keys, dq, when, is_fit, bias_sums,
    head_sums, summing,
):  # fmt: skip
    """Compute gradients item by item. An item is some query heads that share a key head, in some blocks of rows.

    Parameters
    ----------
    queries, douts : int64, `(batch, 6)`
        Locations of the queries and of the output gradients; see `cqs.kernels.compiled.loops.attend`.
    chunks, gradients : int64, `(batch, n, 2, 6)`
        Locations of keys and values, and of their gradients, to which the contribution of these pairs is added.
        Gradients of width 0 are not computed.
    starts : int64, `(n + 1,)`
        Number of keys before each chunk, and in total.
    lse, delta : REAL, `(heads, T)`
        See `cqs.backward.kernel.QueryRows`, for the heads of all batch entries.
    query_factor, factor : REAL
        Factors of the queries, and then of the scores. `factor` is positive.
    scale : REAL
        Factor of the gradients of queries and keys.
    items : int64, `(i, 7)`
        Batch entry, key head, first query head, number of query heads, first block and end of the blocks; and the
        address of the head's part of the gradient of a bias, or 0.
    blocks, pieces, bounds, words, hidden_keys, change, of_heads, slopes, tokens
        See `cqs.kernels.compiled.loops.attend`, where `pieces` are called `runs`.
    room : tuple of arrays
        Buffers of the sizes that `room_sizes` returns. If the pieces of a block span several calls, its sums stay here
        in between.
    sums : tuple of arrays
        Buffers of `KeySums`: for the gradients of all keys and of all values of one head, and a number for each page.
        If the blocks of an item span several calls, its sums stay here in between.
    most_keys : int
        Maximum number of keys that are read at a time, for one panel after the other; at least two tiles.
    dq : REAL, `(heads, T, D)`
        Output array for the gradients of the queries.
    when : tuple of bool
        Whether these are the first pieces of the blocks, the last pieces, the first blocks of the items, and the last
        blocks.
    is_fit : bool, `(i,)`
        Set to False where gradients are not finite. The gradients of keys and values are then left unchanged.
    bias_sums : tuple of int
        Accumulator of score gradients, as in `BiasSums`, for the first row and key of all, or for token 0 of both if
        diagonals share a sum. If there is one, each item has a single head. Items that are not fit are added as well,
        and the caller must discard their rows.
    head_sums : REAL
        Empty, or the numbers of that accumulator if it is a buffer for one head. It is reset for each item, and added
        to the item's part of the gradient if the item is fit.
    summing : (int, int)
        See `part_of_block`.
    """
    (begins, ends, opens, closes), (bias_at, bias_row, bias_item) = when, bias_sums
    dq_sums = address_of(room[7])
    dk, dv, kept = address_of(sums[0]), address_of(sums[1]), dq_sums + room[7].size // 2 * ITEM
    of_keys = address_of(hidden_keys) if len(hidden_keys) > 0 else 0
    flags = Flags(address_of(bounds), address_of(words), of_keys, address_of(starts))
    depth, value_depth, n_keys = queries[0, 5], douts[0, 5], starts[-1]
    width, of_dk, of_dv = padded(depth), padded(gradients[0, 0, 0, 5]), padded(gradients[0, 0, 1, 5])
    key_sums = KeySums(dk, dv, address_of(sums[2]), n_keys, of_dk, of_dv)
    first_factor, second_factor = (scale, _LOWER) if abs(scale) >= 1 else (_LOWER, scale)
    for item in range(items.shape[0]):
        batch, kv_head, head = items[item, 0], items[item, 1], items[item, 2]
        first_head = batch * (dq.shape[0] // queries.shape[0]) + head
        of_head = change_of_head(Change(*change), of_heads, slopes, first_head)
        if opens:
            head_sums[:], sums[2][:] = _ZERO, _ZERO
        for m in range(items[item, 4], items[item, 5]):
            first_row, n_rows = blocks[m, 0], blocks[m, 1] - blocks[m, 0]
            of_rows = address_of(tokens) + first_row * tokens.itemsize
            block = _block(room, n_rows, items[item, 3], summing, depth, value_depth, of_rows)
            n_panels = -(-block.n_lanes // PANEL)
            n_sums, block_bias = n_panels * PANEL * width, bias_at + first_row * bias_row
            if begins:
                fill(dq_sums, n_sums, _ZERO)
                _pack(block, queries, douts, lse, delta, batch, head, first_row, query_factor)
            runs = pieces[blocks[m, 2] : blocks[m, 3]]
            changing = _change_of_block(
                of_head, block, queries, douts, chunks, items[item], first_row, runs, flags, query_factor
            )
            n_recent, is_kept = 0, not begins  # keys since the last `fold`
            for run in runs:
                key, column = np.int64(0), starts[run[0]] + run[1]
                at = bias_at + run[5] * bias_item if bias_row < 0 else block_bias + column * bias_item
                bias = BiasSums(at, bias_row, bias_item)
                while key < run[2]:
                    keys, after = _next_keys(chunks, batch, kv_head, run, key, most_keys, block, room, flags, changing)
                    if keys.n > 0:
                        _add_keys(block, keys, column, changing, factor, room, key_sums, bias)
                    n_recent, key = n_recent + (keys.n or after - key), after  # skipping must not move a `fold`
                    if n_recent >= FOLD_KEYS:
                        fold(dq_sums, kept, n_sums, is_kept)
                        n_recent, is_kept = 0, True
            if is_kept or not ends:
                fold(dq_sums, kept, n_sums, is_kept)
            if ends:
                total = kept if is_kept else dq_sums
                is_fit[item] &= is_finite(total, n_sums, first_factor)
                _write_queries(block, total, dq, first_head, first_row, first_factor, second_factor)
        if closes and is_fit[item]:
            is_fit[item] = finish_keys(gradients, batch, kv_head, starts, key_sums, first_factor, second_factor)
        if closes and is_fit[item] and len(head_sums) > 0:
            write_row(address_of(head_sums), items[item, 6], len(head_sums), _ONE, _ONE, True)
