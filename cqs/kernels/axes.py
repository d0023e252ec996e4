"""The tokens of a kernel call's rows and columns, which the kernel numbers from 0."""

import itertools
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate

import numpy as np

from cqs.caching import lazy_property
from cqs.masks.runs import hull_of
from cqs.types import Integers

__all__ = ["Axes"]


@dataclass(frozen=True)
class Axes:
    """Rows made of runs of consecutive query tokens, and columns made of runs of consecutive key tokens."""

    queries: tuple[range, ...]
    keys: tuple[range, ...]

    @property
    def n_rows(self) -> int:
        """The number of queries."""
        return self._query_ends[-1]

    @property
    def n_columns(self) -> int:
        """The number of keys."""
        return self._key_ends[-1]

    @property
    def key_hull(self) -> range:
        """The tokens from the first key to the last."""
        return hull_of(self.keys)

    def is_within(self, n_queries: int, n_keys: int) -> bool:
        """Whether sequences of these lengths have all of its tokens."""
        axes = (self.queries, n_queries), (self.keys, n_keys)
        return all(0 <= run.start <= run.stop <= n for runs, n in axes for run in runs)

    @property
    def query_tokens(self) -> Integers:
        """Token numbers of all rows."""
        return np.concatenate([np.arange(run.start, run.stop, dtype=np.int64) for run in self.queries])

    def tokens_of(self, rows: Integers) -> Integers:
        """Return the token number of each row."""
        return rows + self.query_shifts[:, 1][self.runs_of(rows)]

    def runs_of(self, rows: Integers) -> Integers:
        """Return the index of the run that each row belongs to."""
        return np.searchsorted(self._query_ends, rows, side="right")

    def runs_met(self, rows: range) -> range:
        """Return the indices of the runs of queries from that of the first row to that of the last."""
        first, last = bisect_right(self._query_ends, rows.start), bisect_left(self._query_ends, rows.stop)
        return range(len(self.queries))[first : last + 1] if rows else range(0)

    def keys_of(self, pieces: Sequence[range]) -> tuple[Integers, Integers]:
        """Return the token number of each column of a block, and the index of its run."""
        columns = np.concatenate([np.arange(piece.start, piece.stop) for piece in pieces])
        runs, (starts, sizes) = np.searchsorted(self._key_ends, columns, side="right"), self.key_starts
        columns += (starts + sizes - self._key_ends)[runs]
        return columns, runs

    def query_runs(self, rows: range) -> Iterator[tuple[int, range]]:
        """Split rows at the ends of runs; yield (index of the run, part) pairs."""
        return ((number, part) for number, part, _ in self._of_rows(rows))

    def key_runs(self, columns: range) -> Iterator[tuple[range, range]]:
        """Split columns at the ends of runs; yield (part, its token numbers) pairs."""
        return ((part, tokens) for _, part, tokens in _overlaps(self.keys, self._key_ends, columns))

    def key_tokens(self, pieces: Sequence[range]) -> list[range]:
        """Return the runs of tokens in the columns of a block."""
        return [run for piece in pieces for _, run in self.key_runs(piece)]

    def rectangles(
        self, rows: range, pieces: Sequence[range]
    ) -> Iterator[tuple[int, int, tuple[int, int], range, range]]:
        """Yield the parts of a block in which tokens are consecutive.

        Each is (run of queries, run of keys, (first row, first column) in the block, query tokens, key tokens).
        """
        n_before = 0  # columns of earlier pieces
        query_runs = list(self._of_rows(rows))
        for piece in pieces:
            key_runs = list(_overlaps(self.keys, self._key_ends, piece))
            for (i, row_part, queries), (j, col_part, keys) in itertools.product(query_runs, key_runs):
                yield i, j, (row_part.start - rows.start, n_before + col_part.start - piece.start), queries, keys
            n_before += len(piece)

    @lazy_property
    def query_shifts(self) -> Integers:
        """For each run of queries, the row after its last, and token number minus row number, `(runs, 2)`."""
        runs = zip(self.queries, self._query_ends, strict=True)
        return np.array([(end, run.stop - end) for run, end in runs], np.int64)

    @lazy_property
    def key_starts(self) -> tuple[Integers, Integers]:
        """First tokens and lengths of the runs of keys."""
        return np.array([run.start for run in self.keys], np.int64), np.array(list(map(len, self.keys)))

    def _of_rows(self, rows: range) -> Iterator[tuple[int, range, range]]:
        """Split rows at the ends of runs; yield (index of the run, part, its token numbers)."""
        return _overlaps(self.queries, self._query_ends, rows)

    @lazy_property
    def _query_ends(self) -> list[int]:
        return list(accumulate(map(len, self.queries)))

    @lazy_property
    def _key_ends(self) -> list[int]:
        return list(accumulate(map(len, self.keys)))


def _overlaps(runs: Sequence[range], ends: Sequence[int], part: range) -> Iterator[tuple[int, range, range]]:
    """Yield (run index, overlap with `part`, tokens of the overlap) for each run, where runs end at `ends`."""
    for number in range(bisect_right(ends, part.start), len(runs)):
        first = ends[number] - len(runs[number])
        if first >= part.stop:
            return
        share = range(max(part.start, first), min(part.stop, ends[number]))
        if share:
            yield number, share, runs[number][share.start - first : share.stop - first]
