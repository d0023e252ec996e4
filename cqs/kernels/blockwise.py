"""Attention block by block, for any array-API library."""

from collections.abc import Sequence
from math import prod

import numpy as np

from cqs.backend.arrays import concat_rows, dtype_of, is_numpy, is_on_gpu, namespace_of
from cqs.backend.threads import advance, raise_if_stopped
from cqs.kernels.blocks import column_blocks, in_chunks, split_scale
from cqs.kernels.contiguous import converted
from cqs.kernels.contract import KeyChunk
from cqs.kernels.reference import softmax_parts
from cqs.kernels.region import Region
from cqs.kernels.score_products import score_products
from cqs.kernels.stacked_on_gpu import regions_beside
from cqs.kernels.weighted_sum import weighted_sum
from cqs.partial import Partial, copy_into, merge_unchecked
from cqs.problem import DTYPES, dtype_name
from cqs.schedule import HeadBlock
from cqs.schedule.block_sizes import blockwise_block
from cqs.schedule.settings import BLOCK_BYTES, STACK_NUMBERS
from cqs.schedule.stacks import grouped_stacks, most_under_masks, numbers_of_a_head
from cqs.schedule.task import even_cuts
from cqs.types import Array, Booleans, Namespace

__all__ = ["attend", "attend_stacks"]

_CACHED_NUMBERS = 1 << 21  # of a block that fits in the last cache of a CPU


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
    result = _empty(q, chunks)
    region = region or Region.whole(q.shape[-2], sum(chunk.k.shape[-2] for chunk in chunks))
    _attend_into(result, q, chunks, scale, region, block_bytes)
    return result


def attend_stacks(
    q: Array, chunks: Sequence[KeyChunk], *, scale: float, region: Region, heads: HeadBlock | None, block_bytes: int
) -> Partial:
    """Do what `attend_per_head` does, for as many heads at a time as `STACK_NUMBERS` and their masks allow.

    Heads with masks or scores of their own share no work, and compute each other's padding. Only a GPU gains by large
    stacks of these.
    """
    result, regions = _empty(q, chunks), regions_beside(q, region, heads)
    (*batch, H, T, D), (G, _, E), S = q.shape, chunks[0].v.shape[-3:], region.n_columns
    numbers = STACK_NUMBERS if region.is_shared or is_on_gpu(q) else min(STACK_NUMBERS, _CACHED_NUMBERS)
    most = max(numbers // numbers_of_a_head(H // G, T, S, D + E, block_bytes), 1)
    most = most_under_masks(most, region.mask, (H, T, S), block_bytes, is_on_gpu(q))
    for stack, of_keys in grouped_stacks((*batch, G, H // G), most):
        keys = [KeyChunk(chunk.k[(*of_keys, ...)], chunk.v[(*of_keys, ...)]) for chunk in chunks]
        _attend_into(result.at(*stack, ...), q[(*stack, ...)], keys, scale, regions.at(stack), block_bytes)
    return result


def _empty(q: Array, chunks: Sequence[KeyChunk]) -> Partial:
    xp, shape = namespace_of(q=q), (*q.shape[:-1], chunks[0].v.shape[-1])
    return Partial.empty(xp, shape, dtype_of(xp, DTYPES[dtype_name(q)].accumulator), q.device)


def _attend_into(
    result: Partial, q: Array, chunks: Sequence[KeyChunk], scale: float, region: Region, block_bytes: int
) -> None:
    """Write the rows that see any key."""
    xp, dtype = namespace_of(q=q), result.out.dtype
    (for_q, for_scores), (most_rows, most_columns) = split_scale(scale), blockwise_block(block_bytes)
    for rows in even_cuts(q.shape[-2], most_rows):
        raise_if_stopped()
        block = slice(rows.start, rows.stop)
        q_rows = converted(xp, q[..., block, :], dtype) * for_q
        waiting: list[Partial] = []  # after n blocks, one result for each binary digit 1 of n
        for n, pieces in enumerate(column_blocks(region, rows, most_columns), 1):
            raise_if_stopped()
            k = converted(xp, _gather(xp, [chunk.k for chunk in chunks], pieces), dtype, copy=True)
            v = converted(xp, _gather(xp, [chunk.v for chunk in chunks], pieces), dtype, copy=True)
            waiting.append(_attend_block(xp, q_rows, KeyChunk(k, v), for_scores, region, rows, pieces))
            _merge_last(xp, waiting, n.bit_count())
        if waiting:
            _merge_last(xp, waiting, 1)
            copy_into(result.at(..., block), waiting[0])
        advance(prod(q_rows.shape[:-1]))


def _attend_block(
    xp: Namespace, q: Array, keys: KeyChunk, factor: float, region: Region, rows: range, pieces: Sequence[range]
) -> Partial:
    """Compute attention of queries `(*B, H, t, D)` over keys and values `(*B, G, s, _)` in one piece."""
    (*batch, H, t, D), (G, s, E) = q.shape, keys.v.shape[-3:]
    # H / G query heads share a key head. NumPy broadcasts that in a product, but PyTorch would copy it for each.
    grouped = (*batch, G, H // G, t) if is_numpy(xp) else (*batch, G, 1, H // G * t)
    scores = score_products(xp, xp.reshape(q, (*grouped, D)), keys.k[..., None, :, :], region)
    scores = xp.reshape(scores if factor == 1 else scores * factor, (*batch, H, t, s))
    region.change(xp, scores, rows, pieces)
    region.hide(xp, scores, rows, pieces)
    weights, sums = softmax_parts(xp, scores)
    del scores

    def visible() -> Booleans:
        seen = region.visible(rows, pieces)
        entries, g = seen.shape[:-3], G if prod(seen.shape[-3:-2]) > 1 else 1
        return np.array(np.broadcast_to(seen, (*entries, g * H // G, t, s))).reshape(*entries, g, *grouped[-2:], s)

    out = weighted_sum(xp, xp.reshape(weights, (*grouped, s)), keys.v[..., None, :, :], visible)
    return Partial(xp.reshape(out, (*batch, H, t, E)), *sums)


def _merge_last(xp: Namespace, partials: list[Partial], n_left: int) -> None:
    """Merge the last two results, until so many are left."""
    while len(partials) > n_left:
        partials[-2:] = [merge_unchecked(xp, *partials[-2:])]


def _gather(xp: Namespace, arrays: Sequence[Array], pieces: Sequence[range]) -> Array:
    """Concatenate the keys (or values) of some columns; a view if they are adjacent in one array."""
    places = in_chunks(pieces, [array.shape[-2] for array in arrays])
    parts = [arrays[n][..., part.start : part.stop, :] for n, part in places]
    return parts[0] if len(parts) == 1 else concat_rows(xp, parts)
