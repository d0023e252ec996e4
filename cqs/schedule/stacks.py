"""Stacks: heads that array code computes together, along the leading axes of its arrays. Integers only.

A block of scores takes dozens of array operations, and a few tenths of a millisecond of Python. In that time, BLAS
multiplies the matrices of fifty heads of 16 tokens. With few queries, reading the keys takes most of the time, and
heads of a stack that share keys read them once.
"""

from collections.abc import Iterator, Sequence
from itertools import product
from math import prod
from typing import NamedTuple

from cqs.masks import Mask
from cqs.masks.random_pairs import split_off_random
from cqs.problem import AttentionProblem
from cqs.schedule.block_sizes import blockwise_block
from cqs.schedule.call_shape import LEAST_UNITS, SHARED_FLOPS, CallShape, effort
from cqs.schedule.settings import BLOCK_BYTES
from cqs.schedule.task import even_cuts

__all__ = [
    "BlockSizes",
    "DistinctHeads",
    "Stack",
    "grouped_stacks",
    "is_short",
    "matrices_of",
    "most_under_masks",
    "needs_short_sums",
    "numbers_of_a_head",
    "query_heads",
    "stack_cuts",
    "stack_size",
    "stacks_with_first",
    "suits_tall_blocks",
]

Stack = tuple[int | slice, ...]  # index into the `(*B, H)` of a call; each slice has a start and a stop

_SMALL_MATRIX = 1200  # scores; see sgemm_small_kernel_permit_skylakex.c of OpenBLAS
_SHORT_CACHE = 1 << 14  # keys, which a GPU should read sooner than Python launches a block; a guess
_DENSE = 0.3  # share of visible pairs


def stack_cuts(shape: Sequence[int], most: int) -> list[list[int | slice]]:
    """Cut each axis, so that a combination of cuts has at most `most` elements. The last axes stay whole if they can.

    >>> stack_cuts((2, 4, 3), 7)
    [[0, 1], [slice(0, 2, None), slice(2, 4, None)], [slice(0, 3, None)]]
    """
    axes: list[list[int | slice]] = []
    for n in reversed(shape):
        axes.insert(0, [cut.start if len(cut) == 1 else slice(cut.start, cut.stop) for cut in even_cuts(n, most)])
        most = max(most // max(n, 1), 1)
    return axes


def stacks_with_first(shape: Sequence[int], most: int) -> Iterator[tuple[Stack, tuple[int, ...]]]:
    """Yield each combination of `stack_cuts`, and the index of its first element."""
    for stack in product(*stack_cuts(shape, most)):
        yield stack, tuple(i.start if isinstance(i, slice) else i for i in stack)


def grouped_stacks(shape: Sequence[int], most: int) -> Iterator[tuple[Stack, Stack]]:
    """Cut `(*B, G, H / G)` as `stack_cuts` does; yield indices into `(*B, H)` and `(*B, G)` that keep the last axis."""
    for *entries, g, r in product(*stack_cuts(shape, most)):
        kv_heads, of_each = (slice(i, i + 1) if isinstance(i, int) else i for i in (g, r))
        yield (*entries, query_heads(kv_heads, of_each, shape[-1])), (*entries, kv_heads)


def query_heads(kv_heads: slice, of_each: slice, shared: int) -> slice:
    """Return the query heads of whole key heads, or some of the `shared` ones of a single key head.

    >>> query_heads(slice(1, 3), slice(0, 4), 4), query_heads(slice(1, 2), slice(2, 4), 4)
    (slice(4, 12, None), slice(6, 8, None))
    """
    return slice(kv_heads.start * shared + of_each.start, (kv_heads.stop - 1) * shared + of_each.stop)


def needs_short_sums(n_queries: int, n_keys: int) -> bool:
    """Whether the plain formula may add the products of a score in several sums, with less than half the error of one.

    BLAS does that for a single query, and OpenBLAS with AVX-512 for small matrices.
    """
    return n_queries == 1 or n_queries * n_keys <= _SMALL_MATRIX


def matrices_of(shared: int, n_rows: int, n_keys: int) -> tuple[int, int]:
    """Return in how many matrices, of how many rows, BLAS multiplies the queries that share some keys by these.

    The sizes are those of a call, not of the problem: its backward pass multiplies matrices of this size head by head.
    """
    return (shared, n_rows) if needs_short_sums(n_rows, n_keys) else (1, shared * n_rows)


class DistinctHeads:
    """The heads of a stack that differ in something with the shape `lead`. `shape` broadcasts to that of the stack."""

    def __init__(self, stack: Stack, lead: tuple[int, ...]) -> None:
        axes = (range(i.stop)[i] if isinstance(i, slice) else range(i, i + 1) for i in stack)
        lead = (1,) * (len(stack) - len(lead)) + lead
        self._axes = [axis if n > 1 else axis[:1] for axis, n in zip(axes, lead, strict=True)]
        self.shape = tuple(len(axis) for axis, i in zip(self._axes, stack, strict=True) if isinstance(i, slice))

    def heads(self) -> Iterator[tuple[int, ...]]:
        """Yield the index of each into `(*B, H)`."""
        return product(*self._axes)

    def places(self) -> Iterator[Stack]:
        """Yield, for each, the index of all heads of the stack that are like it."""
        axes: list[Sequence[int | slice]] = [range(n) if n > 1 else [slice(None)] for n in self.shape]
        return product(*axes)


def is_short(n_queries: int, n_keys: int, block_bytes: int) -> bool:
    """Whether heads of this size may be in a stack although their masks differ."""
    rows, columns = blockwise_block(block_bytes)
    return 0 < n_queries * n_keys <= rows * rows and max(n_queries, n_keys) <= columns


def most_under_masks(most: int, mask: Mask, shape: tuple[int, int, int], block_bytes: int, is_on_gpu: bool) -> int:
    """Limit the heads of a stack to those with the same mask, unless they are short. `shape` is `(H, T, S)`.

    A GPU hashes random masks of any heads at once, and also stacks the padded caches of few queries.
    """
    (n_heads, T, S), block_bytes = shape, min(block_bytes, BLOCK_BYTES)
    lead = (split_off_random(mask)[1] if is_on_gpu else mask).lead
    are_short_caches = is_on_gpu and lead[-1:] == (1,) and S <= _SHORT_CACHE and 0 < T * S <= block_bytes // 8
    if prod(lead) <= 1 or is_short(T, S, block_bytes) or are_short_caches:
        return most
    return min(most, n_heads if lead[-1] == 1 else 1)


def suits_tall_blocks(problem: AttentionProblem) -> bool:
    """Whether a GPU gains by blocks with more rows. Under a sparse mask, the host would mask most of them."""
    return split_off_random(problem.mask)[1].has_edges and problem.most_flops >= _DENSE * problem.flops_without_mask


def numbers_of_a_head(shared: int, n_queries: int, n_keys: int, width: int, block_bytes: int) -> int:
    """Return a query head's share of the largest arrays of a block: scores, rows or keys. `width` is D + E."""
    rows, columns = map(min, blockwise_block(block_bytes), (n_queries, n_keys), strict=True)
    return max(rows * max(columns, width), -(-columns * width // max(shared, 1)), 1)


def stack_size(n_kv_heads: int, n_queries: int, n_keys: int, width: int, block_bytes: int) -> int:
    """Return the most key heads in a stack of derivatives, given `width` = D + E. See `BlockSizes` for its memory."""
    if not is_short(n_queries, n_keys, block_bytes):
        return 1
    rows, columns = blockwise_block(block_bytes)
    n = min(rows * columns // (n_queries * n_keys), columns // max(n_queries, n_keys))
    is_for_threads = effort(n_kv_heads, n_queries, n_keys, width) > SHARED_FLOPS
    return max(min(n, n_kv_heads // LEAST_UNITS), 1) if is_for_threads else n


class BlockSizes(NamedTuple):
    """Most rows of one head in a block of derivatives; and its rows, columns and pairs over all heads of a stack.

    `queries` are the rows of all blocks of a stack.
    """

    height: int
    rows: int
    columns: int
    pairs: int
    queries: int

    @classmethod
    def of(cls, call: CallShape, block_bytes: int, stack: int | None) -> BlockSizes:
        """Return bounds for all calls up to these sizes; see `Grain` for the other arguments."""
        rows, columns = blockwise_block(block_bytes)
        t, s = min(rows, call.n_queries), min(columns, call.n_keys)
        if stack is not None:
            n = min(stack, call.n_heads)
            return cls(t, n * t, n * s, n * t * s, n * call.n_queries)
        n = call.batch * call.kv_heads
        of_all = min(n * t, columns)
        return cls(t, of_all, min(n * s, columns), min(n * t * s, rows * columns), max(call.n_queries, of_all))
