"""How a call of the compiled kernel is cut: blocks of rows, heads that are computed together, and their tables.

The cut depends only on the shapes and on what the mask hides, so results are bitwise the same on any number of threads.
Calls of the same shape under a simple mask share one cached cut, such as those of a model's layers, or of a task that
runs again.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from math import prod

from cqs.caching import lazy_property
from cqs.kernels.blocks import row_blocks, shape_of_call
from cqs.kernels.numba.heads import Index, Variation
from cqs.kernels.numba.heights import least_rows, most_rows
from cqs.kernels.numba.layers import layered_cases
from cqs.kernels.numba.rounds import Alone, Round, round_of_masks, rounds_of
from cqs.kernels.numba.seen import MOST_KEYS, BlockTables
from cqs.kernels.numba.tables import heads_together
from cqs.kernels.region import Region
from cqs.masks import And, Causal, KeyLengths, Mask, NoMask, Not, SlidingWindow
from cqs.schedule.block_sizes import LEAST_SPLIT_LANES, MOST_ITEMS, PANEL, TILE_KEYS, NumbaBlock, numba_block
from cqs.schedule.call_shape import CallShape
from cqs.types import Integers

__all__ = ["MOST_KEPT_BYTES", "CallCut", "cut_of", "last_cut_of", "worth_remembering"]

_WEIGHING = 50  # cost of turning a product into a weight, in multiplications
_TABLES_A_THREAD = 8  # approximate number of tables per thread, for masks that are evaluated pair by pair
_MANY_HEADS = 3  # sets of heads that are computed together, from which it pays to share their tables
_BLOCKS_OF_A_WINDOW = 4  # of rows, if an array or a function hides more within the window
_SMALL_ROWS = 16  # rows of strips that may share a block: at most a full vector
_SMALL_SPLIT_ROWS = 160  # the same with AMX, where each block has to split its keys again
_SIMPLE = (NoMask, Causal, SlidingWindow, KeyLengths)  # masks that need little analysis
_MOST_ENTRIES = 256  # batch entries with masks of their own, of a call whose cut is cached
_MOST_ROWS = 4096  # queries of a call whose cut is cached
MOST_KEPT_BYTES = 32 << 10  # of the rounds that a cut keeps


@dataclass(frozen=True, eq=False)
class CallCut:
    """How one call is cut.

    Parameters
    ----------
    shape : CallShape
        Sizes of the call.
    variation : Variation
        Rows and columns of the call, and the mask and scores of each head.
    sizes : tuple of int
        Number of keys in each chunk.
    block_bytes : int
        Approximate size of a block; see `cqs.kernels.Attend`.
    pieces : int
        Number of 16-bit pieces that AMX needs for each number; 0 without AMX.
    most_work : int
        Multiplications that a thread does between two checks for cancellation.
    """

    shape: CallShape
    variation: Variation
    sizes: tuple[int, ...]
    block_bytes: int
    pieces: int
    most_work: int

    @lazy_property
    def block(self) -> NumbaBlock:
        """Sizes of the blocks."""
        mask = self.variation.tabled.mask
        shape = replace(self.shape, is_evaluated=not mask.has_edges, query_step=mask.query_step, n_edges=mask.n_edges)
        return numba_block(shape, self.block_bytes)

    @property
    def is_split(self) -> bool:
        """Whether AMX is used."""
        return self.pieces > 0 and self.block.lanes >= LEAST_SPLIT_LANES

    @property
    def keys_at_a_time(self) -> int:
        """Number of keys that are read together. For AMX they fill whole tiles, which are then those of any block."""
        keys = self.block.keys
        return keys - keys % TILE_KEYS if self.is_split and TILE_KEYS < keys < self.shape.n_keys else keys

    @lazy_property
    def blocks(self) -> list[range]:
        """The blocks that the rows are cut into."""
        region = self.variation.common
        # a block of several strips has no layers, and would ask the mask about one rectangle after the other
        has_layers = region.mask.most_spans > 1 and layered_cases(region) is not None
        small = _SMALL_SPLIT_ROWS if self.is_split and not has_layers else _SMALL_ROWS
        most = self.variation.most_rows(self.block.rows)
        masked = most_rows(region, most, self.block.table_bytes)
        mask, n_kv_heads = self.variation.tabled.mask, self.shape.batch * self.shape.kv_heads
        if not mask.has_edges and mask.is_shared and n_kv_heads >= _MANY_HEADS:  # a block computes all that it reaches
            masked = int(min(masked, max(mask.most_seen / _BLOCKS_OF_A_WINDOW, PANEL)))
        return row_blocks(region, most, masked, small, least_rows(region), is_compiled=True)

    @lazy_property
    def heads(self) -> Integers:
        """Heads that are computed together, with their queries side by side, `(n, 4)`; see `heads_together`."""
        n_rows, variation = max(map(len, self.blocks)), self.variation
        # with biases of their own, only few rows gain: they read their keys once
        may_share = not variation.region.has_head_scores or n_rows <= _SMALL_ROWS
        most = min(self.block.lanes // n_rows, variation.n_alike) if may_share else 1
        return heads_together(self.shape, most).reshape(-1, 4)

    @lazy_property
    def most_scores(self) -> int:
        """Number of scores that a thread computes between two checks for cancellation."""
        return max(self.most_work // (self.shape.width + self.shape.value_width + _WEIGHING), 1)

    @lazy_property
    def tables(self) -> BlockTables:
        """Tables of the keys that the blocks see."""
        most_keys = min(self.variation.most_keys(self.most_scores, self.block.lanes), MOST_KEYS)
        return BlockTables(self.variation.tabled, self.sizes, most_keys, self.block.table_bytes)

    def rounds(self, n_threads: int) -> Iterator[Round | Alone]:
        """Yield everything that has to be computed.

        The result does not depend on how it is divided into rounds.
        """
        return (round_.again() for round_ in self._kept[0]) if self._kept else self._keeping(self._made(n_threads))

    def few_rounds(self, n_threads: int) -> list[Round] | None:
        """Return all rounds, to be taken `again`; None if they are too large to keep, or a block is `Alone`."""
        rounds, n_bytes = [], 0
        for round_ in self.rounds(n_threads):
            n_bytes += round_.n_bytes
            if isinstance(round_, Alone) or n_bytes > MOST_KEPT_BYTES:
                return None
            rounds.append(round_)
        return rounds

    def rounds_in_steps(self) -> Iterator[Round]:
        """Yield rounds for loops that keep no sums between the tables of a block, so that no block is `Alone`."""
        if self.variation.masks:
            yield from self._made_of_masks()
            return
        for table in (table for blocks in self._together(1) for table in self.tables.of(blocks)):
            for step in self.tables.steps(table) if isinstance(table, range) else [table]:
                yield from rounds_of(self.heads, step)

    @lazy_property
    def _kept(self) -> list[list[Round | Alone]]:
        """Holds the list of all rounds once they have been made, if they are small; empty until then."""
        return []

    def _keeping(self, rounds: Iterator[Round | Alone]) -> Iterator[Round | Alone]:
        """Yield the rounds, and keep them if they are small."""
        kept_rounds: list[Round | Alone] = []
        n_bytes = 0
        for round_ in rounds:
            n_bytes += round_.n_bytes
            if n_bytes <= MOST_KEPT_BYTES:
                kept_rounds.append(round_)
            else:
                kept_rounds.clear()
            yield round_
        if n_bytes <= MOST_KEPT_BYTES:
            self._kept.append(kept_rounds)

    @property
    def can_share(self) -> bool:
        """Whether one call can compute all heads. If they have masks of their own, their tables must be small.

        Otherwise, the heads are so large that one call for each mask takes little longer.
        """
        return not self.variation.masks or self._masks_together > 0

    @lazy_property
    def _masks_together(self) -> int:
        """Number of masks that share a table."""
        by_items = MOST_ITEMS * len(self.variation.masks) // (len(self.heads) * len(self.blocks))
        return min(self.variation.masks_together(self.tables, self.blocks), by_items)

    def _made_of_masks(self) -> Iterator[Round]:
        """Yield rounds in which each batch entry, or each head, has its own mask."""
        heads = self.heads.reshape(len(self.variation.masks), -1, 4)
        for masks, table in self.variation.tables(self._masks_together, self.tables, self.blocks):
            yield round_of_masks(heads[masks], table)

    def _made(self, n_threads: int) -> Iterator[Round | Alone]:
        if self.variation.masks:
            yield from self._made_of_masks()
            return
        for blocks in self._together(n_threads):
            yield from self._of_blocks(blocks)

    def _of_blocks(self, blocks: Sequence[range], share: float = 1.0) -> Iterator[Round | Alone]:
        """Yield the rounds of some blocks, each of which is this share of one of `blocks`."""
        for table in self.tables.of(blocks):
            if not isinstance(table, range):
                yield from rounds_of(self.heads, table, share)
            elif len(table) > PANEL and len(self.heads) >= _MANY_HEADS and self.tables.takes_all_keys:
                # each head would make all tables again; those of fewer rows may be small enough to be shared
                self.tables.forget(table)
                panels = [table[n : n + PANEL] for n in range(0, len(table), PANEL)]
                yield from self._of_blocks(panels, 1 / len(panels))
            else:
                yield from (Alone(self.heads[n : n + 1], table, share) for n in range(len(self.heads)))

    def _together(self, n_threads: int) -> list[list[range]]:
        """Return the blocks of each table; fewer if the mask is slow, so that other threads can start early."""
        most = max(MOST_ITEMS // max(len(self.heads), len(self.sizes)), 1)
        if not self.variation.tabled.mask.has_edges:
            most = min(most, max(len(self.blocks) // (_TABLES_A_THREAD * n_threads), 1))
        by_table = [self.blocks[n : n + most] for n in range(0, len(self.blocks), most)]
        if not self.variation.tabled.is_masked:
            return by_table
        # start with the later queries, which usually see more: at the end, threads wait for the last block
        return [group for blocks in by_table for group in self.tables.in_groups(blocks)][::-1]


def cut_of(
    region: Region,
    q_shape: tuple[int, ...],
    kv_shape: tuple[int, ...],
    sizes: tuple[int, ...],
    itemsize: int,
    block_bytes: int,
    pieces: int,
    most_work: int,
    entries: tuple[Index, ...] = (),
) -> CallCut:
    """Return the `CallCut` of queries `(*B, H, T, D)` and chunks whose values are `(*B, G, s, E)`, for any s."""
    shape = shape_of_call(q_shape, kv_shape, sizes, itemsize, region)
    variation = Variation(region, entries, q_shape[:-2], shape.shared)
    return CallCut(shape, variation, sizes, block_bytes, 0 if pieces and variation.is_sparse else pieces, most_work)


last_cut_of = lru_cache(maxsize=64)(cut_of)  # cached, for calls that are `worth_remembering`


def worth_remembering(region: Region, n_queries: int) -> bool:
    """Whether the cut of a call, and what is cached in it, is small."""
    is_small = n_queries <= _MOST_ROWS and prod(region.mask.lead) <= _MOST_ENTRIES
    return (region.scores is None or region.scores.is_only_cap) and is_small and _is_simple(region.mask)


def _is_simple(mask: Mask) -> bool:
    """Whether a mask, or each part of an intersection, is described by a few numbers for each batch entry."""
    if isinstance(mask, And):
        return _is_simple(mask.left) and _is_simple(mask.right)
    return type(mask.mask if isinstance(mask, Not) else mask) in _SIMPLE
