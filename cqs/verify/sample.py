"""The rows that are checked: the first, the last, random ones, and those where errors are likely."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Self

import numpy as np

from cqs.checks import whole_number
from cqs.errors import OptionError, ShapeError
from cqs.masks import NoMask
from cqs.problem import AttentionProblem
from cqs.schedule import Plan
from cqs.types import Integers
from cqs.units import shortened

__all__ = ["Sample"]

_MOST_ROWS, _MOST_NUMBERS = 512, 1 << 17  # of one head that are checked at a time: rows, and the numbers in them


@dataclass(frozen=True, slots=True)
class Sample:
    """The arguments of `verify_rows` that choose rows, and the most rows that are checked at a time."""

    n_rows: int | None
    seed: int
    workers: int | None
    plan: Plan | None
    step: int

    @classmethod
    def of(cls, problem: AttentionProblem, n_rows: Any, seed: Any, workers: Any, plan: Any = None) -> Self:
        """Check the arguments."""
        if n_rows is not None:
            n_rows = whole_number("n_rows", n_rows, 1, "64 rows find what is wrong throughout")
        if workers is not None:
            workers = whole_number("workers", workers, 1, "leave it out if the output was not made of tasks")
        if not isinstance(plan, Plan | None):
            raise OptionError.of("plan", "be a `Plan`", type(plan).__name__, "make one by `cqs.plan`")
        if plan is not None and workers is not None:
            rule, remedy = "be left out if `plan` is given", "the borders are those of the plan"
            raise OptionError.of("workers", rule, workers, remedy)
        if plan is not None:
            _check_plan(plan.problem, problem)
        seed = whole_number("seed", seed, 0, "the rows that are drawn follow from it")
        step = min(_MOST_ROWS, max(_MOST_NUMBERS // max(problem.width, problem.value_width, 1), 1))
        return cls(n_rows, seed, workers, plan, step)

    def drawn(
        self, n: int, critical: Integers, rng: np.random.Generator, *additions: Callable[[Integers], Integers]
    ) -> Iterator[Integers]:
        """Choose some of n rows, sort them, and yield them in parts that take little memory.

        Unless all are chosen, each of the `additions` gets the rows, and returns them with more.
        """
        if self.n_rows is None or self.n_rows >= n:
            rows = np.arange(n)
        else:
            ends = [0, n - 1][: self.n_rows]
            drawn = 1 + rng.choice(n - 2, self.n_rows - len(ends), replace=False)
            rows = np.unique(np.concatenate([ends, drawn, critical])).astype(np.int64)
            for with_more in additions:
                rows = with_more(rows)
        return (rows[first : first + self.step] for first in range(0, len(rows), self.step))


def _check_plan(planned: AttentionProblem, problem: AttentionProblem) -> None:
    """Refuse a plan for another call. Masks are not compared, since one rule may be written in several ways."""
    if planned.out_shape != problem.out_shape:
        rule, got = f"be for an output of shape {problem.out_shape}", f"one for {planned.out_shape}"
        raise ShapeError.of("plan", rule, got, "give the plan that was run")
    remedy = "repeat the options of the call: the plan only says which rows to check"
    if problem.mask == NoMask() and not planned.mask.hides_nothing:
        raise OptionError.of("mask", f"be given, since the plan has {shortened(str(planned.mask))}", "none", remedy)
    if planned.scale != problem.scale:
        raise OptionError.of("scale", f"be that of the plan, {planned.scale}", problem.scale, remedy)
