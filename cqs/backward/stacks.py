"""Derivatives by array code for stacks of heads, on threads that never add to the same numbers."""

from collections.abc import Callable, Sequence
from itertools import product
from math import prod
from typing import TypeVar

from cqs.backend.allocation import empty
from cqs.backend.arrays import namespace_of, plain_arithmetic
from cqs.backend.threads import compute_threads
from cqs.backend.workspace import Workspace
from cqs.backward.heads import keys_of_head, rows_of_head
from cqs.backward.kernel import QueryRows, differentiate
from cqs.broadcasting import part_of
from cqs.kernels import KeyChunk, Region
from cqs.kernels.stacked import StackRegions
from cqs.schedule import HeadBlock
from cqs.schedule.stacks import Stack, stack_cuts, stack_size
from cqs.scores.score_mod_gradients import CapturedSums
from cqs.types import Array

__all__ = ["captured_of", "differentiate_stacks", "for_each_stack", "has_stacks_of_entries", "most_stacked", "share"]

Item = TypeVar("Item")

_ITEMS_OF_A_THREAD = 2


def differentiate_stacks(
    rows: QueryRows, chunks: Sequence[KeyChunk], gradients: Sequence[KeyChunk], *, scale: float, region: Region,
    threads: int, block_bytes: int, heads: HeadBlock | None, bias_sums: Array | None,
) -> Array:  # fmt: skip
    """Compute what `cqs.backward.per_head.differentiate_per_head` computes, by array code."""
    dq = empty(namespace_of(q=rows.q), rows.q.shape, gradients[0].k.dtype, rows.q.device)
    regions = StackRegions(region, heads)

    def add(stack: Stack, of_keys: Stack, sums: Array | None, space: Workspace) -> None:
        dq[(*stack, ...)] = differentiate(
            rows_of_head(rows, stack), keys_of_head(chunks, of_keys), keys_of_head(gradients, of_keys), scale=scale,
            region=regions.at(stack), dtype=dq.dtype, block_bytes=block_bytes, space=space, bias_sums=sums,
        )  # fmt: skip

    most, heads_of_q = most_stacked(rows.q, chunks, block_bytes), tuple(dq.shape[:-2])
    G, captured, only_entries = chunks[0].k.shape[-3], captured_of(region), has_stacks_of_entries(region, heads_of_q)
    for_each_stack(add, heads_of_q, G, most, bias_sums, threads, captured=captured, only_entries=only_entries)
    return dq


def has_stacks_of_entries(region: Region, heads: tuple[int, ...]) -> bool:
    """Whether a stack has one head of many entries. A function that tells only heads apart then gets fewest calls."""
    scores = region.scores
    is_by_head = scores is not None and region.has_score_mod and scores.uses_head and not scores.uses_entry
    return is_by_head and prod(heads[:-1]) > 1


def most_stacked(q: Array, chunks: Sequence[KeyChunk], block_bytes: int) -> int:
    """Return the most heads in a stack, for a call with these arrays."""
    T, D = q.shape[-2:]
    *kv_heads, _, E = chunks[0].v.shape
    return stack_size(prod(kv_heads), T, sum(chunk.k.shape[-2] for chunk in chunks), D + E, block_bytes)


def for_each_stack(
    add: Callable[[Stack, Stack, Array | None, Workspace], None],
    heads: tuple[int, ...],
    n_kv_heads: int,
    most: int,
    bias_sums: Array | None,
    threads: int,
    *,
    captured: CapturedSums | None = None,
    only_entries: bool = False,
) -> None:
    """Call `add` for stacks of at most `most` of the heads `(*B, H)`, in a fixed order where they add to the same.

    It gets the index of the query heads, that of their key heads, which are all different, the `(*, t, s)` sums of
    their bias, and the buffers of its thread. With `only_entries`, a stack has one head of several batch entries.
    """
    *batch, H = heads
    shared, cuts = H // n_kv_heads, stack_cuts((*batch, 1 if only_entries else n_kv_heads), most)
    if only_entries:
        cuts[-1] = list(range(n_kv_heads))
    differs = [n > 1 for n in (heads if bias_sums is None else bias_sums.shape[:-2])]  # along each axis
    is_alone = all(is_own or n == 1 for is_own, n in zip(differs, heads, strict=True))

    def work(item: tuple[list[int | slice], ...], space: Workspace) -> None:
        with plain_arithmetic():  # a setting of each thread
            for *b, g in product(*item):
                for r in range(shared):
                    h = g * shared + r if isinstance(g, int) else slice(g.start * shared + r, g.stop * shared, shared)
                    add_stack((*b, h), (*b, g), space)

    def add_stack(stack: Stack, of_keys: Stack, space: Workspace) -> None:
        sums = None if bias_sums is None else part_of(bias_sums, stack)
        # kept apart from other heads: if results are not finite, their rows are reset and computed again
        own_sums = sums if is_alone or sums is None else namespace_of(sums=sums).zeros_like(sums)
        add(stack, of_keys, own_sums, space)
        if sums is not None and own_sums is not sums:
            sums[...] += own_sums

    axes = ([[cut] for cut in axis] if is_own else [axis] for axis, is_own in zip(cuts, differs, strict=True))
    # items that add to a bias may have heads of all entries, which would be gathered in another order on other threads
    share(list(product(*axes)), work, threads, captured if bias_sums is None else None)


def captured_of(region: Region) -> CapturedSums | None:
    """Return where the gradients of the tensors that a `score_mod` captures are added."""
    return None if region.scores is None else region.scores.captured


def share(
    items: list[Item], work: Callable[[Item, Workspace], None], threads: int, captured: CapturedSums | None
) -> None:
    """Share items between threads. Each head has whole gradients of captured tensors, so few are computed in a row."""
    step = max(len(items), 1) if captured is None else _ITEMS_OF_A_THREAD * threads
    with compute_threads() as shared:
        for start in range(0, len(items), step):
            shared.share(items[start : start + step], work, threads)
            if captured is not None:
                captured.gather()
