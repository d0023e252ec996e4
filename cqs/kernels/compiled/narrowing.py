"""Rounding results from float32 to 16 bits."""

import numpy as np
from llvmlite import ir
from numba import int64, types, void
from numba.extending import intrinsic, register_jitable

from cqs.kernels.numba.tables import FLOAT16

from .decorators import compiled
from .vectors import HAS_FLOAT16, LANES, pointer

__all__ = ["HAS_FLOAT16", "round_rows"]

_SINGLE, _HALF = 4, 2  # bytes


@register_jitable
def _row_at(place, head, row):
    return place[0] + head * place[1] + row * place[2]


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
    """Round contiguous rows of float32 to contiguous rows of bfloat16, or of float16 if `HAS_FLOAT16`.

    Both arrays are given by their places, `(batch, 6)`; see `cqs.kernels.numba.tables.places`.
    """
    kind, width = targets[0, 4], targets[0, 5]
    for entry, head, row in np.ndindex((len(sources), n_heads, n_rows)):
        source, target = _row_at(sources[entry], head, row), _row_at(targets[entry], head, row)
        if width < LANES:
            for e in range(width):
                _round_number(source + e * _SINGLE, target + e * _HALF, kind)
            continue
        for first in range(0, width, LANES):
            e = min(first, width - LANES)  # the last vector may overlap the one before
            _round_vector(source + e * _SINGLE, target + e * _HALF, kind)
