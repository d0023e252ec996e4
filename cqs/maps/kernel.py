"""Sums of attention weights over bins of queries and keys, block by block, for any array-API library."""

from collections.abc import Sequence
from math import prod

import numpy as np
import numpy.typing as npt

from cqs.backend.arrays import is_numpy, namespace_of, on_host
from cqs.backend.threads import advance, raise_if_stopped
from cqs.backend.workspace import Workspace
from cqs.kernels import Region
from cqs.kernels.blocks import column_blocks, in_chunks, split_scale
from cqs.kernels.recomputed_weights import Blocks, unseeing
from cqs.kernels.weighted_sum import weighted_sum
from cqs.maps.bins import block_index, distinct
from cqs.schedule.block_sizes import blockwise_block
from cqs.schedule.settings import BLOCK_BYTES
from cqs.schedule.stacks import matrices_of
from cqs.schedule.task import even_cuts
from cqs.types import Array, DType, Integers, Namespace

__all__ = ["BINS_AT_ONCE", "Sums", "map_block", "most_together", "sum_weights"]

Sums = npt.NDArray[np.float64]

BINS_AT_ONCE = 32  # summed by one matrix product, which takes as many multiplications for each weight


def most_together(block_bytes: int) -> int:
    """Return the most numbers in the scores, the queries or the keys of several heads that share a call."""
    return block_bytes // 8


def map_block(n_rows: int, width: int, block_bytes: int) -> tuple[int, int]:
    """Return the most rows and columns of a head in a block. With few rows, more columns share the time for Python.

    >>> map_block(4096, 64, BLOCK_BYTES), map_block(1, 64, BLOCK_BYTES)
    ((512, 1024), (512, 4096))
    """
    rows, columns = blockwise_block(block_bytes)
    return rows, max(columns, min(most_together(block_bytes) // max(n_rows, width, 1), 4 * columns))


def sum_weights(
    q: Array,
    lse: Array,
    keys: Sequence[Array],
    bins: tuple[Integers, Integers],
    sums: Sums,
    *,
    scale: float,
    region: Region,
    dtype: DType,
    block_bytes: int = BLOCK_BYTES,
    space: Workspace | None = None,
    rest: Array | None = None,
) -> None:
    """Add the weights of some queries and keys to the sums of their bins.

    Parameters
    ----------
    q, lse : array, `(*, h, t, D)` and `(*, h, t)`
        Queries, and their log-sum-exps over all keys that they see. Leading axes are those of a stack of heads.
    keys : sequence of array, `(*, g, s, D)`
        Keys, side by side. Each of the g heads serves h / g heads of the queries.
    bins : two of int64, `(t,)` and `(s,)`
        Row of `sums` for each query, and column for each key. They do not decrease.
    sums : float64, `(*, h, r, c)`
        Accumulator, which is changed in place.
    scale, region, dtype, block_bytes, space
        See `cqs.backward.differentiate`. O(t s D) operations.
    rest : array, `(*, h, t, 1)`, optional
        Rounding errors of the log-sum-exps.
    """
    xp = namespace_of(q=q)
    for_q, for_scores = split_scale(scale)
    of_rows, most = unseeing(xp, lse), map_block(q.shape[-2], q.shape[-1], block_bytes)
    arrays = Blocks(xp, space or Workspace())
    for block in arrays.rows(region, range(q.shape[-2]), most[0]):
        raise_if_stopped()
        window = slice(block.start, block.stop)
        scaled, block_lse = arrays.converted(q[..., window, :], dtype) * for_q, of_rows[..., window, None]
        (*batch, h, t, D), g = scaled.shape, keys[0].shape[-3]
        matrices = matrices_of(h // g, t) if is_numpy(xp) else (1, h // g * t)  # others may copy the keys for each
        of_key_heads = xp.reshape(scaled, (*batch, g, *matrices, D))
        for pieces in column_blocks(region, block, most[1]):
            k = arrays.joined("k", keys, in_chunks(pieces, [x.shape[-2] for x in keys]), dtype)
            scores = arrays.product("scores", of_key_heads, k.mT[..., None, :, :])
            scores = xp.reshape(scores, (*batch, h, t, k.shape[-2]))
            if for_scores != 1:
                scores *= for_scores
            region.change(xp, scores, block, pieces)
            weights, _ = arrays.weights(scores, block_lse, region, block, pieces)
            if rest is not None:
                weights *= xp.exp(-rest[..., window, :])
            columns = np.concatenate([bins[1][piece.start : piece.stop] for piece in pieces])
            _add(xp, weights, bins[0][window], columns, sums)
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
