"""Larger blocks for `blockwise` on a GPU, which computes the usual ones faster than Python can launch them."""

from dataclasses import replace
from functools import partial
from math import prod

from cqs.backend.cuda import free_bytes_beside
from cqs.problem import DTYPES, AttentionProblem
from cqs.schedule import Plan
from cqs.schedule.block_sizes import blockwise_block
from cqs.schedule.settings import ARRAY_BLOCK_BYTES, STACK_NUMBERS, largest_heads
from cqs.schedule.stacks import numbers_of_a_head, suits_tall_blocks
from cqs.types import Array

__all__ = ["for_forward_pass", "has_large_stacks"]

_ROOM = 16  # blocks that have to fit in the free memory: twice as many as are held
_SIZES = (8 << 20, 32 << 20, 128 << 20, 512 << 20, 2 << 30)  # of whole blocks; few queries fill only their first rows


def for_forward_pass(plan: Plan, like: Array) -> Plan:
    """Return a plan of `blockwise` on a GPU with larger blocks, if heads or queries are few.

    They must fit its budget or, if it has none, the free memory.
    """
    p, usual = plan.problem, plan.grain.block_bytes
    budget, numbers = plan.setting.memory, partial(_numbers_of_a_head, p)
    n_heads = largest_heads(p, plan.grain)
    most = min(STACK_NUMBERS // max(n_heads, 1), ARRAY_BLOCK_BYTES // 4)
    larger = [size for size in _SIZES if numbers(usual) < numbers(size) <= most]
    get_taller = blockwise_block(usual)[0] < p.n_queries
    if plan.setting.kernel != "blockwise" or not larger or (get_taller and not suits_tall_blocks(p)):
        return plan
    if budget is None:
        room = free_bytes_beside(like) // (_ROOM * DTYPES[p.accumulator_dtype].itemsize)
        fitting = [size for size in larger if n_heads * numbers(size) <= room]
    elif plan.setting.changes_scores and not plan.setting.only_caps_and_biases:
        fitting = []  # a `score_mod` may need the rest of the budget, for more blocks than are projected
    else:
        fitting = [size for size in larger if _with_blocks(plan, size).projected_bytes <= budget]
    return _with_blocks(plan, max(fitting, key=numbers, default=usual))


def has_large_stacks(plan: Plan) -> bool:
    """Whether `blockwise` computes so many heads together that it needs much memory, even if the output is small."""
    numbers = prod(plan.problem.lse_shape[:-1]) * _numbers_of_a_head(plan.problem, plan.grain.block_bytes)
    return plan.setting.kernel == "blockwise" and 4 * numbers >= ARRAY_BLOCK_BYTES


def _with_blocks(plan: Plan, block_bytes: int) -> Plan:
    return replace(plan, grain=replace(plan.grain, block_bytes=block_bytes))


def _numbers_of_a_head(p: AttentionProblem, block_bytes: int) -> int:
    shared = p.n_heads // max(p.n_kv_heads, 1)
    return numbers_of_a_head(shared, p.n_queries, p.n_keys, p.width + p.value_width, block_bytes)
