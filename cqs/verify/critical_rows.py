"""Choice of queries and keys where errors of tiling would show: at borders of groups, and where the mask changes."""

from collections.abc import Iterable

import numpy as np

from cqs.masks import Mask
from cqs.schedule import Plan
from cqs.schedule.task import even_cuts, parts_of
from cqs.types import Integers

__all__ = ["border_keys", "border_rows", "edge_keys", "edge_rows"]

_MOST_PLACES = 64  # borders, and as many changes of the mask
_MOST_TASKS = 500  # of a plan; for larger ones, borders are those of W groups
_AT_ONCE = 1 << 16  # queries for which the mask is evaluated at a time
_MOST_QUERIES = 1 << 22
_MOST_PAIRS = 1 << 22  # for masks that are evaluated pair by pair


def border_rows(T: int, workers: int | None = None, plan: Plan | None = None) -> Integers:
    """Return the rows on both sides of the borders of W groups, or of the strips and kernel calls of a plan.

    >>> border_rows(10, workers=3)
    array([2, 3, 5, 6])
    """
    if plan is not None and plan.workers <= _MOST_TASKS:
        starts = set(_starts(plan))
    else:
        W = min(plan.workers if plan is not None else workers or 1, max(T, 1))
        places = np.arange(1, W) if W <= _MOST_PLACES else np.linspace(1, W - 1, _MOST_PLACES).astype(np.int64)
        starts = {int(g) * T // W for g in places}
    return _both_sides(starts, T)


def border_keys(S: int, workers: int | None = None, plan: Plan | None = None) -> Integers:
    """Return the keys on both sides of the borders of W groups, or of the tiles of a plan."""
    if plan is None or plan.workers > _MOST_TASKS:
        return border_rows(S, workers, plan)
    groups = (group for task in map(plan.task, range(plan.workers)) for group in task.key_groups)
    return _both_sides((end for group in groups for end in (group.start, group.stop)), S)


def _starts(plan: Plan) -> Iterable[int]:
    for task in map(plan.task, range(plan.workers)):
        for strip in task.strips:
            most_rows = plan.grain.rows or max(len(strip.query), 1)
            yield from (strip.query.start + cut.start for cut in even_cuts(len(strip.query), most_rows))
            yield strip.query.stop
            if not plan.problem.mask.hides_nothing:  # under a window, only the rows near a key see it
                most_keys = plan.grain.keys or plan.problem.n_keys
                yield from (part.start for key in strip.keys for part in parts_of(key, most_keys))


def edge_rows(mask: Mask, T: int, S: int) -> Integers:
    """Return the rows around changes of the mask: where the range of visible keys jumps, or moves or grows differently.

    Parameters
    ----------
    mask : Mask
        Mask of one head. A mask without edges is evaluated for every pair, if there are at most four million.
    T, S : int
        Number of queries and of keys. No rows are returned for more than four million queries.
    """
    if mask.hides_nothing or T < 3 or T > _MOST_QUERIES or not (mask.has_edges or T * S <= _MOST_PAIRS):
        return np.empty(0, np.int64)
    parts = (_seen(mask, range(i, min(i + _AT_ONCE + 2, T)), S) for i in range(0, T - 2, _AT_ONCE))  # which overlap
    middles = _some(np.flatnonzero(np.concatenate([np.diff(seen, 2, axis=0).any(axis=1) for seen in parts]))) + 1
    return np.unique(np.concatenate([middles - 1, middles, middles + 1]))


def edge_keys(mask: Mask, T: int, S: int) -> Integers:
    """Return the keys around changes of a mask of one head, in the first and the last row, and in its `edge_rows`.

    >>> from cqs.masks import KeyLengths
    >>> edge_keys(KeyLengths(6).at((0,)), 10, 10)
    array([5, 6])
    """
    if mask.hides_nothing or T == 0 or not (mask.has_edges or S <= _MOST_QUERIES):
        return np.empty(0, np.int64)
    rows = np.union1d([0, T - 1], edge_rows(mask, T, S))
    if mask.has_edges:
        return _both_sides(mask.edges(rows).ravel().tolist(), S)
    is_edge = np.zeros(S, bool)
    for start in range(0, S, _AT_ONCE):
        keys = np.arange(start, min(start + _AT_ONCE + 1, S))  # with the first of the next part
        is_edge[keys[1:]] = np.diff(mask.visible(rows[:, None], keys), axis=1).any(axis=0)
    return _both_sides(_some(np.flatnonzero(is_edge)).tolist(), S)


def _seen(mask: Mask, queries: range, S: int) -> Integers:
    """Return for each query the first key that it sees, the one after the last, and how many it sees: `(n, 3)`."""
    if mask.has_edges:
        return mask.seen(np.arange(queries.start, queries.stop), range(S)).T
    is_seen = mask.block(queries, range(S))
    first = np.where(is_seen, np.arange(S), S).min(axis=1, initial=S)
    last = np.where(is_seen, np.arange(1, S + 1), 0).max(axis=1, initial=0)
    return np.stack([first, last, is_seen.sum(axis=1)], axis=1)


def _both_sides(starts: Iterable[int], T: int) -> Integers:
    """Return the rows before and after each border that lies inside the array."""
    places = _some(np.array(sorted({int(start) for start in starts if 0 < start < T}), np.int64))
    return np.union1d(places - 1, places)


def _some(places: Integers) -> Integers:
    """Return all places, or 64 evenly spaced ones if there are more."""
    if len(places) <= _MOST_PLACES:
        return places
    return places[np.linspace(0, len(places) - 1, _MOST_PLACES).astype(np.int64)]
