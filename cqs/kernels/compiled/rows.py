"""Passes over whole arrays before and after the loops: dot products of rows, and rounding to 16 bits.

Arrays are given by their places, `(batch, 6)`; see `cqs.kernels.numba_tables.places`.
"""

import numpy as np
from llvmlite import ir
from numba import int64, types, void
from numba.extending import intrinsic, register_jitable

from cqs.kernels.numba_tables import FLOAT16

from .number import ITEM, REAL, as_real
from .reading import address_of, copy_row, padded
from .vectors import HAS_FLOAT16, LANES, compiled, load, pointer, spread, store

__all__ = ["HAS_FLOAT16", "dot_rows", "round_rows"]

_ZERO, _ONE = as_real(0), as_real(1)
_PART = 8 * LANES  # numbers per partial sum: short sums, and short sums of those, are more accurate
_SINGLE, _HALF = 4, 2  # bytes


@register_jitable
def _row_at(place, head, row):
    return place[0] + head * place[1] + row * place[2]


@compiled(void(int64[:, ::1], int64[:, ::1], REAL[:, :, ::1]))
def dot_rows(a, b, dots):
    """Write the dot products of the rows of two arrays of any dtypes and strides to `dots`, `(batch, H, T)`."""
    room, width = np.empty((2, _PART), as_real), a[0, 5]
    of_a, of_b = address_of(room), address_of(room[1])
    for entry, head, row in np.ndindex(dots.shape):
        x, y, total = _row_at(a[entry], head, row), _row_at(b[entry], head, row), spread(_ZERO)
        for first in range(0, width, _PART):
            n, part = min(_PART, width - first), spread(_ZERO)
            copy_row(x + first * a[entry, 3], a[entry, 3], a[entry, 4], n, _ONE, of_a, padded(n))
            copy_row(y + first * b[entry, 3], b[entry, 3], b[entry, 4], n, _ONE, of_b, padded(n))
            for offset in range(0, n * ITEM, LANES * ITEM):
                part = part + load(of_a + offset) * load(of_b + offset)
            total = total + part
        store(total, of_a)
        n = LANES
        while n > 1:  # pairwise
            n //= 2
            for i in range(n):
                room[0, i] += room[0, n + i]
        dots[entry, head, row] = room[0, 0]


def _rounding(n):
    """Return an intrinsic that rounds n consecutive float32 numbers to the nearest of 16 bits, with ties to even."""
    singles, words, halves = (ir.VectorType(kind, n) for kind in (ir.FloatType(), ir.IntType(32), ir.IntType(16)))

    def to_bfloat16(builder, numbers):
        sixteen, one, below_half, nan = (ir.Constant(words, [x] * n) for x in (16, 1, 0x7FFF, 0x7FC0))
        bits = builder.bitcast(numbers, words)
        is_odd = builder.and_(builder.lshr(bits, sixteen), one)
        rounded = builder.lshr(builder.add(bits, builder.add(below_half, is_odd)), sixteen)
        return builder.trunc(builder.select(builder.fcmp_unordered("uno", numbers, numbers), nan, rounded), halves)

    @intrinsic
    def round_numbers(typing, source, target, kind):
        def generate(context, builder, _, args):
            numbers = builder.load(pointer(builder, args[0], singles), align=1)
            rounded = to_bfloat16(builder, numbers)
            if HAS_FLOAT16:
                float16 = builder.bitcast(builder.fptrunc(numbers, ir.VectorType(ir.HalfType(), n)), halves)
                rounded = builder.select(builder.icmp_signed("==", args[2], args[2].type(FLOAT16)), float16, rounded)
            builder.store(rounded, pointer(builder, args[1], halves), align=1)
            return context.get_dummy_value()

        return types.void(int64, int64, int64), generate

    return round_numbers


_round_vector, _round_number = _rounding(LANES), _rounding(1)


@compiled(void(int64[:, ::1], int64[:, ::1], int64, int64))
def round_rows(sources, targets, n_heads, n_rows):
    """Round contiguous rows of float32 to contiguous rows of bfloat16, or of float16 if `HAS_FLOAT16`."""
    kind, width = targets[0, 4], targets[0, 5]
    whole = width // LANES * LANES
    for entry, head, row in np.ndindex((len(sources), n_heads, n_rows)):
        source, target = _row_at(sources[entry], head, row), _row_at(targets[entry], head, row)
        for e in range(0, whole, LANES):
            _round_vector(source + e * _SINGLE, target + e * _HALF, kind)
        for e in range(whole, width):
            _round_number(source + e * _SINGLE, target + e * _HALF, kind)
