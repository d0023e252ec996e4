"""Attention block by block, for any array-API library."""

from collections.abc import Sequence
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

    Each block gives a partial result. These are merged in pairs, and then in pairs of pairs, so that a number is
    rounded log2(n) times, and not n times. See `cqs.kernels.Attend` for the arguments. `threads` has no effect: the
    array library uses its own threads.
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
        waiting: list[Partial] = []  # after n blocks, one result for each binary digit 1 of n
        for n, pieces in enumerate(column_blocks(region, rows, most_columns), 1):
            k = xp.astype(_gather(xp, [chunk.k for chunk in chunks], pieces), dtype)
            v = xp.astype(_gather(xp, [chunk.v for chunk in chunks], pieces), dtype)
            scores = q_rows @ xp.matrix_transpose(k)[..., None, :, :]  # (*B, G, H/G, rows, columns)
            if for_scores != 1:
                scores = scores * for_scores
            region.change(xp, scores, rows, pieces)
            region.hide(xp, scores, rows, pieces)
            weights, sums = softmax_parts(xp, scores)
            out = weighted_sum(xp, weights, v[..., None, :, :], partial(region.visible, rows, pieces))
            waiting.append(Partial(out, *sums))
            _merge_last(xp, waiting, n.bit_count())
        if waiting:
            _merge_last(xp, waiting, 1)
            copy_into(split.at(..., block), waiting[0])
        advance(prod(q_rows.shape[:-1]))
    lse, rest = (x if x is None else xp.reshape(x, (*batch, H, T)) for x in (split.lse, split.rest))
    return Partial(xp.reshape(split.out, (*batch, H, T, E)), lse, rest)


def _merge_last(xp: Namespace, partials: list[Partial], n_left: int) -> None:
    """Merge the last result into the one before it, until so many are left."""
    while len(partials) > n_left:
        last = partials.pop()
        merge_into(xp, [partials[-1]], [last])


def _gather(xp: Namespace, arrays: Sequence[Array], pieces: Sequence[range]) -> Array:
    """Concatenate the keys (or values) of some columns; a view if they are adjacent in one array."""
    places = in_chunks(pieces, [array.shape[-2] for array in arrays])
    parts = [arrays[n][..., part.start : part.stop, :] for n, part in places]
    return parts[0] if len(parts) == 1 else concat_rows(xp, parts)
