"""Sets of keys for many queries at once, as spans: an array `(2, n, queries)` of first keys and of stops.

The n spans of a query are disjoint and in increasing order. Any of them may be empty, with equal ends.
"""

import numpy as np

from cqs.types import Booleans, Integers

__all__ = ["FEW_SPANS", "clipped", "covered", "cuts_of", "gaps_of", "pairs_of"]

FEW_SPANS = 4  # of a query, as under a window with sinks and global tokens; neighbourhoods in images have more


def clipped(starts: Integers | int, stops: Integers, cols: range) -> Integers:
    """Return the parts of ranges that are in `cols`, `(2, ...)`. Empty ones have equal ends."""
    spans = np.empty((2, *stops.shape), np.int64)
    spans[0] = np.maximum(starts, cols.start)
    spans[1] = np.maximum(stops, spans[0])
    np.minimum(spans, cols.stop, out=spans)
    return spans


def covered(spans: Integers, times: int) -> Integers:
    """Return the keys that at least `times` of n overlapping spans cover, as `n - times + 1` spans. O(n log n).

    Once gives the union of sets, and as often as there are sets their intersection. The argument is overwritten.

    A key is covered as often as there are more starts than stops up to it, whichever belong together. So both are
    sorted separately, and each stop ends a span that begins `times - 1` starts later. Spans that touch are joined.

    >>> spans = np.array([[[8], [0], [2]], [[9], [4], [6]]])  # 8 to 9, 0 to 4, and 2 to 6
    >>> covered(spans.copy(), 1).T.tolist(), covered(spans, 2).T.tolist()
    ([[[0, 6], [6, 6], [8, 9]]], [[[2, 4], [8, 8]]])
    """
    if times == spans.shape[1]:
        starts = spans[0].max(axis=0)
        return np.array([[starts], [np.maximum(spans[1].min(axis=0), starts)]])
    if (spans[:, 1:] < spans[:, :-1]).any():
        spans.sort(axis=1)
    spans[0, : spans.shape[1] - times + 1] = spans[0, times - 1 :]
    starts, stops = spans = spans[:, : spans.shape[1] - times + 1]
    np.maximum(stops, starts, out=stops)
    touches = starts[1:] <= stops[:-1]
    if len(touches) > touches.shape[1]:  # long lists of few queries, for which a loop is slow
        np.copyto(stops[:-1], stops[-1], where=touches)
        np.minimum.accumulate(stops[::-1], out=stops[::-1])
    else:
        for n in np.flatnonzero(touches.any(axis=1))[::-1]:
            np.copyto(stops[n], stops[n + 1], where=touches[n])
    np.maximum(starts[1:], stops[:-1], out=starts[1:])
    return spans


def cuts_of(spans: Integers, cols: range) -> Integers:
    """Return the ends of `cols` and of all spans in increasing order, `(queries, 2 n + 2)`."""
    cuts = np.empty((spans.shape[2], 2 * spans.shape[1] + 2), np.int64)
    cuts[:, 0], cuts[:, 1:-1:2], cuts[:, 2::2], cuts[:, -1] = cols.start, spans[0].T, spans[1].T, cols.stop
    return cuts


def gaps_of(spans: Integers, cols: range) -> Integers:
    """Return the other keys of `cols`, as n + 1 spans."""
    return cuts_of(spans, cols).reshape(spans.shape[2], spans.shape[1] + 1, 2).T


def pairs_of(spans: Integers, cols: range) -> Booleans:
    """Return which keys of `cols` are in the spans of each query, `(queries, cols)`."""
    cuts = cuts_of(spans, cols)
    lengths = cuts[:, 1:] - cuts[:, :-1]
    is_span = np.zeros(lengths.shape, bool)
    is_span[:, 1::2] = True
    return is_span.repeat(lengths.ravel().astype(np.intp, copy=False)).reshape(len(cuts), cols.stop - cols.start)
