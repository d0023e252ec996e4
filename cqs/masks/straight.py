"""Counting in closed form for combinations of masks whose edges are straight lines, such as a window with sinks."""

from itertools import pairwise

import numpy as np

from cqs.masks.bands import Causal, Sinks, SlidingWindow
from cqs.masks.mask import Mask

__all__ = ["STRAIGHT", "count_by_trapezoids", "meetings_of"]

STRAIGHT = Causal, Sinks, SlidingWindow  # each of their edges stays at one key, or moves by one key for each query


def meetings_of(mask: Mask, cols: range) -> set[int]:
    """Return the queries at which a moving edge of `STRAIGHT` masks meets one that stays, or an end of `cols`."""
    first, second = mask.edges(np.arange(2))
    moving, fixed = first[first != second].tolist(), [*first[first == second].tolist(), cols.start, cols.stop]
    return {key - edge for edge in moving for key in fixed}


def count_by_trapezoids(mask: Mask, rows: range, cols: range) -> int:
    """Return the `count` of a combination of `STRAIGHT` masks that all heads share. O(1) in rows and columns.

    The number of keys that a row sees changes linearly, from one of `meetings_of` to the next.

    >>> count_by_trapezoids((SlidingWindow(1) | Sinks(1)) & Causal(), range(10**12), range(10**12))
    2999999999997
    """
    meetings = {query for query in meetings_of(mask, cols) if query in rows}
    strips = list(pairwise(sorted({rows.start, rows.stop} | meetings)))
    starts, stops, is_seen = mask.segments_of(np.ravel([(start, stop - 1) for start, stop in strips]), cols)
    n_seen = ((stops - starts) * is_seen).sum(axis=1).reshape(-1, 2).tolist()  # by each strip's first and last row
    return sum((stop - start) * sum(ends) // 2 for (start, stop), ends in zip(strips, n_seen, strict=True))
