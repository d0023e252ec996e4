"""Sums of attention weights over bins of queries and keys, block by block, for any array-API library."""

from collections.abc import Sequence
from math import prod
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from cqs.backend.arrays import is_numpy, namespace_of, on_host, plain_arithmetic
from cqs.backend.threads import advance, compute_threads, raise_if_stopped
from cqs.backend.workspace import Workspace
from cqs.kernels import Region
from cqs.kernels.blocks import column_blocks, in_chunks, split_scale
from cqs.kernels.recomputed_weights import Blocks, unseeing
from cqs.kernels.stacked_on_gpu import regions_beside
from cqs.kernels.weighted_sum import weighted_sum
from cqs.maps.bins import block_index, distinct
from cqs.schedule import HeadBlock
from cqs.schedule.block_sizes import blockwise_block
from cqs.schedule.call_shape import SHARED_FLOPS, effort, heads_for_threads
from cqs.schedule.stacks import Stack, grouped_stacks, matrices_of, most_under_masks
from cqs.schedule.task import even_cuts
from cqs.types import Array, Integers, Namespace

__all__ = ["BINS_AT_ONCE", "MapArrays", "Sums", "map_block", "most_together", "sum_stacks"]

Sums = npt.NDArray[np.float64]

BINS_AT_ONCE = 32  # summed by one matrix product, which takes as many multiplications for each weight


class MapArrays(NamedTuple):
    """The arrays of a kernel call.

    Parameters
    ----------
    q : array, `(*, h, t, D)`
        Queries.
    lse, rest : array, `(*, h, t, 1)`
        Their log-sum-exps over all keys that they see, in the dtype of the scores; their rounding errors, or None.
    keys : sequence of array, `(*, g, s, D)`
        Runs of keys, side by side. Each of the g heads serves h / g heads of the queries.
    row_bins, column_bins : int64, `(t,)` and `(s,)`
        Row of `sums` for each query, and column for each key. They do not decrease, and skip none within a run.
    sums : float64, `(*, h, r, c)`
        Accumulator, which is changed in place.
    """

    q: Array
    lse: Array
    rest: Array | None
    keys: Sequence[Array]
    row_bins: Integers
    column_bins: Integers
    sums: Sums

    def of_heads(self, heads: Stack, kv_heads: Stack) -> MapArrays:
        """Return views of some query heads and of their key heads."""
        index, keys = (*heads, ...), [k[(*kv_heads, ...)] for k in self.keys]
        rest = None if self.rest is None else self.rest[index]
        return self._replace(q=self.q[index], lse=self.lse[index], rest=rest, keys=keys, sums=self.sums[index])


def most_together(block_bytes: int) -> int:
    """Return the most numbers in the scores, the queries or the keys of several heads that share a call."""
    return block_bytes // 8


def map_block(n_rows: int, width: int, block_bytes: int) -> tuple[int, int]:
    """Return the most rows and columns of a head in a block. With few rows, more columns share the time for Python.

    >>> map_block(4096, 64, 2**21), map_block(1, 64, 2**21)
    ((512, 1024), (512, 4096))
    """
    rows, columns = blockwise_block(block_bytes)
    return rows, max(columns, min(most_together(block_bytes) // max(n_rows, width, 1), 4 * columns))


def sum_stacks(
    arrays: MapArrays, *, scale: float, region: Region, heads: HeadBlock | None, threads: int, block_bytes: int,
    stack: int | None = None,
) -> None:  # fmt: skip
    """Add the weights of some queries and keys to the sums of their bins. O(t s D) operations for each head.

    `heads` says which heads of the problem the arrays have; None means all. Threads share them, in stacks. See
    `cqs.kernels.Attend` and `cqs.schedule.Grain` for the other arguments.
    """
    (*batch, H, T, D), G, S = arrays.q.shape, arrays.keys[0].shape[-3], region.n_columns
    regions = regions_beside(arrays.q, region, heads)
    most = stack or _most_on_cpu(prod(batch) * H, H // G, D, region, block_bytes)
    most = most_under_masks(most, region.mask, (H, T, S), block_bytes, is_on_gpu=stack is not None)

    def work(stacks: tuple[Stack, Stack], space: Workspace) -> None:
        with plain_arithmetic():  # applies to the current thread only
            _sum_stack(arrays.of_heads(*stacks), scale, regions.at(stacks[0]), block_bytes, space)

    with compute_threads() as pool:
        pool.share(list(grouped_stacks((*batch, G, H // G), most)), work, threads)


def _most_on_cpu(n_heads: int, shared: int, width: int, region: Region, block_bytes: int) -> int:
    """Return how many heads fit in a block, and leave work for other threads."""
    T, S = max(region.n_rows, 1), max(region.n_columns, 1)
    numbers, columns = most_together(block_bytes), min(map_block(T, width, block_bytes)[1], S)
    most = min(numbers // (T * max(columns, width)), max(numbers // (columns * max(width, 1)), 1) * shared)
    worth_a_thread = SHARED_FLOPS // max(effort(1, T, S, width), 1)
    return max(min(most, max(heads_for_threads(n_heads, T, shared), worth_a_thread)), 1)


def _sum_stack(stack: MapArrays, scale: float, region: Region, block_bytes: int, space: Workspace) -> None:
    """Add the weights of a stack of heads to the sums of their bins."""
    q, lse, rest, keys, row_bins, column_bins, sums = stack
    xp, dtype = namespace_of(q=q), lse.dtype
    for_q, for_scores = split_scale(scale)
    of_rows, most = unseeing(xp, lse), map_block(q.shape[-2], q.shape[-1], block_bytes)
    arrays = Blocks(xp, space)
    for block in arrays.rows(region, range(q.shape[-2]), most[0]):
        raise_if_stopped()
        window = slice(block.start, block.stop)
        scaled, block_lse = arrays.converted(q[..., window, :], dtype) * for_q, of_rows[..., window, :]
        (*batch, h, t, D), g = scaled.shape, keys[0].shape[-3]
        # other libraries may copy the keys for each matrix
        matrices = matrices_of(h // g, t, region.n_columns) if is_numpy(xp) else (1, h // g * t)
        of_key_heads = xp.reshape(scaled, (*batch, g, *matrices, D))
        for pieces in column_blocks(region, block, most[1]):
            raise_if_stopped()
            k = arrays.joined("k", keys, in_chunks(pieces, [x.shape[-2] for x in keys]), dtype)
            scores = arrays.scores(of_key_heads, k[..., None, :, :], for_scores, region)
            scores = xp.reshape(scores, (*batch, h, t, k.shape[-2]))
            region.change(xp, scores, block, pieces)
            weights, _ = arrays.weights(scores, block_lse, region, block, pieces)
            if rest is not None:
                weights *= xp.exp(-rest[..., window, :])
            columns = np.concatenate([column_bins[piece.start : piece.stop] for piece in pieces])
            _add(xp, weights, row_bins[window], columns, sums)
        advance(prod(scaled.shape[:-1]))


def _add(xp: Namespace, weights: Array, rows: Integers, columns: Integers, sums: Sums) -> None:
    """Add a block of weights to the sums of its bins. The axis that leaves less work for the other is reduced first."""
    (row_bins, heights), (column_bins, widths) = distinct(rows), distinct(columns)
    if len(row_bins) * len(columns) <= len(column_bins) * len(rows):
        weights = _summed(xp, _summed(xp, weights, heights).mT, widths).mT
    else:
        weights = _summed(xp, _summed(xp, weights.mT, widths).mT, heights)
    sums[(..., *block_index(row_bins, column_bins))] += np.asarray(on_host(weights), np.float64)


def _summed(xp: Namespace, x: Array, sizes: Integers) -> Array:
    """Sum runs of consecutive rows, which have these sizes. NaN stays in its run, as padding may have NaN."""
    if len(sizes) == x.shape[-2]:
        return x
    parts, start = [], 0
    for runs in even_cuts(len(sizes), BINS_AT_ONCE):
        members = np.repeat(np.eye(len(runs), dtype=bool), sizes[runs.start : runs.stop], axis=1)
        ones = xp.astype(xp.asarray(members, device=x.device), x.dtype)
        parts.append(weighted_sum(xp, ones, x[..., start : start + members.shape[1], :], members.copy))
        start += members.shape[1]
    return parts[0] if len(parts) == 1 else xp.concat(parts, axis=-2)
