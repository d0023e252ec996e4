"""Summaries of a plan, as text and as JSON."""

import json
from dataclasses import asdict, dataclass, replace
from typing import Any

from cqs.errors import OptionError
from cqs.masks import NoMask
from cqs.schedule import Plan, Traffic
from cqs.trace import Counters
from cqs.units import format_bytes, format_count, plural

__all__ = ["LoadSummary", "cut_of", "moved", "plan_json", "plan_rows", "summarize"]

_MOST_TILES = 250_000  # tiles up to which all tasks are counted, in about a second; otherwise a sample is
_MOST_OF_BLOCKS = 5_000  # the same for blocks of heads whose masks differ, where a tile takes longer
_SAMPLE = 16  # tasks
_FEW = 4  # tasks in the sample if each has more than `_MOST_A_TASK` tiles
_MOST_A_TASK = 10_000
_LONGEST_BASE = 24  # elements up to which the base is written


@dataclass(frozen=True, slots=True)
class LoadSummary:
    """The range of loads and sizes among the tasks of a plan.

    Parameters
    ----------
    n_tasks, n_counted : int
        Number of tasks, and number of tasks that the other figures take into account.
    least_pairs, most_pairs : int
        Fewest and most visible (query, key) pairs per head that a task computes.
    held_bytes, whole_bytes : int
        Largest size of the queries, keys and values that a task reads, and the size of all of them.
    partial_bytes : int
        Largest size of the result of a task.
    """

    n_tasks: int
    n_counted: int
    least_pairs: int
    most_pairs: int
    held_bytes: int
    whole_bytes: int
    partial_bytes: int


def summarize(plan: Plan) -> LoadSummary:
    """Summarize the tasks of the first block of heads, or an evenly spaced sample of them if there are too many.

    No block of heads is larger than the first. If their masks differ, the tasks of all blocks are summarized.
    """
    n_tasks, W, p = len(plan), plan.workers, plan.problem
    a_task = W if plan.strategy in ("cqs", "ring") else 1  # tiles
    n = W if p.mask.is_shared else n_tasks  # tasks that may differ
    most = _MOST_TILES if n == W else _MOST_OF_BLOCKS
    n_chosen = n if n * a_task <= most else min(n, _SAMPLE if a_task <= _MOST_A_TASK else _FEW)
    chosen = [i * (n - 1) // max(n_chosen - 1, 1) for i in range(n_chosen)]
    counts = [(plan.load(t), plan.held_bytes(t), plan.partial_bytes(t)) for t in map(plan.task, chosen)]
    loads, held_bytes, partial_bytes = zip(*counts, strict=True)
    whole_bytes = p.input_bytes(p.n_queries, p.n_keys)
    return LoadSummary(
        n_tasks,
        n_tasks if n_chosen == n else n_chosen,
        min(loads),
        max(loads),
        max(held_bytes),
        whole_bytes,
        max(partial_bytes),
    )


def plan_json(plan: Plan, summary: LoadSummary) -> dict[str, Any]:
    """Return the values of `Plan.to_json`, with the summary as "loads".

    `to_json` refuses a mask that is an array. It is then described in words, and the plan cannot be read back.
    """
    try:
        values = json.loads(plan.to_json())
    except OptionError:
        bare = replace(plan, problem=replace(plan.problem, mask=NoMask()))
        values = json.loads(bare.to_json())
        values["problem"]["mask"] = str(plan.problem.mask)
    return {**values, "loads": asdict(summary)}


def plan_rows(plan: Plan, summary: LoadSummary) -> list[tuple[str, str]]:
    """Return the main properties of a plan as table rows of names and values."""
    p, s = plan.problem, summary
    mask = "" if p.mask.hides_nothing else f", {p.mask}"
    shapes = f"q {(*p.batch, p.n_heads, p.n_queries, p.width)}, k {(*p.batch, p.n_kv_heads, p.n_keys, p.width)}"
    shapes += f", v {(*p.batch, p.n_kv_heads, p.n_keys, p.value_width)}"
    share = f", {100 * s.held_bytes / s.whole_bytes:.3g}% of all {format_bytes(s.whole_bytes)}" if s.whole_bytes else ""
    counted = "" if s.n_counted == s.n_tasks else f" (counted in {s.n_counted} tasks of {s.n_tasks:,})"
    at_most = "at most in those" if counted else "at most"
    return [
        ("problem", f"{shapes}, {p.dtype}{mask}"),
        ("cut", cut_of(plan)),
        ("work", f"{format_count(p.flops(p.n_pairs))}FLOP, {p.n_pairs:,} {p.pairs_unit}"),
        ("a task computes", f"{_range(s.least_pairs, s.most_pairs)} {p.pairs_unit}{counted}"),
        ("a task reads", f"{format_bytes(s.held_bytes)} {at_most}{share}"),
        ("a task returns", f"{format_bytes(s.partial_bytes)} {at_most}"),
        ("memory", f"{format_bytes(plan.projected_bytes)} at most: {plan.footprint}"),
        *([("kernel", plan.computed_by)] if plan.computed_by else []),
    ]


def moved(bytes_of: Traffic | Counters) -> str:
    """Return the bytes that a plan will move, or that a run has moved, in words."""
    spilled = f"spilled {format_bytes(bytes_of.spilled)}, " if bytes_of.spilled else ""
    return f"read {format_bytes(bytes_of.read)}, {spilled}wrote {format_bytes(bytes_of.written)}"


def cut_of(plan: Plan) -> str:
    """Return how a plan divides the problem into tasks, in words."""
    if len(plan) == 1:
        return "1 task, which computes everything"
    W, of_heads = plan.workers, ""
    if len(plan) > W:
        of_heads = f" for each of {len(plan) // W:,} blocks of {plan.grain.divides}"
    if W == 1:
        return f"1 task{of_heads}"
    if plan.strategy == "tiles" and plan.completes_each:
        return f"{plural(W, 'task')}{of_heads}, each with a group of queries"
    if plan.base is None:
        kind = {"tiles": "a grid of rectangles", "ring": "a ring of key groups", "tree": "a tree over key groups"}
        return f"{plural(W, 'task')}{of_heads}, {kind[plan.strategy]}"
    base = f" (base {' '.join(map(str, plan.base))})" if len(plan.base) <= _LONGEST_BASE else ""
    return f"{plural(W, 'task')}{of_heads}, each with {len(plan.base)} of {W:,} groups{base}"


def _range(least: int, most: int) -> str:
    if least == most:
        return f"{least:,}"
    return f"{least:,} to {most:,}"
