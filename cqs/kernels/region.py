"""The part of the score matrix that a kernel call computes: the tokens of its rows and columns, and what is visible.

A kernel numbers rows and columns from 0. A `Region` maps them to tokens, and knows which rectangles belong to other
tasks and which pairs the mask hides.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from math import prod
from typing import NamedTuple, Self

import numpy as np

from cqs.caching import BoundedCache, lazy_property
from cqs.kernels.axes import Axes
from cqs.kernels.change import Change
from cqs.kernels.extent import Extent, n_alike
from cqs.kernels.hidden import (
    Hidden,
    HiddenPart,
    hidden_by_pairs,
    hidden_rectangles,
    is_narrow,
    is_scattered,
    window_of,
)
from cqs.masks import Coverage, Mask, NoMask
from cqs.masks.of_keys import split_off_keys
from cqs.masks.runs import MOST_GAP, hull_of, merged
from cqs.problem import AttentionProblem
from cqs.schedule import Bundle
from cqs.scores import Scores
from cqs.types import Array, Booleans, Integers, Namespace

__all__ = ["Region"]

_MOST_KEPT = 512  # hidden rectangles that are cached, and runs of columns
_FEW_KEYS = 256  # that are evaluated in about the time that it takes to find those in reach
_FEW_RUNS = 8  # of keys, that the mask is asked about one by one
_EDGES_OF_A_RUN = 2  # with more, rows see most runs of keys


class _Caches(NamedTuple):
    """What has been found out about the mask of a region."""

    columns: BoundedCache[range]  # that a block of rows sees
    hidden: BoundedCache[HiddenPart]  # rectangles of a block
    is_masked: dict[int, bool]  # for each run of queries


@dataclass(frozen=True)
class Region(Axes):
    """Rows made of runs of consecutive query tokens, and columns made of runs of consecutive key tokens.

    Parameters
    ----------
    queries, keys : tuple of range
        Token numbers of each run.
    mask : Mask
        Mask that says which keys each query sees, by token number.
    foreign : frozenset of (int, int)
        Pairs (run of queries, run of keys) that belong to another task.
    scores : Scores, optional
        Changes that are made to scores before the mask.
    extent : Extent, optional
        That of the whole problem, if the region is only a part.
    """

    mask: Mask = field(default_factory=NoMask)
    foreign: frozenset[tuple[int, int]] = frozenset()
    scores: Scores | None = None
    extent: Extent | None = None

    @classmethod
    def of(cls, bundle: Bundle, problem: AttentionProblem, scores: Scores | None) -> Self:
        """Return the region of a bundle's tiles."""
        queries = tuple(strip.query.tokens for strip in bundle.strips)
        keys = tuple(group.tokens for group in bundle.keys)
        return cls(queries, keys, problem.mask, bundle.foreign, scores, Extent.of(problem))

    @classmethod
    def whole(cls, n_queries: int, n_keys: int, mask: Mask | None = None) -> Self:
        """Return the region of a plain call: all queries and all keys, numbered from 0."""
        return cls((range(n_queries),), (range(n_keys),), NoMask() if mask is None else mask)

    @lazy_property
    def is_masked(self) -> bool:
        """Whether the mask hides anything outside the foreign rectangles."""
        return any(map(self._is_run_masked, range(len(self.queries))))

    @property
    def lead(self) -> tuple[int, ...]:
        """Shape of the batch entries and heads that mask or scores differ between; it broadcasts to `(*B, H)`."""
        return np.broadcast_shapes(self.mask.lead, self.scores.lead) if self.scores else self.mask.lead

    @property
    def is_shared(self) -> bool:
        """Whether all batch entries and heads have the same mask and scores."""
        return self.mask.is_shared and prod(self.lead) == 1

    @property
    def is_evaluated_by_head(self) -> bool:
        """Whether the mask is evaluated pair by pair for each head, and batch entries can share that work."""
        return not self.mask.has_edges and prod(self.mask.lead[-1:]) > 1 and prod(self.lead[:-1]) == 1

    @property
    def has_score_mod(self) -> bool:
        """Whether a function of the caller changes the scores."""
        return self.scores is not None and self.scores.score_mod is not None

    def n_alike(self, shared: int) -> int:
        """Return `shared`, the query heads of a key head, if these are known to have the same mask; else 1."""
        return n_alike(self.mask, shared)

    @property
    def has_head_scores(self) -> bool:
        """Whether the heads of a batch entry change their scores in different ways."""
        return self.scores is not None and prod(self.scores.lead[-1:]) > 1

    def at(self, index: tuple[int, ...]) -> Self:
        """Return the region of one batch entry and head, given as an index into `(*B, H)`."""
        if self.mask.has_edges and not self.mask.lead and self.scores is None:
            return self
        return replace(self, mask=self.mask.at(index), scores=self.scores and self.scores.at(index))

    def sharing_caches(self, other: Region) -> Self:
        """Return this region, after giving it the caches of one that differs from it only in its scores."""
        object.__setattr__(self, "_caches", other._caches)
        return self

    @property
    def is_full(self) -> bool:
        """Whether every row sees every column."""
        return not self.foreign and not self.is_masked

    def hides_from(self, rows: range) -> bool:
        """Whether the mask hides anything that is not foreign from the runs that these rows belong to."""
        return any(map(self._is_run_masked, self.runs_met(rows)))

    def is_all_seen(self, rows: range) -> bool:
        """Whether all of these rows are known to see the same columns.

        False wherever the mask hides anything from their runs.
        """
        runs = self.runs_met(rows)
        is_alike = len(runs) == 1 or self.foreign.isdisjoint(itertools.product(runs, range(len(self.keys))))
        return is_alike and not self.hides_from(rows)

    def coverage(self, rows: range, columns: range) -> Coverage:
        """Return how much of a rectangle is visible.

        PARTIAL may also mean that an exact answer would be expensive.
        """
        coverages = {
            Coverage.EMPTY if (i, j) in self.foreign else self._coverage(i, queries, keys)
            for i, j, _, queries, keys in self.rectangles(rows, [columns])
        }
        return coverages.pop() if len(coverages) == 1 else Coverage.PARTIAL

    def seen(self, rows: range, *, may_evaluate: bool = True) -> Iterator[range]:
        """Yield the columns that at least one of the rows sees, as increasing ranges.

        They may include a few columns that no row sees; or many, unless the mask may be evaluated pair by pair.
        """
        runs = list(self._of_rows(rows))
        if len(runs) == 1 and not self._is_run_masked(runs[0][0]):
            yield from self._columns_of(runs[0][0])
            return
        is_masked = self.hides_from(rows)
        for j in self._keys_in_reach(runs[0][2]) if len(runs) == 1 else range(len(self.keys)):
            keys, end = self.keys[j], self._key_ends[j]
            first = end - len(keys)
            query_runs = [queries for i, _, queries in runs if (i, j) not in self.foreign]
            if query_runs and not is_masked:
                yield range(first, end)
            elif query_runs:
                reach = self.mask.reach if may_evaluate else self.mask.may_reach
                reached = merged([part for queries in query_runs for part in reach(queries, keys)], MOST_GAP)
                yield from (range(first + part.start - keys.start, first + part.stop - keys.start) for part in reached)

    def _keys_in_reach(self, queries: range) -> Sequence[int]:
        """Return the runs of keys that queries may see. If these see few blocks, one question rules most runs out."""
        mask, n_runs = self.mask, len(self.keys)
        has_blocks = n_runs > _FEW_RUNS and mask.query_step and mask.has_edges and mask.is_shared
        if not has_blocks or mask.n_edges * -(-len(queries) // mask.query_step) > _EDGES_OF_A_RUN * n_runs:
            return range(n_runs)
        (starts, sizes), reached = self.key_starts, mask.reach(queries, self.key_hull)
        n_ended = np.searchsorted([part.stop for part in reached], starts, side="right")
        n_begun = np.searchsorted([part.start for part in reached], starts + sizes)
        return np.flatnonzero(n_ended < n_begun).tolist()

    def hidden(self, rows: range, pieces: Sequence[range]) -> Iterator[Hidden]:
        """Yield the rectangles of a block of scores in which something is hidden, and what is hidden there.

        This does not touch the scores, so each kernel can hide them in the way that suits its arrays.

        Parameters
        ----------
        rows : range
            Rows of the block.
        pieces : sequence of range
            Columns of the block, side by side.

        Yields
        ------
        window : tuple
            Index of the rectangle in the scores, `(..., rows, columns)`. Rectangles may overlap.
        hidden : NumPy array of bool, or True
            Which scores of the window are hidden, `(rows, columns)` or `(1, columns)`; True for all of them.
        """
        n_columns = sum(map(len, pieces))
        if n_columns and not self.mask.has_edges and self._keys_apart is not None:
            arrays, rest = self._keys_apart
            yield from rest.hidden(rows, pieces)
            seen = [np.concatenate([x[run.start : run.stop] for run in self.key_tokens(pieces)]) for x in arrays]
            if (hidden := ~np.logical_and.reduce(seen)).any():
                yield window_of((0, 0), rows, range(n_columns)), hidden[None]
            return
        if n_columns and (is_scattered(self.mask, len(rows)) or is_narrow(self.mask, len(rows), n_columns)):
            yield from self._hidden_by_pairs(rows, pieces)
            return
        for window, part in self._hidden_parts(rows, tuple(pieces)):
            yield window, True if part is None else ~self.mask.block(*part)

    def change(self, xp: Namespace, scores: Array, rows: range, pieces: Sequence[range]) -> None:
        """Apply soft cap, bias and `score_mod` to the scaled scores of a block, in place. Any library."""
        for step in self.changes(xp, rows, pieces):
            step.apply(xp, scores)

    def changes(self, xp: Namespace, rows: range, pieces: Sequence[range]) -> Iterator[Change]:
        """Yield the steps of `change`."""
        if self.scores is not None and rows and any(pieces):
            queries = [tokens for _, _, tokens in self._of_rows(rows)]
            yield Change((...,), self.scores, queries, self.key_tokens(pieces))

    def hide(self, xp: Namespace, scores: Array, rows: range, pieces: Sequence[range]) -> None:
        """Set the hidden scores of a block to -inf, in place, whatever they were. Any library."""
        for window, hidden in self.hidden(rows, pieces):
            if hidden is True:
                scores[window] = -xp.inf
            else:
                scores[window] = xp.where(xp.asarray(hidden, device=scores.device), -xp.inf, scores[window])

    def visible(self, rows: range, pieces: Sequence[range]) -> Booleans:
        """Return which scores of a block are visible, `(rows, columns)`."""
        visible = np.ones((len(rows), sum(map(len, pieces))), dtype=bool)
        for window, hidden in self.hidden(rows, pieces):
            visible[window] &= not hidden if hidden is True else ~hidden
        return visible

    def bounds(self, rows: range, pieces: Sequence[range]) -> Integers | None:
        """Return the first column that each row of a block sees, and the one after the last, `(2, rows)`.

        Both are 0 for a row that sees nothing. Returns None if a row sees columns that are not contiguous, or if the
        mask can only be evaluated pair by pair. O(rows) for each pair of runs that meet in the block.
        """
        if self.is_masked and not self.mask.has_edges:
            return None
        n_columns = sum(map(len, pieces))
        first, last, n_seen = np.full(len(rows), n_columns), *np.zeros((2, len(rows)), dtype=np.int64)
        for i, j, (row, column), queries, keys in self.rectangles(rows, pieces):
            if (i, j) in self.foreign:
                continue
            coverage = self._coverage(i, queries, keys)
            if coverage is Coverage.EMPTY:
                continue
            window = slice(row, row + len(queries))
            start: int | Integers = column
            stop: int | Integers = column + len(keys)
            n: int | Integers = len(keys)
            if coverage is Coverage.PARTIAL:
                start, stop, n = _seen_by(self.mask, np.arange(queries.start, queries.stop), keys)
                start = np.where(n > 0, start + (column - keys.start), n_columns)
                stop = np.where(n > 0, stop + (column - keys.start), 0)
            np.minimum(first[window], start, out=first[window])
            np.maximum(last[window], stop, out=last[window])
            n_seen[window] += n
        if np.any(n_seen != np.maximum(last - first, 0)):
            return None
        first[n_seen == 0] = 0
        return np.stack([first, last])

    def spans(self, rows: Integers, entries: Sequence[tuple[int, ...]] = ()) -> Integers | None:
        """Return the keys that each of the rows sees of each run: the first and the one after the last, `(2, n, runs)`.

        They are counted from the first key of the run, and are equal if the row sees none of it. Returns None if a row
        sees keys that are not contiguous, or if the mask can only be evaluated pair by pair. If the mask differs
        between batch entries or heads, `entries` are their indices into `(*B, H)`; their rows follow each other.
        """
        if not self.mask.has_edges:
            return None
        (starts, sizes), hull = self.key_starts, self.key_hull
        tokens, runs = self.tokens_of(rows), np.tile(self.runs_of(rows), max(len(entries), 1))
        seen = self.mask.spans_of(entries, tokens, hull) if entries else self.mask.spans(tokens, hull)
        if seen is None:
            return None
        spans: Integers = np.clip(seen.reshape(2, -1, 1) - starts, 0, sizes)
        return spans * self.owned[runs] if self.foreign else spans

    def pairs(self, masks: Sequence[Mask], rows: range) -> Iterator[Booleans]:
        """Yield which columns the rows see under each of some masks, `(rows, columns)`, for all pairs at once."""
        if len(self.queries) == len(self.keys) == 1 and not self.foreign:
            return (_block_of(mask, self.queries[0][rows.start : rows.stop], self.keys[0]) for mask in masks)
        numbers = np.arange(rows.start, rows.stop)
        queries, keys = self.tokens_of(numbers), np.concatenate([np.arange(run.start, run.stop) for run in self.keys])
        owned = np.repeat(self.owned[self.runs_of(numbers)], self.key_starts[1], axis=1)
        return (owned & mask.visible(queries[:, None], keys) for mask in masks)

    def evaluated(self, rows: range, columns: range) -> Booleans:
        """Return which of the columns the rows see, `(rows, columns)`, evaluating the mask once for each pair."""
        seen = np.zeros((len(rows), len(columns)), bool)
        for i, j, (row, column), queries, keys in self.rectangles(rows, [columns]):
            if (i, j) not in self.foreign:
                seen[row : row + len(queries), column : column + len(keys)] = self.mask.block(queries, keys)
        return seen

    def _hidden_parts(self, rows: range, pieces: tuple[range, ...]) -> list[HiddenPart]:
        """Return the rectangles in which a block is hidden, fully or in part; cached for all heads."""
        return self._caches.hidden.get((rows, pieces), lambda: list(self._hide(rows, pieces)))

    def _hide(self, rows: range, pieces: Sequence[range]) -> Iterator[HiddenPart]:
        for i, j, corner, queries, keys in self.rectangles(rows, pieces):
            if (i, j) in self.foreign:
                yield window_of(corner, queries, keys), None
            elif self._is_run_masked(i):
                yield from hidden_rectangles(self.mask, corner, queries, keys)

    def _is_run_masked(self, i: int) -> bool:
        """Whether the mask hides anything that is not foreign from a run of queries."""
        if self.mask.hides_nothing:
            return False
        if i not in (is_masked := self._caches.is_masked):
            owned = [keys for j, keys in enumerate(self.keys) if (i, j) not in self.foreign]
            if self.mask.has_spans and owned:  # a query that sees two keys then sees all between them
                owned = [hull_of(owned)]
            is_masked[i] = any(self.mask.classify(self.queries[i], keys) is not Coverage.FULL for keys in owned)
        return is_masked[i]

    def _coverage(self, i: int, queries: range, keys: range) -> Coverage:
        """Return how much queries of the i-th run see of keys that are not foreign to it."""
        return self.mask.classify(queries, keys) if self._is_run_masked(i) else Coverage.FULL

    def _hidden_by_pairs(self, rows: range, pieces: Sequence[range]) -> Iterator[Hidden]:
        keys, runs = self.keys_of(pieces)
        for i, part, queries in self._of_rows(rows):
            yield from hidden_by_pairs(self.mask, part.start - rows.start, queries, keys, self.owned[i, runs])

    def _columns_of(self, i: int) -> list[range]:
        """Return the columns that are not foreign to a run of queries."""
        if not self.foreign:
            return [range(self.n_columns)]
        pairs = zip([0, *self._key_ends], self._key_ends, strict=False)
        return [range(first, end) for j, (first, end) in enumerate(pairs) if (i, j) not in self.foreign]

    @property
    def cached_columns(self) -> BoundedCache[range]:
        """The columns that some blocks of rows have been found to see, for the other heads."""
        return self._caches.columns

    @lazy_property
    def _keys_apart(self) -> tuple[list[Booleans], Region] | None:
        """The arrays of `split_off_keys`, and the region under the rest of the mask, if that has only rules."""
        arrays, rest = split_off_keys(self.mask)
        return (arrays, Region(self.queries, self.keys, rest, self.foreign)) if arrays and rest.has_edges else None

    @lazy_property
    def _caches(self) -> _Caches:
        return _Caches(BoundedCache(_MOST_KEPT), BoundedCache(_MOST_KEPT), {})

    @lazy_property
    def owned(self) -> Booleans:
        """Which pairs of runs belong to this task, `(runs of queries, runs of keys)`."""
        owned = np.ones((len(self.queries), len(self.keys)), bool)
        owned[tuple(np.array(list(self.foreign), np.int64).reshape(-1, 2).T)] = False
        return owned


def _seen_by(mask: Mask, queries: Integers, keys: range) -> Integers:
    """Return `Mask.seen`, but any ends for a query that sees nothing. Spans take less time than segments."""
    spans = mask.spans(queries, keys) if mask.has_spans else None
    return mask.seen(queries, keys) if spans is None else np.stack([*spans, spans[1] - spans[0]])


def _block_of(mask: Mask, queries: range, keys: range) -> Booleans:
    """Return `Mask.block`. A function beside blocks may be slow, so it is not evaluated before or after those."""
    if mask.has_edges or not mask.query_step or len(keys) <= _FEW_KEYS:
        return mask.block(queries, keys)
    seen = np.zeros((len(queries), len(keys)), bool)
    for hull in merged([*mask.may_reach(queries, keys)], len(keys)):
        seen[:, hull.start - keys.start : hull.stop - keys.start] = mask.block(queries, hull)
    return seen
