"""A combination with block-sparse masks as two cases: what queries see inside the blocks, and what outside.

`(Blocks(...) | SlidingWindow(256)) & Causal()` is `Causal()` inside the blocks, and the window outside. Blocks have
many edges, but all queries of a `query_step` share them. The cases differ between queries, but have few edges. So the
two are asked separately, and no query is asked about all edges.
"""

import math
from dataclasses import dataclass

import numpy as np

from cqs.masks.algebra import And, Not, Or, operands_of
from cqs.masks.bands import NoMask
from cqs.masks.mask import MOST_SEGMENTS, Mask
from cqs.types import Integers

__all__ = ["Cases", "cases_of", "count_by_cases"]


@dataclass(frozen=True, slots=True)
class Cases:
    """The mask `blocks & inside | ~blocks & outside`, where a case that is None shows nothing."""

    blocks: Mask
    inside: Mask | None
    outside: Mask | None


def cases_of(mask: Mask) -> Cases | None:
    """Split a mask into its cases. Return None if it has no blocks, or no edges.

    A case contains block-sparse masks itself if they cannot all be joined into one.
    """
    if not mask.query_step or not mask.has_edges:
        return None
    if _is_blocks(mask):
        return Cases(mask, NoMask(), None)
    if isinstance(mask, Not):
        cases = cases_of(mask.mask)
        return None if cases is None else Cases(cases.blocks, _complement(cases.inside), _complement(cases.outside))
    if not isinstance(mask, And | Or):
        return None
    left, right = cases_of(mask.left), cases_of(mask.right)
    if left and right and isinstance(mask, And) and left.outside is None and right.outside is None:
        return Cases(left.blocks & right.blocks, _both(left.inside, right.inside), None)
    if left and right and isinstance(mask, Or) and _shows_all(left.inside) and _shows_all(right.inside):
        return Cases(left.blocks | right.blocks, NoMask(), _either(left.outside, right.outside))
    cases, other = (left, mask.right) if left else (right, mask.left)
    join = _both if isinstance(mask, And) else _either
    return None if cases is None else Cases(cases.blocks, join(cases.inside, other), join(cases.outside, other))


def count_by_cases(mask: Mask, rows: range, cols: range) -> int:
    """Return `mask.count`, in O(rows + blocks) if the mask has cases, and these have no blocks."""
    cases = cases_of(mask)
    if cases is None or not rows or not cols or not math.prod(mask.lead):
        return Mask.count(mask, rows, cols)
    blocks, inside, outside = cases.blocks, cases.inside, cases.outside
    if any(case is not None and case.query_step for case in (inside, outside)):
        return Mask.count(mask, rows, cols)
    if outside is not None:
        parts = [where & case for where, case in ((blocks, inside), (~blocks, outside)) if case is not None]
        return sum(part.count(rows, cols) * (math.prod(mask.lead) // math.prod(part.lead)) for part in parts)
    if inside is None:
        return 0
    if not mask.is_shared:
        return Mask.count(mask, rows, cols)  # which asks each head
    of_step, of_query = (part.edges(np.array([rows.start])).shape[1] + 1 for part in (blocks, inside))
    n = max(min(MOST_SEGMENTS // of_step * blocks.query_step, MOST_SEGMENTS // of_query), 1)
    some_rows = (np.arange(first, min(first + n, rows.stop)) for first in range(rows.start, rows.stop, n))
    return sum(_count_inside(blocks, inside, queries, cols) for queries in some_rows)


def _count_inside(blocks: Mask, inside: Mask, queries: Integers, cols: range) -> int:
    """Count the pairs of `blocks & inside` for consecutive queries.

    The rows of blocks are laid end to end. A run of keys under `inside` then holds as many visible ones as there are
    before its stop, less those before its start.
    """
    steps = queries // blocks.query_step
    starts, stops, is_seen = blocks.segments_of(np.arange(steps[0], steps[-1] + 1) * blocks.query_step, cols)
    places = (starts + len(cols) * np.arange(len(starts))[:, None]).ravel()
    n_seen = ((stops - starts) * is_seen).ravel()
    n_before = np.cumsum(n_seen) - n_seen
    *ends, is_run = inside.segments_of(queries, cols)
    shift = len(cols) * (steps - steps[0])[:, None]

    def seen_before(keys: Integers) -> int:
        at = (keys + shift)[is_run]
        segment = np.searchsorted(places, at, side="right") - 1
        return int((n_before[segment] + np.minimum(at - places[segment], n_seen[segment])).sum())

    return seen_before(ends[1]) - seen_before(ends[0])


def _is_blocks(mask: Mask) -> bool:
    """Whether a mask consists of block-sparse masks alone."""
    parts = operands_of(mask)
    return all(map(_is_blocks, parts)) if parts else mask.query_step > 0


def _shows_all(mask: Mask | None) -> bool:
    return mask is not None and mask.hides_nothing


def _complement(mask: Mask | None) -> Mask | None:
    return NoMask() if mask is None else None if mask.hides_nothing else ~mask


def _both(one: Mask | None, other: Mask | None) -> Mask | None:
    if one is None or other is None:
        return None
    return other if one.hides_nothing else one if other.hides_nothing else one & other


def _either(one: Mask | None, other: Mask | None) -> Mask | None:
    if one is None or other is None:
        return other if one is None else one
    return NoMask() if one.hides_nothing or other.hides_nothing else one | other
