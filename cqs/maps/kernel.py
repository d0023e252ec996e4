"""Sums of attention weights over bins of queries and keys, block by block, for any array-API library."""

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from cqs.backend.arrays import namespace_of, on_host
from cqs.backend.threads import Workspace, raise_if_stopped
from cqs.kernels import Region
from cqs.kernels.blocks import column_blocks, in_chunks, split_scale
from cqs.kernels.recomputed_weights import Blocks, unseeing
from cqs.kernels.weighted_sum import weighted_sum
from cqs.maps.bins import block_index
from cqs.schedule.scratch import blockwise_block
from cqs.schedule.settings import BLOCK_BYTES
from cqs.schedule.task import even_cuts
from cqs.types import Array, DType, Integers, Namespace

__all__ = ["Sums", "sum_weights"]

Sums = npt.NDArray[np.float64]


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
    q, lse : array, `(*, t, D)` and `(*, t)`
        Queries, and their log-sum-exps over all keys that they see. Leading axes are heads with the same `region`.
    keys : sequence of array, `(*, s, D)`
        Keys, side by side.
    bins : two of int64, `(t,)` and `(s,)`
        Row of `sums` for each query, and column for each key.
    sums : float64, `(*, r, c)`
        Accumulator, which is changed in place.
    scale, region, dtype, block_bytes, space
        See `cqs.backward.differentiate`. O(t s D) operations.
    rest : array, `(*, t, 1)`, optional
        Rounding errors of the log-sum-exps.
    """
    xp = namespace_of(q=q)
    for_q, for_scores = split_scale(scale)
    of_rows, most = unseeing(xp, lse), blockwise_block(block_bytes)
    arrays = Blocks(xp, space or Workspace())
    for block in even_cuts(q.shape[-2], most[0]):
        raise_if_stopped()
        window = slice(block.start, block.stop)
        scaled, block_lse = xp.astype(q[..., window, :], dtype, copy=False) * for_q, of_rows[..., window, None]
        for pieces in column_blocks(region, block, most[1]):
            k = arrays.joined("k", keys, in_chunks(pieces, [x.shape[-2] for x in keys]), dtype)
            scores = arrays.product("scores", scaled, k.mT)
            if for_scores != 1:
                scores *= for_scores
            weights, _ = arrays.weights(scores, block_lse, region, block, pieces)
            if rest is not None:
                weights *= xp.exp(-rest[..., window, :])
            columns = np.concatenate([bins[1][piece.start : piece.stop] for piece in pieces])
            _add(xp, weights, bins[0][window], columns, sums)


def _add(xp: Namespace, weights: Array, rows: Integers, columns: Integers, sums: Sums) -> None:
    """Add a block of weights to the sums of its bins. The axis that leaves less work for the other is reduced first."""
    (row_bins, row_of), (column_bins, column_of) = (np.unique(x, return_inverse=True) for x in (rows, columns))
    by_row, by_column = (
        None if len(distinct_bins) == len(indices) else _members(xp, indices, len(distinct_bins), weights)
        for distinct_bins, indices in ((row_bins, row_of), (column_bins, column_of))
    )
    if by_row is not None and len(row_bins) * len(columns) <= len(column_bins) * len(rows):
        weights, by_row = _summed(xp, by_row, weights), None
    if by_column is not None:
        weights = _summed(xp, by_column, weights.mT).mT
    if by_row is not None:
        weights = _summed(xp, by_row, weights)
    sums[(..., *block_index(row_bins, column_bins))] += np.asarray(on_host(weights), np.float64)


def _summed(xp: Namespace, members: Array, x: Array) -> Array:
    """Sum the rows of each bin. NaN stays in its bin, as padding may have NaN."""
    return weighted_sum(xp, members.T, x, lambda: np.asarray(on_host(members.T)) > 0)


def _members(xp: Namespace, bins: Integers, n_bins: int, like: Array) -> Array:
    """Return a matrix `(n, bins)` that is 1 where an element belongs to a bin, and 0 elsewhere."""
    members = np.zeros((len(bins), n_bins), np.float32)
    members[np.arange(len(bins)), bins] = 1
    return xp.astype(xp.asarray(members, device=like.device), like.dtype)
