"""Cutting only the queries under a local mask, such as a window or packed documents.

A quorum set prepares for any two groups to meet, so each task may hold 1 / sqrt(W) of the keys. Under a local mask,
consecutive queries see few keys. A task that has 1 / W of the queries then needs little more than 1 / W of the keys.
"""

from dataclasses import dataclass, field
from itertools import chain
from typing import Self

import numpy as np

from cqs.caching import lazy_property
from cqs.masks.algebra import outline_of
from cqs.problem import AttentionProblem
from cqs.schedule.bundling import trimmed
from cqs.schedule.layout import GridLayout
from cqs.schedule.task import Strip
from cqs.types import Floats

__all__ = ["LocalCut", "local_choices"]

_LEAST_WORKERS, _MOST_WORKERS = 8, 1 << 14  # the mask is asked about each
_LEAST_ROWS = 256  # of a task


@dataclass(frozen=True)
class LocalCut:
    """W groups of queries, with the most keys that one of them reads, and the most runs that these come in."""

    problem: AttentionProblem = field(repr=False)
    workers: int
    n_keys: int
    n_runs: int

    @classmethod
    def of(cls, problem: AttentionProblem, workers: int, most_keys: int) -> Self | None:
        """Ask the mask about each group. Return None as soon as one reads more than `most_keys` keys."""
        n_keys = n_runs = 1
        for i in chain([workers - 1], range(workers - 1)):  # usually, the last or the first sees most
            strip = _strip(problem, workers, i)
            runs = list(map(len, trimmed(strip.keys[0], strip.query.tokens, problem.mask)))
            n_keys, n_runs = max(n_keys, sum(runs)), max(n_runs, len(runs))
            if n_keys > most_keys:
                return None
        return cls(problem, workers, n_keys, n_runs)

    @classmethod
    def finest(cls, problem: AttentionProblem, least_rows: int) -> Self | None:
        """Return the cut with the smallest groups that read at most twice their share of the keys, if there is one.

        >>> import cqs
        >>> x = np.empty((1, 1_000_000, 1))
        >>> for mask in cqs.masks.SlidingWindow(256), cqs.masks.SlidingWindow(30_000), cqs.masks.Causal():
        ...     print(LocalCut.finest(AttentionProblem.of(x, x, x, mask=mask), least_rows=4096))
        LocalCut(workers=128, n_keys=8069, n_runs=1)
        LocalCut(workers=32, n_keys=61250, n_runs=1)
        None
        """
        cuts = (cls.of(problem, W, 2 * problem.n_keys // W) for W in reversed(local_choices(problem, least_rows)))
        return next(filter(None, cuts), None)

    def slowdown(self, in_flight: int) -> float:
        """Estimate the time of the tasks relative to equally heavy ones, if so many run at a time.

        Results are added in order, and two for each running task may be held. Only so many neighbours even out.
        """
        if in_flight == 1 or not self._loads.any():
            return 1.0
        turns = np.resize(self._loads, (-(-self.workers // (2 * in_flight)), 2 * in_flight))
        return float(np.maximum(in_flight * turns.max(axis=1), turns.sum(axis=1)).sum() / turns.sum())

    @lazy_property
    def _loads(self) -> Floats:
        """The visible pairs of each group, as far as they are known without evaluating the mask pair by pair."""
        mask = outline_of(self.problem.mask)
        strips = (_strip(self.problem, self.workers, i) for i in range(self.workers))
        return np.fromiter((mask.count(x.query.tokens, x.keys[0].tokens) for x in strips), np.float32, self.workers)


def local_choices(problem: AttentionProblem, least_rows: int = _LEAST_ROWS) -> list[int]:
    """Return the numbers of groups of queries that are worth trying, in increasing order."""
    most = min(problem.n_queries // least_rows, _MOST_WORKERS)
    return [_LEAST_WORKERS << n for n in range((most // _LEAST_WORKERS).bit_length())]


def _strip(problem: AttentionProblem, workers: int, i: int) -> Strip:
    return next(GridLayout(problem.n_queries, problem.n_keys, workers, row_groups=workers).strips(i))
