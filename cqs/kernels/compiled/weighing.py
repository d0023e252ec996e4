"""Turning scores into weights, two vectors at a time, between other work. The progress is kept in memory."""

import numpy as np
from numba import float32, int64, njit, void

from .decorators import compiled_for_amx
from .functions import weight_of
from .pieces import TILE_BYTES, in_steps, split_pair
from .reading import ROW, read, write
from .vectors import LANES, VECTOR_BYTES, load, store

__all__ = ["WORK_BYTES", "begin_weighing", "weigh_next", "weigh_rest"]

WORK_BYTES = 128  # size of the work area
# byte offsets in the work area: pairs of vectors left, address of the next row of scores, address of its pieces, bytes
# between pieces, offset of the next vector in the row, rows done in this step, bytes per row, address of the shifts,
# address of the sums of weights, factor
_LEFT, _SCORES, _TARGET, _PIECE, _OFFSET, _DONE, _END, _SHIFTS, _PARTS, _FACTOR = range(0, 80, 8)
_WHOLE, _FLOAT = np.int64(0), np.float32(0)


@compiled_for_amx(void(int64, int64, int64, int64, int64, int64, int64, float32))
def begin_weighing(work, scores, n_keys, n_vectors, target, shifts, parts, factor):
    """Prepare the work area at `work` for turning a tile of scores into weights.

    `n_keys` is rounded up to whole steps. The pieces of the weights are written to `target`, in the layout of `b` in
    `multiply_pieces`. `shifts` holds the number that is subtracted from the scores of each lane. Weights are added to
    `parts`.
    """
    steps = in_steps(n_keys)
    write(np.int64(steps * LANES * n_vectors), work + _LEFT)
    write(np.int64(scores), work + _SCORES)
    write(np.int64(target), work + _TARGET)
    write(np.int64(steps * 4 * TILE_BYTES), work + _PIECE)
    write(np.int64(0), work + _OFFSET)
    write(np.int64(0), work + _DONE)
    write(np.int64(n_vectors * VECTOR_BYTES), work + _END)
    write(np.int64(shifts), work + _SHIFTS)
    write(np.int64(parts), work + _PARTS)
    write(factor, work + _FACTOR)


def weigh_next(work):
    """Compute the next two vectors of weights, if any are left."""
    n_left = read(work + _LEFT, _WHOLE)
    if n_left > 0:
        write(n_left - 1, work + _LEFT)
        place, target, offset = read(work + _SCORES, _WHOLE), read(work + _TARGET, _WHOLE), read(work + _OFFSET, _WHOLE)
        shift, factor = load(read(work + _SHIFTS, _WHOLE) + offset), read(work + _FACTOR, _FLOAT)
        even = weight_of(load(place + offset) - shift, factor)
        odd = weight_of(load(place + LANES * ROW + offset) - shift, factor)
        part = read(work + _PARTS, _WHOLE) + offset
        store(load(part) + (even + odd), part)
        split_pair(even, odd, target + offset * LANES, read(work + _PIECE, _WHOLE), 3)
        offset += VECTOR_BYTES
        if offset == read(work + _END, _WHOLE):
            offset = 0
            row = read(work + _DONE, _WHOLE) + 1
            place, target = place + ROW, target + VECTOR_BYTES
            if row == LANES:
                row, place, target = 0, place + LANES * ROW, target + 3 * TILE_BYTES
            write(row, work + _DONE)
            write(place, work + _SCORES)
            write(target, work + _TARGET)
        write(np.int64(offset), work + _OFFSET)


_weigh_next = njit(nogil=True)(weigh_next)


@compiled_for_amx(void(int64))
def weigh_rest(work):
    """Compute all weights that are left."""
    while read(work + _LEFT, _WHOLE) > 0:
        _weigh_next(work)
