"""Keys of one or several runs, joined and split into pieces for AMX, which would often wait with few keys at a time."""

from typing import NamedTuple

import numpy as np
from numba import int64, types, void
from numba.extending import register_jitable

from cqs.schedule.block_sizes import PANEL, TILE_KEYS

from .decorators import compiled_for_amx, inlined
from .hiding import Flags, Keys, are_hidden, hidden_where, hide, seen_by_lanes, seen_where, tokens_of
from .low_bias import is_outside_limits
from .mask_array import Shown, hide_by_array, shown_by_array
from .panels import PANEL_TYPE
from .pieces import STEP, TILE_BYTES, in_steps, split_keys, split_last_values, split_values
from .reading import IN_PLACE, ROW, locate, read, readable
from .scores import CHANGE_TYPE, change_scores
from .tiles import fill
from .vectors import LANES

__all__ = ["Joined", "join_keys", "mask_tile", "seen_tiles"]

_RUN_BYTES = 6 * 8  # per row of `runs`, see `attend`
_FIRST, _N_KEYS, _KIND, _PLACE, _TOKEN = 8, 2 * 8, 3 * 8, 4 * 8, 5 * 8  # offsets of its columns, in bytes
_WHOLE, _NOTHING = np.int64(0), np.float32(-np.inf)


class Joined(NamedTuple):
    """Keys that are side by side in memory, and where their bounds and flags are."""

    k: int  # address of the pieces
    k_piece: int  # bytes between pieces
    v: int
    v_piece: int
    n: int
    runs: int  # address of the run of the first key, see `attend`
    skipped: int  # keys of that run before the first key
    bounds: int  # addresses as in `Flags`
    words: int
    hidden_keys: int
    starts: int


_JOINED_TYPE = types.NamedUniTuple(int64, len(Joined._fields), Joined)


@inlined
def join_keys(chunks, batch, head, runs, p, key, end, most_keys, block, room, flags):
    """Split the next keys into pieces, from number `key` of run `p` on.

    Return the keys, the run and key to continue with, and whether some numbers are too small for AMX. There are at most
    `most_keys` keys; this also determines the distance between pieces. `room` holds the buffers of `attend`.
    """
    first, skipped, n, is_small = p, key, 0, False
    pieces, width, steps = block.pieces, in_steps(block.depth) * STEP, in_steps(most_keys)
    k_piece, v_piece = 2 * steps * width // STEP * TILE_BYTES, block.width // LANES * steps * TILE_BYTES
    while p < end and n < most_keys:
        chunk, start, n_here = runs[p, 0], runs[p, 1] + key, min(most_keys - n, runs[p, 2] - key)
        keys, values = locate(chunks, batch, chunk, head, start, n_here)
        k, k_row, _ = readable(keys, room.keys, width, IN_PLACE)
        v, v_row, _ = readable(values, room.values, block.width, IN_PLACE)
        is_small |= split_keys(k, k_row, n_here, n, width, pieces, k_piece, room.k_pieces)
        is_small |= split_values(v, v_row, n_here, n, block.width, pieces, v_piece, room.v_pieces, room.rows, room.tile)
        n, key = n + n_here, key + n_here
        if key == runs[p, 2]:
            p, key = p + 1, 0
    is_small |= split_last_values(n, block.width, pieces, v_piece, room.v_pieces, room.rows, room.tile)
    first_run = np.int64(runs.ctypes.data) + first * _RUN_BYTES
    joined = Joined(
        room.k_pieces, k_piece, room.v_pieces, v_piece, n, first_run, skipped, flags.bounds, flags.words,
        flags.hidden_keys, flags.starts,
    )  # fmt: skip
    return joined, p, key, is_small


@register_jitable
def _keys_of(joined, run, first, n):
    """Return n keys of a run, from number `first` on, without the addresses of keys and values."""
    kind, place = read(run + _KIND, _WHOLE), read(run + _PLACE, _WHOLE)
    flags = Flags(joined.bounds, joined.words, joined.hidden_keys, joined.starts)
    seen, hidden = seen_where(kind, place, flags), hidden_where(read(run, _WHOLE), read(run + _FIRST, _WHOLE), flags)
    return Keys(0, 0, 0, 0, 0, 0, first, n, kind, seen, read(run + _TOKEN, _WHOLE), hidden, 0)


@compiled_for_amx(int64(PANEL_TYPE, _JOINED_TYPE, CHANGE_TYPE, int64, int64))
def seen_tiles(panel, joined, change, between, words):
    """Return which tiles of keys are seen by any lane of a panel, as a bit mask."""
    tiles, run, start = np.int64(0), joined.runs, -joined.skipped  # position of the run's first key
    while start < joined.n:
        n_keys = read(run + _N_KEYS, _WHOLE)
        first, end = max(-start, 0), min(n_keys, joined.n - start)
        keys = _keys_of(joined, run, first, end - first)
        seen = seen_by_lanes(keys, panel.n_rows, panel.lane, panel.n_lanes, between)
        first, end = start + max(seen[0], first), start + min(seen[3], end)
        for tile in range(first // TILE_KEYS, -(-end // TILE_KEYS) if end > first else 0):
            here, stop = max(tile * TILE_KEYS - start, 0), min((tile + 1) * TILE_KEYS - start, keys.first + keys.n)
            if is_outside_limits(change, panel, keys.token + here, stop - here):  # the same keys as in `mask_tile`
                continue
            key = max(first, tile * TILE_KEYS)
            flags = keys.hidden_at + key - start if keys.hidden_at != 0 else 0
            n = min(end, (tile + 1) * TILE_KEYS) - key
            if not are_hidden(flags, n) and shown_by_array(change, panel, keys, key - start, n, words).n > 0:
                tiles |= np.int64(1) << tile
        run, start = run + _RUN_BYTES, start + n_keys
    return tiles


@compiled_for_amx(void(PANEL_TYPE, _JOINED_TYPE, CHANGE_TYPE, *[int64] * 6))
def mask_tile(panel, joined, change, scores, here, n, between, noted, words):
    """Change the scores of n keys, from number `here` on, and set hidden ones to -inf."""
    run, start, lanes = joined.runs, -joined.skipped, (panel.n_rows, panel.lane, panel.n_lanes)
    while start < here + n:
        n_keys = read(run + _N_KEYS, _WHOLE)
        first, end = max(here - start, 0), min(n_keys, here + n - start)
        if first < end:
            keys, tile = _keys_of(joined, run, first, end - first), scores + (start + first - here) * ROW
            if change.is_made:
                n_rows, lane, n_lanes = lanes
                tokens = tokens_of(keys, first)
                change_scores(change, tile, end - first, tokens, panel.tokens, n_rows, lane, n_lanes, noted)
            seen = seen_by_lanes(keys, *lanes, between)
            hide(tile, first, end - first, keys, seen, *lanes, between)
            shown = shown_by_array(change, panel, keys, first, end - first, words)
            hide_by_array(tile, Shown(0, end - first, shown.words), panel.n_lanes)
            if end - first < n and is_outside_limits(change, panel, keys.token + first, end - first):
                fill(tile, (end - first) * PANEL, _NOTHING)  # the tile is only computed for its other runs
        run, start = run + _RUN_BYTES, start + n_keys
