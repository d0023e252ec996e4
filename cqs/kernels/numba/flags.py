"""Flags in tables: one bit for each pair of row and key, which is set if the row sees the key.

A word has the bits of one row for 32 keys, the first key in the lowest bit. The words of all rows are side by side, as
the scores in a tile are. Only words are transposed for that, which is much faster than to transpose booleans.
"""

import numpy as np
import numpy.typing as npt

from cqs.schedule.block_sizes import BITS, WORD_BYTES
from cqs.types import Booleans

__all__ = ["NO_WORDS", "Words", "n_words", "words_of"]

Words = npt.NDArray[np.uint32]
NO_WORDS: Words = np.empty(0, np.uint32)


def n_words(n_keys: int) -> int:
    """Return the number of words that a row needs for so many keys."""
    return -(-n_keys // BITS)


def words_of(seen: Booleans) -> Words:
    """Return booleans `(..., rows, keys)` as words `(..., words, rows)`, which are not contiguous. Spare bits are 0.

    >>> words_of(np.array([[True, False, True], [False, True, False]])).tolist()
    [[5, 2]]
    """
    packed = np.packbits(seen, axis=-1, bitorder="little")
    padded = np.zeros((*seen.shape[:-1], n_words(seen.shape[-1]) * WORD_BYTES), np.uint8)
    padded[..., : packed.shape[-1]] = packed
    return padded.view("<u4").mT
