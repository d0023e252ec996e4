"""The complement of a mask."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from operator import and_, or_
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.masks.bands import Causal, PrefixLM, Sinks
from cqs.masks.conversion import as_mask
from cqs.masks.key_lists import KeyLists
from cqs.masks.mask import Coverage, Mask
from cqs.masks.padding import Corner, KeyLengths
from cqs.masks.spans import gaps_of
from cqs.types import Booleans, Integers

__all__ = ["OF_FIRST_KEYS", "Not", "count_with_holes"]

# Masks under which a query sees the first n keys, for some n. Even empty spans begin with the first key of `cols`.
OF_FIRST_KEYS = (Causal, Corner, KeyLengths, PrefixLM, Sinks)


@dataclass(frozen=True, slots=True)
class Not(Mask):
    """Complement of a mask, written `~a`: a query sees the keys that the mask hides from it."""

    mask: Mask

    def __post_init__(self) -> None:
        object.__setattr__(self, "mask", as_mask("mask", self.mask))

    @property
    def arrays(self) -> tuple[npt.NDArray[Any], ...]:
        """Arrays of the mask."""
        return self.mask.arrays

    @property
    def lead(self) -> tuple[int, ...]:
        """Shape of the batch entries and heads that have their own mask."""
        return self.mask.lead

    @property
    def is_shared(self) -> bool:
        """Whether the mask is the same for all batch entries and heads."""
        return self.mask.is_shared

    @property
    def has_edges(self) -> bool:
        """Whether the mask has edges, unless it is or contains `KeyLists`.

        The long gaps between listed keys differ from query to query, so kernels would compute a key once for each.
        """
        return self.mask.has_edges and not _has_lists(self.mask)

    @property
    def is_aligned(self) -> bool:
        """Whether the mask is aligned."""
        return self.mask.is_aligned

    @property
    def query_step(self) -> int:
        """The step of the mask."""
        return self.mask.query_step

    @property
    def n_edges(self) -> int:
        """Those of the mask."""
        return self.mask.n_edges

    @property
    def has_spans(self) -> bool:
        """Whether the mask shows every query the first keys, so that this one shows it the others."""
        return isinstance(self.mask, OF_FIRST_KEYS)

    @property
    def most_spans(self) -> int:
        """One more than the mask has, unless that begins with the first key."""
        n = self.mask.most_spans * self.has_edges
        return n if self.has_spans or not n else n + 1

    def all_spans(self, queries: Integers, cols: range) -> Integers:
        """Return the gaps around the spans of the mask."""
        gaps = gaps_of(self.mask.all_spans(queries, cols), cols)
        return gaps[:, 1:] if self.has_spans else gaps

    def spans_of(self, entries: Sequence[tuple[int, ...]], queries: Integers, cols: range) -> Integers:
        """Return the keys after those that the mask shows."""
        _, stops = self.mask.spans_of(entries, queries, cols)
        return np.stack([stops, np.full_like(stops, cols.stop)])

    def at(self, index: tuple[int, ...]) -> Mask:
        """Negate the mask of one batch entry and head."""
        return Not(self.mask.at(index))

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Bind the mask. Two negations cancel, as for an array that is True for padding."""
        bound = self.mask.bind(batch, n_heads, n_queries, n_keys)
        return bound.mask if type(bound) is Not else _complement(bound)

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Return True where the mask hides the key from the query."""
        return ~self.mask.visible(q_idx, k_idx)

    def block(self, rows: range, cols: range) -> Booleans:
        """Return `visible` for a rectangle, from the block of the mask."""
        return ~self.mask.block(rows, cols)

    def edges(self, queries: Integers) -> Integers:
        """Return the edges of the mask."""
        return self.mask.edges(queries)

    def classify(self, rows: range, cols: range) -> Coverage:
        """Classify by the mask, with EMPTY and FULL exchanged."""
        if not rows or not cols:
            return Coverage.EMPTY
        swapped = {Coverage.EMPTY: Coverage.FULL, Coverage.FULL: Coverage.EMPTY}
        coverage = self.mask.classify(rows, cols)
        return swapped.get(coverage, coverage)

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return the keys that may be seen; for padding on the left, of all batch entries at once."""
        if self.mask.has_edges and not self.has_edges:
            return (cols,) if rows and cols else ()
        if not isinstance(self.mask, KeyLengths):
            return Mask.reach(self, rows, cols)
        part = cols[max(self.mask.seen_by_all(rows) - cols.start, 0) :]
        return (part,) if rows and part else ()

    def count(self, rows: range, cols: range) -> int:
        """Return the area of the rectangle minus the pairs that are visible under the mask."""
        return math.prod(self.lead) * len(rows) * len(cols) - self.mask.count(rows, cols)


def _complement(mask: Mask) -> Mask:
    """Return `~mask`. `~(lists | rule)` becomes `~lists & ~rule`, so that what the rule covers is not evaluated."""
    from cqs.masks.algebra import Or

    if not (isinstance(mask, Or) and mask.has_edges and _has_lists(mask)):
        return Not(mask)
    rules = [part.mask if type(part) is Not else Not(part) for part in mask.parts() if not _has_lists(part)]
    lists: Mask = Not(reduce(or_, filter(_has_lists, mask.parts())))
    return reduce(and_, rules, lists)


def _has_lists(mask: Mask) -> bool:
    """Whether a mask is `KeyLists`, or a union or intersection with any."""
    from cqs.masks.algebra import And, Or

    return isinstance(mask, KeyLists) or (isinstance(mask, And | Or) and any(map(_has_lists, mask.parts())))


def count_with_holes(parts: Sequence[Mask], rows: range, cols: range) -> int | None:
    """Count the intersection of rules and complements of lists without evaluating pairs. None for other parts."""
    rules = [part for part in parts if part.has_edges]
    holes = [part.mask for part in parts if type(part) is Not and part.mask.has_edges and not part.has_edges]
    if not holes or len(rules) + len(holes) < len(parts):
        return None
    listed: Mask = reduce(or_, holes)
    if not rules:
        return Not(listed).count(rows, cols)
    rest: Mask = reduce(and_, rules)
    hidden = rest & listed
    return rest.count(rows, cols) * (math.prod(hidden.lead) // max(math.prod(rest.lead), 1)) - hidden.count(rows, cols)
