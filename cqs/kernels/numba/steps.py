"""Tables of blocks of rows under a block-sparse mask, alone or combined as in `(Blocks(...) | window) & Causal()`.

All rows of a block see the same blocks of keys, which are looked up for one of them. Inside and outside of those, the
rest of the mask leaves each row a few spans; see `cqs.masks.cases`. So all blocks are analysed at once, however many
runs of keys they see. A mask of several spans without blocks, such as `window | sinks`, is inside everywhere.

The n-th spans of all rows under one case form a *layer*, and each layer has pieces of its own. Pieces of two layers may
share keys, but no row sees a key in both.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import prod
from typing import Any, NamedTuple

import numpy as np

from cqs.kernels.numba.spans import SPAN_BYTES
from cqs.kernels.numba.tables import BOUNDED, Tables, groups_up_to
from cqs.kernels.region import Region
from cqs.masks import Mask, NoMask
from cqs.masks.algebra import cases_of
from cqs.masks.cases import Cases
from cqs.masks.runs import MOST_GAP
from cqs.masks.spans import all_spans, most_spans
from cqs.schedule.scratch import LEAST_STEP
from cqs.types import Booleans, Integers

__all__ = ["StepBytes", "least_rows", "step_bytes", "tables_of_steps"]

_FAR = np.iinfo(np.int64).max
_LEAST_STEP_OF_UNIONS = 4  # fewer rows compute the many keys that `| Causal()` shows more slowly than they save
_COST_ALONE = 8  # of a pair of a single row, in pairs of a full block
_BLOCK_COST, _GAP_COST = 1024, 512  # keys that are computed while the mask is asked about a block, or a run after a gap


def least_rows(region: Region) -> int:
    """Return the fewest rows that are worth a block of their own under a block-sparse mask; see `row_blocks`.

    If `tables_of_steps` cannot analyse them, each block takes as long as computing a few dozen rows.
    """
    cases = cases_of(region.mask)
    if cases is None:
        return LEAST_STEP
    step = cases.blocks.query_step
    if step >= LEAST_STEP:
        return 1
    if not all(map(most_spans, cases.shown)):
        return LEAST_STEP
    is_simple = cases.outside is None and cases.inside.has_spans
    return 1 if is_simple or step >= _LEAST_STEP_OF_UNIONS or _rows_share_little(region) else LEAST_STEP


def _rows_share_little(region: Region) -> bool:
    """Whether some rows of the last run take less time alone than together, where each computes the keys of all."""
    mask, run, keys = region.mask, region.queries[-1], _hull_of_keys(region)
    rows = run[len(run) // 2 :][:LEAST_STEP]
    n_together = prod(mask.lead) * len(rows) * sum(map(len, mask.reach(rows, keys)))
    return _COST_ALONE * mask.count(rows, keys) < n_together


def _hull_of_keys(region: Region) -> range:
    return range(min(keys.start for keys in region.keys), max(keys.stop for keys in region.keys))


class StepBytes(NamedTuple):
    """Temporary memory of `tables_of_steps`."""

    of_row: int
    of_block: int  # beside that of its rows


def step_bytes(region: Region) -> StepBytes | None:
    """Return the memory that `tables_of_steps` needs, or None if it does not apply to the mask."""
    cases = _cases(region.mask)
    if cases is None:
        return None
    n_layers = sum(most_spans(case) or 1 for case in cases.shown)
    of_row = SPAN_BYTES * -(-n_layers // 2)
    n_segments = cases.blocks.edges(np.zeros(1, np.int64)).shape[1] + len(region.keys)  # each takes as much as a row
    return StepBytes(of_row, n_segments * of_row)


def _cases(mask: Mask) -> Cases | None:
    """Return `cases_of`, or the one case of a mask that has several spans and no blocks."""
    return cases_of(mask) or (Cases(NoMask(), mask, None) if most_spans(mask) > 1 else None)


def tables_of_steps(
    region: Region, sizes: Sequence[int], blocks: Sequence[range], most_keys: int, most_bytes: int
) -> Iterator[Tables] | None:
    """Return the tables of what blocks of rows see, each with at most `most_bytes` of bounds.

    Returns None if the mask has neither blocks nor several spans, or there are no useful `_layers`. The same if the
    rows of a block may differ in their blocks of the mask or in what the task owns, see more than `most_keys` keys or
    need more than `most_bytes`, or if the runs of keys are not the chunks, whose sizes are `sizes`, or are not in the
    order of their tokens.
    """
    cases = _cases(region.mask)
    if cases is None or [len(keys) for keys in region.keys] != list(sizes):
        return None
    if any(one.stop > other.start for one, other in pairwise(region.keys)):
        return None
    ends = np.array([(rows.start, rows.stop) for rows in blocks], np.int64)
    runs, tokens = (of(ends - np.array([0, 1])) for of in (region.runs_of, region.tokens_of))
    step = cases.blocks.query_step
    if ((step or region.foreign) and np.any(np.diff(runs))) or (step and np.any(np.diff(tokens // step))):
        return None
    heights = ends[:, 1] - ends[:, 0]
    places = np.cumsum(heights) - heights
    hull = _hull_of_keys(region)
    queries = region.tokens_of(np.arange(heights.sum()) + np.repeat(ends[:, 0] - places, heights))
    layers = _layers(cases, queries, hull, heights)
    if layers is None:
        return None
    spans, are_inside = layers
    some, every = _hulls(spans, places)
    pieces = _pieces(region, runs[:, 0], _met(cases.blocks.segments_of(tokens[:, 0], hull), are_inside, some), every)
    n_bytes = 2 * np.int32().itemsize * heights * np.bincount(pieces.block[pieces.is_bounded], minlength=len(blocks))
    if np.bincount(pieces.block, pieces.last - pieces.first).max(initial=0) > most_keys or n_bytes.max() > most_bytes:
        return None
    return map(_Seen(region, ends, places, spans, pieces).table, groups_up_to(n_bytes, most_bytes))


class _Pieces(NamedTuple):
    """Runs of keys that blocks of rows see, in the order of the blocks: an array for each of their properties."""

    block: Integers
    layer: Integers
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
        block, layer, chunk, first, last, is_bounded = some
        heights = self.ends[block, 1] - self.ends[block, 0]
        n_bounds = 2 * heights * is_bounded
        at, bounds = (np.cumsum(n_bounds) - n_bounds) * is_bounded, np.empty(n_bounds.sum(), np.int32)
        bounded = (column[is_bounded] for column in (at, layer, self.places[block], heights, first, last))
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


def _layers(cases: Cases, queries: Integers, cols: range, heights: Integers) -> tuple[Integers, list[bool]] | None:
    """Return `all_spans` under both cases, `(2, layers, queries)`, and which layers are inside.

    None if they are unknown, or if arrays put the n-th spans of a block's rows far apart: the gaps would be computed.
    """
    of_cases, are_inside = [], []
    for case, is_inside in zip(cases.shown, (True, False), strict=False):
        if (spans := all_spans(case, queries, cols)) is None:
            return None
        if case.arrays and spans.shape[1] > 1 and _has_wide_gaps(spans, heights):
            return None
        of_cases.append(spans)
        are_inside += [is_inside] * spans.shape[1]
    return np.concatenate(of_cases, axis=1), are_inside


def _has_wide_gaps(spans: Integers, heights: Integers) -> bool:
    """Whether it pays to skip the keys between the spans of a layer that no row of a block sees in it."""
    n_keys, n_gaps, blocks = 0, 0, np.repeat(np.arange(len(heights)), heights)
    for starts, stops in zip(*spans, strict=True):
        block = blocks[is_seen := starts < stops]
        starts, stops = (x[np.lexsort((x, block))] for x in (starts[is_seen], stops[is_seen]))
        gaps = (starts[1:] - stops[:-1])[block[1:] == block[:-1]]
        skipped = gaps[gaps > MOST_GAP]
        n_keys, n_gaps = n_keys + int(skipped.sum()), n_gaps + len(skipped)
    return n_keys > max(_BLOCK_COST * len(heights), _GAP_COST * n_gaps)


def _hulls(spans: Integers, places: Integers) -> tuple[Integers, Integers]:
    """Return the keys that some row of each block sees, and those that every row sees, `(2, layers, blocks)` each.

    These are the first key and the one after the last. `places` are the positions of the blocks' first rows.
    """
    first, last = spans
    first, last = np.where(first < last, first, _FAR), np.where(first < last, last, 0)
    some = np.stack([np.minimum.reduceat(first, places, 1), np.maximum.reduceat(last, places, 1)])
    return some, np.stack([np.maximum.reduceat(first, places, 1), np.minimum.reduceat(last, places, 1)])


def _met(
    segments: tuple[Integers, Integers, Booleans], are_inside: list[bool], some: Integers
) -> tuple[Integers, Integers, Integers, Integers]:
    """Return block, layer, start and stop of each part of a segment that a layer meets, in the order of segments.

    `segments` are the keys that are inside or outside for all rows of a block alike, `(blocks, segments)`. `some` is
    the first of the `_hulls`.
    """
    starts, stops, is_inside = segments
    first, last = some[..., None]  # (layers, blocks, 1)
    is_met = (is_inside == np.reshape(are_inside, (-1, 1, 1))) & (starts < stops) & (starts < last) & (first < stops)
    block, segment, layer = np.nonzero(is_met.transpose(1, 2, 0))
    starts = np.maximum(starts[block, segment], first[layer, block, 0])
    stops = np.minimum(stops[block, segment], last[layer, block, 0])
    return block.astype(np.int32), layer.astype(np.int8), starts, stops


def _pieces(region: Region, runs: Integers, met: tuple[Integers, ...], every: Integers) -> _Pieces:
    """Cut what `_met` returns at the ends of chunks, and leave out what other tasks own.

    `runs` are the runs of queries that the blocks belong to. `every` is the second of the `_hulls`.
    """
    blocks, layers, starts, stops = met
    of_chunks, n_keys = region.key_starts
    ends = of_chunks + n_keys
    first_chunks = np.searchsorted(ends, starts, side="right")
    n_chunks = np.maximum(np.searchsorted(of_chunks, stops) - first_chunks, 0)  # that each segment meets
    segment = np.repeat(np.arange(len(starts)), n_chunks)
    chunks = np.arange(len(segment)) + (first_chunks + n_chunks - np.cumsum(n_chunks))[segment]
    first, last = np.maximum(starts[segment], of_chunks[chunks]), np.minimum(stops[segment], ends[chunks])
    is_piece = (first < last) & region.owned[runs[blocks[segment]], chunks]
    block, layer, first, last = blocks[segment[is_piece]], layers[segment[is_piece]], first[is_piece], last[is_piece]
    is_bounded = (first < every[0, layer, block]) | (last > every[1, layer, block])
    return _Pieces(block, layer, chunks[is_piece], first, last, is_bounded)
