"""Finding what a mask hides in a block of scores, for kernels that are written with arrays."""

from collections.abc import Iterator
from types import EllipsisType
from typing import Literal

import numpy as np

from cqs.masks import Coverage, Mask
from cqs.schedule.scratch import SCATTERED_PAIRS, pairs_at_once
from cqs.types import Booleans, Integers

__all__ = ["Hidden", "HiddenPart", "hidden_by_pairs", "hidden_rectangles", "is_scattered", "window_of"]

Window = tuple[EllipsisType, slice, slice]
Hidden = tuple[Window, Booleans | Literal[True]]  # part of a block of scores, and what is hidden there
HiddenPart = tuple[Window, tuple[range, range] | None]  # None if all of it is hidden, else where to ask the mask

_FEW_EDGES = 4  # of a row of blocks: bands and triangles have large rectangles that need no evaluation


def hidden_rectangles(mask: Mask, corner: tuple[int, int], queries: range, keys: range) -> Iterator[HiddenPart]:
    """Yield what a mask hides in one rectangle, whose first row and column in the block are `corner`."""
    coverage = mask.classify(queries, keys)
    if coverage is Coverage.EMPTY:
        yield window_of(corner, queries, keys), None
    elif coverage is Coverage.PARTIAL and len(keys) * len(queries) > pairs_at_once(len(queries)):
        middle = len(keys) // 2
        yield from hidden_rectangles(mask, corner, queries, keys[:middle])
        yield from hidden_rectangles(mask, (corner[0], corner[1] + middle), queries, keys[middle:])
    elif coverage is Coverage.PARTIAL:
        yield window_of(corner, queries, keys), (queries, keys)


def is_scattered(mask: Mask, n_rows: int) -> bool:
    """Whether so many rows see different blocks of a block-sparse mask, in many places; see `hidden_by_pairs`."""
    return 0 < mask.query_step < n_rows and mask.has_edges and mask.n_edges > _FEW_EDGES


def hidden_by_pairs(mask: Mask, row: int, queries: range, keys: Integers, is_owned: Booleans) -> Iterator[Hidden]:
    """Yield what is hidden from the rows from `row` on, given the token of each column, and if the task owns it.

    Where small blocks of a mask are scattered, nearly all rectangles are partly visible. Finding that out for each
    would take several times as long as evaluating all pairs.
    """
    if is_owned.all() and mask.classify(queries, range(keys.min(), keys.max() + 1)) is Coverage.FULL:
        return
    tokens = np.arange(queries.start, queries.stop)[:, None]
    step = max(pairs_at_once(len(queries)), SCATTERED_PAIRS) // len(queries)
    for columns in (slice(n, min(n + step, len(keys))) for n in range(0, len(keys), step)):
        seen = mask.visible(tokens, keys[columns]) & is_owned[columns]
        if not seen.all():
            yield (..., slice(row, row + len(queries)), columns), ~seen


def window_of(corner: tuple[int, int], queries: range, keys: range) -> Window:
    """Return the index of a rectangle of these sizes whose first row and column are `corner`."""
    row, column = corner
    return ..., slice(row, row + len(queries)), slice(column, column + len(keys))
