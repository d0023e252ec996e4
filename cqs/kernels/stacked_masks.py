"""Evaluating the masks of a stack of heads: arrays, spans and random masks at once, and others head by head."""

from functools import reduce
from operator import and_

import numpy as np

from cqs.broadcasting import part_of
from cqs.kernels.hidden import window_of
from cqs.kernels.region import Region
from cqs.masks import And, Dense, Mask, Random
from cqs.masks.mask import MOST_PAIRS
from cqs.masks.random_pairs import RANDOM_KINDS
from cqs.masks.spans import pairs_of
from cqs.schedule.block_sizes import pairs_at_once
from cqs.schedule.stacks import DistinctHeads, Stack
from cqs.schedule.task import even_cuts
from cqs.types import Booleans

__all__ = ["pairs_of_stack"]


def pairs_of_stack(region: Region, stack: Stack, rows: range) -> Booleans:
    """Return which columns some rows see, as an array that broadcasts to the `(*, rows, columns)` of a stack.

    `stack` is an index into the `(*B, H)` of the problem.
    """
    parts = [region.mask]
    if isinstance(region.mask, And) and not region.mask.has_edges and all(map(_is_quick, region.mask.parts())):
        parts = list(region.mask.parts())
    return reduce(and_, (_pairs(region, mask, stack, rows) for mask in parts))


def _is_quick(mask: Mask) -> bool:
    """Whether a part may be evaluated even where another hides everything. A caller's function may not."""
    return mask.has_edges or type(mask) in (Dense, *RANDOM_KINDS)


def _pairs(region: Region, mask: Mask, stack: Stack, rows: range) -> Booleans:
    distinct = DistinctHeads(stack, mask.lead)
    shape = *distinct.shape, len(rows), region.n_columns
    if type(mask) is Dense:
        return _of_array(region, part_of(mask.array, stack), rows).reshape(shape)
    heads, is_rectangle = list(distinct.heads()), len(region.keys) == 1 and not region.foreign
    if is_rectangle and isinstance(mask, Random) and type(mask) in RANDOM_KINDS:
        return _of_hashes(region, mask, heads, rows).reshape(shape)
    if is_rectangle and mask.has_spans and mask.has_edges:
        keys, queries = region.keys[0], region.tokens_of(np.arange(rows.start, rows.stop))
        spans = mask.spans_of(heads, queries, keys).clip(keys.start, keys.stop)
        return pairs_of(spans.reshape(2, 1, -1), keys).reshape(shape)
    return _head_by_head(region, [mask.at(head) for head in heads], rows).reshape(shape)


def _of_array(region: Region, array: Booleans, rows: range) -> Booleans:
    pairs = np.zeros((*array.shape[:-2], len(rows), region.n_columns), bool)
    for i, j, corner, queries, keys in region.rectangles(rows, [range(region.n_columns)]):
        if (i, j) not in region.foreign:
            pairs[window_of(corner, queries, keys)] = array[window_of((queries.start, keys.start), queries, keys)]
    return pairs


def _of_hashes(region: Region, mask: Random, heads: list[tuple[int, ...]], rows: range) -> Booleans:
    """Return `(heads * rows, columns)`."""
    states = mask.states(np.array(heads)).repeat(len(rows))
    queries = np.tile(region.tokens_of(np.arange(rows.start, rows.stop)), len(heads))
    keys = np.arange(region.keys[0].start, region.keys[0].stop)
    pairs = np.empty((len(queries), len(keys)), bool)
    # hashes take 8 bytes each; plans count 4 for each pair of a stack
    for cut in even_cuts(len(pairs), max(min(MOST_PAIRS // len(keys), len(pairs) // 2), 1)):
        some = slice(cut.start, cut.stop)
        pairs[some] = mask.visible_from(states[some, None], queries[some, None], keys)
    return pairs


def _head_by_head(region: Region, masks: list[Mask], rows: range) -> Booleans:
    pairs = np.empty((len(masks), len(rows), region.n_columns), bool)
    for cut in even_cuts(len(rows), max(pairs_at_once(len(rows)) // region.n_columns, 1)):
        for n, seen in enumerate(region.pairs(masks, rows[cut.start : cut.stop])):
            pairs[n, cut.start : cut.stop] = seen
    return pairs
