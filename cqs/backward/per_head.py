"""Gradients under masks and scores that differ between batch entries or heads: by default one kernel call for each."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from math import prod
from typing import Any

import numpy as np

from cqs.backend.allocation import empty
from cqs.backend.arrays import namespace_of
from cqs.backend.threads import compute_threads
from cqs.backend.workspace import Workspace
from cqs.backward.heads import Differentiate, differentiate_heads, keys_of_head, rows_of_head
from cqs.backward.kernel import QueryRows
from cqs.backward.numba import differentiate_compiled
from cqs.backward.short_heads import differentiate_together
from cqs.backward.stacks import captured_of, differentiate_stacks, for_stacks_of_key_heads, has_stacks, share
from cqs.kernels import KeyChunk, Region
from cqs.kernels.stacked import StackRegions
from cqs.schedule import Grain, HeadBlock
from cqs.schedule.stacks import Stack, stacks_with_first
from cqs.schedule.task import head_in_problem
from cqs.schedule.teams import stages
from cqs.types import Array

__all__ = ["differentiate_per_head"]


def differentiate_per_head(
    kernel: Differentiate,
    rows: QueryRows,
    chunks: Sequence[KeyChunk],
    gradients: Sequence[KeyChunk],
    *,
    scale: float,
    region: Region,
    grain: Grain,
    threads: int = 1,
    heads: HeadBlock | None = None,
    bias_sums: Array | None = None,
) -> Array:
    """Call `kernel` once if possible, else once per batch entry or head, with its own mask and scores.

    One call is enough if all heads share mask and scores, and no gradient of a bias is requested. Others may share a
    stack, or a call; see `differentiate_together`.
    `heads` says which heads of the problem `rows` has; by default all of them.

    The contribution to the gradient of a bias is added to `bias_sums`, `(*B, H, t, s)`, where any axis may be 1. Heads
    that add to the same part of it are computed by one thread, so that the order of additions is fixed.
    """
    batch, block_bytes = rows.q.shape[:-3], grain.block_bytes
    if (kernel is differentiate_heads or region.has_score_mod) and has_stacks(rows.q, chunks, region, grain):
        return differentiate_stacks(
            rows, chunks, gradients, scale=scale, region=region, threads=threads, grain=grain, heads=heads,
            bias_sums=bias_sums,
        )  # fmt: skip
    if region.is_shared and bias_sums is None:
        region = region.at(head_in_problem(heads, (0,) * len(batch)))
        return kernel(rows, chunks, gradients, scale=scale, region=region, threads=threads, block_bytes=block_bytes)
    if is_compiled := kernel is differentiate_compiled:
        together = differentiate_together(
            rows, chunks, gradients, scale=scale, region=region, threads=threads, block_bytes=block_bytes,
            entries=tuple(head_in_problem(heads, b) for b in np.ndindex(*batch)), bias_sums=bias_sums,
        )  # fmt: skip
        if together is not None:
            return together
    kernel_of_part = partial(kernel, scale=scale, block_bytes=block_bytes)
    if prod(region.lead[-1:]) == 1 and bias_sums is None:
        if not batch:  # a single entry, whose gradients need no copy
            region = region.at(head_in_problem(heads, ()))
            return kernel_of_part(rows, chunks, gradients, region=region, threads=threads)
        return _differentiate_entries(kernel_of_part, rows, chunks, gradients, region, heads, threads)
    if is_compiled and bias_sums is None and prod(batch) > 1 and region.is_evaluated_by_head:
        return _differentiate_across_entries(kernel_of_part, rows, chunks, gradients, region, heads, threads)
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
    dq = empty(namespace_of(q=rows.q), rows.q.shape, gradients[0].k.dtype, rows.q.device)
    regions = StackRegions(region, heads)

    def add(head: Stack, kv_head: Stack, sums: Array | None, _: Workspace) -> None:
        of_keys = (keys_of_head(some, (*kv_head, None)) for some in (chunks, gradients))
        of_head = regions.at(head)
        dq[(*head, ...)] = kernel(rows_of_head(rows, (*head, None)), *of_keys, bias_sums=sums, region=of_head)[0, ...]

    for_stacks_of_key_heads(
        add, tuple(rows.q.shape[:-2]), chunks[0].k.shape[-3], 1, bias_sums, threads, captured=captured_of(region)
    )
    return dq


def _differentiate_entries(
    kernel: Callable[..., Array],
    rows: QueryRows,
    chunks: Sequence[KeyChunk],
    gradients: Sequence[KeyChunk],
    region: Region,
    heads: HeadBlock | None,
    threads: int,
) -> Array:
    """Call `kernel` once for each batch entry."""
    dq = empty(namespace_of(q=rows.q), rows.q.shape, gradients[0].k.dtype, rows.q.device)

    def add(b: tuple[int, ...], _: Workspace, threads: int) -> None:
        of_keys = (keys_of_head(some, b) for some in (chunks, gradients))
        of_entry = region.at(head_in_problem(heads, b))  # not kept, since it caches what the mask hides
        dq[(*b, ...)] = kernel(rows_of_head(rows, b), *of_keys, region=of_entry, threads=threads)

    _in_teams(list(np.ndindex(*rows.q.shape[:-3])), add, region, threads)
    return dq


def _differentiate_across_entries(
    kernel: Callable[..., Array], rows: QueryRows, chunks: Sequence[KeyChunk], gradients: Sequence[KeyChunk],
    region: Region, heads: HeadBlock | None, threads: int,
) -> Array:  # fmt: skip
    """Call `kernel` for each head of up to H batch entries, whose dq takes as much memory as that of one entry."""
    dq, (*batch, H), G = empty(np, rows.q.shape, gradients[0].k.dtype), rows.q.shape[:-2], chunks[0].k.shape[-3]

    def add(unit: tuple[tuple[Stack, tuple[int, ...]], int], _: Workspace, threads: int) -> None:
        (entries, first), g = unit
        of_keys = [keys_of_head(some, (*entries, slice(g, g + 1))) for some in (chunks, gradients)]
        for h in range(g * H // G, (g + 1) * H // G):
            place, of_head = (*entries, slice(h, h + 1)), region.at(head_in_problem(heads, first, h))
            dq[place] = kernel(rows_of_head(rows, place), *of_keys, region=of_head, threads=threads)

    _in_teams(list(product(stacks_with_first(batch, H), range(G))), add, region, threads)
    return dq


def _in_teams(units: list[Any], add: Callable[..., None], region: Region, threads: int) -> None:
    """Compute units with one thread each, and the last few with teams of threads."""
    with compute_threads() as shared:
        shared.reserve(threads)
        for n, at_once in stages(len(units), threads, in_flight=threads):
            share(units[:n], partial(add, threads=threads // at_once), at_once, captured_of(region))
            units = units[n:]
