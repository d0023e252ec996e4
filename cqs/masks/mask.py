"""Which keys a query may see. Masks answer for whole rectangles, so no T x S array is ever built."""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import fields
from enum import Enum
from functools import reduce
from itertools import groupby, islice
from operator import itemgetter, or_
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.masks.combinable import Combinable
from cqs.masks.runs import gap_to_close, merged, runs_around, union_of
from cqs.masks.spans import cuts_of
from cqs.types import Booleans, Integers

__all__ = ["MOST_EVALUATED", "MOST_PAIRS", "MOST_SEGMENTS", "Coverage", "Mask", "summed_up_to"]

MOST_PAIRS = 1 << 16  # pairs that are evaluated together; plans count this memory for each thread
MOST_SEGMENTS = 1 << 13  # rows times segments that are computed together, in a few arrays of 64 KiB
_FEW_ROWS = 256  # that are counted together
_AT_FIRST = 1 << 12  # pairs that are evaluated first; most partly visible rectangles are recognised by then
MOST_EVALUATED = 1 << 22  # most pairs, over all heads, of a rectangle that is evaluated to classify it


class Coverage(Enum):
    """How much of a rectangle of the score matrix is visible under a mask."""

    EMPTY = "empty"
    PARTIAL = "partial"
    FULL = "full"

    @classmethod
    def of(cls, n_visible: int, n_pairs: int) -> Coverage:
        """Return the coverage of a rectangle in which `n_visible` of `n_pairs` pairs are visible."""
        return cls.EMPTY if n_visible == 0 else cls.FULL if n_visible == n_pairs else cls.PARTIAL


class Mask(Combinable, ABC):
    """A rule that says which keys each query sees. Positions are token numbers, counted from 0.

    `visible` defines the mask, and `edges` says where along the keys it may change. Answers for rectangles follow from
    these two in O(rows), or from a closed form if the mask has one. Masks are combined with `&`, `|` and `~`, also with
    boolean arrays, which become `Dense`. The keywords `and`, `or` and `not` raise an error. Masks are evaluated by
    NumPy, whatever the library of the inputs, and pair by pair only in rectangles that may be partly visible.
    `rows` and `cols` are consecutive tokens: the step of a range is ignored. For other tokens, use `visible`.

    The methods agree with each other. `classify` returns EMPTY or FULL if and only if the rectangle is empty or full,
    except that for a mask without edges it may return PARTIAL for any rectangle with more than 2^22 pairs, counting all
    heads. `reach` may return too many keys. `count` is the exact number of True values in `visible`. If `hides_nothing`
    is True, `visible` is True everywhere.

    A mask does not know the sizes of a problem. So if its array has an axis of length 1 that stands for all queries or
    keys, `bind` it before you ask it about pairs, as `cqs.attention` does. Rectangles beyond the array raise a
    `ShapeError`.

    >>> from cqs.masks import Dense
    >>> Dense([[True, False, True]]).bind(batch=(), n_heads=1, n_queries=5, n_keys=3).count(range(5), range(3))
    10
    """

    @property
    def hides_nothing(self) -> bool:
        """Whether every query sees every key, for any number of queries and keys."""
        return False

    @property
    def arrays(self) -> tuple[npt.NDArray[Any], ...]:
        """Arrays that the mask reads."""
        return ()

    @property
    def lead(self) -> tuple[int, ...]:
        """Shape of the batch entries and heads that have their own mask. It broadcasts to `(*B, H)`."""
        return ()

    @property
    def is_shared(self) -> bool:
        """Whether the mask is the same for all batch entries and heads."""
        return math.prod(self.lead) == 1

    @property
    def has_edges(self) -> bool:
        """Whether `edges` is available. If not, the mask is evaluated pair by pair."""
        return True

    @property
    def is_aligned(self) -> bool:
        """Whether j - i measures the distance of query i and key j alike for all visible pairs, as biases assume."""
        return True

    @property
    def has_spans(self) -> bool:
        """Whether every query is known to see contiguous keys, in each batch entry and head; see `spans_of`."""
        return False

    @property
    def most_spans(self) -> int:
        """Number of spans of contiguous keys that a query sees at most; 0 if it is not known. See `all_spans`."""
        return int(self.has_spans and self.has_edges)

    @property
    def most_seen(self) -> float:
        """Most keys in the windows, documents or sinks that a query is limited to. Infinite if there are none."""
        return math.inf

    @property
    def query_step(self) -> int:
        """Number of queries that see the same blocks of keys, counted from query 0; 0 if the mask has no blocks.

        Kernels cut queries at its multiples, since a block of rows computes all keys that any of them sees.
        """
        return 0

    @property
    def n_edges(self) -> int:
        """Most `edges` that a query has from arrays, whose memory plans count. A few from rules are left out."""
        return 0

    def at(self, index: tuple[int, ...]) -> Mask:
        """Return the mask of one batch entry and head, given as an index into `(*B, H)`."""
        return self

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Return the mask for a problem of these sizes, or raise a `ShapeError` if it does not fit."""
        return self

    @abstractmethod
    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Return True where the query sees the key. The indices are broadcast."""

    @abstractmethod
    def edges(self, queries: Integers) -> Integers:
        """Return the keys at which visibility may change for each query, `(n, e)` for queries `(n,)`, in any order."""

    def block(self, rows: range, cols: range) -> Booleans:
        """Return `visible` for a rectangle, as an array `(rows, cols)`."""
        queries, keys = np.arange(rows.start, rows.stop), np.arange(cols.start, cols.stop)
        seen, shape = self.visible(queries[:, None], keys), (len(queries), len(keys))
        return seen if seen.shape == shape else np.broadcast_to(seen, shape).copy()

    def classify(self, rows: range, cols: range) -> Coverage:
        """Return how much of the rectangle of queries `rows` and keys `cols` is visible, over all heads."""
        if not self.has_edges:
            return self._evaluated(rows, cols, MOST_EVALUATED)
        if not self.is_shared:
            return _common(mask.classify(rows, cols) for mask in self._heads())
        return Coverage.of(self.count(rows, cols), len(rows) * len(cols))

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return disjoint parts of `cols`, in increasing order, that contain all keys seen by the queries `rows`."""
        parts: tuple[range, ...] = ()
        if not self.is_shared:
            return merged([part for mask in self._heads() for part in mask.reach(rows, cols)])
        if not self.has_edges:
            return runs_around(self._columns_seen(rows, cols), gap_to_close(len(rows)))
        for starts, stops, is_seen in self.segments(rows, cols):
            parts = merged([*parts, *union_of(starts[is_seen], stops[is_seen])])
        return parts

    def may_reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return parts of `cols` like `reach`, without evaluating any pair. They may contain many keys more."""
        if self.has_edges:
            return self.reach(rows, cols)
        return (cols,) if rows and cols else ()

    def count(self, rows: range, cols: range) -> int:
        """Return the exact number of visible (query, key) pairs in the rectangle, summed over `lead`."""
        if not self.is_shared and not self._has_short_spans(rows):
            return sum(mask.count(rows, cols) for mask in self._heads())
        if self.has_edges:
            return sum(int((stops - starts).sum()) for starts, stops in self.runs_seen(rows, cols))
        step = max(_FEW_ROWS, MOST_PAIRS // max(len(cols), 1))
        strips = (rows[n : n + step] for n in range(0, len(rows), step))
        blocks = (block for some in strips for keys in self.may_reach(some, cols) for block in _blocks(some, keys))
        return sum(int(np.count_nonzero(self.block(*block))) for block in blocks)

    def counts_before(self, rows: range, cols: range, cuts: Integers) -> Integers:
        """Return, for each cut, the `count` of the keys of `cols` before it. A cut is a key of `cols`, or `cols.stop`.

        Only for masks with edges. All cuts together take little more time than one.
        """
        counts = np.zeros(len(cuts), np.int64)
        for starts, stops in self.runs_seen(rows, cols):
            counts += summed_up_to(stops, cuts) - summed_up_to(starts, cuts)
        return counts

    def segments(self, rows: range, cols: range) -> Iterator[tuple[Integers, Integers, Booleans]]:
        """Yield, for some rows at a time, the segments of `cols` in which visibility is constant.

        Only for masks that have edges and are the same for all heads.

        Yields
        ------
        starts, stops : NumPy array of int, `(n, s)`
            Start and stop of the segments of each of the n rows, in increasing order. The segments are adjacent, and
            some are empty.
        is_seen : NumPy array of bool, `(n, s)`
            Whether the row sees the keys of the segment. False for empty segments.
        """
        if not rows or not cols:
            return
        step = self._rows_at_once(np.array([rows.start]))
        for first in range(rows.start, rows.stop, step):
            yield self.segments_of(np.arange(first, min(first + step, rows.stop)), cols)

    def seen(self, queries: Integers, cols: range) -> Integers:
        """Return, for each query, the first key of `cols` that it sees, the one after the last, and how many: `(3, n)`.

        Only for masks that have edges and are the same for all heads. For a query that sees no key, the first two are
        `cols.stop` and `cols.start`.
        """
        step = self._rows_at_once(queries[:1])
        parts = []
        for n in range(0, max(len(queries), 1), step):
            starts, stops, is_seen = self.segments_of(queries[n : n + step], cols)
            first = np.where(is_seen, starts, cols.stop).min(axis=1)
            last = np.where(is_seen, stops, cols.start).max(axis=1)
            parts.append(np.stack([first, last, ((stops - starts) * is_seen).sum(axis=1)]))
        return np.concatenate(parts, axis=1)

    def spans(self, queries: Integers, cols: range) -> Integers | None:
        """Return, for each query, the first visible key of `cols` and the key after the last, `(2, n)`.

        Only for masks that have edges and are the same for all heads. Both numbers are equal if a query sees no key.
        Returns None if the visible keys of some query are not contiguous.
        """
        first, last, n_seen = self.seen(queries, cols)
        first = np.minimum(first, last)
        return np.stack([first, last]) if np.array_equal(n_seen, last - first) else None

    def all_spans(self, queries: Integers, cols: range) -> Integers:
        """Return the first key and the stop of each span of `cols` that each query sees, `(2, most_spans, n)`.

        They are disjoint and in increasing order, and any may be empty. Only for masks that have `most_spans` and are
        the same for all heads.

        >>> from cqs.masks import Sinks, SlidingWindow
        >>> (SlidingWindow(3) | Sinks(2)).all_spans(np.array([5, 9]), range(20)).T.tolist()
        [[[0, 6], [6, 6]], [[0, 2], [6, 10]]]
        """
        spans = self.spans(queries, cols)
        assert spans is not None, "`has_spans` says that there are"
        return spans[:, None]

    def spans_of(self, entries: Sequence[tuple[int, ...]], queries: Integers, cols: range) -> Integers:
        """Return the `spans` for several batch entries, `(2, entries, n)`, given as indices into `(*B, H)`.

        Only for masks that have edges and `has_spans`.
        """
        spans = [self.at(entry).all_spans(queries, cols) for entry in (entries[:1] if self.is_shared else entries)]
        return np.broadcast_to(np.concatenate(spans, axis=1), (2, len(entries), len(queries)))

    def segments_of(self, queries: Integers, cols: range) -> tuple[Integers, Integers, Booleans]:
        """Return `segments` of any queries, all at once."""
        if self.most_spans > 1:  # to ask each part about the edges of all others would take quadratic time
            cuts = cuts_of(self.all_spans(queries, cols), cols)
            is_seen = cuts[:, :-1] < cuts[:, 1:]
            is_seen[:, ::2] = False
            return cuts[:, :-1], cuts[:, 1:], is_seen
        cuts = np.clip(self.edges(queries), cols.start, cols.stop)
        ends = np.broadcast_to(np.array([cols.start, cols.stop]), (len(queries), 2))
        cuts = np.sort(np.concatenate([cuts, ends], axis=1), axis=1)
        starts, stops = cuts[:, :-1], cuts[:, 1:]
        return (
            starts,
            stops,
            (starts < stops) & self.visible(queries[:, None], np.minimum(starts, max(cols.stop - 1, 0))),
        )

    def _rows_at_once(self, query: Integers) -> int:
        """Return for how many rows segments are computed together, given one of them."""
        n_edges = 2 * self.most_spans if self.most_spans > 1 else self.edges(query).shape[1]
        return max(MOST_SEGMENTS // (n_edges + 1), 1)

    def _heads(self) -> Iterator[Mask]:
        return (self.at(index) for index in np.ndindex(*self.lead))

    def _has_short_spans(self, rows: range) -> bool:
        """Whether it takes less time to ask all heads at once for the `spans` of each row than to ask each head."""
        return self.has_spans and self.has_edges and 0 < len(rows) <= _FEW_ROWS

    def runs_seen(self, rows: range, cols: range) -> Iterator[tuple[Integers, Integers]]:
        """Yield starts and stops of the runs of keys that each row of each head sees. Only for masks with edges."""
        if self.is_shared and self.most_spans:
            step = max(MOST_SEGMENTS // (self.most_spans + 1), 1)
            for first in range(rows.start, rows.stop, step) if cols else ():
                starts, stops = self.all_spans(np.arange(first, min(first + step, rows.stop)), cols).reshape(2, -1)
                yield starts, stops
        elif self.is_shared:
            yield from ((starts[is_seen], stops[is_seen]) for starts, stops, is_seen in self.segments(rows, cols))
        elif self._has_short_spans(rows):
            heads = np.ndindex(*self.lead)
            while some := list(islice(heads, MOST_SEGMENTS // len(rows))):
                starts, stops = self.spans_of(some, np.arange(rows.start, rows.stop), cols).reshape(2, -1)
                yield starts, stops
        else:
            yield from (runs for mask in self._heads() for runs in mask.runs_seen(rows, cols))

    def _evaluated(self, rows: range, cols: range, most_pairs: float) -> Coverage:
        """Classify by evaluating block by block until two pairs differ. PARTIAL if there are more than `most_pairs`.

        Each head counts as at least one first block of pairs, because that is about the cost of a call.
        """
        area = len(rows) * len(cols)
        if area and math.prod(self.lead) * max(area, _AT_FIRST) > most_pairs:
            return Coverage.PARTIAL
        answers: set[bool] = set()
        for mask in self._heads():
            for block in _blocks(rows, cols):
                seen = mask.block(*block)
                answers |= {bool(seen.any()), bool(seen.all())}
                if len(answers) > 1:
                    return Coverage.PARTIAL
        return Coverage.FULL if True in answers else Coverage.EMPTY

    def _columns_seen(self, rows: range, cols: range) -> Iterator[tuple[int, Booleans]]:
        """Yield the first key of each part of `cols`, and which keys of the part any row sees."""
        for part, blocks in groupby(_blocks(rows, cols), key=itemgetter(1)):
            yield part.start, reduce(or_, (self.block(*block).any(axis=0) for block in blocks))

    def to_dict(self) -> dict[str, Any]:
        """Return kind and fields. Without arrays and functions, they are JSON values that `mask_from_dict` reads."""
        values: dict[str, Any] = {"kind": type(self).__name__}
        for attribute in fields(self):  # type: ignore[arg-type]  # each mask is a dataclass
            value = getattr(self, attribute.name)
            values[attribute.name] = value.to_dict() if isinstance(value, Mask) else _in_tuples(value)
        return values


def _in_tuples(value: Any) -> Any:
    """Return a value whose tuples are plain ones, which `torch.compile` knows."""
    return tuple(map(_in_tuples, value)) if isinstance(value, tuple) else value


def _blocks(rows: range, cols: range) -> Iterator[tuple[range, range]]:
    """Yield the blocks of a rectangle that are evaluated one after the other, starting with a small one."""
    size = _AT_FIRST
    for left in range(cols.start, cols.stop, MOST_PAIRS):
        part, top = range(left, min(left + MOST_PAIRS, cols.stop)), rows.start
        while top < rows.stop:
            bottom = min(top + max(size // len(part), 1), rows.stop)
            yield range(top, bottom), part
            top, size = bottom, min(2 * size, MOST_PAIRS)


def summed_up_to(numbers: Integers, limits: Integers) -> Integers:
    """Return, for each limit, the sum of `min(number, limit)` over all numbers."""
    numbers, limits = np.sort(numbers), np.asarray(limits, np.int64)  # NumPy's default may have 32 bits
    n_smaller, sums = np.searchsorted(numbers, limits), np.concatenate([[0], np.cumsum(numbers, dtype=np.int64)])
    total: Integers = sums[n_smaller] + limits * (len(numbers) - n_smaller)
    return total


def _common(coverages: Iterable[Coverage]) -> Coverage:
    """Return the value that all coverages share, or PARTIAL if they differ. EMPTY if there are none."""
    first = None
    for coverage in coverages:
        first = coverage if first is None else first
        if coverage is Coverage.PARTIAL or coverage is not first:
            return Coverage.PARTIAL
    return first or Coverage.EMPTY
