"""A cache of recent plans, for callers that need the same plan repeatedly, such as the layers of a model."""

from collections.abc import Callable, Hashable
from functools import lru_cache
from typing import cast

from cqs.machine import available_cpus
from cqs.masks import Mask, Neighborhood
from cqs.masks.algebra import operands_of
from cqs.masks.samples import parts_of_caller
from cqs.problem import AttentionProblem
from cqs.schedule.plan import Plan
from cqs.schedule.scheduler import Scheduler

__all__ = ["cached", "cached_plan", "forget_plans", "is_cacheable"]


def cached_plan(scheduler: Scheduler, problem: AttentionProblem) -> Plan:
    """Return `scheduler.plan(problem)`, from the cache if it is one of the last 16 plans and its mask allows that."""
    return cached(Scheduler.plan, scheduler, problem)


def cached[T](plan: Callable[..., T], scheduler: Scheduler, problem: AttentionProblem, *others: Hashable) -> T:
    """Do what `cached_plan` does for any function that plans."""
    if not is_cacheable(problem.mask):
        return plan(scheduler, problem, *others)
    return cast(T, _planned(plan, available_cpus(), scheduler, problem, *others))


def is_cacheable(mask: Mask) -> bool:
    """Whether a cache may hold a mask.

    It must not be or contain an array or a function, which could keep a lot of memory alive, or a mask of another
    class, which could change.
    """
    return not parts_of_caller(mask) and _is_rule(mask) and not mask.arrays


def _is_rule(mask: Mask) -> bool:
    parts = operands_of(mask)
    return mask.has_edges or (all(map(_is_rule, parts)) if parts else type(mask) is Neighborhood)


@lru_cache(maxsize=16)
def _planned(plan: Callable[..., object], n_cpus: int, *arguments: Hashable) -> object:
    return plan(*arguments)


def forget_plans() -> None:
    """Clear the cache, for callers that change what plans depend on."""
    _planned.cache_clear()
