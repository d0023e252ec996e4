"""Tables of blocks of rows under a block-sparse mask, alone or combined as in `(Blocks(...) | window) & Causal()`.

All rows of a block see the same blocks of keys, which are looked up for one of them. Inside and outside of those, the
rest of the mask leaves each row one contiguous span; see `cqs.masks.cases`. So all blocks are analysed at once, however
many runs of keys they see.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from cqs.kernels.numba.tables import BOUNDED, Tables
from cqs.kernels.region import Region
from cqs.masks.algebra import cases_of
from cqs.masks.cases import Cases
from cqs.schedule.scratch import LEAST_STEP
from cqs.types import Booleans, Integers

__all__ = ["least_rows", "segments_of_step", "tables_of_steps"]

_FAR = np.iinfo(np.int64).max
_OUTSIDE, _INSIDE = 0, 1  # indices of the cases
_LEAST_STEP_OF_UNIONS = 4  # fewer rows compute the many keys that `| Causal()` shows more slowly than they save


def least_rows(region: Region) -> int:
    """Return the fewest rows that are worth a block of their own under a block-sparse mask; see `row_blocks`.

    If `tables_of_steps` cannot analyse them, each block takes as long as computing a few dozen rows.
    """
    cases = cases_of(region.mask)
    if cases is None:
        return LEAST_STEP
    step = cases.blocks.query_step
    is_fast = all(case.has_spans for case in cases.shown) and (cases.outside is None or step >= _LEAST_STEP_OF_UNIONS)
    return 1 if is_fast or step >= LEAST_STEP else LEAST_STEP


def segments_of_step(region: Region) -> int:
    """Return the most segments of keys that `tables_of_steps` analyses for a block of rows; 0 without blocks."""
    cases = cases_of(region.mask)
    return cases.blocks.edges(np.zeros(1, np.int64)).shape[1] + 1 if cases else 0


def tables_of_steps(
    region: Region, sizes: Sequence[int], blocks: Sequence[range], most_keys: int, most_bytes: int
) -> Iterator[Tables] | None:
    """Return the tables of what blocks of rows see, each with at most `most_bytes` of bounds.

    Returns None if the mask is not block-sparse, or one of its cases has no spans. The same if a block of rows crosses
    the end of a block of the mask, sees more than `most_keys` keys or needs more than `most_bytes`, or if the runs of
    keys are not the chunks, whose sizes are `sizes`, or are not in the order of their tokens.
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
    places = np.cumsum(heights) - heights
    starts, n_keys = region.key_starts
    hull = range(int(starts.min()), int((starts + n_keys).max()))
    spans = _spans(cases, region.tokens_of(np.arange(heights.sum()) + np.repeat(ends[:, 0] - places, heights)), hull)
    if spans is None:
        return None
    pieces = _pieces(region, runs[:, 0], cases.blocks.segments_of(tokens[:, 0], hull), *_hulls(spans, places))
    n_bytes = 2 * np.int32().itemsize * heights * np.bincount(pieces.block[pieces.is_bounded], minlength=len(blocks))
    if np.bincount(pieces.block, pieces.last - pieces.first).max(initial=0) > most_keys or n_bytes.max() > most_bytes:
        return None
    return map(_Seen(region, ends, places, spans, pieces).table, _groups(n_bytes, most_bytes))


class _Pieces(NamedTuple):
    """Runs of keys that blocks of rows see, in the order of the blocks: an array for each of their properties."""

    block: Integers
    case: Integers
    chunk: Integers
    first: Integers  # token
    last: Integers  # the token after the last
    is_bounded: Booleans  # whether some row sees only a part


@dataclass(frozen=True, slots=True)
class _Seen:
    """What blocks of rows see. `ends` are their first rows and stops, and `places` their first rows in `spans`."""

    region: Region
    ends: Integers
    places: Integers
    spans: Integers
    pieces: _Pieces

    def table(self, blocks: range) -> Tables:
        """Return the table of some of the blocks."""
        cuts = np.searchsorted(self.pieces.block, np.arange(blocks.start, blocks.stop + 1))
        some: list[Any] = [column[cuts[0] : cuts[-1]] for column in self.pieces]
        block, case, chunk, first, last, is_bounded = some
        heights = self.ends[block, 1] - self.ends[block, 0]
        n_bounds = 2 * heights * is_bounded
        at, bounds = (np.cumsum(n_bounds) - n_bounds) * is_bounded, np.empty(n_bounds.sum(), np.int32)
        bounded = (column[is_bounded] for column in (at, case, self.places[block], heights, first, last))
        for to, n, place, height, start, stop in zip(*bounded, strict=True):
            bounds[to : to + 2 * height] = (self.spans[:, n, place : place + height].clip(start, stop) - start).ravel()
        in_chunk, token = first - self.region.key_starts[0][chunk], first * (self.region.scores is not None)
        return Tables(
            np.column_stack([self.ends[blocks.start : blocks.stop], cuts[:-1] - cuts[0], cuts[1:] - cuts[0]]),
            np.column_stack([chunk, in_chunk, last - first, BOUNDED * is_bounded, at, token]),
            bounds,
            np.empty(0, bool),
            begins=True,
            ends=True,
        )


def _groups(sizes: Integers, most: int) -> Iterator[range]:
    """Yield consecutive indices whose sizes sum to at most `most`, which no single size exceeds."""
    sums, start = np.cumsum(sizes), 0
    while start < len(sizes):
        stop = int(np.searchsorted(sums, sums[start] - sizes[start] + most, side="right"))
        yield range(start, stop)
        start = stop


def _spans(cases: Cases, queries: Integers, cols: range) -> Integers | None:
    """Return the `spans` under each case, `(2, cases, queries)`, or None if there are none under one of them."""
    spans = np.zeros((2, 2, len(queries)), np.int64)
    for n, case in ((_OUTSIDE, cases.outside), (_INSIDE, cases.inside)):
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
    region: Region, runs: Integers, segments: tuple[Integers, Integers, Booleans], some: Integers, every: Integers
) -> _Pieces:
    """Return the runs of keys that blocks of rows see.

    `runs` are the runs of queries that the blocks belong to, and `segments` the keys that are inside or outside for all
    rows of a block alike. `some` and `every` are the `_hulls`.
    """
    starts, stops, is_inside = segments
    starts = np.maximum(starts, np.where(is_inside, some[0, _INSIDE, :, None], some[0, _OUTSIDE, :, None]))
    stops = np.minimum(stops, np.where(is_inside, some[1, _INSIDE, :, None], some[1, _OUTSIDE, :, None]))
    is_seen = starts < stops
    blocks, cases = np.nonzero(is_seen)[0], np.where(is_inside[is_seen], np.int8(_INSIDE), np.int8(_OUTSIDE))
    starts, stops = starts[is_seen], stops[is_seen]
    of_chunks, n_keys = region.key_starts
    ends = of_chunks + n_keys
    first_chunks = np.searchsorted(ends, starts, side="right")
    n_chunks = np.maximum(np.searchsorted(of_chunks, stops) - first_chunks, 0)  # that each segment meets
    segment = np.repeat(np.arange(len(starts)), n_chunks)
    chunks = np.arange(len(segment)) + (first_chunks + n_chunks - np.cumsum(n_chunks))[segment]
    first, last = np.maximum(starts[segment], of_chunks[chunks]), np.minimum(stops[segment], ends[chunks])
    is_piece = (first < last) & region.owned[runs[blocks[segment]], chunks]
    block, case, first, last = blocks[segment[is_piece]], cases[segment[is_piece]], first[is_piece], last[is_piece]
    is_bounded = (first < every[0, case, block]) | (last > every[1, case, block])
    return _Pieces(block, case, chunks[is_piece], first, last, is_bounded)
