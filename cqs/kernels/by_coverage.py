"""Cutting a region into parts whose masks have simple shapes, for a kernel that supports only those.

The visible keys of a query are ranges between edges. From row to row, an edge of most masks stays where it is or moves
by one key. Between two changes of that movement, the rows form a part between two diagonals. What remains is small or
irregular, and goes to another kernel. All of this is integer arithmetic, and no part has a row that sees nothing.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, starmap
from typing import NamedTuple

import numpy as np

from cqs.kernels.band_parts import FULL, Part, Shape, joined_bands
from cqs.kernels.blocks import in_chunks
from cqs.kernels.region import Region
from cqs.masks import Coverage, Mask
from cqs.masks.algebra import intersection, is_straight, parts_of
from cqs.masks.runs import merged
from cqs.masks.spans import FEW_SPANS
from cqs.masks.straight import meetings_of
from cqs.types import Booleans, Integers

__all__ = ["CoverageCut", "Rest", "cut_by_coverage", "part_of"]

_MOST_GRAPHS = 32  # a graph is worthwhile for 1/32 of a rectangle's visible pairs
_FEW, _LEAST_PAIRS = 8, 1 << 16  # with more than 8 groups of parts in a rectangle, each needs 2^16 visible pairs
_FEW_LENGTHS = 2  # of documents; with more, the next batch will have others, so each must be worth a graph by itself
_MOST_CHANGES = 256  # jumps of edges; with more, parts must be large enough on average
_LEAST_SQUARE = 1 << 15  # columns; computing a square of this size takes much longer than launching it
_NOTHING = 1 << 60  # marks an edge that a row does not have; larger than any token number


class Rest(NamedTuple):
    """Rows and ranges of columns, in increasing order, that are left to the other kernel."""

    rows: range
    pieces: tuple[range, ...]


class CoverageCut(NamedTuple):
    """A region cut into parts and a rest. Every visible pair is in exactly one of them."""

    parts: tuple[Part, ...]
    rest: tuple[Rest, ...]


class _Segment(NamedTuple):
    """Columns of one array whose tokens are consecutive, and these tokens."""

    columns: range
    tokens: range


class _Knots(NamedTuple):
    """Rows of a rectangle at which the edges change how they move, including its first and last row."""

    rows: Integers  # (n,), counted from the first row of the rectangle
    edges: Integers  # (n, e), edges of these rows

    def run_from(self, row: int) -> tuple[int, Integers, Integers]:
        """Return the last row up to which each edge stays or moves by one key a row, and the edges at both ends."""
        i = int(np.searchsorted(self.rows, row, side="right")) - 1
        first_edges, start = self.edges[i], int(self.rows[i])
        if i + 1 == len(self.rows):
            return row, first_edges, first_edges
        last_edges, stop = self.edges[i + 1], int(self.rows[i + 1])
        step = (last_edges - first_edges) // (stop - start)
        first_edges = first_edges + step * (row - start)
        return (stop, first_edges, last_edges) if ((step == 0) | (step == 1)).all() else (row, first_edges, first_edges)


def cut_by_coverage(region: Region, sizes: Sequence[int], graph_pairs: float = 0) -> CoverageCut:
    """Cut a region into parts between diagonals and a rest.

    Parameters
    ----------
    region : Region
        Region whose heads all share the mask.
    sizes : sequence of int
        Number of columns in each of the concatenated arrays; the columns of a part lie in one of them.
    graph_pairs : float, optional
        Number of visible pairs that are worth a graph in a rectangle with many shapes, as of unequal documents.
        Otherwise, a shape needs 1/32 of the visible pairs of its rectangle.

    Notes
    -----
    O(1) for each rectangle, unless a mask other than `Causal`, `SlidingWindow`, `Sinks` and small combinations of these
    shows it partly. That takes O(rows), in batches. If the mask has no edges, such as an array or a function,
    rectangles that are partly visible are left to the other kernel as a whole. The cut depends on the
    arguments alone, so the same call always sums in the same order.
    """
    parts: list[Part] = []
    rest: defaultdict[tuple[int, int], list[range]] = defaultdict(list)
    first = 0
    for i, queries in enumerate(region.queries):
        for segment in _segments(region, i, sizes) if queries else ():
            for part in _cut_rectangle(region, queries, segment, first, graph_pairs):
                if isinstance(part, Part):
                    parts.append(part)
                else:
                    rest[part.start, part.stop].append(segment.columns)
        first += len(queries)
    return CoverageCut(
        tuple(_joined_parts(parts, set(accumulate(sizes)))),
        tuple(_joined_rest(Rest(range(*rows), merged(pieces)) for rows, pieces in sorted(rest.items()))),
    )


def part_of(region: Region, rows: range, pieces: Sequence[range]) -> Region:
    """Return the region that consists of some rows and columns of another region."""
    row_runs = in_chunks([rows], [len(run) for run in region.queries])
    key_runs = in_chunks(pieces, [len(run) for run in region.keys])
    return Region(
        queries=tuple(region.queries[i][part.start : part.stop] for i, part in row_runs),
        keys=tuple(region.keys[j][part.start : part.stop] for j, part in key_runs),
        mask=region.mask,
        foreign=frozenset(
            (a, b) for a, (i, _) in enumerate(row_runs) for b, (j, _) in enumerate(key_runs) if (i, j) in region.foreign
        ),
        scores=region.scores,
    )


def _segments(region: Region, i: int, sizes: Sequence[int]) -> list[_Segment]:
    """Return the keys that are not foreign to a run of queries, in as few segments as possible."""
    segments: list[_Segment] = []
    ends = list(accumulate(map(len, region.keys)))
    starts = [0, *accumulate(sizes)]
    runs = [(range(end - len(keys), end), keys) for keys, end in zip(region.keys, ends, strict=True)]
    for j, (columns, keys) in enumerate(runs):
        if (i, j) in region.foreign:
            continue
        for number, part in in_chunks([columns], sizes):
            piece = range(starts[number] + part.start, starts[number] + part.stop)
            tokens = range(keys.start + piece.start - columns.start, keys.start + piece.stop - columns.start)
            last = segments[-1] if segments else None
            if last and part.start > 0 and (last.columns.stop, last.tokens.stop) == (piece.start, tokens.start):
                segments[-1] = _Segment(range(last.columns.start, piece.stop), range(last.tokens.start, tokens.stop))
            else:
                segments.append(_Segment(piece, tokens))
    return segments


def _cut_rectangle(
    region: Region, queries: range, segment: _Segment, first: int, graph_pairs: float
) -> Iterator[Part | range]:
    """Yield the parts of a rectangle, and the rows that are left over; `first` is its first row."""
    rows, (columns, tokens) = range(first, first + len(queries)), segment
    coverage = region.mask.classify(queries, tokens) if region.is_masked else Coverage.FULL
    if coverage is Coverage.FULL:
        yield Part(rows, columns, FULL)
    elif coverage is Coverage.PARTIAL and not region.mask.has_edges:
        yield rows
    elif coverage is Coverage.PARTIAL:
        mask = region.mask
        if len(rules := parts_of(mask)) > 1:  # padding, for example, hides nothing of most rectangles
            mask = intersection([rule for rule in rules if rule.classify(queries, tokens) is not Coverage.FULL])
        has_few = is_straight(mask) and mask.most_spans <= FEW_SPANS
        knots = (_straight_knots if has_few else _knots)(mask, queries, tokens)
        if knots is None:
            yield rows
            return
        row, column = rows.start - queries.start, columns.start - tokens.start  # offsets from token numbers
        groups = joined_bands(_groups(knots, queries))
        for group, is_worth_it in _worth_it(groups, graph_pairs, _FEW if has_few else _FEW_LENGTHS):
            if is_worth_it:
                yield from (Part(_moved(part.rows, row), _moved(part.columns, column), part.shape) for part in group)
            else:
                yield _moved(group[0].rows, row)


def _knots(mask: Mask, queries: range, keys: range) -> _Knots | None:
    """Return where the edges change how they move; None if they jump so often that the parts would be too small."""
    rows, edges, first, n_jumps, most_jumps = [], [], 0, 0, None
    last = step = np.empty((0, 0), np.int64)
    for block in starmap(_edges, mask.segments(queries, keys)):
        if not len(last):
            last, step = block[:0], np.full((1, block.shape[1]), 2 * _NOTHING)  # differs from any real step
        block = np.concatenate([last, block])
        steps = np.diff(block, axis=0)
        n_jumps += int(np.count_nonzero(((steps != 0) & (steps != 1)).any(axis=1)))
        if n_jumps > _MOST_CHANGES:
            most_jumps = mask.count(queries, keys) // _LEAST_PAIRS if most_jumps is None else most_jumps
            if n_jumps > most_jumps:
                return None
        step = np.concatenate([step, steps])
        changes = np.flatnonzero((step[1:] != step[:-1]).any(axis=1))
        rows.append(first + changes)
        edges.append(block[changes])
        first, last, step = first + len(steps), block[-1:], step[-1:]
    return _Knots(np.array([*np.concatenate(rows), first]), np.concatenate([*edges, last]))


def _straight_knots(mask: Mask, queries: range, keys: range) -> _Knots:
    """Return `_knots` of straight edges, from the few rows around those where edges meet."""
    near = {query + step for query in meetings_of(mask, keys) for step in (-1, 0, 1)}
    rows = np.array(sorted({query for query in near if query in queries} | {queries[0], queries[-1]}))
    edges = _edges(*mask.segments_of(rows, keys))
    steps = np.diff(edges, axis=0) // np.diff(rows)[:, None]
    is_knot = np.ones(len(rows), bool)
    is_knot[1:-1] = (steps[1:] != steps[:-1]).any(axis=1)
    return _Knots(rows[is_knot] - queries.start, edges[is_knot])


def _groups(knots: _Knots, queries: range) -> Iterator[list[Part]]:
    """Yield the parts between two changes of the edges' movement, in token numbers, one list for each group of rows."""
    row, last = 0, len(queries) - 1
    while row <= last:
        stop, first_edges, last_edges = knots.run_from(row)
        rows = range(queries.start + row, queries.start + stop + 1)
        parts = [
            Part.to_corners(rows, range(start, end), last_edges[k] > start, end > first_edges[k + 1])
            for k in range(0, len(first_edges) - 1, 2)
            if (start := int(first_edges[k])) < (end := int(last_edges[k + 1])) < _NOTHING
        ]
        if parts:
            yield parts
        row = stop + 1


def _edges(starts: Integers, stops: Integers, is_seen: Booleans) -> Integers:
    """Return the edges of the visible ranges in `Mask.segments`, `(n, e)`: start, stop, start, ...

    Missing edges are `_NOTHING`, and come last.
    """
    edges = np.full((starts.shape[0], starts.shape[1] + 1), _NOTHING)
    seen_before = np.zeros(len(starts), dtype=bool)
    for j in range(starts.shape[1]):
        seen = np.where(starts[:, j] < stops[:, j], is_seen[:, j], seen_before)
        edges[:, j] = np.where(seen != seen_before, starts[:, j], _NOTHING)
        seen_before = seen
    edges[:, -1] = np.where(seen_before, stops[:, -1], _NOTHING)
    return np.sort(edges, axis=1)


def _worth_it(groups: list[list[Part]], graph_pairs: float, few_kinds: int) -> Iterator[tuple[list[Part], bool]]:
    """Yield each group of parts, and whether it is worth its own kernel calls and graphs."""

    def kinds(group: list[Part]) -> tuple[tuple[int, int, Shape], ...]:
        return tuple((len(part.rows), len(part.columns), part.shape) for part in group)

    pairs = [sum(part.shape.n_pairs(len(part.rows), len(part.columns)) for part in group) for group in groups]
    of_kind: Counter[tuple[tuple[int, int, Shape], ...]] = Counter()
    for group, n_pairs in zip(groups, pairs, strict=True):
        of_kind[kinds(group)] += n_pairs
    is_few = len(groups) <= _FEW
    least = graph_pairs if graph_pairs and len(of_kind) > few_kinds else sum(pairs) / _MOST_GRAPHS
    for group, n_pairs in zip(groups, pairs, strict=True):
        yield group, of_kind[kinds(group)] >= least and (is_few or n_pairs >= _LEAST_PAIRS)


def _joined_parts(parts: Sequence[Part], ends: set[int]) -> Iterator[Part]:
    """Join full parts that have the same rows and adjacent columns in an array, then those with the same columns.

    Full parts that are tall and large are cut into squares. Where keys are streamed along a diagonal, their heights
    would all differ, and each would need its own graph.
    """
    by_rows: defaultdict[tuple[int, int], list[range]] = defaultdict(list)
    by_columns: defaultdict[tuple[int, int], list[range]] = defaultdict(list)
    for rows, columns, shape in parts:
        if shape == FULL:
            by_rows[rows.start, rows.stop].append(columns)
    for (start, stop), pieces in by_rows.items():
        for columns in _side_by_side(pieces, ends):
            by_columns[columns.start, columns.stop].append(range(start, stop))
    full = [
        Part(piece, range(*columns), FULL)
        for columns, runs in by_columns.items()
        for rows in merged(runs)
        for piece in _square_rows(rows, columns[1] - columns[0])
    ]
    yield from sorted(full, key=lambda part: (part.rows.start, part.columns.start))
    yield from (part for part in parts if part.shape != FULL)


def _square_rows(rows: range, n_columns: int) -> list[range]:
    """Cut the rows of a full part into squares if it is wide; the last one may have fewer rows."""
    height = n_columns if n_columns >= _LEAST_SQUARE else len(rows)
    return [rows[start : start + height] for start in range(0, len(rows), height)]


def _side_by_side(pieces: list[range], ends: set[int]) -> list[range]:
    """Join adjacent ranges of columns that lie in the same array."""
    joined: list[range] = []
    for piece in sorted(pieces, key=lambda piece: piece.start):
        if joined and joined[-1].stop == piece.start and piece.start not in ends:
            joined[-1] = range(joined[-1].start, piece.stop)
        else:
            joined.append(piece)
    return joined


def _joined_rest(rest: Iterable[Rest]) -> Iterator[Rest]:
    """Join adjacent rows that have the same columns left over."""
    last: Rest | None = None
    for item in rest:
        if last is not None and last.rows.stop == item.rows.start and last.pieces == item.pieces:
            last = Rest(range(last.rows.start, item.rows.stop), last.pieces)
        else:
            if last is not None:
                yield last
            last = item
    if last is not None:
        yield last


def _moved(part: range, by: int) -> range:
    return range(part.start + by, part.stop + by)
