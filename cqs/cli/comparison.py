"""Comparison of strategies by memory, traffic, work and predicted time."""

from collections.abc import Callable, Mapping
from dataclasses import asdict
from typing import Any

from cqs.cli.wording import in_options
from cqs.errors import CQSError
from cqs.masks import Causal
from cqs.schedule import Plan, Rates
from cqs.units import format_bytes, format_count, format_seconds

__all__ = ["alternatives", "comparison_json", "comparison_table"]

_MUCH_MORE = 1.25  # ratio of memory that is worth a remark, unless both plans keep a budget


def alternatives(plan_of: Callable[..., Plan], picked: Plan) -> dict[str, Plan | CQSError]:
    """Return the plan of each strategy for comparison, or the error that says why the strategy is impossible."""
    by_strategy: dict[str, Plan | CQSError] = {}
    for name in ("cqs", "tiles") if picked.problem.n_queries == picked.problem.n_keys else ("tiles",):
        try:
            by_strategy[name] = picked if name == picked.strategy else plan_of(strategy=name)
        except CQSError as error:
            by_strategy[name] = error
    return {picked.strategy: picked} | by_strategy


def comparison_table(
    by_strategy: Mapping[str, Plan | CQSError], picked: Plan, rates: Rates, why: str = ""
) -> tuple[list[list[str]], list[str]]:
    """Return a table with a column for each strategy, whose first row is the header, and remarks.

    Parameters
    ----------
    by_strategy : mapping
        Result of `alternatives`.
    picked : Plan
        Plan that a run would use.
    rates : Rates
        Rates of the machine, for the predicted times.
    why : str
        Why this plan was picked, which is stated if another would be faster.
    """
    plans = {name: plan for name, plan in by_strategy.items() if isinstance(plan, Plan)}
    rows = [["", *(f"{name} (picked)" if name == picked.strategy else name for name in plans)]]
    cells = [_cells(plan, rates) for plan in plans.values()]
    rows += [[name, *(cell[name] for cell in cells)] for name in cells[0]]
    remarks = [
        f"{name} cannot: {in_options(str(error))}" for name, error in by_strategy.items() if isinstance(error, CQSError)
    ]
    return rows, remarks + _reason(plans, picked, rates, why)


def _cells(plan: Plan, rates: Rates) -> dict[str, str]:
    p, t = plan.problem, plan.traffic
    cover = "" if plan.base is None or plan.workers == 1 else f", each with {len(plan.base)} groups"
    about = "" if plan.is_counted else "up to " if _ignores_mask(plan) else "about "
    return {
        "W": f"{plan.workers:,}{cover}",
        "tasks": f"{len(plan):,}",
        "bytes held": f"{format_bytes(plan.projected_bytes)} at most",
        "bytes read": about + format_bytes(t.read),
        "bytes spilled": (about if t.spilled else "") + format_bytes(t.spilled),
        "bytes written": format_bytes(t.written),
        "bytes moved": about + format_bytes(t.moved),
        "work": f"{format_count(p.flops(p.n_pairs))}FLOP",
        "predicted time": format_seconds(plan.seconds(rates)),
    }


def _ignores_mask(plan: Plan) -> bool:
    """Whether a plan's traffic is that without its mask, which may hide most of it. A causal one hides little."""
    mask = plan.problem.mask
    return plan.strategy == "cqs" and not (plan.is_counted or mask.hides_nothing or mask == Causal())


def _reason(plans: Mapping[str, Plan], picked: Plan, rates: Rates, why: str) -> list[str]:
    """Return remarks on the cost of each other strategy, and on whether it would be faster at these rates."""
    if any(map(_ignores_mask, plans.values())):
        return ["For so many workers, cqs is taken to read what the mask hides, too. It may move and take much less."]
    remarks = []
    for name, other in plans.items():
        if name != picked.strategy:
            times = max(other.traffic.moved, 1) / max(picked.traffic.moved, 1)
            ratio = max(other.seconds(rates), 1e-12) / max(picked.seconds(rates), 1e-12)
            remarks.append(f"{name} would move {_times(times, 'many bytes')}, and take {_times(ratio, 'long')}.")
            held = other.projected_bytes / picked.projected_bytes
            if picked.setting.memory is None and held > _MUCH_MORE:
                remarks.append(f"With --strategy {name}, the run would hold {_times(held, 'many bytes')}.")
            if ratio < 0.99:
                faster = f"At these rates {name} would be faster: ask for it with --strategy {name}"
                remarks.append(f"{faster} ({why})." if why else f"{faster}.")
    return remarks


def _times(ratio: float, amount: str) -> str:
    return f"as {amount}" if f"{ratio:.3g}" == "1" else f"{ratio:.3g} times as {amount}"


def comparison_json(by_strategy: Mapping[str, Plan | CQSError], picked: Plan, rates: Rates) -> dict[str, Any]:
    """Return the comparison as JSON values."""
    strategies: dict[str, Any] = {}
    for name, plan in by_strategy.items():
        if isinstance(plan, CQSError):
            strategies[name] = {"error": in_options(str(plan))}
            continue
        p = plan.problem
        strategies[name] = {
            "workers": plan.workers,
            "n_tasks": len(plan),
            "projected_bytes": plan.projected_bytes,
            "footprint": asdict(plan.footprint),
            "traffic": asdict(plan.traffic) | {"moved": plan.traffic.moved, "is_counted": plan.is_counted},
            "flop": p.flops(p.n_pairs),
            "seconds": plan.seconds(rates),
        }
    return {"picked": picked.strategy, "rates": asdict(rates), "strategies": strategies}
