"""Tables of blocks of rows under a block-sparse mask, alone or combined as in `(Blocks(...) | window) & Causal()`.

All rows of a block see the same blocks of keys, which are looked up for one of them. Inside and outside of those, the
rest of the mask leaves each row a few spans; see `layers`. So all blocks are analysed at once, however many
runs of keys they see. A mask of several spans without blocks, such as `window | sinks`, is inside everywhere.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from cqs.kernels.numba.flags import NO_WORDS
from cqs.kernels.numba.layers import FEW_LAYERS, hulls_of, layered_cases, layers_of, n_layers
from cqs.kernels.numba.tables import BOUNDED, Tables, groups_up_to
from cqs.kernels.region import Region
from cqs.masks.cases import Cases
from cqs.schedule.block_sizes import SPAN_BYTES
from cqs.types import Booleans, Integers

__all__ = [
    "Pieces",
    "Seen",
    "StepBytes",
    "are_rows_alike",
    "pieces_of",
    "segments_met",
    "step_bytes",
    "tables_of_block",
    "tables_of_steps",
]

_MOST_TABLES = 3  # that the temporary memory for many layers may be as large as
_LEAST_KEYS = 16  # of a piece with bounds, on average, if these fill several tables; else flags are made faster
_ROWS_AT_ONCE = 1024  # whose bounds are written together


class StepBytes(NamedTuple):
    """Temporary memory of `tables_of_steps`."""

    of_row: int
    of_block: int  # beside that of its rows
    of_single: int  # the same for a block of one row, in which the end of a chunk cuts only one layer


def step_bytes(region: Region) -> StepBytes | None:
    """Return the memory that `tables_of_steps` needs, or None if it does not apply to the mask."""
    cases = layered_cases(region)
    if cases is None:
        return None
    of_row = _row_bytes(cases)
    n_segments = cases.blocks.edges(np.zeros(1, np.int64)).shape[1] + 1  # each takes as much as a row
    n_cuts = len(region.keys) - 1
    if are_rows_alike(cases):
        return StepBytes(0, *[(1 + n_segments + n_cuts) * of_row] * 2)
    return StepBytes(of_row, (n_segments + n_cuts) * of_row, n_segments * of_row + n_cuts * SPAN_BYTES)


def are_rows_alike(cases: Cases) -> bool:
    """Whether the mask has nothing but blocks, so that one row of each answers for all."""
    return cases.inside.hides_nothing and cases.outside is None


def _row_bytes(cases: Cases) -> int:
    return SPAN_BYTES * -(-n_layers(cases) // 2)


def tables_of_steps(
    region: Region, sizes: Sequence[int], blocks: Sequence[range], most_keys: int, most_bytes: int
) -> Iterator[Tables | range] | None:
    """Return the tables of what blocks of rows see, each with at most `most_bytes` of bounds.

    A block that needs more, or sees more than `most_keys` keys, is given as its range of rows; see `tables_of_block`.

    Returns None if the mask has neither blocks nor several spans, or there are no useful `layers_of`. The same if the
    rows of a block may differ in their blocks of the mask or in what the task owns, or need too many bytes, or if the
    runs of keys are not the chunks, whose sizes are `sizes`, or are not in the order of their tokens.
    """
    if (seen := _seen_by(region, sizes, blocks, most_bytes)) is None:
        return None
    n_bytes = seen.of_blocks(seen.n_bytes)
    n_bytes[seen.of_blocks(seen.pieces.n_keys) > most_keys] = most_bytes + 1  # so that it is alone
    groups = groups_up_to(n_bytes, most_bytes)
    return (blocks[some.start] if n_bytes[some.start] > most_bytes else seen.table(some) for some in groups)


def tables_of_block(
    region: Region, sizes: Sequence[int], rows: range, most_keys: int, most_bytes: int
) -> Iterator[Tables] | None:
    """Return the tables of a block that is too large for one, as with a global token.

    None if `tables_of_steps` returns that. Also for a mask of a few spans: halving finds its few mixed parts.
    """
    has_many_edges = region.mask.query_step or region.mask.most_spans > FEW_LAYERS
    seen = _seen_by(region, sizes, [rows], most_bytes) if has_many_edges else None
    if seen is None or not len(seen.pieces.block):
        return None
    return replace(seen, pieces=seen.pieces.cut_to(most_keys)).in_parts(most_keys, most_bytes)


def _seen_by(region: Region, sizes: Sequence[int], blocks: Sequence[range], most_bytes: int) -> Seen | None:
    cases = layered_cases(region)
    if cases is None or [len(keys) for keys in region.keys] != list(sizes):
        return None
    if any(one.stop > other.start for one, other in pairwise(region.keys)):
        return None
    ends = np.array([(rows.start, rows.stop) for rows in blocks], np.int64)
    runs, tokens = (of(ends - np.array([0, 1])) for of in (region.runs_of, region.tokens_of))
    step = cases.blocks.query_step
    if ((step or region.foreign) and np.any(np.diff(runs))) or (step and np.any(np.diff(tokens // step))):
        return None
    heights = np.ones(len(ends), np.int64) if are_rows_alike(cases) else ends[:, 1] - ends[:, 0]  # that are asked
    if n_layers(cases) > FEW_LAYERS and _row_bytes(cases) * heights.sum() > _MOST_TABLES * most_bytes:
        return None
    places = np.cumsum(heights) - heights
    hull = region.key_hull
    queries = region.tokens_of(np.arange(heights.sum()) + np.repeat(ends[:, 0] - places, heights))
    layers = layers_of(cases, queries, hull, heights)
    if layers is None:
        return None
    spans, are_inside = layers
    some, every = hulls_of(spans, places)
    met = segments_met(cases.blocks.segments_of(tokens[:, 0], hull), are_inside, some)
    seen = Seen(region, ends, places, spans, pieces_of(region, runs[:, 0], met, every))
    if (is_large := seen.of_blocks(seen.n_bytes) > most_bytes).any():
        is_fine = seen.of_blocks(seen.pieces.n_keys) < _LEAST_KEYS * seen.of_blocks(seen.pieces.is_bounded)
        if not step or is_fine[is_large].any() or n_layers(cases) > FEW_LAYERS or seen.n_bytes.max() > most_bytes:
            return None
    return seen


class Pieces(NamedTuple):
    """Runs of keys that blocks of rows see, in the order of the blocks: an array for each of their properties."""

    block: Integers
    layer: Integers
    chunk: Integers
    first: Integers  # token
    last: Integers  # the token after the last
    is_bounded: Booleans  # whether some row sees only a part

    @property
    def n_keys(self) -> Integers:
        """The length of each."""
        return self.last - self.first

    def at(self, index: Integers | slice) -> Pieces:
        """Return some of them."""
        columns: list[Any] = [column[index] for column in self]
        return Pieces(*columns)

    def cut_to(self, most_keys: int) -> Pieces:
        """Return the same keys in pieces of at most `most_keys`."""
        n_parts = -(-self.n_keys // most_keys)
        parts = self.at(whole := np.repeat(np.arange(len(n_parts)), n_parts))
        first = parts.first + most_keys * (np.arange(len(whole)) - (n_parts.cumsum() - n_parts)[whole])
        return parts._replace(first=first, last=np.minimum(first + most_keys, parts.last))


@dataclass(frozen=True, slots=True)
class Seen:
    """What blocks of rows see. `ends` are their first rows and stops, and `places` their first rows in `spans`."""

    region: Region
    ends: Integers
    places: Integers
    spans: Integers
    pieces: Pieces

    @property
    def n_bytes(self) -> Integers:
        """Size of the bounds of each piece."""
        heights = self.ends[:, 1] - self.ends[:, 0]
        return 2 * np.int32().itemsize * heights[self.pieces.block] * self.pieces.is_bounded

    def of_blocks(self, of_pieces: Integers | Booleans) -> Integers:
        """Return the sum over the pieces of each block."""
        return np.bincount(self.pieces.block, of_pieces, len(self.ends)).astype(np.int64)

    def in_parts(self, most_keys: int, most_bytes: int) -> Iterator[Tables]:
        """Yield tables of the only block, each with its next pieces."""
        n_bytes = self.n_bytes
        for outer in groups_up_to(self.pieces.n_keys, most_keys):
            for inner in groups_up_to(n_bytes[outer.start : outer.stop], most_bytes):
                some = outer[inner.start : inner.stop]
                part = replace(self, pieces=self.pieces.at(slice(some.start, some.stop)))
                yield part.table(range(1))._replace(begins=some.start == 0, ends=some.stop == len(n_bytes))

    def table(self, blocks: range) -> Tables:
        """Return the table of some of the blocks."""
        cuts = np.searchsorted(self.pieces.block, np.arange(blocks.start, blocks.stop + 1))
        block, layer, chunk, first, last, is_bounded = self.pieces.at(slice(cuts[0], cuts[-1]))
        heights = self.ends[block, 1] - self.ends[block, 0]
        n_bounds = 2 * heights * is_bounded
        at, bounds = (np.cumsum(n_bounds) - n_bounds) * is_bounded, np.empty(n_bounds.sum(), np.int32)
        for alike in _of_equal_height(heights * is_bounded):
            rows, start = np.arange(heights[alike[0, 0]]), first[alike]
            spans = self.spans[:, layer[alike], self.places[block[alike]] + rows]
            starts, stops = np.minimum(np.maximum(spans, start), last[alike]) - start
            bounds[at[alike] + rows], bounds[at[alike] + len(rows) + rows] = starts, stops
        in_chunk, token = first - self.region.key_starts[0][chunk], first * (self.region.scores is not None)
        return Tables(
            np.column_stack([self.ends[blocks.start : blocks.stop], cuts[:-1] - cuts[0], cuts[1:] - cuts[0]]),
            np.column_stack([chunk, in_chunk, last - first, BOUNDED * is_bounded, at, token]),
            bounds,
            NO_WORDS,
            begins=True,
            ends=True,
        )


def _of_equal_height(heights: Integers) -> Iterator[Integers]:
    """Yield the indices `(n, 1)` of pieces that have the same number of rows, and not 0, some at a time."""
    for height in set(heights.tolist()) - {0}:
        indices, step = np.argwhere(heights == height), max(_ROWS_AT_ONCE // height, 1)
        yield from (indices[n : n + step] for n in range(0, len(indices), step))


def segments_met(
    segments: tuple[Integers, Integers, Booleans], are_inside: list[bool], some: Integers
) -> tuple[Integers, Integers, Integers, Integers]:
    """Return block, layer, start and stop of each part of a segment that a layer meets, in the order of segments.

    `segments` are the keys that are inside or outside for all rows of a block alike, `(blocks, segments)`. `some` is
    the first of the `hulls_of`.
    """
    starts, stops, is_inside = segments
    first, last = some[..., None]  # (layers, blocks, 1)
    is_met = (is_inside == np.reshape(are_inside, (-1, 1, 1))) & (starts < stops) & (starts < last) & (first < stops)
    block, segment, layer = np.nonzero(is_met.transpose(1, 2, 0))
    starts = np.maximum(starts[block, segment], first[layer, block, 0])
    stops = np.minimum(stops[block, segment], last[layer, block, 0])
    return block.astype(np.int32), layer.astype(np.int32), starts, stops


def pieces_of(region: Region, runs: Integers, met: tuple[Integers, ...], every: Integers) -> Pieces:
    """Cut what `segments_met` returns at the ends of chunks, and leave out what other tasks own.

    `runs` are the runs of queries that the blocks belong to. `every` is the second of the `hulls_of`.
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
    return Pieces(block, layer, chunks[is_piece], first, last, is_bounded)
