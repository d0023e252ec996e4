"""Dot products of the rows of two arrays, added in the order in which NumPy adds, so that they have its bits."""

import numpy as np
from llvmlite import ir
from numba import int64, void
from numba.core import cgutils
from numba.extending import intrinsic, register_jitable

from .decorators import compiled
from .number import ITEM, OWN_KIND, REAL, as_real
from .reading import address_of, copy_row
from .vectors import FLOAT, pointer

__all__ = ["MOST_WIDTH", "STEP", "dot_rows"]

STEP, _RUN = 8, 128  # NumPy has so many sums side by side, for up to so many numbers; it halves longer rows
MOST_WIDTH = 2 * _RUN
_ONE = as_real(1)


@register_jitable(forceinline=True)
def _readable(place, head, row, room):
    """Return the address of a row, or of a copy if its numbers are apart or of another type."""
    address, item_bytes, kind, width = place[0] + head * place[1] + row * place[2], place[3], place[4], place[5]
    if kind == OWN_KIND and item_bytes == ITEM:
        return address
    copy_row(address, item_bytes, kind, width, _ONE, room, width)
    return room


@intrinsic
def _dot(typing, one, other, first, end):
    """Return the sum of the products of the numbers `first` to `end - 1` at two addresses."""
    kind = ir.VectorType(FLOAT, STEP)

    def generate(context, builder, _, args):
        sums, index = cgutils.alloca_once_value(builder, ir.Constant(kind, [0.0] * STEP)), args[0].type
        with cgutils.for_range_slice(builder, *args[2:], index(STEP)) as (i, _):
            places = (builder.add(address, builder.mul(i, index(ITEM))) for address in args[:2])
            products = builder.fmul(*(builder.load(pointer(builder, x, kind), align=1) for x in places))
            builder.store(builder.fadd(builder.load(sums), products), sums)
        terms = [builder.extract_element(builder.load(sums), index(n)) for n in range(STEP)]
        while len(terms) > 1:
            terms = [*map(builder.fadd, terms[::2], terms[1::2], strict=True)]
        return terms[0]

    return REAL(int64, int64, int64, int64), generate


@compiled(void(int64[:, ::1], int64[:, ::1], REAL[:, :, ::1], REAL[:, ::1]))
def dot_rows(one, other, dots, room):
    """Write `dots`, `(batch, H, T)`, of rows whose width is a multiple of `STEP`. `room` is `(2, MOST_WIDTH)`.

    Both arrays are given by their places, `(batch, 6)`; see `cqs.kernels.numba.tables.places`.
    """
    width = one[0, 5]
    half = width // (2 * STEP) * STEP if width > _RUN else 0
    for entry, head, row in np.ndindex(dots.shape):
        a = _readable(one[entry], head, row, address_of(room[0]))
        b = _readable(other[entry], head, row, address_of(room[1]))
        dots[entry, head, row] = _dot(a, b, 0, half) + _dot(a, b, half, width)
