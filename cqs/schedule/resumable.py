"""More tasks for a long job that has too few queries to cut, since an interruption loses the tasks that are running."""

from dataclasses import replace
from math import prod

from cqs.schedule.block_sizes import MOST_BLOCK_ROWS
from cqs.schedule.call_shape import LEAST_ROWS
from cqs.schedule.cut import Cut
from cqs.schedule.plan import Plan
from cqs.schedule.settings import Grain, largest_block, n_head_blocks
from cqs.schedule.spreading import head_grains, most_key_parts
from cqs.schedule.teams import keeps_busy

__all__ = ["finer_cut"]

_TASK_FLOPS = 2 * 10**10  # least work of a task, which takes far longer than to save its result


def finer_cut(plan: Plan, n_tasks: int) -> Cut | None:
    """Return a cut into about so many tasks, by batch entries and heads, and then by keys. None if it gains little."""
    p, team = plan.problem, max(plan.setting.threads // plan.setting.in_flight, 1)
    n_rows = max(p.n_heads // max(p.n_kv_heads, 1) * p.n_queries, 1)  # of a key head
    n_tasks = min(n_tasks, p.most_flops * max(n_rows, LEAST_ROWS) // n_rows // _TASK_FLOPS)
    if n_tasks < 2 * max(len(plan), 1):
        return None
    most_parts = most_key_parts(p) if plan.strategy == "tiles" else 1

    def is_fast(grain: Grain) -> bool:
        """Whether tasks have fewer heads, enough blocks for all threads, and evaluate no mask again."""
        kv_heads = prod(largest_block(p, grain))
        is_busy = keeps_busy(team, kv_heads * -(-n_rows // (plan.workers * MOST_BLOCK_ROWS)))
        repeats_mask = most_parts > 1 and not p.mask.has_edges
        return kv_heads < prod(largest_block(p, plan.grain)) and is_busy and not repeats_mask

    def cut_of(grain: Grain) -> Cut:
        n_parts = min(-(-n_tasks // (plan.workers * n_head_blocks(p, grain))), most_parts)
        return Cut(plan.strategy, plan.workers * n_parts, plan.base, grain)

    def rank(cut: Cut) -> tuple[int, int, int]:
        n = cut.workers * n_head_blocks(p, cut.grain)
        return -min(n, n_tasks), cut.workers, n

    grains = (replace(plan.grain, kv_heads=x.kv_heads, entries=x.entries) for x in head_grains(p, plan.setting))
    return min(map(cut_of, [plan.grain, *filter(is_fast, grains)]), key=rank)
