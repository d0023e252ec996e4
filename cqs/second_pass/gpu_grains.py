"""Blocks for a second pass over arrays on a GPU, which computes the usual ones faster than Python can launch them.

A block gets more heads before it gets more tokens: heads share the work on their mask, and low blocks skip more.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from cqs.problem import AttentionProblem
from cqs.schedule import Grain, Setting
from cqs.schedule.block_sizes import blockwise_block
from cqs.schedule.settings import ARRAY_BLOCK_BYTES, BLOCK_BYTES, largest_heads, n_head_blocks
from cqs.schedule.stacks import most_under_masks, numbers_of_a_head, suits_tall_blocks

__all__ = ["gpu_grains", "n_blocks"]

_NUMBERS = tuple(1 << n for n in (25, 24, 23, 21, 19, 17, 14))  # of a block, over all of its heads
_MASKED_ROWS = 512  # of a stack, whose edges take about as many operations to hide as a block takes to compute
_TALL = ARRAY_BLOCK_BYTES // 4, ARRAY_BLOCK_BYTES


def gpu_grains(p: AttentionProblem, setting: Setting, choices: Iterable[Grain]) -> Iterator[Grain]:
    """Yield each choice of the heads of tasks with blocks of several sizes, the largest first."""
    T, S, tall = p.n_queries, p.n_keys, _TALL if suits_tall_blocks(p) else ()

    def of_a_head(block_bytes: int) -> int:  # each query head has a copy of its keys
        return numbers_of_a_head(1, T, S, p.width + p.value_width, block_bytes)

    def filling(of_tasks: Grain, numbers: int) -> Grain:
        low = min(4 * numbers, BLOCK_BYTES)
        n_heads = most_under_masks(largest_heads(p, of_tasks), p.mask, (p.n_heads, T, S), low, is_on_gpu=True)
        stack = max(min(numbers // of_a_head(low), n_heads), 1)
        fitting = [size for size in tall if low == BLOCK_BYTES and stack * of_a_head(size) <= numbers]
        return replace(of_tasks, stack=stack, block_bytes=max([low, *fitting], key=of_a_head))

    most = _NUMBERS[0]
    if setting.differentiates_scores:  # PyTorch keeps all that the function computes, which may be hundreds of blocks
        most = max([BLOCK_BYTES // 4, *(map(of_a_head, tall) if setting.memory is None else ())])
    yield from dict.fromkeys(filling(of_tasks, min(numbers, most)) for of_tasks in choices for numbers in _NUMBERS)


def n_blocks(p: AttentionProblem, grain: Grain, flops: float, n_calls: int) -> float:
    """Estimate the blocks of a pass, given the operations of attention and the kernel calls of a head."""
    rows, columns = blockwise_block(grain.block_bytes)
    of_rows = max(-(-p.n_keys // columns) * flops / max(p.flops_without_mask, 1), 1)
    of_mask = 0 if p.mask.hides_nothing else p.n_queries / _MASKED_ROWS
    n_stacks = n_head_blocks(p, grain) * -(-largest_heads(p, grain) // (grain.stack or 1))
    return n_stacks * (-(-p.n_queries // rows) * of_rows + of_mask + n_calls - 1)
