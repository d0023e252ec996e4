"""Tables of blocks of rows under a block-sparse mask, alone or combined as in `(Blocks(...) | window) & Causal()`.

All rows of a block see the same blocks of keys, which are looked up for one of them. Inside and outside of those, the
rest of the mask leaves each row one contiguous span; see `cqs.masks.cases`. So all blocks are analysed at once, however
many runs of keys they see.
"""

from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from cqs.kernels.numba.tables import BOUNDED, Tables
from cqs.kernels.region import Region
from cqs.masks import Mask
from cqs.masks.cases import cases_of
from cqs.schedule.scratch import LEAST_STEP
from cqs.types import Booleans, Integers

__all__ = ["least_rows", "segments_of_step", "table_of_steps"]

_FAR = np.iinfo(np.int64).max


def least_rows(region: Region) -> int:
    """Return the fewest rows that are worth a block of their own under a block-sparse mask; see `row_blocks`.

    If `table_of_steps` cannot analyse them, each block takes as long as computing a few dozen rows.
    """
    cases = cases_of(region.mask)
    return 1 if cases and (cases.outside is None or cases.outside.has_spans) else LEAST_STEP


def segments_of_step(region: Region) -> int:
    """Return the number of segments of keys that `table_of_steps` analyses for each block of rows; 0 if it cannot."""
    cases = cases_of(region.mask)
    return cases.blocks.edges(np.zeros(1, np.int64)).shape[1] + 1 if cases else 0


def table_of_steps(region: Region, sizes: Sequence[int], blocks: Sequence[range], most_keys: int) -> Tables | None:
    """Return the table of what blocks of rows see.

    Returns None if the mask is not block-sparse, or one of its cases has no spans. The same if a block of rows crosses
    the end of a block of the mask or sees more than `most_keys` keys, or if the runs of keys are not the chunks, whose
    sizes are `sizes`, or are not in the order of their tokens.
    """
    cases = cases_of(region.mask)
    if cases is None or [len(keys) for keys in region.keys] != list(sizes):
        return None
    if any(one.stop > other.start for one, other in pairwise(region.keys)):
        return None
    ends = np.array([(rows.start, rows.stop) for rows in blocks], np.int64)
    runs, tokens = (of(ends - np.array([0, 1])) for of in (region.runs_of, region.tokens_of))
    if np.any(np.diff(runs)) or np.any(np.diff(tokens // cases.blocks.query_step)):
        return None
    heights = ends[:, 1] - ends[:, 0]
    places = np.cumsum(heights) - heights  # of the first row of each block in `spans`
    starts, n_keys = region.key_starts
    hull = range(int(starts.min()), int((starts + n_keys).max()))
    queries = region.tokens_of(np.arange(heights.sum()) + np.repeat(ends[:, 0] - places, heights))
    spans = _spans((cases.outside, cases.inside), queries, hull)
    if spans is None:
        return None
    some, every = _hulls(spans, places)
    segments = cases.blocks.segments_of(tokens[:, 0], hull)
    of_blocks, case, chunks, first, last = _pieces(region, runs[:, 0], segments, some)
    if np.bincount(of_blocks, last - first).max(initial=0) > most_keys:
        return None
    is_bounded = (first < every[0, case, of_blocks]) | (last > every[1, case, of_blocks])
    n_bounds = 2 * heights[of_blocks] * is_bounded
    at = (np.cumsum(n_bounds) - n_bounds) * is_bounded
    token = first * (region.scores is not None)
    cuts = np.searchsorted(of_blocks, np.arange(len(blocks) + 1))
    bounds = [np.empty(0, np.int64)]
    bounded = np.stack([case, places[of_blocks], heights[of_blocks], first, last])[:, is_bounded]
    for n, place, height, start, stop in bounded.T:
        bounds.append((np.clip(spans[:, n, place : place + height], start, stop) - start).reshape(-1))
    return Tables(
        np.column_stack([ends, cuts[:-1], cuts[1:]]),
        np.column_stack([chunks, first - starts[chunks], last - first, BOUNDED * is_bounded, at, token]),
        np.concatenate(bounds, dtype=np.int32, casting="unsafe"),
        np.empty(0, bool),
        begins=True,
        ends=True,
    )


def _spans(cases: Sequence[Mask | None], queries: Integers, cols: range) -> Integers | None:
    """Return the `spans` under each case, `(2, cases, queries)`, or None if there are none under one of them."""
    spans = np.zeros((2, len(cases), len(queries)), np.int64)
    for n, case in enumerate(cases):
        if case is not None:
            if (of_case := case.spans(queries, cols)) is None:
                return None
            spans[:, n] = of_case
    return spans


def _hulls(spans: Integers, places: Integers) -> tuple[Integers, Integers]:
    """Return the keys that some row of each block sees, and those that every row sees, `(2, cases, blocks)` each.

    These are the first key and the one after the last. `places` are the positions of the blocks' first rows.
    """
    first, last = spans
    first, last = np.where(first < last, first, _FAR), np.where(first < last, last, 0)
    some = np.stack([np.minimum.reduceat(first, places, 1), np.maximum.reduceat(last, places, 1)])
    return some, np.stack([np.maximum.reduceat(first, places, 1), np.minimum.reduceat(last, places, 1)])


def _pieces(
    region: Region, runs: Integers, segments: tuple[Integers, Integers, Booleans], hulls: Integers
) -> tuple[Integers, ...]:
    """Return the runs of keys that blocks of rows see: block, case, chunk, first token and the one after the last.

    `runs` are the runs of queries that the blocks belong to, `segments` the keys that are outside (case 0) or inside
    (case 1) for all rows of a block, and `hulls` the keys that some of the rows see in each case.
    """
    starts, stops, is_inside = segments
    starts = np.maximum(starts, np.where(is_inside, hulls[0, 1, :, None], hulls[0, 0, :, None]))
    stops = np.minimum(stops, np.where(is_inside, hulls[1, 1, :, None], hulls[1, 0, :, None]))
    is_seen = starts < stops
    blocks, cases = np.nonzero(is_seen)[0], is_inside[is_seen].astype(np.int8)
    starts, stops = starts[is_seen], stops[is_seen]
    of_chunks, n_keys = region.key_starts
    ends = of_chunks + n_keys
    first_chunks = np.searchsorted(ends, starts, side="right")
    n_chunks = np.maximum(np.searchsorted(of_chunks, stops) - first_chunks, 0)  # that each segment meets
    segment = np.repeat(np.arange(len(starts)), n_chunks)
    chunks = np.arange(len(segment)) + (first_chunks + n_chunks - np.cumsum(n_chunks))[segment]
    first, last = np.maximum(starts[segment], of_chunks[chunks]), np.minimum(stops[segment], ends[chunks])
    is_piece = (first < last) & region.owned[runs[blocks[segment]], chunks]
    return blocks[segment[is_piece]], cases[segment[is_piece]], chunks[is_piece], first[is_piece], last[is_piece]
