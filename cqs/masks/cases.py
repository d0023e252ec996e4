"""A combination with block-sparse masks as two cases: what queries see inside the blocks, and what outside.

`(Blocks(...) | SlidingWindow(256)) & Causal()` is `Causal()` inside the blocks, and the window outside. Blocks have
many edges, but all queries of a `query_step` share them. The cases differ between queries, but have few edges. So the
two are asked separately, and no query is asked about all edges.
"""

import math
from dataclasses import dataclass

import numpy as np

from cqs.masks.bands import NoMask
from cqs.masks.blocks import Blocks
from cqs.masks.mask import MOST_SEGMENTS, Mask, summed_up_to
from cqs.types import Integers

__all__ = ["Cases", "count_by_cases", "counts_by_cases"]


@dataclass(frozen=True, slots=True)
class Cases:
    """The mask `blocks & inside | ~blocks & outside`. If `outside` is None, nothing is seen there."""

    blocks: Mask
    inside: Mask
    outside: Mask | None

    @property
    def shown(self) -> tuple[Mask, ...]:
        """The cases that may show something."""
        return (self.inside,) if self.outside is None else (self.inside, self.outside)

    def complement(self) -> Cases:
        """Return the cases of the complement."""
        outside = NoMask() if self.outside is None else ~self.outside
        if self.inside.hides_nothing:
            return Cases(~self.blocks, outside, None)
        return Cases(self.blocks, ~self.inside, outside)

    def intersection(self, other: Mask, cases: Cases | None) -> Cases:
        """Return the cases of the intersection with another mask, which may have `cases` too."""
        if cases is not None and self.outside is None and cases.outside is None:
            return Cases(self.blocks & cases.blocks, _both(self.inside, cases.inside), None)
        outside = None if self.outside is None else _both(self.outside, other)
        return Cases(self.blocks, _both(self.inside, other), outside)

    def union(self, other: Mask, cases: Cases | None) -> Cases:
        """Return the cases of the union with another mask, which may have `cases` too."""
        if cases is not None and self.inside.hides_nothing and cases.inside.hides_nothing:
            outside = self.outside if cases.outside is None else _either(self.outside, cases.outside)
            return Cases(self.blocks | cases.blocks, NoMask(), outside)
        return Cases(self.blocks, _either(self.inside, other), _either(self.outside, other))


def count_by_cases(mask: Mask, cases: Cases | None, rows: range, cols: range) -> int:
    """Return `mask.count`, in O(rows + blocks) if the mask has `cases`, and these have no blocks."""
    if cases is None or any(case.query_step for case in cases.shown) or not (rows and cols and math.prod(mask.lead)):
        return Mask.count(mask, rows, cols)
    if (counts := _counts_of_heads(mask, cases, rows, cols, np.array([cols.stop]))) is not None:
        return int(counts[0])
    blocks, inside = cases.blocks, cases.inside
    if cases.outside is not None:
        parts = blocks & inside, ~blocks & cases.outside
        return sum(part.count(rows, cols) * (math.prod(mask.lead) // math.prod(part.lead)) for part in parts)
    if not mask.is_shared:
        return Mask.count(mask, rows, cols)  # which asks each head
    of_step, of_query = (part.edges(np.array([rows.start])).shape[1] + 1 for part in (blocks, inside))
    n = max(min(MOST_SEGMENTS // of_step * blocks.query_step, MOST_SEGMENTS // of_query), 1)
    some_rows = (np.arange(first, min(first + n, rows.stop)) for first in range(rows.start, rows.stop, n))
    return sum(_count_inside(blocks, inside, queries, cols) for queries in some_rows)


def counts_by_cases(mask: Mask, cases: Cases | None, rows: range, cols: range, cuts: Integers) -> Integers:
    """Return `mask.counts_before`, in O(rows + blocks) if all rows have the same blocks, as with global keys."""
    if (counts := _counts_of_heads(mask, cases, rows, cols, cuts)) is not None:
        return counts
    if cases is None or cases.blocks.query_step < rows.stop or not (rows and all(x.most_spans for x in cases.shown)):
        return Mask.counts_before(mask, rows, cols, cuts)
    counts = np.zeros(len(cuts), np.int64)
    for head in np.ndindex(*mask.lead):
        (starts,), (stops,), (is_inside,) = cases.blocks.at(head).segments_of(np.array([rows.start]), cols)
        for case, applies in zip(cases.shown, (is_inside, ~is_inside), strict=False):
            for ends in case.at(head).runs_seen(rows, cols):  # as if only the keys of this case were there
                first, last, limits = (_n_before(x, starts, (stops - starts) * applies) for x in (*ends, cuts))
                counts += summed_up_to(last, limits) - summed_up_to(first, limits)
    return counts


def _counts_of_heads(mask: Mask, cases: Cases | None, rows: range, cols: range, cuts: Integers) -> Integers | None:
    """Return `mask.counts_before` from the sum of the layouts of its heads; None if `Blocks.counts_under` does."""
    if cases is None or type(cases.blocks) is not Blocks:
        return None
    counts, n_heads = np.zeros(len(cuts), np.int64), math.prod(mask.lead)
    for rule, sign in zip(cases.shown, (1, -1), strict=False):
        if (in_blocks := cases.blocks.counts_under(rule, rows, cols, cuts)) is None:
            return None
        counts += sign * in_blocks * (n_heads // math.prod((cases.blocks & rule).lead))
    if cases.outside is not None:  # all that it shows, less what is inside the blocks
        counts += cases.outside.counts_before(rows, cols, cuts) * (n_heads // math.prod(cases.outside.lead))
    return counts


def _count_inside(blocks: Mask, inside: Mask, queries: Integers, cols: range) -> int:
    """Count the pairs of `blocks & inside` for consecutive queries.

    The rows of blocks are laid end to end. A run of keys under `inside` then holds as many visible ones as there are
    before its stop, less those before its start.
    """
    steps = queries // np.int64(blocks.query_step)
    starts, stops, is_seen = blocks.segments_of(np.arange(steps[0], steps[-1] + 1) * blocks.query_step, cols)
    places = (starts + len(cols) * np.arange(len(starts), dtype=np.int64)[:, None]).ravel()
    n_seen = ((stops - starts) * is_seen).ravel()
    *ends, is_run = inside.segments_of(queries, cols)
    shift = len(cols) * (steps - steps[0])[:, None]
    first, last = (_n_before((keys + shift)[is_run], places, n_seen).sum() for keys in ends)
    return int(last - first)


def _n_before(keys: Integers, starts: Integers, n_seen: Integers) -> Integers:
    """Return how many keys are seen before each of some, given increasing segments and the keys seen of each."""
    segment = np.searchsorted(starts, keys, side="right") - 1
    n_before: Integers = (np.cumsum(n_seen) - n_seen)[segment] + np.minimum(keys - starts[segment], n_seen[segment])
    return n_before


def _both(one: Mask, other: Mask) -> Mask:
    return other if one.hides_nothing else one if other.hides_nothing else one & other


def _either(one: Mask | None, other: Mask) -> Mask:
    return other if one is None or other.hides_nothing else one if one.hides_nothing else one | other
