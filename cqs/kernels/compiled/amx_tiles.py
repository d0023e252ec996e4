"""Attention of a block of queries to some keys by AMX, whose products alternate with vector operations on scores.

AMX has an execution unit of its own, which works while others process vectors. But the processor looks only some
hundred instructions ahead, so both kinds of instructions must be close to each other. While the scores of a tile become
weights, two vectors at a time, the next keys are multiplied by the queries, and the previous weights by their values.
"""

from typing import NamedTuple

import numpy as np
from numba.extending import register_jitable

from cqs.schedule.block_sizes import PANEL, TILE_KEYS

from .amx import multiply_pieces
from .decorators import inlined
from .joined import mask_tile, seen_tiles
from .number import ITEM
from .panels import Panel, n_panels_of, panel_of
from .pieces import STEP, TILE_BYTES, in_steps
from .reading import ROW
from .tiles import compared, raise_tops, rescale
from .vectors import LANES, VECTOR_BYTES, load, spread, store
from .weighing import WORK_BYTES, begin_weighing, weigh_rest

__all__ = ["add_keys_by_amx", "amx_room"]

_NOTHING = np.float32(-np.inf)
_TILE_ROOM = TILE_KEYS * PANEL * ITEM


@register_jitable
def amx_room(width):
    """Return the size of the buffer that `add_keys_by_amx` needs, in numbers, for values of a given width."""
    return 5 * TILE_KEYS * PANEL + PANEL * (width + 2) + WORK_BYTES // ITEM


@inlined
def _score(panel, joined, here, n, tile, work):
    """Write the scores of n keys, from number `here` on."""
    steps = in_steps(panel.depth)
    k_tile = steps * TILE_BYTES
    multiply_pieces(
        joined.k + here // LANES * k_tile, k_tile, joined.k_piece,
        panel.queries, 4 * k_tile, tile, 2 * in_steps(n), -(-panel.n_lanes // LANES), steps,
        panel.pieces, panel.pieces, work,
    )  # fmt: skip


@inlined
def _sum_values(panel, joined, here, n, weights, products, work):
    """Write the weighted sums of n values, from number `here` on."""
    steps, n_tiles, v = in_steps(n), panel.width // LANES, joined.v + here // STEP * TILE_BYTES
    multiply_pieces(
        v, joined.v_piece // n_tiles, joined.v_piece, weights, 4 * steps * TILE_BYTES, products,
        n_tiles, -(-panel.n_lanes // LANES), steps, panel.pieces, 3, work,
    )  # fmt: skip


@register_jitable
def _add(panel, products):
    for e in range(panel.width):
        for place in range(e * ROW, e * ROW + panel.n_lanes * ITEM, VECTOR_BYTES):
            store(load(panel.sums + place) + load(products + place), panel.sums + place)


class _Tile(NamedTuple):
    """A tile of scores of one panel."""

    n: int  # index of the panel
    panel: Panel
    left: int  # bit mask of later tiles that the panel sees
    here: int  # number of the first key
    n_keys: int  # 0 if there is no such tile


@register_jitable
def _next_tile(block, n, here, left, joined, change, between, words):
    """Return the tile of a block after the one at `here` in panel n. `left` marks the tiles left in that panel."""
    while left == 0 and n + 1 < n_panels_of(block):
        n, here = n + 1, -TILE_KEYS
        left = seen_tiles(panel_of(block, n), joined, change, between, words)
    if left == 0:
        return _Tile(n, panel_of(block, n), left, here, 0)
    here += TILE_KEYS
    while left & 1 == 0:
        here, left = here + TILE_KEYS, left >> 1
    return _Tile(n, panel_of(block, n), left >> 1, here, min(TILE_KEYS, joined.n - here))


@register_jitable
def _raise_tops(tile, scores, factor, totals, factors, shifts, parts):
    """Prepare adding the weights of a tile. Return the vectors of lanes whose maxima were raised, as `weigh` does."""
    grew, panel = 0, tile.panel
    for i in range(-(-panel.n_lanes // LANES)):
        place = i * VECTOR_BYTES
        if raise_tops(scores + place, tile.n_keys, factor, panel.tops + place, totals + place, factors + place):
            grew |= 1 << i
        store(compared(load(panel.tops + place)), shifts + place)
        store(spread(np.float32(0)), parts + place)
        for row in range(tile.n_keys, in_steps(tile.n_keys) * STEP):
            store(spread(_NOTHING), scores + row * ROW + place)
    return grew


@inlined
def add_keys_by_amx(block, joined, change, room, between, noted, words, factor, is_kept):
    """Add joined keys to the sums of all panels of a block and by AMX. `amx_room` gives the size of `room`."""
    factors = between + 2 * ROW
    scores, later, weights, weights_before = room, room + _TILE_ROOM, room + 2 * _TILE_ROOM, room + 7 * _TILE_ROOM // 2
    parts = room + 5 * _TILE_ROOM
    shifts, work = parts + ROW, parts + 2 * ROW
    products = work + WORK_BYTES
    begin_weighing(work, 0, 0, 0, 0, 0, 0, factor)
    tile = _next_tile(block, np.int64(-1), np.int64(0), np.int64(0), joined, change, between, words)
    before, is_one_before = tile, False
    if tile.n_keys > 0:
        _score(tile.panel, joined, tile.here, tile.n_keys, scores, work)
    while tile.n_keys > 0:
        panel, n_keys = tile.panel, tile.n_keys
        totals = panel.sums + panel.width * ROW
        mask_tile(panel, joined, change, scores, tile.here, n_keys, between, noted, words)
        grew = _raise_tops(tile, scores, factor, totals, factors, shifts, parts)
        begin_weighing(work, scores, n_keys, -(-panel.n_lanes // LANES), weights, shifts, parts, factor)
        following = _next_tile(block, tile.n, tile.here, tile.left, joined, change, between, words)
        if following.n_keys > 0:
            _score(following.panel, joined, following.here, following.n_keys, later, work)
        if is_one_before:
            _sum_values(before.panel, joined, before.here, before.n_keys, weights_before, products, work)
            _add(before.panel, products)
        weigh_rest(work)
        for place in range(0, panel.n_lanes * ITEM, VECTOR_BYTES):
            store(load(totals + place) + load(parts + place), totals + place)
        if grew != 0:
            rescale(panel, factors, grew, is_kept)
        before, is_one_before, tile = tile, True, following
        scores, later = later, scores
        weights, weights_before = weights_before, weights
    if is_one_before:
        _sum_values(before.panel, joined, before.here, before.n_keys, weights_before, products, work)
        _add(before.panel, products)
