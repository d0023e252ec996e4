"""Tables of small calls whose mask is only known pair by pair, such as an array. All pairs are evaluated at once.

Asking the mask about each pair of runs would take a thousand times as long as computing a few dozen tokens.
"""

from collections.abc import Sequence
from itertools import accumulate, pairwise

import numpy as np

from cqs.kernels.numba.flags import n_words, words_of
from cqs.kernels.numba.tables import ALL_SEEN, FLAGGED, Tables
from cqs.kernels.region import Region
from cqs.masks import Mask
from cqs.schedule.block_sizes import BITS, WORD_BYTES
from cqs.types import Booleans, Integers

__all__ = ["bytes_of_pairs", "table_of_pairs"]

_PIECE_BYTES = 160  # temporary bytes for each block of rows and run of keys


def bytes_of_pairs(region: Region, blocks: Sequence[range]) -> int:
    """Return the bytes of the largest arrays of `table_of_pairs` for each mask: booleans of a block, or all words."""
    booleans = (max(map(len, blocks)) + 3 * len(blocks)) * region.n_columns
    words = WORD_BYTES * region.n_rows * sum(n_words(len(keys)) for keys in region.keys)
    return max(booleans, words) + _PIECE_BYTES * len(blocks) * len(region.keys)


def table_of_pairs(region: Region, masks: Sequence[Mask], blocks: Sequence[range], most_pairs: int) -> Tables:
    """Return the table of what blocks of rows see under each of some masks of single heads, one mask after the other.

    The runs of keys must be the chunks. At most `most_pairs` are evaluated at a time, or one row.
    """
    n_columns, heights = region.n_columns, np.array(list(map(len, blocks)))
    starts = list(accumulate(map(len, region.keys), initial=0))
    word_starts = np.cumsum([0, *(n_words(len(keys)) for keys in region.keys)])  # each run begins a new word
    places = np.cumsum([0, *heights]) * word_starts[-1]  # of the words of each block, among those of one mask
    words = np.empty((len(masks), places[-1]), np.uint32)
    some, every = np.empty((2, len(masks), len(blocks), n_columns), bool)  # whether some row sees a key, and every row
    for n, rows in enumerate(blocks):
        seen = _evaluated(region, masks, rows, max(most_pairs // max(n_columns, 1), 1))
        some[:, n], every[:, n] = seen.any(axis=1), seen.all(axis=1)
        of_block = words[:, places[n] : places[n + 1]].reshape((len(masks), -1, len(rows)), copy=False)
        for j, (a, b) in enumerate(pairwise(starts)):
            of_block[:, word_starts[j] : word_starts[j + 1]] = words_of(seen[..., a:b])
        del seen  # before the next are made
    first, n_keys, n_full = np.stack([_hulls(some[..., a:b], every[..., a:b]) for a, b in pairwise(starts)], axis=-1)
    is_piece = n_keys > 0
    of_masks, of_blocks, chunks = np.nonzero(is_piece)
    kinds = np.where(n_full == n_keys, ALL_SEEN, FLAGGED)[is_piece]
    n_before = first[is_piece] % BITS * (kinds == FLAGGED)  # such a piece begins with a word
    first, n_keys = first[is_piece] - n_before, n_keys[is_piece] + n_before
    at = of_masks * places[-1] + places[of_blocks] + (word_starts[chunks] + first // BITS) * heights[of_blocks]
    tokens = (region.key_starts[0][chunks] + first) * (region.scores is not None)
    cuts = np.cumsum([0, *is_piece.sum(axis=-1).ravel().tolist()])
    ends = np.tile([(rows.start, rows.stop) for rows in blocks], (len(masks), 1))
    return Tables(
        np.column_stack([ends, cuts[:-1], cuts[1:]]).astype(np.int64),
        np.column_stack([chunks, first, n_keys, kinds, at, tokens]).astype(np.int64),
        np.empty(0, np.int32),
        words.reshape(-1),
        begins=True,
        ends=True,
    )


def _evaluated(region: Region, masks: Sequence[Mask], rows: range, step: int) -> Booleans:
    """Return which keys some rows see, `(masks, rows, columns)`, by evaluating `step` rows at a time."""
    seen = np.empty((len(masks), len(rows), region.n_columns), bool)
    for first in range(0, len(rows), step):
        for n, of_mask in enumerate(region.pairs(masks, rows[first : first + step])):
            seen[n, first : first + step] = of_mask
    return seen


def _hulls(some: Booleans, every: Booleans) -> Integers:
    """Return the first key of a run that any row sees, the number of keys up to the last, and how many all see."""
    if not some.shape[-1]:
        return np.zeros((3, *some.shape[:-1]), np.int64)
    first, stop = some.argmax(axis=-1), some.shape[-1] - some[..., ::-1].argmax(axis=-1)
    return np.stack([first, (stop - first) * some.any(axis=-1), every.sum(axis=-1)])
