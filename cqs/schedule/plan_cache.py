"""A cache of recent plans, for callers that need the same plan repeatedly, such as the layers of a model."""

from functools import lru_cache

from cqs.machine import available_cpus
from cqs.masks import Mask
from cqs.masks.algebra import operands_of
from cqs.problem import AttentionProblem
from cqs.schedule.plan import Plan
from cqs.schedule.scheduler import Scheduler

__all__ = ["cached_plan", "forget_plans"]


def cached_plan(scheduler: Scheduler, problem: AttentionProblem) -> Plan:
    """Return `scheduler.plan(problem)`, from the cache if it is one of the last 16 plans.

    Plans are not cached if the mask is or contains an array or a function, which could keep a lot of memory alive,
    or a mask of another class, which could change.
    """
    is_small = problem.mask.has_edges and not problem.mask.arrays and _is_ours(problem.mask)
    return _planned(scheduler, problem, available_cpus()) if is_small else scheduler.plan(problem)


def _is_ours(mask: Mask) -> bool:
    return type(mask).__module__.startswith("cqs.") and all(map(_is_ours, operands_of(mask)))


@lru_cache(maxsize=16)
def _planned(scheduler: Scheduler, problem: AttentionProblem, n_cpus: int) -> Plan:
    return scheduler.plan(problem)


def forget_plans() -> None:
    """Clear the cache, for callers that change what plans depend on."""
    _planned.cache_clear()
