"""Gradients of many short heads with masks and biases of their own, in few calls of the compiled loops.

Tables are made for some masks at a time, and threads share the heads that have these masks. Heads that add to the same
keys, or to the same part of a bias, are computed by one thread and in order. So the gradients are bitwise identical for
any number of threads.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import prod

import numpy as np

from cqs.backend.threads import compute_threads
from cqs.backend.workspace import Workspace
from cqs.backward.items import BIAS, BLOCKS, items_of
from cqs.backward.kernel import QueryRows
from cqs.backward.numba import Call, is_supported
from cqs.backward.units import ENOUGH_HEADS, MOST_SUMMED, Part
from cqs.caching import lazy_property
from cqs.kernels import KeyChunk, Region
from cqs.kernels.numba.heads import Index, Variation
from cqs.kernels.numba.kernel import MOST_WORK
from cqs.kernels.numba.scores import offsets_of
from cqs.kernels.numba.seen import BlockTables
from cqs.kernels.numba.tables import Tables
from cqs.schedule.block_sizes import MOST_HEAD_SUMS, MOST_ITEMS
from cqs.schedule.task import even_cuts
from cqs.types import Array, Integers

__all__ = ["differentiate_together"]

_MOST_SHORT_PAIRS = 1 << 20  # of a short head; a longer one takes many times as long as the Python code of a call
_MOST_SPARSE_PAIRS = 1 << 24  # the same under a block-sparse mask of its own, which shows few of them


def differentiate_together(
    rows: QueryRows,
    chunks: Sequence[KeyChunk],
    gradients: Sequence[KeyChunk],
    *,
    scale: float,
    region: Region,
    entries: tuple[Index, ...],
    threads: int,
    block_bytes: int,
    bias_sums: Array | None,
) -> Array | None:
    """Compute what `cqs.backward.per_head.differentiate_per_head` computes, given the first head of each batch entry.

    Long heads share a call, too, if they have the same tables. Returns None, and changes nothing, if there is no gain
    over one call for each entry or head, or if the compiled loops do not support the call.
    """
    if not entries or not is_supported(rows, scale, region.at(entries[0])):
        return None
    may_join = bias_sums is None and not region.has_head_scores
    variation = Variation(region, entries, rows.q.shape[:-2], rows.q.shape[-3] // chunks[0].k.shape[-3], may_join)
    call = Call(rows, chunks, gradients, scale, variation, block_bytes, bias_sums)
    if (heads := _ShortHeads(call)).are_short:
        return heads.computed(threads)
    return None if variation.masks or bias_sums is not None else call.computed(threads)


@dataclass(frozen=True, eq=False)
class _ShortHeads:
    """A call in which all blocks of a head are in one table. Its `bias_sums` are those of all heads."""

    call: Call

    @property
    def are_short(self) -> bool:
        """Whether the heads are short, and a table serves enough of them for several threads."""
        call, shape = self.call, self.call.shape
        is_sparse = call.variation.masks and call.variation.tabled.mask.query_step
        if not 0 < shape.n_queries * shape.n_keys <= (_MOST_SPARSE_PAIRS if is_sparse else _MOST_SHORT_PAIRS):
            return False
        if len(call.heads) < ENOUGH_HEADS and call.sharing.threads > 1 and len(call.blocks) > 1:  # better in turns
            return False
        if call.bias_sums is not None and prod(call.bias_sums.shape[-2:]) > MOST_HEAD_SUMS:
            return False
        if shape.n_queries * call.heads[..., 3].max() > MOST_SUMMED:
            return False
        masks = call.variation.masks
        if not masks:
            return self._common_table is not None
        n_kv_heads = self._masks_together * len(call.heads) / len(masks)
        return n_kv_heads >= min(ENOUGH_HEADS, len(call.heads))

    @lazy_property
    def _common_table(self) -> Tables | None:
        """The table of all heads if they have the same mask; None if that needs several."""
        tables = self.call.tables.of(self.call.blocks)
        first = next(tables)
        return first if isinstance(first, Tables) and len(first.blocks) == len(self.call.blocks) else None

    @lazy_property
    def _tables(self) -> BlockTables:
        """Limits of a table of several masks. All threads share it, so it may be larger than those of single heads."""
        return replace(self.call.tables, most_bytes=self.call.block_bytes // 4)

    @lazy_property
    def _masks_together(self) -> int:
        """Number of masks that share a table."""
        call, n_blocks = self.call, len(self.call.blocks)
        return min(call.variation.masks_together(self._tables, call.blocks), MOST_ITEMS // n_blocks)

    def computed(self, threads: int) -> Array:
        """Compute the result."""
        n_threads, sums = self.call.shape.worth(threads), self.call.bias_sums
        self.call.prepare()
        with compute_threads() as pool:
            for items, table in self._rounds():
                if sums is not None:
                    assert sums.flags.c_contiguous, "the loops add the sums of a head as one row"
                    items[:, BIAS] = sums.ctypes.data + offsets_of(sums, sums.ndim - 2, self._heads(items))
                pool.share(self._units(items, n_threads), partial(self._run, table), n_threads)
        return self.call.dq

    def _rounds(self) -> Iterator[tuple[Integers, Tables]]:
        """Yield each table with items that it describes."""
        call, masks, n_blocks = self.call, self.call.variation.masks, len(self.call.blocks)
        if not masks:
            assert self._common_table is not None
            all_heads = call.heads.reshape(-1, 4)
            for cut in even_cuts(len(all_heads), MOST_ITEMS):
                yield items_of(all_heads[cut.start : cut.stop], n_blocks), self._common_table
            return
        heads = call.heads.reshape(len(masks), -1, 4)
        most = max(min(self._masks_together, MOST_ITEMS // heads.shape[1]), 1)
        for some, table in call.variation.tables(most, self._tables, call.blocks):
            items = items_of(heads[some].reshape(-1, 4), n_blocks)
            items[:, BLOCKS] += np.arange(len(heads[some])).repeat(heads.shape[1])[:, None] * n_blocks
            yield items, table

    def _heads(self, items: Integers) -> Integers:
        """Return the index of each item's first head into the `(*B, H)` of the call."""
        *batch, n_heads = self.call.dq.shape[:-2]
        return np.column_stack(np.unravel_index(items[:, 0] * n_heads + items[:, 2], (*batch, n_heads)))

    def _units(self, items: Integers, n_threads: int) -> list[Integers]:
        """Divide items among threads, so that no two add to the same numbers. The result does not depend on how."""
        kv_heads, sums = self._heads(items), self.call.bias_sums
        kv_heads[:, -1] = items[:, 1]
        if sums is not None:
            kv_heads *= np.array(sums.shape[:-2]) > 1
        targets, of_items = np.unique(np.ravel_multi_index(kv_heads.T, self.call.dq.shape[:-2]), return_inverse=True)
        n_units = min(self.call.n_units(n_threads) if n_threads > 1 else 1, len(targets))
        units = of_items * n_units // len(targets)
        return [items[units == n] for n in range(n_units)]

    def _run(self, table: Tables, items: Integers, work: Workspace) -> None:
        """Compute items in the buffers of one thread. Those that array code has to compute come last."""
        call, totals = self.call, self.call.bias_sums
        sums = None if totals is None else work.buffer("bias", totals.shape[-2:], totals.dtype)
        cuts = even_cuts(len(items), max(MOST_WORK // call.work_of_a_key_head, 1))
        parts = (items[cut.start : cut.stop] for cut in cuts)
        is_fit = np.concatenate([call.loop(part, table, work, sums, is_buffer=True) for part in parts])
        for item, head in zip(items[~is_fit], self._heads(items[~is_fit]), strict=True):
            if sums is not None:
                sums.fill(0)
            call.differentiate_carefully(Part(item[None, :4], call.blocks), item[:4].tolist(), work, sums)
            if totals is not None:
                totals[tuple(head * (np.array(totals.shape[:-2]) > 1))] += sums
