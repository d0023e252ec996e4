"""Blocks of queries, and the panels that they consist of: addresses and sizes."""

from typing import NamedTuple

from numba import int64, types
from numba.extending import register_jitable

from cqs.schedule.block_sizes import TILE_WIDTH

from .reading import ROW, padded

__all__ = ["PANEL_TYPE", "Block", "Panel", "n_panels_of", "panel_of"]


class Block(NamedTuple):
    """Queries that see the same keys, in panels, and their buffers."""

    queries: int  # address of panels, see `micro_panels`, or of rows `(n, D)` if there are few
    depth: int  # D
    n_rows: int  # rows per head: lane = head * n_rows + row
    n_lanes: int
    n_wide: int  # lanes per panel, except the last
    sums: int  # address of the sums `(64, E')` and totals `(64,)` of recent keys, for each panel
    kept: int  # the same for earlier keys
    width: int  # E'
    tops: int  # address of the maximum scores
    tokens: int  # address of the token numbers of the block's rows
    pieces: int  # per number for AMX, where queries are stored as pieces and sums as `(E', 64)`; otherwise 0
    part: int  # see `part_of_block`


class Panel(NamedTuple):
    """Queries of a block that are computed together. The fields are like those of `Block`."""

    queries: int
    depth: int
    n_rows: int
    lane: int  # first lane of the panel
    n_lanes: int
    sums: int
    kept: int
    width: int
    tops: int
    tokens: int
    pieces: int
    part: int


PANEL_TYPE = types.NamedUniTuple(int64, len(Panel._fields), Panel)


@register_jitable
def n_panels_of(block):
    """Return the number of panels of a block."""
    return -(-block.n_lanes // block.n_wide)


@register_jitable
def panel_of(block, n):
    """Return the n-th panel of a block."""
    steps = -(-block.depth // TILE_WIDTH)
    of_queries = block.pieces * steps * TILE_WIDTH * ROW // 2 if block.pieces > 0 else padded(block.depth) * ROW
    lane, n_sums = n * block.n_wide, n * (block.width + 1) * ROW
    return Panel(
        block.queries + n * of_queries, block.depth, block.n_rows, lane, min(block.n_wide, block.n_lanes - lane),
        block.sums + n_sums, block.kept + n_sums, block.width, block.tops + n * ROW, block.tokens, block.pieces,
        block.part,
    )  # fmt: skip
