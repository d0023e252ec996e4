"""Tables of blocks whose rows see one contiguous span of each run of keys, as under most masks.

All blocks are analysed at once. A task may have dozens of small blocks that each see dozens of runs, and asking the
mask about each pair would take as long as computing them.
"""

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from cqs.kernels.numba.flags import NO_WORDS
from cqs.kernels.numba.tables import BOUNDED, Tables
from cqs.kernels.region import Region
from cqs.types import Booleans, Integers

__all__ = ["table_of_spans"]

_FAR = np.iinfo(np.int64).max


def table_of_spans(
    region: Region,
    sizes: Sequence[int],
    blocks: Sequence[range],
    most_keys: int,
    entries: Sequence[tuple[int, ...]] = (),
) -> Tables | None:
    """Return the table of what blocks of rows see, under the mask of each of `entries`; see `Region.spans`.

    Returns None if a row sees keys of a run that are not contiguous, if a block sees more than `most_keys` keys, or if
    the runs of keys are not the chunks, whose sizes are `sizes`.
    """
    if [len(keys) for keys in region.keys] != list(sizes):
        return None
    ends = np.array([(rows.start, rows.stop) for rows in blocks], np.int64)
    rows, heights = _rows_to_ask(region, ends)
    spans = region.spans(rows, entries)
    if spans is None:
        return None
    if entries:
        ends, heights = np.tile(ends, (len(entries), 1)), np.tile(heights, len(entries))
    starts = np.cumsum(heights) - heights
    lowest, n_keys, n_pairs = _hulls(spans, starts)
    if n_keys.sum(axis=1).max() > most_keys:
        return None
    of_blocks, runs = np.nonzero(n_keys)  # one piece for each run that a block sees any key of
    first, n = lowest[of_blocks, runs], n_keys[of_blocks, runs]
    is_bounded = n_pairs[of_blocks, runs] < n * heights[of_blocks]
    n_bounds = 2 * heights[of_blocks] * is_bounded
    places = (np.cumsum(n_bounds) - n_bounds) * is_bounded
    tokens = 0 * runs if region.scores is None else np.array([keys.start for keys in region.keys])[runs] + first
    cuts = np.searchsorted(of_blocks, np.arange(len(ends) + 1))
    return Tables(
        np.column_stack([ends, cuts[:-1], cuts[1:]]),
        np.column_stack([runs, first, n, BOUNDED * is_bounded, places, tokens]),
        _bounds(spans, starts[of_blocks], heights[of_blocks], runs, first, is_bounded),
        NO_WORDS,
        begins=True,
        ends=True,
    )


def _rows_to_ask(region: Region, ends: Integers) -> tuple[Integers, Integers]:
    """Return the rows to ask the mask about, and how many of them each block has.

    The first row of each block is enough if all of its rows see the same keys.
    """
    first_runs, last_runs = region.runs_of(ends - np.array([0, 1])).T
    if region.mask.hides_nothing and np.array_equal(first_runs, last_runs):
        return ends[:, 0], np.ones(len(ends), np.int64)
    return np.concatenate([np.arange(*pair) for pair in ends.tolist()]), ends[:, 1] - ends[:, 0]


def _hulls(spans: Integers, starts: Integers) -> tuple[Integers, Integers, Integers]:
    """Return the smallest span of each run that contains all keys a block sees, and how many pairs are visible.

    `starts` are the positions of the blocks' first rows in `spans`. The results are the first key of the span, its
    length and the number of pairs, `(blocks, runs)` each.
    """
    first, last = spans
    is_seen = first < last
    lowest = np.minimum.reduceat(np.where(is_seen, first, _FAR), starts)
    n_keys = np.maximum(np.maximum.reduceat(last * is_seen, starts) - lowest, 0)
    return lowest, n_keys, np.add.reduceat(last - first, starts)


def _bounds(
    spans: Integers, starts: Integers, heights: Integers, runs: Integers, first: Integers, is_bounded: Booleans
) -> npt.NDArray[np.int32]:
    """Return the keys that each row sees of the bounded pieces, in the layout of `Tables`."""
    piece_bounds = [np.empty(0, np.int64)]
    for start, height, run, key in np.column_stack([starts, heights, runs, first])[is_bounded].tolist():
        piece_spans = spans[:, start : start + height, run] - key
        piece_bounds.append(np.maximum(piece_spans, 0).reshape(-1))
    bounds: npt.NDArray[np.int32] = np.concatenate(piece_bounds, dtype=np.int32, casting="unsafe")
    return bounds
