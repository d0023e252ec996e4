"""Attention block by block, for any array-API library."""

from collections.abc import Callable, Sequence
from functools import partial
from math import prod

from cqs.backend.arrays import concat_rows, dtype_of, namespace_of
from cqs.backend.threads import advance, raise_if_stopped
from cqs.kernels.blocks import column_blocks, in_chunks, split_scale
from cqs.kernels.contract import KeyChunk
from cqs.kernels.reference import softmax_parts
from cqs.kernels.region import Region
from cqs.kernels.weighted_sum import weighted_sum
from cqs.partial import Partial, copy_into, merge_into
from cqs.problem import DTYPES, dtype_name
from cqs.schedule.block_sizes import blockwise_block
from cqs.schedule.settings import BLOCK_BYTES
from cqs.schedule.task import even_cuts
from cqs.types import Array, Namespace

__all__ = ["attend"]

Pieces = Sequence[range]  # the columns of a block


def attend(
    q: Array,
    chunks: Sequence[KeyChunk],
    *,
    scale: float,
    region: Region | None = None,
    threads: int = 1,
    block_bytes: int = BLOCK_BYTES,
) -> Partial:
    """Compute attention in blocks, by default of 512 queries by 1024 keys for each head; never a T x S array.

    Each block gives a partial result, and these are merged in pairs. See `cqs.kernels.Attend` for the arguments.
    `threads` has no effect: the array library uses its own threads.
    """
    xp = namespace_of(q=q)
    dtype = dtype_of(xp, DTYPES[dtype_name(q)].accumulator)
    *batch, H, T, D = q.shape
    *_, G, _, E = chunks[0].v.shape
    region = region or Region.whole(T, sum(chunk.k.shape[-2] for chunk in chunks))
    for_q, for_scores = split_scale(scale)
    # H / G query heads share a key head
    split = Partial.empty(xp, (*batch, G, H // G, T, E), dtype, q.device)
    most_rows, most_columns = blockwise_block(block_bytes)
    for rows in even_cuts(T, most_rows):
        raise_if_stopped()
        block = slice(rows.start, rows.stop)
        q_rows = xp.reshape(q[..., block, :], (*batch, G, H // G, len(rows), D))
        q_rows = xp.astype(q_rows, dtype) * for_q
        if blocks := column_blocks(region, rows, most_columns):
            attend_block = partial(_attend_block, xp, q_rows, chunks, for_scores, region, rows)
            copy_into(split.at(..., block), _merged_in_pairs(xp, attend_block, blocks))
        advance(prod(q_rows.shape[:-1]))
    lse, rest = (x if x is None else xp.reshape(x, (*batch, H, T)) for x in (split.lse, split.rest))
    return Partial(xp.reshape(split.out, (*batch, H, T, E)), lse, rest)


def _merged_in_pairs(xp: Namespace, attend_block: Callable[[Pieces], Partial], blocks: Sequence[Pieces]) -> Partial:
    """Return the result of all blocks. A number passes through log2(n) merges, where a chain would round it n times."""
    if len(blocks) == 1:
        return attend_block(blocks[0])
    half = len(blocks) // 2
    first, second = (_merged_in_pairs(xp, attend_block, some) for some in (blocks[:half], blocks[half:]))
    merge_into(xp, [first], [second])
    return first


def _attend_block(
    xp: Namespace, q: Array, chunks: Sequence[KeyChunk], scale: float, region: Region, rows: range, pieces: Pieces
) -> Partial:
    """Return the result of some rows, whose queries are `(*B, G, H/G, rows, D)`, over some columns."""
    raise_if_stopped()
    k = xp.astype(_gather(xp, [chunk.k for chunk in chunks], pieces), q.dtype)
    v = xp.astype(_gather(xp, [chunk.v for chunk in chunks], pieces), q.dtype)
    scores = q @ xp.matrix_transpose(k)[..., None, :, :]  # (*B, G, H/G, rows, columns)
    if scale != 1:
        scores = scores * scale
    region.change(xp, scores, rows, pieces)
    region.hide(xp, scores, rows, pieces)
    weights, sums = softmax_parts(xp, scores)
    return Partial(weighted_sum(xp, weights, v[..., None, :, :], partial(region.visible, rows, pieces)), *sums)


def _gather(xp: Namespace, arrays: Sequence[Array], pieces: Pieces) -> Array:
    """Concatenate the keys (or values) of some columns; a view if they are adjacent in one array."""
    places = in_chunks(pieces, [array.shape[-2] for array in arrays])
    parts = [arrays[n][..., part.start : part.stop, :] for n, part in places]
    return parts[0] if len(parts) == 1 else concat_rows(xp, parts)
