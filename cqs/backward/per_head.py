"""Gradients under masks and scores that differ between batch entries or heads: by default one kernel call for each."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from math import prod

import numpy as np

from cqs.backend.arrays import namespace_of, plain_arithmetic
from cqs.backend.threads import Workspace, compute_threads
from cqs.backward.heads import Differentiate, rows_of_head
from cqs.backward.kernel import QueryRows
from cqs.backward.numba import differentiate_compiled
from cqs.backward.short_heads import differentiate_short_heads
from cqs.kernels import KeyChunk, Region
from cqs.schedule import HeadBlock
from cqs.schedule.settings import BLOCK_BYTES
from cqs.schedule.task import head_in_problem
from cqs.schedule.teams import stages
from cqs.scores.score_mod_gradients import CapturedSums
from cqs.types import Array

__all__ = ["differentiate_per_head", "for_each_head"]

_ITEMS_OF_A_THREAD = 2


def differentiate_per_head(
    kernel: Differentiate,
    rows: QueryRows,
    chunks: Sequence[KeyChunk],
    gradients: Sequence[KeyChunk],
    *,
    scale: float,
    region: Region,
    threads: int = 1,
    block_bytes: int = BLOCK_BYTES,
    heads: HeadBlock | None = None,
    bias_sums: Array | None = None,
) -> Array:
    """Call `kernel` once if possible, else once per batch entry or head, with its own mask and scores.

    One call is enough if all heads share mask and scores, and no gradient of a bias is requested. Short heads also
    share a call of the compiled loops. `heads` says which heads of the problem `rows` has; by default all of them.

    The contribution to the gradient of a bias is added to `bias_sums`, `(*B, H, t, s)`, where any axis may be 1. Heads
    that add to the same part of it are computed by one thread, so that the order of additions is fixed.
    """
    batch = rows.q.shape[:-3]
    if region.is_shared and bias_sums is None:
        region = region.at(head_in_problem(heads, (0,) * len(batch)))
        return kernel(rows, chunks, gradients, scale=scale, region=region, threads=threads, block_bytes=block_bytes)
    if kernel is differentiate_compiled:
        # the forward pass joins few rows of heads that differ only in their biases; see `CallCut.heads`
        n_together = rows.q.shape[-3] // chunks[0].k.shape[-3] if prod(region.mask.lead[-1:]) == 1 else 1
        kernel = partial(differentiate_compiled, n_together=n_together)
        together = differentiate_short_heads(
            rows, chunks, gradients, scale=scale, region=region, threads=threads, block_bytes=block_bytes,
            entries=tuple(head_in_problem(heads, b) for b in np.ndindex(*batch)), bias_sums=bias_sums,
            n_together=n_together,
        )  # fmt: skip
        if together is not None:
            return together
    kernel_of_part = partial(kernel, scale=scale, block_bytes=block_bytes)
    if prod(region.lead[-1:]) == 1 and bias_sums is None:
        if not batch:  # a single entry, whose gradients need no copy
            region = region.at(head_in_problem(heads, ()))
            return kernel_of_part(rows, chunks, gradients, region=region, threads=threads)
        return _differentiate_entries(kernel_of_part, rows, chunks, gradients, region, heads, threads)
    return _differentiate_heads(kernel_of_part, rows, chunks, gradients, region, heads, bias_sums, threads)


def _differentiate_heads(
    kernel: Callable[..., Array],
    rows: QueryRows,
    chunks: Sequence[KeyChunk],
    gradients: Sequence[KeyChunk],
    region: Region,
    heads: HeadBlock | None,
    bias_sums: Array | None,
    threads: int,
) -> Array:
    """Call `kernel` once for each head, with one thread each."""
    dq = namespace_of(q=rows.q).empty(rows.q.shape, dtype=gradients[0].k.dtype, device=rows.q.device)

    def add(b: tuple[int, ...], g: int, h: int, sums: Array | None, _: Workspace) -> None:
        of_keys = (
            [KeyChunk(*(x[(*b, slice(g, g + 1), ...)] for x in c)) for c in some] for some in (chunks, gradients)
        )
        head: tuple[int | slice, ...] = (*b, slice(h, h + 1))
        of_head = region.at(head_in_problem(heads, b, h))
        dq[(*head, ...)] = kernel(rows_of_head(rows, head), *of_keys, bias_sums=sums, region=of_head)

    # items that add to a bias may have heads of all entries, which would be gathered in another order on other threads
    captured = _captured(region) if bias_sums is None else None
    for_each_head(add, tuple(rows.q.shape[:-2]), chunks[0].k.shape[-3], bias_sums, threads, captured)
    return dq


def for_each_head(
    add: Callable[[tuple[int, ...], int, int, Array | None, Workspace], None],
    heads: tuple[int, ...],
    n_kv_heads: int,
    bias_sums: Array | None,
    threads: int,
    captured: CapturedSums | None = None,
) -> None:
    """Call `add` for each of the heads `(*B, H)`, on several threads, and in a fixed order where they add to the same.

    It gets the batch entry, the key head, the query head, the `(t, s)` sums of its bias, and the buffers of its thread.
    """
    (*batch, H), G = heads, n_kv_heads
    differs = [n > 1 for n in (heads if bias_sums is None else bias_sums.shape[:-2])]  # along each axis
    is_alone = all(is_own or n == 1 for is_own, n in zip(differs, heads, strict=True))

    def work(item: tuple[int, ...], space: Workspace) -> None:
        axes = zip(item, (*batch, G), differs, strict=True)
        with plain_arithmetic():  # a setting of each thread
            for *b, g in product(*([i] if is_own else range(n) for i, n, is_own in axes)):
                for h in range(g * (H // G), (g + 1) * (H // G)):
                    add_head(tuple(b), g, h, space)

    def add_head(b: tuple[int, ...], g: int, h: int, space: Workspace) -> None:
        of_bias = tuple(i if is_own else 0 for i, is_own in zip((*b, h), differs, strict=True))
        sums = None if bias_sums is None else bias_sums[(*of_bias, ...)]
        # kept apart from other heads: if results are not finite, their rows are reset and computed again
        head_sums = sums if is_alone or sums is None else namespace_of(sums=sums).zeros_like(sums)
        add(b, g, h, head_sums, space)
        if sums is not None and head_sums is not sums:
            sums[...] += head_sums

    items = list(np.ndindex(*(n if is_own else 1 for n, is_own in zip((*batch, G), differs, strict=True))))
    _share(items, work, threads, captured)


def _captured(region: Region) -> CapturedSums | None:
    return None if region.scores is None else region.scores.captured


def _share(
    items: list[tuple[int, ...]],
    work: Callable[[tuple[int, ...], Workspace], None],
    threads: int,
    captured: CapturedSums | None,
) -> None:
    """Share items between threads. Each head has whole gradients of captured tensors, so few are computed in a row."""
    step = max(len(items), 1) if captured is None else _ITEMS_OF_A_THREAD * threads
    with compute_threads() as shared:
        for start in range(0, len(items), step):
            shared.share(items[start : start + step], work, threads)
            if captured is not None:
                captured.gather()


def _differentiate_entries(
    kernel: Callable[..., Array],
    rows: QueryRows,
    chunks: Sequence[KeyChunk],
    gradients: Sequence[KeyChunk],
    region: Region,
    heads: HeadBlock | None,
    threads: int,
) -> Array:
    """Call `kernel` once for each batch entry: with one thread each, and the last few with teams of threads."""
    dq = namespace_of(q=rows.q).empty(rows.q.shape, dtype=gradients[0].k.dtype, device=rows.q.device)

    def add(b: tuple[int, ...], _: Workspace, threads: int) -> None:
        of_keys = ([KeyChunk(c.k[(*b, ...)], c.v[(*b, ...)]) for c in some] for some in (chunks, gradients))
        of_entry = region.at(head_in_problem(heads, b))  # not kept, since it caches what the mask hides
        dq[(*b, ...)] = kernel(rows_of_head(rows, b), *of_keys, region=of_entry, threads=threads)

    entries, captured = list(np.ndindex(*rows.q.shape[:-3])), _captured(region)
    with compute_threads() as shared:
        shared.reserve(threads)
        for n, at_once in stages(len(entries), threads, in_flight=threads):
            _share(entries[:n], partial(add, threads=threads // at_once), at_once, captured)
            entries = entries[n:]
    return dq
