"""How the score matrix is cut into tasks: by a cyclic quorum set, by a grid, or as other schemes do it.

A layout answers two questions lazily: which strips of tiles a task has, and which queries are complete after it.
Nothing of size W^2 is built, except to balance the load of up to 200 workers.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress, groupby
from math import isqrt, sqrt
from typing import Protocol

import numpy as np
import numpy.typing as npt

from cqs.caching import lazy_property
from cqs.masks import Causal, Mask
from cqs.masks.algebra import operands_of
from cqs.problem import AttentionProblem
from cqs.quorum import CyclicQuorumSet
from cqs.schedule.balance import balanced_owners
from cqs.schedule.balance_parts import Assignment, even_parts
from cqs.schedule.bundling import groups_in_reach
from cqs.schedule.task import Group, Strip, group
from cqs.types import Booleans

__all__ = ["BalancedLayout", "GridLayout", "Layout", "QuorumLayout", "RingLayout", "cuts_only_keys", "layout_of"]


class Layout(Protocol):
    """A partition of the T x S score matrix into the tiles of `n_tasks` tasks."""

    @property
    def n_tasks(self) -> int:
        """Number of tasks, W."""

    def strips(self, i: int) -> Iterable[Strip]:
        """Return the tiles that task i owns as strips, in increasing order of query and then of key."""

    def completed_rows(self, i: int) -> range:
        """Return the queries whose last tile is in task i, if tasks are merged in order."""


@dataclass(frozen=True)
class QuorumLayout:
    """Self-attention over `n_tokens` tokens in W groups. Task i has the tiles that worker i of the quorum set owns.

    If W is even, half of these workers own all diagonal tiles, and so nearly all the work under a narrow window. With
    `shares_diagonal`, each trades one of them for a tile of worker i - W/2, who holds the same two groups. Causal loads
    are then up to 1 + 1/W times their mean.
    """

    n_tokens: int
    quorums: CyclicQuorumSet
    shares_diagonal: bool = False

    @property
    def n_tasks(self) -> int:
        """Number of tasks, W: the modulus of the quorum set."""
        return self.quorums.modulus

    def strips(self, i: int) -> Iterator[Strip]:
        """Return the strips of worker i, which have W tiles in total. O(W)."""
        W = self.n_tasks
        groups = [group(g, W, self.n_tokens) for g in self.quorums.quorum(i)]
        owned = self._owned_by_halves[2 * i >= W]
        order = np.argsort((np.array(self.quorums.base) + i) % W)
        rows = zip(groups, map(bytes, owned[np.ix_(order, order)]), strict=True)
        return (Strip(query, tuple(compress(groups, row))) for query, row in rows if any(row))

    def completed_rows(self, i: int) -> range:
        """Return all queries for the last task, and none for others, as each group is in several quorums."""
        return range(self.n_tokens) if i == self.n_tasks - 1 else range(0)

    @lazy_property
    def _owned_by_halves(self) -> tuple[Booleans, Booleans]:
        """What `_owned_by` returns for the first half of the workers, and for the second, after any trade."""
        first = self._owned_by(0)
        if self.n_tasks % 2 == 1:
            return first, first
        last = self._owned_by(self.n_tasks - 1)
        if not self.shares_diagonal:
            return first, last
        a, b = np.flatnonzero(last.diagonal())
        first[a, a], first[b, a] = True, False
        return first, first

    def _owned_by(self, i: int) -> Booleans:
        """Return for which elements a and b of the base worker i owns the tile (a + i, b + i), `(m, m)`.

        That is the same for all workers or, if W is even, for each half of them; see `CyclicQuorumSet`.
        """
        places = {(a + i) % self.n_tasks: n for n, a in enumerate(self.quorums.base)}
        owned = np.zeros((len(places), len(places)), bool)
        for g, h in self.quorums.tiles(i):
            owned[places[g], places[h]] = True
        return owned


_ROWS_A_COUNT = 256  # rows that are passed over in about the time that even a quick count of a tile takes
_MOST_BALANCED = 200  # most workers whose W^2 tiles are counted and assigned one by one
_LEAST_SHARING = 16  # workers that share the diagonal if tiles are not counted; the mask may be a causal one


@dataclass(frozen=True)
class BalancedLayout:
    """A `QuorumLayout` for masks whose tiles differ in work. Tiles are assigned to holders so that loads are balanced.

    Tiles that the mask leaves empty have no owner. If whole tiles cannot be balanced, some are cut. The W^2 tiles are
    counted when the strips of a task are first asked for.
    """

    n_tokens: int
    quorums: CyclicQuorumSet
    mask: Mask

    @staticmethod
    def is_worth(n_workers: int, mask: Mask) -> bool:
        """Whether the closed form may be uneven, and the tiles are few enough, and quick enough, to count."""
        return 1 < n_workers <= _MOST_BALANCED and not _has_equal_loads(mask) and mask.has_edges

    @property
    def n_tasks(self) -> int:
        """Number of tasks, W: the modulus of the quorum set."""
        return self.quorums.modulus

    def strips(self, i: int) -> Iterator[Strip]:
        """Return the strips of worker i, made of whole tiles and parts of tiles. O(W^2)."""
        of_queries = groupby(self._assignment.tiles(i), key=lambda tile: tile.query)
        return (Strip(query, tuple(tile.key for tile in tiles)) for query, tiles in of_queries)

    def completed_rows(self, i: int) -> range:
        """Return all queries for the last task, and none for others."""
        return range(self.n_tokens) if i == self.n_tasks - 1 else range(0)

    @lazy_property
    def _assignment(self) -> Assignment:
        groups = [group(g, self.n_tasks, self.n_tokens) for g in range(self.n_tasks)]
        weights = _visible_pairs(self.mask, groups)
        owners = balanced_owners(self.quorums, weights)
        return even_parts(self.quorums, self.mask, groups, weights, owners)


def _has_equal_loads(mask: Mask) -> bool:
    """Whether the workers of a quorum set are known to have equal loads."""
    return mask.hides_nothing or mask == Causal()


def _visible_pairs(mask: Mask, groups: Sequence[Group]) -> npt.NDArray[np.int64]:
    """Count the visible pairs of each tile. Tiles out of the mask's reach are skipped."""
    pairs = np.zeros((len(groups), len(groups)), dtype=np.int64)
    for g in groups:
        for met in groups_in_reach(mask, g.tokens, groups):
            pairs[g.index, met] = _counts(mask, g.tokens, groups[met.start : met.stop])
    return pairs


def _counts(mask: Mask, rows: range, keys: Sequence[Group]) -> npt.ArrayLike:
    """Count the visible pairs of adjacent tiles. A combination of rules may need a pass over the rows for each."""
    if operands_of(mask) and mask.is_shared and not mask.query_step and len(rows) <= _ROWS_A_COUNT * (len(keys) - 1):
        cuts = np.array([keys[0].start, *(h.stop for h in keys)])
        return np.diff(mask.counts_before(rows, range(keys[0].start, keys[-1].stop), cuts))
    return [mask.count(rows, h.tokens) for h in keys]


@dataclass(frozen=True, slots=True)
class GridLayout:
    """A ragged grid of W rectangles of nearly equal area, one for each task, for T queries and S keys.

    The rectangles are arranged in R rows. Each row has floor(W/R) or ceil(W/R) of them, and its height is proportional
    to that number, so that all areas agree for every W. By default R makes the rectangles nearly square. This nearly
    minimises the number of tokens that a task reads: its height plus twice its width. With R = W, each task completes
    its queries. With R = 1, each task has all queries and its own keys, which is tree attention.

    References
    ----------
    Shyam et al., *Tree Attention*, arXiv 2408.04093.
    """

    n_queries: int
    n_keys: int
    n_tasks: int
    row_groups: int | None = None

    @property
    def n_rows(self) -> int:
        """Number of query groups, R."""
        W, T, S = self.n_tasks, self.n_queries, self.n_keys
        if self.row_groups is not None:
            return self.row_groups
        n_rows = round(sqrt(W * T / S)) if S > 0 else isqrt(W)
        return min(max(n_rows, 1), W)

    def strips(self, i: int) -> Iterator[Strip]:
        """Return the rectangle of task i, as a strip with one tile."""
        rows, first, last = self._row(i)
        yield Strip(rows, (group(i - first, last - first, self.n_keys),))

    def completed_rows(self, i: int) -> range:
        """Return the queries of a row of rectangles for the last task of the row, and none for others."""
        rows, _, last = self._row(i)
        return rows.tokens if i == last - 1 else range(0)

    def _row(self, i: int) -> tuple[Group, int, int]:
        """Return the query group of task i, and the first and last (exclusive) of the tasks that share it."""
        W, R = self.n_tasks, self.n_rows
        row = ((i + 1) * R - 1) // W  # r such that r*W//R <= i < (r + 1)*W//R
        first, last = row * W // R, (row + 1) * W // R
        return Group(row, first * self.n_queries // W, last * self.n_queries // W), first, last


@dataclass(frozen=True, slots=True)
class RingLayout:
    """Ring attention, for comparison. Worker i keeps query group i, and receives all W key groups in turn.

    References
    ----------
    Li et al., *Sequence Parallelism: Long Sequence Training from System Perspective*, arXiv 2105.13120.
    """

    n_queries: int
    n_keys: int
    n_tasks: int

    def strips(self, i: int) -> Iterator[Strip]:
        """Return the single strip of worker i, which is its row of tiles."""
        rows = group(i, self.n_tasks, self.n_queries)
        yield Strip(rows, tuple(group(j, self.n_tasks, self.n_keys) for j in range(self.n_tasks)))

    def completed_rows(self, i: int) -> range:
        """Return the queries of worker i."""
        return group(i, self.n_tasks, self.n_queries).tokens


def layout_of(
    problem: AttentionProblem, strategy: str, workers: int, base: tuple[int, ...] | None, row_groups: int | None
) -> Layout:
    """Return the layout of a strategy; see `cqs.Plan` for the parameters."""
    T, S = problem.n_queries, problem.n_keys
    if strategy == "ring":
        return RingLayout(T, S, workers)
    if base is None:
        return GridLayout(T, S, workers, 1 if strategy == "tree" else row_groups)
    quorums = CyclicQuorumSet(workers, base)
    if BalancedLayout.is_worth(workers, problem.mask) and T * T < 1 << 63:  # so that int64 can count all pairs
        return BalancedLayout(T, quorums, problem.mask)
    return QuorumLayout(T, quorums, shares_diagonal=workers >= _LEAST_SHARING and not _has_equal_loads(problem.mask))


def cuts_only_keys(problem: AttentionProblem, strategy: str, workers: int, row_groups: int | None) -> bool:
    """Whether there are several tasks, each with all queries and with keys that no other has."""
    grid = GridLayout(problem.n_queries, problem.n_keys, workers, row_groups)
    return workers > 1 and (strategy == "tree" or (strategy == "tiles" and grid.n_rows == 1))
