"""Cutting by what a mask leaves: groups of queries, each with only the keys that it reaches.

A quorum set prepares for any two groups to meet, so each task may hold 1 / sqrt(W) of the keys. Under a local mask,
such as a window or packed documents, consecutive queries see few keys, and their task needs no others. A group that
reaches many keys, as one with a global token does, becomes several tasks. For tasks of a given size, their number then
grows with the keys that all groups reach, and not with the square of the length.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import Any, Self

import numpy as np

from cqs.caching import lazy_property
from cqs.errors import OptionError
from cqs.masks.algebra import outline_of
from cqs.masks.runs import MOST_GAP, at_most
from cqs.problem import AttentionProblem
from cqs.schedule.layout import Layout
from cqs.schedule.plan import Plan
from cqs.schedule.settings import Grain, Setting
from cqs.schedule.sizes import TaskSizes, sizes_of_a_strip
from cqs.schedule.task import Group, Strip, group
from cqs.schedule.traffic import TaskReads
from cqs.types import Floats, Integers

__all__ = ["LocalCut", "LocalPlan", "Reach", "local_choices"]

_LEAST_GROUPS, _MOST_GROUPS = 8, 1 << 14  # the mask is asked about each
_LEAST_ROWS = 256  # of a group
_MOST_RUNS = 256  # of the keys of a group; each is read and added on its own
_MANY_RUNS, _LARGE_SHARE = 128, 0.25  # the keys of a group are scattered if they exceed both
_MOST_READS = 3  # of a key on average, for a mask to count as local: twice by neighbours, and once by global queries


@dataclass(frozen=True, eq=False)
class Reach:
    """For each of some equal groups of queries, the number of keys that it reads, and of runs that these come in."""

    problem: AttentionProblem
    n_keys: Integers
    n_runs: Integers

    @classmethod
    def of(cls, problem: AttentionProblem, n_groups: int, most_keys: float = inf) -> Self | None:
        """Ask the mask about each group.

        Return None as soon as they read more than `most_keys` keys together, or the keys of one are scattered over
        much of the sequence, as in a random graph. That takes long to ask about, and saves little.
        """
        n_keys, n_runs = np.zeros((2, n_groups), np.int64)
        for g in reversed(range(n_groups)):  # usually, the last see most
            reached = problem.mask.may_reach(_queries(problem, g, n_groups), range(problem.n_keys))
            runs = at_most(_MOST_RUNS, reached, MOST_GAP)
            n_keys[g], n_runs[g] = sum(map(len, runs)), len(runs)
            most_keys -= n_keys[g]
            is_scattered = len(reached) > _MANY_RUNS and n_keys[g] > _LARGE_SHARE * problem.n_keys
            if most_keys < 0 or is_scattered:
                return None
        return cls(problem, n_keys, n_runs)

    @lazy_property
    def loads(self) -> Floats:
        """The visible pairs of each group, as far as they are known without evaluating the mask pair by pair."""
        p, mask, n = self.problem, outline_of(self.problem.mask), len(self.n_keys)
        return np.fromiter((mask.count(_queries(p, g, n), range(p.n_keys)) for g in range(n)), np.float32, n)


@dataclass(frozen=True, eq=False)
class LocalCut:
    """A `Layout` that divides the keys of each group of queries evenly among tasks of at most `most_keys` keys."""

    reach: Reach
    most_keys: int

    @classmethod
    def finest(cls, problem: AttentionProblem, least_rows: int) -> Self | None:
        """Return the cut with the smallest groups that read each key at most three times on average, if there is one.

        >>> from cqs.masks import Causal, KeyLengths, SlidingWindow
        >>> x = np.empty((1, 1_000_000, 1))
        >>> for mask in SlidingWindow(256), SlidingWindow(256) | KeyLengths(1_000_000, 16), Causal():
        ...     cut = LocalCut.finest(AttentionProblem.of(x, x, x, mask=mask), least_rows=4096)
        ...     print(cut and (cut.n_groups, cut.n_tasks, cut.sizes.key_tokens))
        (128, 128, 8069)
        (128, 191, 15625)
        None
        """
        for n_groups in reversed(local_choices(problem, least_rows)):
            if reach := Reach.of(problem, n_groups, _MOST_READS * problem.n_keys):
                return cls(reach, max(2 * problem.n_keys // n_groups, least_rows))
        return None

    @property
    def n_groups(self) -> int:
        """Number of groups of queries."""
        return len(self.reach.n_keys)

    @lazy_property
    def n_tasks(self) -> int:
        """Number of tasks, W."""
        return int(self._counts.sum())

    def strips(self, i: int) -> Iterator[Strip]:
        """Return the single strip of task i."""
        p, (g, n, count) = self.reach.problem, self._place(i)
        rows = _queries(p, g, self.n_groups)
        share = group(n, count, int(self.reach.n_keys[g])).tokens
        runs = at_most(_MOST_RUNS, p.mask.may_reach(rows, range(p.n_keys)), MOST_GAP)
        keys = (Group(n, x.start, x.stop) for x in _taken(runs, share))
        yield Strip(Group(g, rows.start, rows.stop), tuple(keys))

    def completed_rows(self, i: int) -> range:
        """Return the queries of a group for its last task, and none for others."""
        g, n, count = self._place(i)
        return _queries(self.reach.problem, g, self.n_groups) if n == count - 1 else range(0)

    @lazy_property
    def sizes(self) -> TaskSizes:
        """Upper bounds of the sizes of the tasks."""
        n_keys, n_runs = (int(x.max(initial=1)) for x in (-(-self.reach.n_keys // self._counts), self.reach.n_runs))
        return sizes_of_a_strip(-(-self.reach.problem.n_queries // self.n_groups), n_keys, n_runs)

    @lazy_property
    def reads(self) -> TaskReads:
        """Upper bounds of what the tasks read."""
        n_calls = self.n_tasks - int((self.reach.n_keys == 0).sum())
        n_runs = int(self.reach.n_runs.sum()) + self.n_tasks - self.n_groups
        return TaskReads(
            n_calls * self.sizes.query_rows, int(self.reach.n_keys.sum()), 0, n_calls, n_calls + 2 * n_runs
        )

    def slowdown(self, in_flight: int) -> float:
        """Estimate the time of the tasks relative to equally heavy ones, if so many run at a time.

        Results are added in order, and two for each running task may be held. Only so many neighbours even out.
        """
        if in_flight == 1 or not self.reach.loads.any():
            return 1.0
        counts = self._counts
        turns = (np.cumsum(counts) - 1) // (2 * in_flight)  # in which each group ends
        firsts = np.flatnonzero(np.diff(turns, prepend=-1))
        heaviest = np.maximum.reduceat(self.reach.loads / counts, firsts)
        loads = np.add.reduceat(self.reach.loads, firsts)
        return float(np.maximum(in_flight * heaviest, loads).sum() / loads.sum())

    def plan(self, grain: Grain, setting: Setting) -> LocalPlan:
        """Return a plan with these tasks."""
        grain = replace(grain, row_groups=self.n_groups)
        return LocalPlan(self.reach.problem, "tiles", self.n_tasks, None, grain, setting, local=self)

    @property
    def _counts(self) -> Integers:
        """Number of tasks of each group. It is not kept, since a planner compares many cuts within the budget."""
        return np.maximum(-(-self.reach.n_keys // self.most_keys), 1)

    @lazy_property
    def _firsts(self) -> Integers:
        return np.concatenate([[0], np.cumsum(self._counts)])

    def _place(self, i: int) -> tuple[int, int, int]:
        """Return the group of task i, which of the group's tasks it is, and how many these are."""
        g = int(self._firsts.searchsorted(i, "right")) - 1
        first, end = self._firsts[g : g + 2].tolist()
        return g, i - first, end - first


@dataclass(frozen=True)
class LocalPlan(Plan):
    """A plan whose tasks are those of a `LocalCut`. Only gradients, maps and tangents have such plans."""

    local: LocalCut = field(kw_only=True, repr=False, compare=False)  # follows from the numbers of groups and tasks

    def __reduce__(self) -> tuple[Any, ...]:
        return partial(type(self), local=self.local), super().__reduce__()[1]

    def to_json(self) -> str:
        """Raise an `OptionError`: the format has no place for the cut."""
        raise OptionError.of("plan", "not depend on what its queries reach", self._cut(), "pickle it")

    @lazy_property
    def _layout(self) -> Layout:
        return self.local

    @lazy_property
    def sizes(self) -> TaskSizes:
        """Largest sizes of the tasks."""
        return self.local.sizes

    @lazy_property
    def _reads(self) -> TaskReads:
        return self.local.reads

    @property
    def _is_trimmed(self) -> bool:
        return False

    def _cut(self) -> str:
        return "groups of queries with the keys that they reach"


def local_choices(problem: AttentionProblem, least_rows: int = _LEAST_ROWS) -> list[int]:
    """Return the numbers of groups of queries that are worth trying, in increasing order."""
    most = min(problem.n_queries // least_rows, _MOST_GROUPS)
    return [_LEAST_GROUPS << n for n in range((most // _LEAST_GROUPS).bit_length())]


def _queries(problem: AttentionProblem, g: int, n_groups: int) -> range:
    return group(g, n_groups, problem.n_queries).tokens


def _taken(runs: Sequence[range], places: range) -> Iterator[range]:
    """Yield the keys at some places, if the runs are laid end to end.

    >>> list(_taken([range(0, 4), range(10, 20), range(30, 40)], range(3, 6)))
    [range(3, 4), range(10, 12)]
    """
    n_before = 0
    for run in runs:
        if part := run[max(places.start - n_before, 0) : max(places.stop - n_before, 0)]:
            yield part
        n_before += len(run)
