"""Combinations of masks: intersection and union."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import reduce
from operator import and_, or_
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from cqs.caching import lazy_property
from cqs.masks.arbitrary import Dense
from cqs.masks.bands import NoMask
from cqs.masks.blocks import Blocks
from cqs.masks.cases import Cases, count_by_cases, counts_by_cases
from cqs.masks.complement import OF_FIRST_KEYS, Not, count_with_holes
from cqs.masks.conversion import as_mask
from cqs.masks.key_lists import KeyLists
from cqs.masks.mask import MOST_EVALUATED, Coverage, Mask
from cqs.masks.neighborhoods import Neighborhood
from cqs.masks.ranges import Ranges
from cqs.masks.runs import MOST_GAP, in_both, merged
from cqs.masks.spans import FEW_SPANS, covered
from cqs.masks.straight import STRAIGHT, count_by_trapezoids
from cqs.types import Booleans, Integers

__all__ = [
    "And",
    "Or",
    "are_heads_alike",
    "cases_of",
    "intersection",
    "is_straight",
    "operands_of",
    "outline_of",
    "parts_of",
]

_FEW_PAIRS = 1 << 13  # that are evaluated in less time than it may take to classify them
_MANY_ROWS = 1024  # from which a closed form is faster than counting row by row
_LONGEST_CHAIN = 32  # of masks that keep their brackets


@dataclass(frozen=True, slots=True)
class _Pair(Mask):
    """Base class of `And` and `Or`."""

    left: Mask
    right: Mask

    def __post_init__(self) -> None:
        object.__setattr__(self, "left", as_mask("mask", self.left))
        object.__setattr__(self, "right", as_mask("mask", self.right))
        inner: Mask = self
        depth = 0
        while isinstance(inner, type(self)):
            inner, depth = inner.left if isinstance(inner.left, type(self)) else inner.right, depth + 1
        if depth > 2 * _LONGEST_CHAIN:  # as `reduce` makes it; Python could not even pickle a chain of hundreds
            balanced = self._of_all(list(self.parts()))
            object.__setattr__(self, "left", balanced.left)
            object.__setattr__(self, "right", balanced.right)

    @property
    def arrays(self) -> tuple[npt.NDArray[Any], ...]:
        """Arrays of both masks."""
        return self.left.arrays + self.right.arrays

    @property
    def lead(self) -> tuple[int, ...]:
        """Shape to which the `lead` of both masks broadcasts."""
        left, right = self.left.lead, self.right.lead
        return np.broadcast_shapes(left, right) if left and right else left or right

    @property
    def is_shared(self) -> bool:
        """Whether both masks are the same for all batch entries and heads."""
        return self.left.is_shared and self.right.is_shared

    @property
    def has_edges(self) -> bool:
        """Whether both masks have edges."""
        return self.left.has_edges and self.right.has_edges

    @property
    def is_aligned(self) -> bool:
        """Whether both masks are aligned."""
        return self.left.is_aligned and self.right.is_aligned

    @property
    def query_step(self) -> int:
        """Greatest common divisor of the steps of both masks."""
        return math.gcd(self.left.query_step, self.right.query_step)

    @property
    def n_edges(self) -> int:
        """Sum of those of both masks."""
        return self.left.n_edges + self.right.n_edges

    def at(self, index: tuple[int, ...]) -> Mask:
        """Combine the masks of one batch entry and head."""
        return type(self)(self.left.at(index), self.right.at(index))

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Bind both masks. A long chain is bracketed anew, as Python limits the depth of calls."""
        sizes, parts = (batch, n_heads, n_queries, n_keys), list(self.parts())
        if len(parts) > _LONGEST_CHAIN:
            return self._of_all([mask.bind(*sizes) for mask in parts])
        return type(self)(self.left.bind(*sizes), self.right.bind(*sizes))

    @property
    def _quick_first(self) -> tuple[Mask, Mask]:
        """Both masks, beginning with one that has edges, if any: the other is evaluated pair by pair."""
        return (self.left, self.right) if self.left.has_edges else (self.right, self.left)

    def edges(self, queries: Integers) -> Integers:
        """Return the edges of both masks."""
        return np.concatenate([self.left.edges(queries), self.right.edges(queries)], axis=1)

    def spans(self, queries: Integers, cols: range) -> Integers | None:
        """Return the one span of each query, or None if some query sees several."""
        return self.all_spans(queries, cols)[:, 0] if self.has_spans else Mask.spans(self, queries, cols)

    def counts_before(self, rows: range, cols: range, cuts: Integers) -> Integers:
        """Count blocks and the rest of the mask apart, if that is faster."""
        return counts_by_cases(self, cases_of(self), rows, cols, cuts)

    def parts(self) -> Iterator[Mask]:
        """Yield the masks of a chain such as `a & b & c`, however it is bracketed."""
        pending = [self.right, self.left]
        while pending:
            mask = pending.pop()
            if type(mask) is type(self):
                pending += mask.right, mask.left
            else:
                yield mask

    @classmethod
    def _of_all(cls, masks: Sequence[Mask]) -> Self:
        """Combine two or more masks, with as few levels of brackets as possible."""
        halves = masks[: len(masks) // 2], masks[len(masks) // 2 :]
        return cls(*(half[0] if len(half) == 1 else cls._of_all(half) for half in halves))

    def _classified(self, rows: range, cols: range, decisive: Coverage) -> Coverage:
        """Classify by each of the parts, the quick ones first, then by pairs. One that says `decisive` settles it."""
        open_parts: list[Mask] = []
        is_large = len(rows) * len(cols) > MOST_EVALUATED
        for mask in sorted(self.parts(), key=lambda mask: not mask.has_edges):
            if open_parts and is_large and not mask.has_edges:  # under a window, that would take longer than attention
                return Coverage.PARTIAL
            coverage = mask.classify(rows, cols)
            if coverage is decisive:
                return coverage
            if coverage is Coverage.PARTIAL:
                open_parts.append(mask)
        if len(open_parts) < 2:
            return Coverage.PARTIAL if open_parts else coverage
        return self._of_all(open_parts)._compared(rows, cols, decisive)

    def _counted(self, rows: range, cols: range, decisive: Coverage) -> int:
        """Count by those of the parts that are not known to be the same for all pairs."""
        open_parts, n_heads, area = [], math.prod(self.lead), len(rows) * len(cols)
        for mask in self.parts():
            is_quick = mask.has_edges and (_is_simple(mask) or not mask.query_step)  # to classify, beside counting
            coverage = mask.classify(rows, cols) if is_quick else Coverage.PARTIAL
            if coverage is decisive:
                return n_heads * area * (decisive is Coverage.FULL)
            if coverage is Coverage.PARTIAL:
                open_parts.append(mask)
        if not open_parts:
            return n_heads * area * (decisive is Coverage.EMPTY)
        if len(open_parts) > 1 and self._has_closed_form(rows, cols):
            return count_by_trapezoids(self, rows, cols)
        rest = self._of_all(open_parts) if len(open_parts) > 1 else open_parts[0]
        n = count_by_cases(rest, cases_of(rest), rows, cols) if len(open_parts) > 1 else rest.count(rows, cols)
        return n * (n_heads // max(math.prod(rest.lead), 1))

    def _has_closed_form(self, rows: range, cols: range) -> bool:
        return len(rows) > _MANY_ROWS and len(cols) > 0 and self.most_spans <= FEW_SPANS and is_straight(self)

    def _joined(self, rows: range, cols: range, decisive: Coverage) -> Booleans:
        """Return the `block`, from those of the parts that are not known to be the same for all of its pairs."""
        open_parts, is_slow = [], len(rows) * len(cols) > _FEW_PAIRS or not self.has_edges
        for mask in self.parts():
            is_asked = is_slow and mask.has_edges and _is_simple(mask)  # else it asks its parts
            coverage = mask.classify(rows, cols) if is_asked else Coverage.PARTIAL
            if coverage is decisive:
                return np.full((len(rows), len(cols)), decisive is Coverage.FULL)
            if coverage is Coverage.PARTIAL:
                open_parts.append(mask)
        if not open_parts:
            return np.full((len(rows), len(cols)), decisive is Coverage.EMPTY)
        return reduce(or_ if decisive is Coverage.FULL else and_, (mask.block(rows, cols) for mask in open_parts))

    def _compared(self, rows: range, cols: range, decisive: Coverage) -> Coverage:
        """Classify a rectangle that all parts show partly: by a few pairs, then by some rows after the other."""
        if not self.has_edges or not self.is_shared:
            return Mask.classify(self, rows, cols)
        corners = self.visible(np.array([[rows[0]], [rows[-1]]]), np.array([cols[0], cols[len(cols) // 2], cols[-1]]))
        if (corners == (decisive is Coverage.EMPTY)).any():  # the parts have shown a pair of the other kind
            return Coverage.PARTIAL
        if self._has_closed_form(rows, cols):
            return Coverage.of(count_by_trapezoids(self, rows, cols), len(rows) * len(cols))
        n_seen = n_asked = 0
        for starts, stops, is_seen in self.segments(rows, cols):
            n_seen, n_asked = n_seen + int((stops - starts)[is_seen].sum()), n_asked + len(starts) * len(cols)
            if 0 < n_seen < n_asked:
                return Coverage.PARTIAL
        return Coverage.FULL if n_seen else Coverage.EMPTY


@dataclass(frozen=True, slots=True)
class And(_Pair):
    """Intersection of two masks, written `a & b`: a query sees the keys that it sees under both."""

    @property
    def hides_nothing(self) -> bool:
        """Whether neither mask hides anything."""
        return self.left.hides_nothing and self.right.hides_nothing

    @property
    def has_spans(self) -> bool:
        """Whether every query sees contiguous keys under both masks."""
        return self.left.has_spans and self.right.has_spans

    @property
    def most_seen(self) -> float:
        """The smaller one of both masks."""
        return min(self.left.most_seen, self.right.most_seen)

    @lazy_property
    def most_spans(self) -> int:
        """One more than the gaps of both masks."""
        left, right = self.left.most_spans, self.right.most_spans
        return left + right - 1 if left and right else 0

    def all_spans(self, queries: Integers, cols: range) -> Integers:
        """Return the keys that the spans of both masks cover."""
        spans = np.concatenate([mask.all_spans(queries, cols) for mask in (self.left, self.right)], axis=1)
        return covered(spans, times=2)

    def spans_of(self, entries: Sequence[tuple[int, ...]], queries: Integers, cols: range) -> Integers:
        """Return the intersection of the `spans` of both masks."""
        left, right = (mask.spans_of(entries, queries, cols) for mask in (self.left, self.right))
        first = np.maximum(left[0], right[0])
        return np.stack([first, np.maximum(np.minimum(left[1], right[1]), first)])

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Return True where the query sees the key under both masks."""
        return self.left.visible(q_idx, k_idx) & self.right.visible(q_idx, k_idx)

    def block(self, rows: range, cols: range) -> Booleans:
        """Return `visible` for a rectangle, from the blocks of both masks."""
        return self._joined(rows, cols, decisive=Coverage.EMPTY)

    def classify(self, rows: range, cols: range) -> Coverage:
        """Classify by both masks, and compare pairs only if that is not conclusive. O(1), or O(rows) for comparing."""
        return self._classified(rows, cols, decisive=Coverage.EMPTY)

    def count(self, rows: range, cols: range) -> int:
        """Return the count of one mask where the other hides nothing, else count what both show."""
        n = None if self.has_edges else count_with_holes(list(self.parts()), rows, cols)
        return self._counted(rows, cols, decisive=Coverage.EMPTY) if n is None else n

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return the intersection of what the masks reach."""
        first, second = self._quick_first
        if first.has_edges and not second.has_edges:
            reached = first.reach(rows, cols)
            joined = merged([*reached], MOST_GAP)
            return in_both(reached, [part for keys in joined for part in second.reach(rows, keys)])
        return in_both(self.left.reach(rows, cols), self.right.reach(rows, cols))

    def may_reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return the intersection of what the masks may reach."""
        return in_both(self.left.may_reach(rows, cols), self.right.may_reach(rows, cols))


@dataclass(frozen=True, slots=True)
class Or(_Pair):
    """Union of two masks, written `a | b`: a query sees the keys that it sees under either."""

    @property
    def hides_nothing(self) -> bool:
        """Whether one of the masks hides nothing."""
        return self.left.hides_nothing or self.right.hides_nothing

    @property
    def has_spans(self) -> bool:
        """Whether every query sees the first keys under both masks."""
        return isinstance(self.left, OF_FIRST_KEYS) and isinstance(self.right, OF_FIRST_KEYS)

    @property
    def most_seen(self) -> float:
        """Sum of those of both masks."""
        return self.left.most_seen + self.right.most_seen

    @lazy_property
    def most_spans(self) -> int:
        """Sum of those of all parts, unless they all begin with the first key."""
        of_parts = [1] if self.has_spans else [part.most_spans for part in self.parts()]
        return sum(of_parts) if all(of_parts) else 0

    def all_spans(self, queries: Integers, cols: range) -> Integers:
        """Return the keys that the spans of any part cover."""
        spans = np.concatenate([part.all_spans(queries, cols) for part in self.parts()], axis=1)
        return covered(spans, times=1)[:, : self.most_spans]

    def spans_of(self, entries: Sequence[tuple[int, ...]], queries: Integers, cols: range) -> Integers:
        """Return the longer `spans` of both masks."""
        left, right = (mask.spans_of(entries, queries, cols) for mask in (self.left, self.right))
        return np.stack([np.full_like(left[1], cols.start), np.maximum(left[1], right[1])])

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Return True where the query sees the key under either mask."""
        return self.left.visible(q_idx, k_idx) | self.right.visible(q_idx, k_idx)

    def block(self, rows: range, cols: range) -> Booleans:
        """Return `visible` for a rectangle, from the blocks of both masks."""
        return self._joined(rows, cols, decisive=Coverage.FULL)

    def classify(self, rows: range, cols: range) -> Coverage:
        """Classify by both masks, and compare pairs only if that is not conclusive. O(1), or O(rows) for comparing."""
        return self._classified(rows, cols, decisive=Coverage.FULL)

    def count(self, rows: range, cols: range) -> int:
        """Return the count of one mask where the other shows nothing, else count what either shows."""
        return self._counted(rows, cols, decisive=Coverage.FULL)

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return the union of what the masks reach."""
        return merged([*self.left.reach(rows, cols), *self.right.reach(rows, cols)])

    def may_reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return the union of what the masks may reach."""
        return merged([*self.left.may_reach(rows, cols), *self.right.may_reach(rows, cols)])


def _is_simple(mask: Mask) -> bool:
    return not isinstance(mask.mask if isinstance(mask, Not) else mask, _Pair)


def is_straight(mask: Mask) -> bool:
    """Whether a mask is a combination of `STRAIGHT` ones that all heads share."""
    parts = operands_of(mask)
    return all(map(is_straight, parts)) if parts else type(mask) in STRAIGHT and mask.is_shared


def operands_of(mask: object) -> tuple[Mask, ...]:
    """Return what `&`, `|` or `~` has made a mask of, which are the arguments of its class; else ()."""
    return (mask.left, mask.right) if isinstance(mask, _Pair) else (mask.mask,) if isinstance(mask, Not) else ()


def cases_of(mask: Mask) -> Cases | None:
    """Split a mask with blocks and edges into its cases, which keep any blocks that cannot be joined; else None."""
    if not mask.query_step or not mask.has_edges:
        return None
    parts = sorted(operands_of(mask), key=lambda part: not part.query_step)
    if not parts:
        return Cases(mask, NoMask(), None)
    cases = cases_of(parts[0])
    assert cases is not None, "the first part has blocks"
    if isinstance(mask, Not):
        return cases.complement()
    return (cases.intersection if isinstance(mask, And) else cases.union)(parts[1], cases_of(parts[1]))


def are_heads_alike(mask: Mask, shared: int) -> bool:
    """Whether each group of `shared` query heads is known to have one mask, as if it were given for their key head."""
    if math.prod(mask.lead[-1:]) == 1:
        return True
    if type(mask) is Blocks or type(mask) is Ranges or type(mask) is KeyLists or type(mask) is Dense:
        return mask.head_step % max(shared, 1) == 0
    return bool(operands_of(mask)) and all(are_heads_alike(part, shared) for part in operands_of(mask))


def intersection(masks: Sequence[Mask]) -> Mask:
    """Return the intersection of any number of masks."""
    return And._of_all(masks) if len(masks) > 1 else masks[0] if masks else NoMask()


def parts_of(mask: Mask) -> list[Mask]:
    """Return the masks that a mask is the intersection of."""
    return [part for part in (mask.parts() if isinstance(mask, And) else [mask]) if not part.hides_nothing]


def outline_of(mask: Mask) -> Mask:
    """Return a mask with edges that shows all that a mask shows: the window of `window & array`, for example."""
    if mask.has_edges:
        return mask
    if not isinstance(mask, _Pair):
        return mask.outline if type(mask) is Neighborhood else NoMask()
    outlines = [outline_of(part) for part in mask.parts()]
    if isinstance(mask, And):
        return intersection([part for part in outlines if not part.hides_nothing])
    return NoMask() if any(part.hides_nothing for part in outlines) else Or._of_all(outlines)
