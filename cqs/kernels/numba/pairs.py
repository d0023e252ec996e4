"""Tables of small calls whose mask is only known pair by pair, such as an array. All pairs are evaluated at once.

Asking the mask about each pair of runs would take a thousand times as long as computing a few dozen tokens.
"""

from collections.abc import Sequence
from itertools import accumulate, pairwise

import numpy as np

from cqs.kernels.numba.tables import ALL_SEEN, FLAGGED, Tables
from cqs.kernels.region import Region
from cqs.masks import Mask
from cqs.types import Booleans, Integers

__all__ = ["bytes_of_pairs", "table_of_pairs"]

_PIECE_BYTES = 160  # temporary bytes for each block of rows and run of keys


def bytes_of_pairs(region: Region, n_blocks: int) -> int:
    """Return the bytes that `table_of_pairs` needs for each mask."""
    return (region.n_rows + 3 * n_blocks) * region.n_columns + _PIECE_BYTES * n_blocks * len(region.keys)


def table_of_pairs(region: Region, masks: Sequence[Mask], blocks: Sequence[range], most_pairs: int) -> Tables:
    """Return the table of what blocks of rows see under each of some masks of single heads, one mask after the other.

    The runs of keys must be the chunks. At most `most_pairs` are evaluated at a time, or one row.
    """
    n_columns, heights = region.n_columns, np.array(list(map(len, blocks)))
    places = np.cumsum([0, *heights]) * n_columns  # of the flags of each block, among those of one mask
    flags = np.empty((len(masks), places[-1]), bool)
    some, every = np.empty((2, len(masks), len(blocks), n_columns), bool)  # whether some row sees a key, and every row
    for n, rows in enumerate(blocks):
        hidden = flags[:, places[n] : places[n + 1]].reshape((len(masks), n_columns, len(rows)), copy=False)
        _evaluate(region, masks, rows, max(most_pairs // max(n_columns, 1), 1), hidden)
        some[:, n], every[:, n] = ~hidden.all(axis=2), ~hidden.any(axis=2)
    starts = list(accumulate(map(len, region.keys), initial=0))
    first, n_keys, n_full = np.stack([_hulls(some[..., a:b], every[..., a:b]) for a, b in pairwise(starts)], axis=-1)
    is_piece = n_keys > 0
    of_masks, of_blocks, chunks = np.nonzero(is_piece)
    first, kinds = first[is_piece], np.where(n_full == n_keys, ALL_SEEN, FLAGGED)[is_piece]
    at = of_masks * places[-1] + places[of_blocks] + (np.array(starts)[chunks] + first) * heights[of_blocks]
    tokens = (region.key_starts[0][chunks] + first) * (region.scores is not None)
    cuts = np.cumsum([0, *is_piece.sum(axis=-1).ravel().tolist()])
    ends = np.tile([(rows.start, rows.stop) for rows in blocks], (len(masks), 1))
    return Tables(
        np.column_stack([ends, cuts[:-1], cuts[1:]]).astype(np.int64),
        np.column_stack([chunks, first, n_keys[is_piece], kinds, at, tokens]).astype(np.int64),
        np.empty(0, np.int32),
        flags.reshape(-1),
        begins=True,
        ends=True,
    )


def _evaluate(region: Region, masks: Sequence[Mask], rows: range, step: int, hidden: Booleans) -> None:
    """Write which keys are hidden from which of some rows, `(masks, columns, rows)`, for `step` rows at a time."""
    for first in range(0, len(rows), step):
        for seen, of_mask in zip(region.pairs(masks, rows[first : first + step]), hidden, strict=True):
            np.logical_not(seen.T, out=of_mask[:, first : first + step])


def _hulls(some: Booleans, every: Booleans) -> Integers:
    """Return the first key of a run that any row sees, the number of keys up to the last, and how many all see."""
    if not some.shape[-1]:
        return np.zeros((3, *some.shape[:-1]), np.int64)
    first, stop = some.argmax(axis=-1), some.shape[-1] - some[..., ::-1].argmax(axis=-1)
    return np.stack([first, (stop - first) * some.any(axis=-1), every.sum(axis=-1)])
