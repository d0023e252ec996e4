"""Plans without a budget that still hold little, because their tasks take some queries, or some heads, at a time.

A single task holds all inputs that it reads from files, and float32 results for all that is returned in 16 bits or
copied elsewhere. Smaller tasks save that memory. They compute no more scores, and read no more from files.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from math import prod

from cqs.problem import AttentionProblem
from cqs.schedule.block_sizes import MOST_BLOCK_ROWS
from cqs.schedule.plan import Plan
from cqs.schedule.settings import Grain, Setting, largest_block
from cqs.schedule.spreading import head_grains
from cqs.schedule.teams import keeps_busy

__all__ = ["SMALL_BYTES", "fewest_heads", "holds_copies", "lean_plan"]

SMALL_BYTES = 16 << 20  # of a task, which are not worth saving
_THREAD_BYTES = 4 << 20  # least of a task for each of its threads, so that it takes much longer than its Python code
_ENOUGH_BLOCKS, _LARGE_BYTES = 8, 64 << 20  # of heads, unless each would still hold more than so many bytes
_THREAD_ROWS = 16 * MOST_BLOCK_ROWS  # least of a kernel call for each thread, so that they seldom wait for each other
_LEAST_ROWS = 2 * MOST_BLOCK_ROWS  # of a group of queries
_GROUPS = 64, 32, 16, 8, 4, 2  # powers of two keep the blocks of most masks whole
_FEW_GROUPS = 8  # from which they hold less than the many tasks of a long call
_SPAN_PAIRS = 500  # least scores of a thread, over all heads of a task, for each span of keys that must be found
_EVALUATING_HEADS = 64  # least of a thread that share the evaluation of a mask, pair by pair


def holds_copies(problem: AttentionProblem, setting: Setting) -> bool:
    """Whether tasks hold copies of their inputs, or results that cannot be returned as they are."""
    return setting.is_staged or setting.output != "new" or not setting.is_in_place(problem)


def lean_plan(plan: Plan) -> Plan:
    """Return a plan of attention with smaller tasks than the usual one, if that saves memory and costs little time."""
    p, setting = plan.problem, plan.setting
    if not holds_copies(p, setting) or _held_bytes(plan, p.n_queries, p.n_keys) <= SMALL_BYTES:
        return plan
    has_tall_chunks = prod(setting.out_chunk[-1:]) > 1
    if not (setting.is_staged or has_tall_chunks):  # else each group would read the keys, or write a chunk, again
        plan = _with_fewer_queries(plan)
    sizes, shared = plan.sizes, p.n_heads // p.n_kv_heads

    def n_blocks(grain: Grain) -> int:
        n_heads = min(_n_heads(p, grain), _heads_of_a_call(plan))
        return -(-n_heads // shared) * -(-min(n_heads, shared) * sizes.call_rows // MOST_BLOCK_ROWS)

    task_bytes = _held_bytes(plan, sizes.query_rows, sizes.key_tokens)
    grain = fewest_heads(p, plan.grain, plan.setting, task_bytes, n_blocks)
    return plan if grain == plan.grain else replace(plan, grain=grain)


def fewest_heads(
    problem: AttentionProblem, grain: Grain, setting: Setting, task_bytes: int, call_parts: Callable[[Grain], int]
) -> Grain:
    """Return the grain with the smallest blocks of batch entries or heads that are about as fast as all at once.

    Parameters
    ----------
    problem, grain, setting
        Those of a plan whose tasks have all heads, and run on the threads of this process.
    task_bytes : int
        What one of these tasks holds of inputs and results.
    call_parts : function
        Function that returns the number of parts of a kernel call that threads can share, given a grain.
    """
    if task_bytes <= SMALL_BYTES:
        return grain
    p, team = problem, max(setting.threads // setting.in_flight, 1)
    least_bytes = max(team * _THREAD_BYTES, min(task_bytes / _ENOUGH_BLOCKS, _LARGE_BYTES))
    least = max(p.n_batch_heads * least_bytes / task_bytes, _heads_for_a_mask(p, team))
    cuts = (replace(grain, kv_heads=x.kv_heads, entries=x.entries) for x in head_grains(p, setting))
    large = sorted((cut for cut in cuts if _n_heads(p, cut) >= least), key=partial(_n_heads, p))
    return next((x for x in large if keeps_busy(team, call_parts(x)) or call_parts(x) >= call_parts(grain)), grain)


def _with_fewer_queries(plan: Plan) -> Plan:
    """Return a plan whose tasks each complete a group of queries, on all threads, if there are enough queries."""
    p, threads = plan.problem, plan.setting.threads
    for_bytes = threads * _THREAD_BYTES / _held_bytes(plan, 1, 0) if plan.workers == 1 else 0  # else tasks are long
    least_rows = max(_LEAST_ROWS, for_bytes, threads * _THREAD_ROWS / _heads_of_a_call(plan))
    n = next((n for n in _GROUPS if min(plan.workers, _FEW_GROUPS) <= n <= p.n_queries / least_rows), None)
    return plan if n is None else Plan(p, "tiles", n, None, Grain(row_groups=n), replace(plan.setting, in_flight=1))


def _held_bytes(plan: Plan, n_queries: int, n_keys: int) -> int:
    """Return the bytes of the output's sums, and of inputs that are read, for so many tokens of all heads."""
    p = plan.problem
    sums = n_queries * p.n_batch_heads * p.row_bytes(p.accumulator_dtype, 0)
    return sums + p.input_bytes(n_queries, n_keys) * plan.setting.is_staged


def _n_heads(p: AttentionProblem, grain: Grain) -> int:
    return prod(largest_block(p, grain)) * p.n_heads // p.n_kv_heads


def _heads_with_one_mask(p: AttentionProblem) -> int:
    return p.n_batch_heads if p.mask.is_shared else p.n_heads // p.mask.lead[-1]


def _heads_of_a_call(plan: Plan) -> int:
    """Return how many query heads are sure to share a kernel call, if a task has all."""
    are_apart = plan.setting.changes_scores and plan.setting.computing_kernel == "numpy"
    return 1 if are_apart else _heads_with_one_mask(plan.problem)


def _heads_for_a_mask(p: AttentionProblem, team: int) -> float:
    """Return the least query heads of a task, so that its threads hardly wait for one that analyses the mask."""
    if not p.mask.has_edges:
        return min(team * _EVALUATING_HEADS, _heads_with_one_mask(p))
    n_seen = p.n_keys * p.most_flops / max(p.flops_without_mask, 1)  # by a query, on average
    return min(team * _SPAN_PAIRS * max(p.mask.most_spans, 1) / max(n_seen, 1), _heads_with_one_mask(p))
