"""The compiled kernel: blocks of query rows against the keys that they see, panel by panel, tile by tile.

The queries of a block are side by side in panels of 64. A tile holds the scores of at most 96 keys with one panel. It
fits in the L1 cache, and vector instructions process the scores of up to 16 queries at once. The loops run without the
GIL.
"""

from typing import NamedTuple

import numpy as np
from numba import boolean, int32, int64, types, uint32, void
from numba.extending import register_jitable

from cqs.kernels.numba.scores import Change
from cqs.schedule.block_sizes import LEAST_SPLIT_LANES, LINE_BYTES, PANEL, TILE_KEYS

from .amx import begin, end, has_amx
from .amx_tiles import add_keys_by_amx, amx_room
from .decorators import compiled, inlined
from .dots import is_of_few, part_of_block
from .fields import replacing
from .gathering import can_list
from .hiding import Flags
from .joined import join_keys
from .lengths import max_query_length, reach_of
from .low_bias import limit_by_levels, put_off_low_tiles
from .mask_array import WORD_ITEMS
from .micro_panels import pack_queries
from .number import IS_DOUBLE, ITEM, REAL, as_real
from .panels import Block, n_panels_of, panel_of
from .pieces import STEP, in_steps, split_panel
from .reading import ROW, address_of, copy_queries, padded, pitch
from .results import are_finite, are_valid, write_rows
from .rounding import round_as_before, round_small_to_zero
from .scores import CHANGE_ITEMS, PLAIN_CHANGE_TYPE, change_of_head
from .sharing import next_item
from .tiles import FOLD_KEYS, add_keys, fill, fold
from .vectors import HAS_AMX_TILES, LANES

__all__ = ["attend", "has_amx", "padded", "room_size"]

_ZERO, _NOTHING, _NAN = as_real(0), as_real(-np.inf), as_real(np.nan)
_ALIGNED = LINE_BYTES // ITEM  # numbers in a cache line, the alignment of buffers
_with_gathering = replacing("must_gather")


@register_jitable
def _room_sizes(n_lanes, n_keys, width, value_width):
    """Return the sizes of the buffers that `attend` needs, in numbers, in the order of `_Room`.

    `n_lanes` queries are computed together, with up to `n_keys` keys at a time. The buffers hold panels of queries,
    one panel's queries row by row, a tile of scores, keys, values, sums and totals of recent keys, those of earlier
    keys, maxima, temporary values of a panel's lanes, of `change_scores` and of `shown_by_array`, and for AMX pieces of
    keys, pieces of values, and temporary values. While keys are split, `rows` and `tile` hold values that are not split
    yet. The scores of few queries are in `rows`, and so are the factors of `multiply_packed`.
    """
    in_panels, wide, value_wide = -(-n_lanes // PANEL) * PANEL, in_steps(width) * STEP, in_steps(value_width) * STEP
    n_steps, in_tile = in_steps(n_keys), min(n_keys, TILE_KEYS)
    n_split = 0 if IS_DOUBLE or n_lanes < LEAST_SPLIT_LANES else 3
    return (
        max(n_split * in_panels * wide // 2, in_panels * wide),
        2 * PANEL * max(wide, value_wide),
        TILE_KEYS * PANEL,
        max(n_keys * wide, in_tile * pitch(wide)),
        max(n_keys * value_wide, in_tile * pitch(value_wide)),
        in_panels * (value_wide + 1),
        in_panels * (value_wide + 1),
        in_panels,
        3 * PANEL,
        CHANGE_ITEMS,
        WORD_ITEMS,
        n_split * n_steps * STEP * wide // 2,
        n_split * n_steps * STEP * value_wide // 2,
        amx_room(value_wide) * (n_split > 0),
    )


@register_jitable
def room_size(n_lanes, n_keys, width, value_width):
    """Return the total size of the buffers of `attend`, in numbers. Each buffer is aligned to 64 bytes."""
    total = 0
    for size in _room_sizes(n_lanes, n_keys, width, value_width):
        total += -(-size // _ALIGNED) * _ALIGNED
    return total


class _Room(NamedTuple):
    """Addresses of the buffers that `_room_sizes` describes."""

    panels: int
    rows: int
    tile: int
    keys: int
    values: int
    sums: int
    kept: int
    tops: int
    between: int
    noted: int
    words: int
    k_pieces: int
    v_pieces: int
    weighing: int


@register_jitable
def _after(place, size):
    """Return the address after a buffer of `size` numbers at `place`, rounded up to 64 bytes."""
    return place + -(-size // _ALIGNED) * _ALIGNED * ITEM


@register_jitable
def _room(array, n_lanes, n_keys, width, value_width):
    """Place the buffers in an array of the size that `room_size` returns."""
    sizes = _room_sizes(n_lanes, n_keys, width, value_width)
    panels = address_of(array)
    rows = _after(panels, sizes[0])
    tile = _after(rows, sizes[1])
    keys = _after(tile, sizes[2])
    values = _after(keys, sizes[3])
    sums = _after(values, sizes[4])
    kept = _after(sums, sizes[5])
    tops = _after(kept, sizes[6])
    between = _after(tops, sizes[7])
    noted = _after(between, sizes[8])
    words = _after(noted, sizes[9])
    k_pieces = _after(words, sizes[10])
    v_pieces = _after(k_pieces, sizes[11])
    weighing = _after(v_pieces, sizes[12])
    return _Room(
        panels, rows, tile, keys, values, sums, kept, tops, between, noted, words, k_pieces, v_pieces, weighing
    )  # fmt: skip


@register_jitable
def _block(n_lanes, n_rows, depth, part, value_width, tokens, pieces, room):
    """Return a block of queries. For AMX, panels are full; for vectors, they have about the same size."""
    n_wide = PANEL if pieces > 0 else padded(-(-n_lanes // -(-n_lanes // PANEL)))
    width = in_steps(value_width) * STEP if pieces > 0 else padded(value_width)
    return Block(
        room.panels, depth, n_rows, n_lanes, n_wide, room.sums, room.kept, width, room.tops, tokens, pieces, part
    )


@register_jitable
def _fill_panel(panel, queries, shifts, batch, head, first_row, factor, rows):
    """Write the queries of a panel and reset its sums. Return whether some numbers are too small for AMX."""
    lanes = shifts, batch, head, first_row, panel.n_rows, panel.lane, panel.n_lanes, factor
    fill(panel.sums, panel.width * (PANEL if panel.pieces > 0 else panel.n_lanes), _ZERO)  # others reach no result
    fill(panel.sums + panel.width * ROW, PANEL, _ZERO)
    fill(panel.tops, PANEL, _NOTHING)
    if HAS_AMX_TILES and panel.pieces > 0:  # a constant: without AMX, this branch is not compiled
        steps, beside = in_steps(panel.depth), rows + PANEL * in_steps(panel.depth) * STEP * ITEM
        pack_queries(queries, *lanes, rows, beside)
        n_packed = padded(panel.depth)
        fill(beside + n_packed * ROW, (steps * STEP - n_packed) * PANEL, _ZERO)
        return split_panel(beside, padded(panel.n_lanes) // LANES, steps, panel.pieces, panel.queries)
    if is_of_few(panel):
        copy_queries(queries, *lanes, panel.queries)
    else:
        pack_queries(queries, *lanes, rows, panel.queries)
    return False


@inlined
def _add_next_keys(
    chunks, batch, head, runs, p, key, end, most_keys, block, room, flags, change, factor, is_kept, is_first
):
    """Add keys from `key` of run `p` on. Return their number, where the next are, and whether AMX cannot do it."""
    if HAS_AMX_TILES and block.pieces > 0:
        joined, p, key, are_small = join_keys(chunks, batch, head, runs, p, key, end, most_keys, block, room, flags)
        round_small_to_zero()
        add_keys_by_amx(block, joined, change, room.weighing, room.between, room.noted, room.words, factor, is_kept)
        return joined.n, p, key, are_small
    n, p, key = add_keys(
        chunks, batch, head, runs, p, key, end, most_keys, block, room, flags, change, factor, is_kept, is_first
    )
    return n, p, key, False


@inlined
def _attend_item(
    queries, shifts, chunks, query_factor, factor, scale, item, rows, runs, flags, change, tokens, room, most_keys, out,
    lse, rest, begins, ends, summing, pieces,
):  # fmt: skip
    """Compute attention for the query heads of an item. Return the flags of `write_rows`, and the number of keys."""
    batch, kv_head, head, n_heads, _ = item
    first_row, end_row, first_run, end_run = rows
    n_lanes = n_heads * (end_row - first_row)
    part = part_of_block(end_row - first_row, summing, queries[0, 5])
    block = _block(n_lanes, end_row - first_row, queries[0, 5], part, out.shape[2], tokens, pieces, room)
    n_panels = n_panels_of(block)
    n_sums, is_small = n_panels * (block.width + 1) * PANEL, False
    for n in range(n_panels if begins else 0):
        is_small |= _fill_panel(panel_of(block, n), queries, shifts, batch, head, first_row, query_factor, room.rows)
    p, limited = first_run, put_off_low_tiles(change, block, runs[first_run:end_run], flags)
    is_put_off, rounding = not np.isnan(limited.low), round_small_to_zero()
    n_recent, n_keys, is_kept, key = 0, 0, not begins, 0  # keys since the last `fold`, and in total
    while p < end_run:
        round_as_before(rounding)  # subnormal keys matter if queries are large
        n, p, key, are_small = _add_next_keys(
            chunks, batch, kv_head, runs, p, key, end_run, most_keys, block, room, flags, limited, factor, is_kept,
            begins and n_keys == 0,
        )  # fmt: skip
        is_small |= are_small
        n_recent, n_keys = n_recent + n, n_keys + n
        if n_recent >= FOLD_KEYS:
            fold(room.sums, room.kept, n_sums, is_kept)
            n_recent, is_kept = 0, True
        if p == end_run and is_put_off:
            length = max_query_length(queries, shifts, batch, head, first_row, block.n_rows, n_lanes) * query_factor
            reach = reach_of(change, length, chunks, batch, kv_head, runs[first_run:end_run], True)
            limited, is_put_off = limit_by_levels(limited, block, block.tops, reach), False
            if np.isnan(limited.low) or limited.low < limited.high:  # some of those tiles may matter after all
                p = first_run
    if is_small:  # marks the result as invalid
        fill(room.sums, n_sums, _NAN)
    if is_kept or not ends:
        fold(room.sums, room.kept, n_sums, is_kept)
    round_as_before(rounding)
    result_flags, first_head = 0, batch * (out.shape[0] // queries.shape[0]) + head
    for n in range(n_panels if ends else 0):
        result_flags |= write_rows(panel_of(block, n), is_kept, room.rows, first_head, first_row, scale, out, lse, rest)
    return result_flags, n_keys


@compiled(
    void(
        int64[:, ::1], int64[:, ::1], int64[:, :, :, ::1], REAL, REAL, REAL, int64[:, ::1], int64[:, ::1],
        int64[:, ::1], int32[::1], uint32[::1], boolean[::1], int64[::1], PLAIN_CHANGE_TYPE, int64[:, ::1], REAL[::1],
        int64[::1], REAL[::1], int64, int64, REAL[:, :, ::1], REAL[:, ::1], REAL[:, ::1], boolean, boolean, int64[::1],
        int64, boolean[::1], types.UniTuple(int64, 2), int64,
    )
)  # fmt: skip
def attend(
    queries, shifts, chunks, query_factor, factor, scale, items, blocks, runs, bounds, words, hidden_keys, starts,
    change, of_heads, slopes, tokens, room_array, most_lanes, most_keys, out, lse, rest, begins, ends, turn,
    most_scores, is_left, summing, pieces,
):  # fmt: skip
    """Compute attention item by item. An item is one block of rows for heads that share a key head.

    Parameters
    ----------
    queries : int64, `(batch, 6)`
        Location of the queries: address, strides in bytes between heads, rows and numbers, dtype, width.
    shifts : int64, `(runs, 2)`
        Where the rows of the call are among these queries, see `Region.query_shifts`; empty if they are the same.
    chunks : int64, `(batch, n, 2, 6)`
        Locations of the keys and values.
    query_factor, factor : REAL
        Factors of the queries, and then of the scores, such that weights are powers of 2. `factor` is positive.
    scale : REAL
        Factor of the scores such that weights are powers of e. It is used for `lse`, and by later passes.
    items : int64, `(i, 5)`
        Batch entry, key head, first query head, number of query heads, block.
    blocks : int64, `(m, 4)`
        First row and end of the rows, first run and end of the runs.
    runs : int64, `(p, 6)`
        Runs of keys: chunk, first key in it, number of keys, kind (ALL_SEEN, BOUNDED or FLAGGED), offset in `bounds` or
        `words`, token number of the first key. The last is used only by `change`.
    bounds : int32
        For BOUNDED runs, the first key that each row sees, and the end for each row, counted from the run's first key.
    words : uint32
        For FLAGGED runs, which keys each row sees; see `cqs.kernels.numba.flags`.
    hidden_keys : bool, `(S,)`
        Which keys are hidden from all rows, in addition; empty if none are.
    starts : int64, `(n,)`
        Number of keys before each chunk, if there are `hidden_keys`.
    change, of_heads, slopes, tokens
        How scores are changed before the mask; see `cqs.kernels.numba.scores.Changes`.
    room_array : REAL
        Buffer of the size that `room_size` returns, which begins at a cache line.
    most_lanes, most_keys : int
        Maximum number of queries in a block, and of keys that are read at a time, for one panel after the other.
    out, lse, rest : REAL, `(heads, T, E)` and `(heads, T)`
        Output arrays for the heads of all batch entries; see `Partial`.
    begins, ends : bool
        Whether these are the first runs of the blocks, and the last. The result is written with the last.
    turn : int64, `(1,)`
        Index of the next item. A thread that takes it adds 1. In the end, it is at least the number of items.
    most_scores : int
        Number of scores after which no other item is taken.
    is_left : bool, `(i,)`
        Set to True for items taken here with an invalid result: not finite, or all so small that AMX loses digits.
    summing : (int, int)
        See `part_of_block`.
    pieces : int
        Number of pieces that each number is split into for AMX, which is used where it is faster; 0 if AMX is not
        available. If the result of an item is invalid, for example because numbers are too small for AMX, it is
        computed again with vectors, unless its runs span several calls.
    """
    room = _room(room_array, most_lanes, most_keys, queries[0, 5], out.shape[2])
    of_keys = address_of(hidden_keys) if len(hidden_keys) > 0 else 0
    flags, tokens_at = Flags(address_of(bounds), address_of(words), of_keys, address_of(starts)), address_of(tokens)
    shifts_at = address_of(shifts) if len(shifts) > 0 else 0
    if pieces > 0:
        begin()
    n_scores = 0
    item, item_pieces, must_gather = next_item(address_of(turn)), pieces, False
    while item < len(items):
        first_row, end_row, first_run, end_run = blocks[items[item, 4]]
        n_lanes = items[item, 3] * (end_row - first_row)
        head = items[item, 0] * (out.shape[0] // queries.shape[0]) + items[item, 2]
        changing = change_of_head(_with_gathering(Change(*change), (must_gather,)), of_heads, slopes, head)
        result_flags, n_keys = _attend_item(
            queries, shifts_at, chunks, query_factor, factor, scale, items[item],
            (first_row, end_row, first_run, end_run), runs, flags, changing, tokens_at + first_row * tokens.itemsize,
            room, most_keys, out, lse, rest, begins, ends, summing,
            item_pieces if n_lanes >= LEAST_SPLIT_LANES else 0,
        )  # fmt: skip
        n_scores += n_lanes * n_keys
        # hidden keys may be NaN, as in the unused slots of a cache
        may_gather = not (must_gather or are_finite(result_flags)) and can_list(changing, of_keys, end_row - first_row)
        is_valid = are_valid(result_flags, item_pieces > 0 and n_lanes >= LEAST_SPLIT_LANES)
        if not is_valid and (item_pieces > 0 or may_gather) and begins and ends:
            item_pieces, must_gather = 0, may_gather
            continue
        is_left[item] = not is_valid
        if n_scores >= most_scores:
            break
        item, item_pieces, must_gather = next_item(address_of(turn)), pieces, False
    if pieces > 0:
        end()
