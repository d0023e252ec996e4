"""Masks under which each query sees a few spans of contiguous keys, such as sinks and a window."""

import numpy as np

from cqs.masks.algebra import And, operands_of
from cqs.masks.complement import Not
from cqs.masks.mask import MOST_SEGMENTS, Mask
from cqs.types import Integers

__all__ = ["all_spans", "most_spans"]

_FEW = 4  # spans of a query; kernels hold two numbers for each


def most_spans(mask: Mask) -> int:
    """Return a bound on the number of spans that a query sees, or 0 unless they are known to be few.

    >>> from cqs.masks import Causal, Sinks, SlidingWindow
    >>> most_spans((SlidingWindow(9) | Sinks(2)) & Causal())
    2
    """
    if not mask.has_edges:
        return 0
    if mask.has_spans:
        return 1
    of_parts = [most_spans(part) for part in operands_of(mask)]
    n = sum(of_parts) + (1 if isinstance(mask, Not) else -1 if isinstance(mask, And) else 0)
    return n if all(of_parts) and n <= _FEW else 0


def all_spans(mask: Mask, queries: Integers, cols: range) -> Integers | None:
    """Return the first key and the stop of each span of `cols` that each query sees, `(2, spans, queries)`.

    The spans of a query are in increasing order, followed by empty ones. Only for masks that have edges and are the
    same for all heads. Returns None if a query sees several spans, and `most_spans` is 0.

    >>> from cqs.masks import Sinks, SlidingWindow
    >>> all_spans(SlidingWindow(3) | Sinks(2), np.array([5, 9]), range(20)).T.tolist()
    [[[0, 6], [0, 0]], [[0, 2], [6, 10]]]
    """
    n_spans = most_spans(mask)
    if n_spans <= 1:
        single = mask.spans(queries, cols)
        return None if single is None else single[:, None]
    spans = np.zeros((2, n_spans, len(queries)), np.int64)
    step = max(MOST_SEGMENTS // (mask.edges(queries[:1]).shape[1] + 1), 1)
    for some in (slice(n, n + step) for n in range(0, len(queries), step)):
        _join(mask, queries[some], cols, spans[..., some])
    return spans


def _join(mask: Mask, queries: Integers, cols: range, spans: Integers) -> None:
    """Join the visible segments of each query that touch each other, and write them to `spans`."""
    starts, stops, is_seen = mask.segments_of(queries, cols)
    query, starts, stops = np.nonzero(is_seen)[0], starts[is_seen], stops[is_seen]
    is_gap = np.ones(len(query) + 1, bool)  # before each segment, and after the last
    is_gap[1:-1] = (query[1:] != query[:-1]) | (starts[1:] != stops[:-1])
    query = query[is_gap[:-1]]
    number = np.arange(len(query)) - np.searchsorted(query, query)  # of each span among those of its query
    spans[:, number, query] = starts[is_gap[:-1]], stops[is_gap[1:]]
