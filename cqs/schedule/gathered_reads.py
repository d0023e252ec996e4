"""Estimates of what tasks read if they gather their keys, for a search that compares hundreds of cuts."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Self

import numpy as np

from cqs.problem import AttentionProblem
from cqs.schedule.gathering import gap_for, most_runs, runs_of_a_step, runs_seen
from cqs.schedule.settings import Grain, Setting, head_block, n_head_blocks
from cqs.schedule.task import HeadBlock, group
from cqs.schedule.traffic import TaskReads, some_tasks

__all__ = ["GatheredReads"]

_SAMPLE = 3  # tasks of a cut


class _Reached(NamedTuple):
    """The number of runs of keys that a task sees, and the keys that it reads if it may have 1, 2, 4, ... runs."""

    n_runs: int
    n_keys: list[int]

    @classmethod
    def of(cls, runs: Sequence[range]) -> Self:
        if not runs:
            return cls(0, [0])
        ends = np.fromiter((end for run in runs for end in (run.start, run.stop)), np.int64)
        skipped = np.cumsum(np.concatenate([[0], np.sort(np.diff(ends)[1::2])[::-1]]))
        limits = np.minimum(1 << np.arange(len(runs).bit_length() + 1), len(runs))
        return cls(len(runs), (ends[-1] - ends[0] - skipped[limits - 1]).tolist())


@dataclass(frozen=True, eq=False)
class GatheredReads:
    """Estimator for grids in which each task completes its queries. The mask is asked once about each sampled task."""

    problem: AttentionProblem
    gap: int
    _known: dict[tuple[range, HeadBlock | None], _Reached] = field(default_factory=dict, repr=False)

    @classmethod
    def of_plans(cls, problem: AttentionProblem, setting: Setting) -> Self | None:
        """Return the estimator, if plans with this setting gather their keys."""
        gap = gap_for(problem, setting)
        return None if gap is None else cls(problem, gap)

    def of(self, workers: int, grain: Grain) -> TaskReads:
        """Estimate what the tasks of a block of heads read."""
        assert grain.keys is not None and grain.rows is not None  # noqa: PT018
        p, most = self.problem, most_runs(self.problem.mask, grain)
        of_masks = Grain() if p.mask.is_shared else grain
        sample = some_tasks(_SAMPLE, workers, n_head_blocks(p, of_masks))
        keys = calls = slices = 0
        for block, worker in (divmod(i, workers) for i in sample):
            rows = group(worker, workers, p.n_queries).tokens
            reached = self._reached(rows, head_block(p, of_masks, block))
            n_keys, n_runs = reached.n_keys[: most.bit_length()][-1], min(reached.n_runs, most)
            n_steps = max(-(-n_keys // grain.keys), -(-n_runs // runs_of_a_step(grain)))
            keys += n_keys
            calls += n_steps * -(-len(rows) // grain.rows)
            slices += 1 + 2 * (n_runs + n_keys // grain.keys)
        times = workers / max(len(sample), 1)
        return TaskReads(p.n_queries, keys * times, 0, calls * times, slices * times)

    def _reached(self, rows: range, heads: HeadBlock | None) -> _Reached:
        if (rows, heads) not in self._known:
            p = self.problem
            self._known[rows, heads] = _Reached.of(runs_seen(p.mask, heads, rows, range(p.n_keys), self.gap))
        return self._known[rows, heads]
