"""Cutting only the queries under a local mask, such as a window or packed documents. Integers only.

A quorum set prepares for any two groups to meet, so each task may hold 1 / sqrt(W) of the keys. Under a local mask,
consecutive queries see few keys. A task that has 1 / W of the queries then needs little more than 1 / W of the keys.
"""

from dataclasses import dataclass
from typing import Self

from cqs.problem import AttentionProblem
from cqs.schedule.bundling import trimmed
from cqs.schedule.task import Group

__all__ = ["Reach", "local_choices", "usual_reach"]

_LEAST_WORKERS, _MOST_WORKERS = 8, 1 << 14  # the mask is asked about each
_LEAST_ROWS = 256  # of a task under a budget
_USUAL_ROWS = 1 << 12  # the same without one
_USUAL_NUMBERS = 1 << 19  # in the queries and outputs of such a task, so that its Python code takes little of the time


@dataclass(frozen=True, slots=True)
class Reach:
    """For a number of groups of queries, the most keys that one of them reads, and the most runs of these."""

    workers: int
    n_keys: int
    n_runs: int

    @classmethod
    def of(cls, problem: AttentionProblem, workers: int, most_keys: int) -> Self | None:
        """Ask the mask about each of W groups of queries. Return None as soon as one reads more than `most_keys`."""
        keys, n_keys, n_runs = Group(0, 0, problem.n_keys), 1, 1
        for i in reversed(range(workers)):  # later queries usually see more
            rows = range(i * problem.n_queries // workers, (i + 1) * problem.n_queries // workers)
            runs = list(map(len, trimmed(keys, rows, problem.mask)))
            n_keys, n_runs = max(n_keys, sum(runs)), max(n_runs, len(runs))
            if n_keys > most_keys:
                return None
        return cls(workers, n_keys, n_runs)


def local_choices(problem: AttentionProblem, least_rows: int = _LEAST_ROWS) -> list[int]:
    """Return the numbers of groups of queries that are worth trying, in increasing order."""
    most = min(problem.n_queries // least_rows, _MOST_WORKERS)
    return [_LEAST_WORKERS << n for n in range((most // _LEAST_WORKERS).bit_length())]


def usual_reach(problem: AttentionProblem, least_rows: int = 1) -> Reach | None:
    """Return that of the most groups that are worth a task each, and read at most twice their share of the keys.

    Examples
    --------
    >>> import numpy as np, cqs
    >>> x = np.empty((8, 1_000_000, 8))
    >>> masks = cqs.masks.SlidingWindow(256), cqs.masks.SlidingWindow(30_000), cqs.masks.Causal()
    >>> [usual_reach(AttentionProblem.of(x, x, x, mask=mask)) for mask in masks]
    [Reach(workers=128, n_keys=8069, n_runs=1), Reach(workers=32, n_keys=61250, n_runs=1), None]
    """
    of_a_row = max(problem.n_batch_heads * (problem.width + problem.value_width), 1)
    choices = local_choices(problem, max(least_rows, _USUAL_ROWS, _USUAL_NUMBERS // of_a_row))
    return next(filter(None, (Reach.of(problem, W, 2 * problem.n_keys // W) for W in reversed(choices))), None)
