"""Tables of many heads that each have a block-sparse layout of their own, or several spans of keys.

A table takes as long to make as a query takes for thousands of keys. So the blocks of rows of many heads are analysed
together, as `steps` does for those of one.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Self

import numpy as np

from cqs.broadcasting import index_before_broadcast
from cqs.kernels.numba.layers import FEW_LAYERS, hulls_of, layered_cases, n_layers
from cqs.kernels.numba.steps import Seen, are_rows_alike, pieces_of, segments_met
from cqs.kernels.numba.tables import Tables, groups_up_to
from cqs.kernels.region import Region
from cqs.masks import And, Blocks, Mask, NoMask, Or
from cqs.masks.cases import Cases
from cqs.masks.spans import covered
from cqs.schedule.block_sizes import SPAN_BYTES
from cqs.types import Booleans, Integers

__all__ = ["Layouts"]

_BOUNDS_BYTES = 8  # of a row that sees part of a piece
_FEW_ROWS = 16  # of a block; tables of many lower ones take long, whatever the number of heads
_FEW_KEYS = 1024  # that a row rather computes than skips
_SAMPLED_ROWS, _SAMPLED_HEADS = 8, 64  # at a time

_Heads = Sequence[tuple[int, ...]]  # indices into `(*B, H)`


@dataclass(frozen=True, eq=False)
class Layouts:
    """A region whose mask differs between heads or entries: rules with a few spans, and at most one `Blocks`."""

    region: Region
    cases: Cases

    @classmethod
    def of(cls, region: Region, masks: _Heads) -> Self | None:
        """Return None for other masks, and if neighbouring rows of these heads may see very different keys."""
        cases = layered_cases(region)
        if cases is None or type(cases.blocks) not in (Blocks, NoMask) or n_layers(cases) > FEW_LAYERS:
            return None
        step, n_rows = cases.blocks.query_step, region.n_rows
        if 0 < step < min(n_rows, _FEW_ROWS) and (n_rows > _FEW_ROWS or region.n_columns <= _FEW_KEYS):
            return None
        if any(one.stop > other.start for one, other in pairwise(region.keys)):
            return None
        are_simple = all(case.most_spans and not _is_scattered(case, region, masks) for case in cases.shown)
        return cls(region, cases) if are_simple else None

    def masks_together(self, blocks: Sequence[range], most_bytes: int) -> int:
        """Return how many masks `tables` may get; 0 if one may be too large, or a block has runs that differ."""
        region, cases, n_cuts = self.region, self.cases, len(self.region.keys) - 1
        do_runs_differ = len(region.queries) > 1 and (region.foreign or cases.blocks.query_step)
        if do_runs_differ and np.diff(region.runs_of(np.array([(x[0], x[-1]) for x in blocks]))).any():
            return 0
        n_rows = len(blocks) if are_rows_alike(cases) else region.n_rows
        most_pieces = n_layers(cases) * (cases.blocks.n_edges // 2 + 1 + n_cuts)  # of a block
        of_row = SPAN_BYTES * -(-n_layers(cases) // 2)  # as in `step_bytes`
        if n_rows * max(most_pieces * _BOUNDS_BYTES, of_row) > most_bytes:
            return 0
        own_rows = 0 if all(case.is_shared for case in cases.shown) else n_rows
        return most_bytes // (of_row * (len(blocks) * (cases.blocks.n_edges + 2 + n_cuts) + own_rows))

    def tables(self, masks: _Heads, blocks: Sequence[range], most_bytes: int) -> Iterator[tuple[range, Tables]]:
        """Yield tables with all blocks of rows for some of the masks, and the positions of these masks.

        All rows of a block must see the same blocks of the layout, among the keys that their task owns.
        """
        region, n = self.region, len(blocks)
        ends = np.array([(rows.start, rows.stop) for rows in blocks], np.int64)
        heights = np.ones(n, np.int64) if are_rows_alike(self.cases) else ends[:, 1] - ends[:, 0]  # that are asked
        places = np.cumsum(heights) - heights
        queries = region.tokens_of(np.arange(heights.sum()) + np.repeat(ends[:, 0] - places, heights))
        distinct, of_masks = self._with_distinct_rules(masks)
        of_cases = [_spans(case, distinct, queries, region.key_hull) for case in self.cases.shown]
        are_inside = [number == 0 for number, x in enumerate(of_cases) for _ in range(x.shape[1])]
        spans, all_places = np.concatenate(of_cases, axis=1), np.arange(len(distinct))[:, None] * len(queries) + places
        chosen = (of_masks[:, None] * n + np.arange(n)).ravel()
        some, every = (hull[..., chosen] for hull in hulls_of(spans, all_places.ravel()))
        met = segments_met(self._segments(masks, queries[places]), are_inside, some)
        pieces = pieces_of(region, np.tile(region.runs_of(ends[:, 0]), len(masks)), met, every)
        n_bounded = np.bincount(pieces.block[pieces.is_bounded], minlength=len(chosen)).reshape(-1, n)
        seen = Seen(region, np.tile(ends, (len(masks), 1)), all_places.ravel()[chosen], spans, pieces)
        groups = groups_up_to(_BOUNDS_BYTES * n_bounded @ heights, most_bytes)
        return ((group, seen.table(range(group.start * n, group.stop * n))) for group in groups)

    def _segments(self, masks: _Heads, queries: Integers) -> tuple[Integers, Integers, Booleans]:
        """Return the keys inside and outside of the layout, for the queries of one mask after the other."""
        blocks, cols = self.cases.blocks, self.region.key_hull
        if isinstance(blocks, Blocks):
            return blocks.segments_of_heads(masks, queries, cols)
        return blocks.segments_of(np.tile(queries, len(masks)), cols)

    def _with_distinct_rules(self, masks: _Heads) -> tuple[_Heads, Integers]:
        """Return the masks that differ in more than the layout, and for each mask the position of its like in these."""
        lead, numbers = np.broadcast_shapes(*(case.lead for case in self.cases.shown)), dict[tuple[int, ...], int]()
        of_masks = [numbers.setdefault(index_before_broadcast(head, lead), len(numbers)) for head in masks]
        return list(dict(zip(of_masks, masks, strict=True)).values()), np.array(of_masks, np.int64)


def _is_scattered(case: Mask, region: Region, heads: _Heads) -> bool:
    """Whether there are many keys between the spans of neighbouring rows, on average in samples of all heads."""
    if not case.arrays or region.n_rows <= 1 or region.n_columns <= _FEW_KEYS:
        return False
    run, n_between = max(region.queries, key=len), 0
    samples = [run[max(len(run) - _SAMPLED_ROWS, 0) * n // 4 :][:_SAMPLED_ROWS] for n in (1, 3)]
    for first in range(0, len(heads), _SAMPLED_HEADS):
        spans = _spans(case, heads[first : first + _SAMPLED_HEADS], np.concatenate(samples), region.key_hull)
        places = np.arange(0, spans.shape[2], len(samples[0]))
        (starts, stops), _ = hulls_of(spans, places)
        n_between += np.maximum(stops - starts, 0).sum() - np.maximum.reduceat(spans[1] - spans[0], places, 1).sum()
    return n_between > _FEW_KEYS * len(samples) * len(heads)


def _spans(case: Mask, heads: _Heads, queries: Integers, cols: range) -> Integers:
    """Return `all_spans` for the queries of one head after the other."""
    if case.has_spans:
        return case.spans_of(heads, queries, cols).reshape(2, 1, -1)
    if isinstance(case, And | Or):
        spans = np.concatenate([_spans(part, heads, queries, cols) for part in (case.left, case.right)], axis=1)
        return covered(spans, times=2 if isinstance(case, And) else 1)
    return np.concatenate([case.at(head).all_spans(queries, cols) for head in heads], axis=2)
