"""How the gemm kernel cuts a call into blocks, and the memory that it allocates for them. Integers only."""

import itertools
from collections.abc import Iterator
from math import isqrt, prod
from typing import NamedTuple

import numpy as np

from cqs.schedule.call_shape import CallShape
from cqs.schedule.stacks import Stack, stacks_with_first
from cqs.schedule.task import even_cuts, largest_cut

__all__ = ["SCORE_COPIES", "GemmBlock", "Heads", "buffer_sizes", "gemm_block", "gemm_bytes", "head_groups", "row_pitch"]

_LEAST_AREA = 1 << 17  # scores per head that keep a GPU busy; smaller blocks have fewer heads instead
_ROWS_IN_ALL = 1 << 14  # rows over all heads: about one 128 x 128 result tile per multiprocessor of an H200
_LEAST_ROWS, _LEAST_COLUMNS, _MOST_COLUMNS = 256, 1024, 8192
_LEAST_ROWS_IN_ALL = 2048  # under a rule; with fewer, Python takes longer than the hidden pairs would
_PITCH = 32  # scores; rows start at multiples of 128 bytes
SCORE_COPIES = 6  # temporary blocks for changing scores: softcap, distances, a `score_mod`
_ALLOCATIONS, _GRANULE = 16, 512  # arrays that a call allocates, and bytes that CuPy's pool rounds each up to


class GemmBlock(NamedTuple):
    """Sizes of a block: batch entries, key heads, query heads that share each, rows and columns."""

    batch: int
    kv_heads: int
    shared: int
    rows: int
    columns: int

    @property
    def n_heads(self) -> int:
        """Number of query heads in all its batch entries."""
        return self.batch * self.kv_heads * self.shared


class Heads(NamedTuple):
    """Consecutive query heads: either some of one batch entry, or all of several."""

    batch: Stack
    kv_heads: slice
    shared: slice
    first: int  # index of the first of these heads, counted over the whole batch

    @property
    def of_queries(self) -> tuple[object, ...]:
        """Index into arrays of shape `(*B, G, H/G, rows, width)`."""
        return (*self.batch, ..., self.kv_heads, self.shared, slice(None), slice(None))

    @property
    def of_keys(self) -> tuple[object, ...]:
        """Index into arrays of shape `(*B, G, columns, width)`."""
        return (*self.batch, ..., self.kv_heads, slice(None), slice(None))


def gemm_block(call: CallShape, block_bytes: int) -> GemmBlock:
    """Return the largest blocks that a call is cut into.

    Keys and values of a block each take at most as much memory as its scores. About half of a block on an edge of the
    mask is wasted, so masked calls use fewer rows. Batch entries share a block if all its arrays fit in `block_bytes`.
    """
    heads, area = _heads(call, block_bytes)
    rows = _most_rows(call, block_bytes)
    if call.is_masked:
        of_few_heads = 0 if call.is_evaluated else _LEAST_ROWS_IN_ALL // call.n_heads
        rows = min(rows, max(call.n_queries // 16, _LEAST_ROWS, of_few_heads))
    columns = min(area // rows, _most_columns(call, block_bytes))
    columns = max(columns // _PITCH * _PITCH, min(columns, _PITCH), 1)
    columns = min(columns, call.n_keys)
    entries = min(block_bytes // _bytes_of_entry(call, rows, columns), call.batch)
    if entries > 1:
        return GemmBlock(entries, call.kv_heads, call.shared, rows, columns)
    return GemmBlock(1, *heads, rows, columns)


def _bytes_of_entry(call: CallShape, rows: int, columns: int) -> int:
    """Return the bytes of the scores, queries, sums, keys and values that all heads of an entry have in a block."""
    sizes = buffer_sizes(call, GemmBlock(1, call.kv_heads, call.shared, rows, columns))
    return sum(sizes[name] for name in ("scores", "q", "hold", "k", "v")) * call.itemsize


def _heads(call: CallShape, block_bytes: int) -> tuple[tuple[int, int], int]:
    """Return the key heads and query heads per key head of a block of one batch entry, and its scores per head."""
    area, most_heads = max(block_bytes // call.itemsize, 1), max(block_bytes // call.itemsize // _LEAST_AREA, 1)
    heads = largest_cut(call.kv_heads, max(most_heads // call.shared, 1)), largest_cut(call.shared, most_heads)
    return heads, max(area // prod(heads), 1)


def _most_rows(call: CallShape, block_bytes: int) -> int:
    """Return the rows of a block if nothing is masked. A call with fewer queries never has more."""
    heads, area = _heads(call, block_bytes)
    rows = min(max(_ROWS_IN_ALL // prod(heads), _LEAST_ROWS), max(area // _LEAST_COLUMNS, isqrt(area)))
    return min(rows, call.n_queries)


def _most_columns(call: CallShape, block_bytes: int) -> int:
    """Return the most columns of a block, for any number of rows."""
    (kv_heads, _), _ = _heads(call, block_bytes)
    by_keys = block_bytes // (kv_heads * call.widest_bytes)
    return min(_MOST_COLUMNS, max(by_keys, _PITCH))


def head_groups(batch: tuple[int, ...], kv_heads: int, shared: int, block: GemmBlock) -> Iterator[Heads]:
    """Divide the heads of a call `(*batch, kv_heads, shared)` into groups of the size of a block, in memory order."""
    cuts = even_cuts(kv_heads, block.kv_heads), even_cuts(shared, block.shared)
    for (b, entry), g, r in itertools.product(stacks_with_first(batch, block.batch), *cuts):
        n = int(np.ravel_multi_index(entry, batch)) if batch else 0
        first = (n * kv_heads + g.start) * shared + r.start
        yield Heads(b, slice(g.start, g.stop), slice(r.start, r.stop), first)


def row_pitch(columns: int) -> int:
    """Return the distance between the rows of a block, in scores."""
    return -(-columns // _PITCH) * _PITCH


def buffer_sizes(call: CallShape, block: GemmBlock) -> dict[str, int]:
    """Return the number of elements of each array that a call may allocate once and reuse for all blocks."""
    kv_heads = block.batch * block.kv_heads
    return {
        "scores": block.n_heads * block.rows * row_pitch(block.columns),
        "q": block.n_heads * block.rows * call.width,
        "k": kv_heads * block.columns * call.width,
        "v": kv_heads * block.columns * call.value_width,
        "hold": block.n_heads * block.rows * call.value_width,
        "top": call.n_heads * block.rows,
        "total": call.n_heads * block.rows,
    }


def gemm_bytes(call: CallShape, block_bytes: int, changes_scores: bool = False) -> int:
    """Return an upper bound of the device memory that the gemm kernel allocates in any call of at most these sizes.

    The result of the call is not counted. Input arrays must not need a copy: their rows must be contiguous, and no axis
    may have a negative stride. For blocks of h query heads and g key heads, with at most t rows and c columns, the
    bound is

        a (n + 2 H t)                      scores, maxima and sums
        + a (h t D + g c (D + E))          if keys are gathered or cast; keys also if masked
        + a h t E + 2 (9 t + n / 8 h)      if masked or bundled: sums before a product; two masks
        + 6 a n                            if scores are changed

    plus 8 KiB for rounding up. Here a is the item size of the accumulator, n is the larger of block_bytes / a and
    32 h t, and H counts all heads of the call. If batch entries share a block, its arrays take `block_bytes` in all.
    """
    if 0 in (call.n_queries, call.n_keys, call.n_heads):
        return 0
    heads, area = _heads(call, block_bytes)
    rows, columns = _most_rows(call, block_bytes), min(_most_columns(call, block_bytes), call.n_keys)
    sizes = buffer_sizes(call, GemmBlock(1, *heads, rows, columns))
    sizes["scores"] = prod(heads) * min(max(area, rows * _PITCH), rows * row_pitch(call.n_keys))
    is_cut = call.is_masked or call.is_bundled  # keys that are computed together may then not be contiguous
    names = ["scores"] + ["hold"] * is_cut + ["k", "v"] * (call.is_gathered or is_cut)
    names += ["q"] * call.is_gathered
    n_elements = sum(sizes[name] for name in names) + SCORE_COPIES * sizes["scores"] * changes_scores
    of_all = buffer_sizes(call, GemmBlock(call.batch, call.kv_heads, call.shared, rows, columns))
    together = min(block_bytes, sum(of_all[name] for name in names) * call.itemsize) if call.batch > 1 else 0
    of_block = max(n_elements * call.itemsize, together * (1 + SCORE_COPIES * changes_scores))
    masks = 2 * (9 * rows + min(area, rows * columns) // 8) * is_cut
    return of_block + (sizes["top"] + sizes["total"]) * call.itemsize + masks + _ALLOCATIONS * _GRANULE
