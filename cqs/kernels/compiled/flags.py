"""What the lanes of a panel see of a FLAGGED run of keys, whose words `cqs.kernels.numba.flags` describes."""

import numpy as np
from numba import int64, types, void
from numba.cpython.unsafe.numbers import leading_zeros, trailing_zeros

from cqs.schedule.block_sizes import BITS, WORD_BYTES

from .decorators import linked
from .reading import ROW, nth, padded, read, write
from .words import bits_before, hide_unset

__all__ = ["hide_flagged", "seen_by_flags"]

_WORD, _INTEGER_BITS = np.uint32(0), 64


@linked(types.UniTuple(int64, 4)(*[int64] * 6))
def seen_by_flags(words, first, end, n_rows, lane, n_lanes):
    """Return `seen_by_lanes` for the keys from `first` to `end`. If any pair is hidden, the inner range is empty."""
    least, most, is_mixed = end, first, False
    for key in range(first // BITS * BITS, end, BITS):
        of_rows, row, some, every = words + key // BITS * n_rows * WORD_BYTES, lane % n_rows, 0, -1
        for _ in range(min(n_lanes, n_rows)):
            word = read(of_rows + row * WORD_BYTES, _WORD)
            some, every, row = some | word, every & word, row + 1 if row + 1 < n_rows else 0
        asked = bits_before(end - key, BITS) & ~bits_before(first - key, BITS)
        is_mixed |= every & asked != asked
        if some & asked != 0:
            least = min(least, key + trailing_zeros(some & asked))
            most = key + _INTEGER_BITS - leading_zeros(some & asked)
    if is_mixed:
        return least, end, first, most  # no key is from `end` on and before `first`
    return first, first, end, end


@linked(void(*[int64] * 9))
def hide_flagged(tile, listed, key, n_keys, words, n_rows, lane, n_lanes, of_lanes):
    """Set hidden scores of a tile to -inf. `key` is the number of its first key, and `of_lanes` a buffer for words."""
    copied = -1
    for i in range(n_keys):
        word, bit = divmod(nth(listed, key + i), BITS)
        if word != copied:
            copied, row = word, lane % n_rows
            for j in range(padded(n_lanes)):
                bits = read(words + (word * n_rows + row) * WORD_BYTES, _WORD) if j < n_lanes else _WORD
                write(bits, of_lanes + j * WORD_BYTES)
                row = row + 1 if row + 1 < n_rows else 0
        hide_unset(tile + i * ROW, of_lanes, bit, n_lanes)
