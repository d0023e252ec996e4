"""Derivatives by array code for stacks of heads, on threads that never add to the same numbers."""

from collections.abc import Callable, Sequence
from itertools import product
from math import prod

from cqs.backend.allocation import empty
from cqs.backend.arrays import namespace_of, plain_arithmetic
from cqs.backend.threads import compute_threads
from cqs.backend.workspace import Workspace
from cqs.backward.heads import keys_of_head, rows_of_head
from cqs.backward.kernel import QueryRows, differentiate
from cqs.broadcasting import part_of
from cqs.kernels import KeyChunk, Region
from cqs.kernels.stacked_on_gpu import regions_beside
from cqs.schedule import Grain, HeadBlock
from cqs.schedule.stacks import Stack, grouped_stacks, most_under_masks, stack_cuts, stack_size
from cqs.scores.score_mod_gradients import CapturedSums
from cqs.types import Array

__all__ = ["captured_of", "differentiate_stacks", "for_each_stack", "for_stacks_of_key_heads", "has_stacks", "share"]

Add = Callable[[Stack, Stack, Array | None, Workspace], None]

_ITEMS_OF_A_THREAD = 2


def differentiate_stacks(
    rows: QueryRows, chunks: Sequence[KeyChunk], gradients: Sequence[KeyChunk], *, scale: float, region: Region,
    threads: int, grain: Grain, heads: HeadBlock | None, bias_sums: Array | None,
) -> Array:  # fmt: skip
    """Compute what `cqs.backward.per_head.differentiate_per_head` computes, by array code."""
    dq = empty(namespace_of(q=rows.q), rows.q.shape, gradients[0].k.dtype, rows.q.device)
    regions = regions_beside(rows.q, region, heads)

    def add(stack: Stack, of_keys: Stack, sums: Array | None, space: Workspace) -> None:
        dq[(*stack, ...)] = differentiate(
            rows_of_head(rows, stack), keys_of_head(chunks, of_keys), keys_of_head(gradients, of_keys), scale=scale,
            region=regions.at(stack), dtype=dq.dtype, block_bytes=grain.block_bytes, space=space, bias_sums=sums,
        )  # fmt: skip

    for_each_stack(add, rows.q, chunks, region, grain, bias_sums, threads)
    return dq


def has_stacks(q: Array, chunks: Sequence[KeyChunk], region: Region, grain: Grain) -> bool:
    """Whether a call with these arrays is computed in stacks: on a GPU, or if several heads fit in a block."""
    return grain.stack is not None or _most_stacked(q, chunks, region, grain) > 1


def for_each_stack(
    add: Add, q: Array, chunks: Sequence[KeyChunk], region: Region, grain: Grain, bias_sums: Array | None, threads: int
) -> None:
    """Call `add` for stacks of the heads of a call, in a fixed order where they add to the same.

    It gets the index of the query heads, that of their key heads, the `(*, t, s)` sums of their bias, and the buffers
    of its thread. Only on a GPU may several query heads of a stack have the same key head.
    """
    heads, G = tuple(q.shape[:-2]), chunks[0].k.shape[-3]
    most, captured = _most_stacked(q, chunks, region, grain), captured_of(region)
    if grain.stack is None:
        only_entries = _has_stacks_of_entries(region, heads)
        for_stacks_of_key_heads(add, heads, G, most, bias_sums, threads, captured=captured, only_entries=only_entries)
        return

    def work(stacks: tuple[Stack, Stack], space: Workspace) -> None:
        add(*stacks, None if bias_sums is None else part_of(bias_sums, stacks[0]), space)

    share(list(grouped_stacks((*heads[:-1], G, heads[-1] // G), most)), work, 1, captured)


def _has_stacks_of_entries(region: Region, heads: tuple[int, ...]) -> bool:
    """Whether a stack has one head of many entries. A function that tells only heads apart then gets fewest calls."""
    scores = region.scores
    is_by_head = scores is not None and region.has_score_mod and scores.uses_head and not scores.uses_entry
    return is_by_head and prod(heads[:-1]) > 1


def _most_stacked(q: Array, chunks: Sequence[KeyChunk], region: Region, grain: Grain) -> int:
    (H, T, D), (*kv_heads, _, E), S = q.shape[-3:], chunks[0].v.shape, region.n_columns
    if grain.stack is None:
        return stack_size(prod(kv_heads), T, S, D + E, grain.block_bytes)
    return most_under_masks(grain.stack, region.mask, (H, T, S), grain.block_bytes, is_on_gpu=True)


def for_stacks_of_key_heads(
    add: Add,
    heads: tuple[int, ...],
    n_kv_heads: int,
    most: int,
    bias_sums: Array | None,
    threads: int,
    *,
    captured: CapturedSums | None = None,
    only_entries: bool = False,
) -> None:
    """Do what `for_each_stack` does, for at most `most` of the heads `(*B, H)`, whose key heads are all different.

    With `only_entries`, a stack has one head of several batch entries.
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
        # compiled loops, which take one head at a time, need sums of their own: they reset rows that are not finite
        own_sums = sums if is_alone or most > 1 or sums is None else namespace_of(sums=sums).zeros_like(sums)
        add(stack, of_keys, own_sums, space)
        if sums is not None and own_sums is not sums:
            sums[...] += own_sums

    axes = ([[cut] for cut in axis] if is_own else [axis] for axis, is_own in zip(cuts, differs, strict=True))
    # items that add to a bias may have heads of all entries, which would be gathered in another order on other threads
    share(list(product(*axes)), work, threads, captured if bias_sums is None else None)


def captured_of(region: Region) -> CapturedSums | None:
    """Return where the gradients of the tensors that a `score_mod` captures are added."""
    return None if region.scores is None else region.scores.captured


def share[Item](
    items: list[Item], work: Callable[[Item, Workspace], None], threads: int, captured: CapturedSums | None
) -> None:
    """Share items between threads. Each head has whole gradients of captured tensors, so few are computed in a row."""
    step = max(len(items), 1) if captured is None else _ITEMS_OF_A_THREAD * threads
    with compute_threads() as shared:
        for start in range(0, len(items), step):
            shared.share(items[start : start + step], work, threads)
            if captured is not None:
                captured.gather()
