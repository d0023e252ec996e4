"""Finding what a mask hides in a block of scores, for kernels that are written with arrays."""

from collections.abc import Iterator
from types import EllipsisType
from typing import Literal

import numpy as np

from cqs.masks import Coverage, Mask
from cqs.masks.mask import MOST_PAIRS, MOST_SEGMENTS
from cqs.masks.spans import FEW_SPANS, pairs_of
from cqs.schedule.block_sizes import SCATTERED_PAIRS, pairs_at_once
from cqs.schedule.scratch import PAIR_BYTES
from cqs.schedule.task import even_cuts
from cqs.types import Booleans, Floats, Integers

__all__ = [
    "Hidden", "HiddenPart", "hidden_by_pairs", "hidden_rectangles", "hide", "is_narrow", "is_scattered", "window_of",
]  # fmt: skip

Window = tuple[EllipsisType, slice, slice]
Hidden = tuple[Window, Booleans | Literal[True]]  # part of a block of scores, and what is hidden there
HiddenPart = tuple[Window, tuple[range, range] | None]  # None if all of it is hidden, else where to ask the mask

_SPAN_BYTES = 64  # temporary memory for each span of each row
_MANY_HEADS = 4  # that share a mask; from there on, turning it into numbers for `fmin` pays
_SHORT_RUN = 32  # columns; shorter runs of hidden pairs are slow to copy
_NARROW_PAIRS = 1 << 18  # half of a usual block
_FEW_BLOCKS = 6  # that the longest row may fill; most documents are much shorter
_FEW_EDGES = 4  # of a row of blocks: bands and triangles have large rectangles that need no evaluation


def hidden_rectangles(mask: Mask, corner: tuple[int, int], queries: range, keys: range) -> Iterator[HiddenPart]:
    """Yield what a mask hides in one rectangle, whose first row and column in the block are `corner`."""
    coverage = mask.classify(queries, keys)
    most_pairs = max(pairs_at_once(len(queries)), 0 if mask.has_edges else MOST_PAIRS)
    if coverage is Coverage.EMPTY:
        yield window_of(corner, queries, keys), None
    elif coverage is Coverage.PARTIAL and len(keys) * len(queries) > most_pairs:
        middle = len(keys) // 2
        yield from hidden_rectangles(mask, corner, queries, keys[:middle])
        yield from hidden_rectangles(mask, (corner[0], corner[1] + middle), queries, keys[middle:])
    elif coverage is Coverage.PARTIAL:
        yield window_of(corner, queries, keys), (queries, keys)


def is_scattered(mask: Mask, n_rows: int) -> bool:
    """Whether rows see many spans, or different blocks of a block-sparse mask in many places; see `hidden_by_pairs`."""
    has_many_blocks = 0 < mask.query_step < n_rows and mask.has_edges and mask.n_edges > _FEW_EDGES
    return has_many_blocks or mask.most_spans > FEW_SPANS


def is_narrow(mask: Mask, n_rows: int, n_columns: int) -> bool:
    """Whether a block under a local mask would be halved into rectangles, few of which are all visible."""
    is_local = mask.most_seen <= _FEW_BLOCKS * n_columns and mask.most_spans > 0
    return is_local and pairs_at_once(n_rows) < n_rows * n_columns <= _NARROW_PAIRS


def hidden_by_pairs(mask: Mask, row: int, queries: range, keys: Integers, is_owned: Booleans) -> Iterator[Hidden]:
    """Yield what is hidden from the rows from `row` on, given the token of each column, and if the task owns it.

    Where small blocks of a mask are scattered, nearly all rectangles are partly visible. Finding that out for each
    would take several times as long as evaluating all pairs.
    """
    if mask.most_spans and (keys[1:] > keys[:-1]).all():
        yield from _hidden_by_spans(mask, row, queries, keys, is_owned)
        return
    if is_owned.all() and mask.classify(queries, range(keys.min(), keys.max() + 1)) is Coverage.FULL:
        return
    tokens = np.arange(queries.start, queries.stop)[:, None]
    step = max(pairs_at_once(len(queries)), SCATTERED_PAIRS) // len(queries)
    for columns in (slice(n, min(n + step, len(keys))) for n in range(0, len(keys), step)):
        seen = mask.visible(tokens, keys[columns]) & is_owned[columns]
        if not seen.all():
            yield (..., slice(row, row + len(queries)), columns), ~seen


def _hidden_by_spans(mask: Mask, row: int, queries: range, keys: Integers, is_owned: Booleans) -> Iterator[Hidden]:
    """Do what `hidden_by_pairs` does, for increasing keys: a span of tokens is then a span of columns."""
    hull, columns = range(keys[0], keys[-1] + 1), range(len(keys))
    most_bytes = PAIR_BYTES * max(min(pairs_at_once(len(queries)), len(queries) * len(keys)), MOST_SEGMENTS)
    for cut in even_cuts(len(queries), max(most_bytes // (_SPAN_BYTES * mask.most_spans + 2 * len(keys)), 1)):
        spans = mask.all_spans(queries.start + np.arange(cut.start, cut.stop), hull)
        spans = spans - hull.start if len(hull) == len(keys) else keys.searchsorted(spans)
        if (spans[1] - spans[0]).sum() < len(cut) * len(keys) or not is_owned.all():
            seen = pairs_of(spans, columns)
            seen &= is_owned
            yield window_of((row + cut.start, 0), cut, columns), np.logical_not(seen, out=seen)


def hide(scores: Floats, hidden: Booleans | Literal[True]) -> None:
    """Set the hidden scores of a NumPy array to -inf, in place, whatever they were. Call it in `plain_arithmetic`.

    A masked copy takes some time for each run of hidden pairs, in each head. `fmin` does not, and it ignores NaN.
    """
    if hidden is True or not (_is_repeated(scores, hidden) or _has_short_runs(hidden)):
        np.copyto(scores, -np.inf, where=hidden)
        return
    *_, n_rows, n_columns = hidden.shape
    for cut in even_cuts(n_rows, max(2 * pairs_at_once(n_rows) // n_columns, 1)):  # within `mask_bytes`
        rows = ..., slice(cut.start, cut.stop if n_rows > 1 else None), slice(None)  # one row stands for all
        np.fmin(scores[rows], hidden[rows] * scores.dtype.type(-np.inf), out=scores[rows])  # 0 times -inf is NaN


def _is_repeated(scores: Floats, hidden: Booleans) -> bool:
    """Whether whole blocks of many heads have the same mask."""
    return scores.size >= _MANY_HEADS * hidden.size and scores.flags.c_contiguous


def _has_short_runs(hidden: Booleans) -> bool:
    """Guess from the row in the middle."""
    row = hidden[tuple(n // 2 for n in hidden.shape[:-1])]
    return bool(_SHORT_RUN * np.count_nonzero(row[1:] != row[:-1]) > len(row))


def window_of(corner: tuple[int, int], queries: range, keys: range) -> Window:
    """Return the index of a rectangle of these sizes whose first row and column are `corner`."""
    row, column = corner
    return ..., slice(row, row + len(queries)), slice(column, column + len(keys))
