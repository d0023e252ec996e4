"""Support for masks and scores that differ between batch entries or heads: by default one kernel call for each."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from math import prod
from typing import Any

import numpy as np

from cqs.backend.arrays import dtype_of, namespace_of, other_library
from cqs.errors import BackendError, OptionError, ShapeError
from cqs.kernels import blockwise, numpy_threads
from cqs.kernels.contract import Attend, KeyChunk
from cqs.kernels.numba import kernel as numba
from cqs.kernels.region import Region
from cqs.partial import Partial, copy_into
from cqs.problem import DTYPES, dtype_name
from cqs.schedule import HeadBlock
from cqs.schedule.settings import BLOCK_BYTES
from cqs.schedule.stacks import stacks_with_first
from cqs.schedule.task import head_in_problem
from cqs.types import Array

__all__ = ["attend_per_head"]


def attend_per_head(
    attend: Attend,
    q: Array,
    chunks: Sequence[KeyChunk],
    *,
    scale: float,
    region: Region,
    threads: int = 1,
    block_bytes: int = BLOCK_BYTES,
    heads: HeadBlock | None = None,
) -> Partial:
    """Call `attend` once if all heads share mask and scores, else for each entry, key head or head with its own.

    `blockwise` and the kernels for NumPy arrays often compute heads together even if they differ.

    See `cqs.kernels.Attend` for the arguments. `heads` says which heads of the problem q has; by default all of them.
    """
    if attend is blockwise.attend and prod(q.shape[:-1]) > 0:
        return blockwise.attend_stacks(q, chunks, scale=scale, region=region, heads=heads, block_bytes=block_bytes)
    run = partial(_checked, attend, scale=scale, threads=threads, block_bytes=block_bytes)
    if region.is_shared:
        return run(q, chunks, region=region.at(head_in_problem(heads, (0,) * (q.ndim - 3))))
    xp = namespace_of(q=q)
    *batch, H, T, _ = q.shape
    if not batch and prod(region.lead[-1:]) == 1:  # the heads of one batch entry share mask and scores
        return run(q, chunks, region=region.at(head_in_problem(heads, ())))
    options = {"threads": threads, "block_bytes": block_bytes}
    if _is_by_numpy(attend, region) and q.size > 0 and numpy_threads.can_stack(region, block_bytes):
        return numpy_threads.attend_stacks(q, chunks, scale=scale, region=region, heads=heads, **options)
    is_compiled = False  # only those loops take the heads of a mask together if their scores differ
    if attend is numba.attend and q.size > 0:
        entries = tuple(head_in_problem(heads, b) for b in np.ndindex(*batch))
        together = numba.attend_entries(q, chunks, scale=scale, region=region, entries=entries, **options)
        if together is not None:
            return together
        is_compiled = numba.is_computed(q, chunks, scale, region.at(entries[0]))
    G, E = chunks[0].v.shape[-3], chunks[0].v.shape[-1]
    result = Partial.empty(xp, (*batch, H, T, E), dtype_of(xp, DTYPES[dtype_name(q)].accumulator), q.device)
    step = region.n_alike(H // G) if is_compiled or not region.has_head_scores else 1
    separate_heads = range(0, H, step) if prod(region.lead[-1:]) > 1 else (None,)
    has_biases = step > 1 and region.has_head_scores
    are_stacked = is_compiled and region.is_evaluated_by_head and not has_biases
    for b, entry in stacks_with_first(batch, H // step if are_stacked else 1):  # plans count a result of H heads
        for h in separate_heads:
            query_heads = slice(None) if h is None else slice(h, h + step)
            kv_heads = slice(None) if h is None else slice(h // (H // G), h // (H // G) + 1)
            head_chunks = [KeyChunk(chunk.k[(*b, kv_heads, ...)], chunk.v[(*b, kv_heads, ...)]) for chunk in chunks]
            first, some = head_in_problem(heads, entry, h or 0), q[(*b, query_heads, ...)]
            if has_biases:
                of_mask = replace(region, mask=region.mask.at(first))
                part = numba.attend_entries(some, head_chunks, scale=scale, region=of_mask, entries=(first,), **options)
            else:
                part = run(some, head_chunks, region=region.at(first))
            assert part is not None, "heads with one mask can share a call"
            copy_into(result.at(*b, query_heads, ...), part)
            del part  # free it before the next one is computed
    return result


def _checked(attend: Attend, q: Array, chunks: Sequence[KeyChunk], **options: Any) -> Partial:
    """Call a kernel, which may be a user's. A result of another shape could be broadcast before the Tiler sees it."""
    result = attend(q, chunks, **options)
    if not isinstance(result, Partial):
        raise OptionError.of("kernel", "return a `Partial`", type(result).__name__, "as in `cqs.Partial(out, lse)`")
    rows = tuple(q.shape[:-1])
    due, got = [(*rows, chunks[0].v.shape[-1]), rows], [getattr(x, "shape", None) for x in (result.out, result.lse)]
    if got != due:
        rule, remedy = f"return `out` of shape {due[0]} and `lse` of shape {due[1]}", "keep the axes of q"
        raise ShapeError.of("kernel", rule, f"{got[0]} and {got[1]}", remedy)
    # merging arrays of JAX in place would do nothing
    if other := other_library(q, out=result.out, lse=result.lse, rest=result.rest):
        rule, remedy = "return arrays of the library of its queries", "convert them, as in `np.array(out)`"
        raise BackendError.of("kernel", rule, other, remedy)
    return result


def _is_by_numpy(attend: Attend, region: Region) -> bool:
    """Whether the NumPy kernel computes a region. The compiled one passes a `score_mod` on to it."""
    return attend is numpy_threads.attend or (attend is numba.attend and region.has_score_mod)
