"""Merging partial results of the compiled kernel. This is compiled, too, since small tasks have many of them."""

from llvmlite import ir
from numba import int64, types, void
from numba.core import cgutils
from numba.extending import intrinsic, register_jitable

from .decorators import compiled, linked, of_vectors
from .functions import exp, log1p, two_sum
from .number import ITEM, LIMITS, REAL, as_real
from .reading import address_of, read, write
from .vectors import LANES, VECTOR, VECTOR_BYTES, load, spread, store, where_less

__all__ = ["merge_few_rows", "merge_rows"]

_ZERO, _ONE, _LOWEST = as_real(0), as_real(1), LIMITS.min
_N_VECTORS = 6  # log-sum-exps, rounding errors and weights of both sides
_WEIGHTS = 4 * VECTOR_BYTES  # where the last two begin


@compiled(void(int64))
def _merge_sums(room):
    """Merge vectors of log-sum-exps, as `cqs.partial.merge_weights` does, and compute the weights of both sides.

    `room` holds six consecutive vectors: log-sum-exps and rounding errors of the total, which are replaced; those of
    the part; and the weights of total and part, which are written.
    """
    total, rest_total = load(room), load(room + VECTOR_BYTES)
    part, rest_part = load(room + 2 * VECTOR_BYTES), load(room + 3 * VECTOR_BYTES)
    one, lowest = spread(_ONE), spread(_LOWEST)
    top = where_less(total, part, part, total)
    shift = where_less(top, lowest, lowest, top)  # -inf - -inf would be NaN
    above_total, above_part = (total - shift) + rest_total, (part - shift) + rest_part
    rest = where_less(above_total, above_part, above_part, above_total)
    rest = where_less(rest, lowest, spread(_ZERO), rest)
    weight_total, weight_part = exp(above_total - rest), exp(above_part - rest)
    both = weight_total + weight_part  # in [1, 2], or 0 where no key was seen, or NaN
    divisor = where_less(both, one, one, both)
    store(weight_total / divisor, room + _WEIGHTS)
    store(weight_part / divisor, room + _WEIGHTS + VECTOR_BYTES)
    merged, lost = two_sum(shift, log1p(where_less(weight_total, weight_part, weight_total, weight_part)))
    merged, lost = two_sum(merged, lost + rest)
    merged = where_less(top, lowest, where_less(both, one, top, merged), merged)  # no key was seen, and no NaN
    store(merged, room)
    store(where_less(merged - merged, one, lost, spread(_ZERO)), room + VECTOR_BYTES)  # inf - inf is NaN


@of_vectors
def _copy(source, target, n):
    """Copy at most `LANES` numbers."""
    if n == LANES:
        store(load(source), target)
    else:
        for place in range(0, n * ITEM, ITEM):
            write(read(source + place, _ZERO), target + place)


@compiled(void(int64, int64, int64, REAL, REAL))
def _add_row(total, part, n_vectors, weight_total, weight_part):
    """Replace the first row by the weighted sum of both rows."""
    of_total, of_part = spread(weight_total), spread(weight_part)
    for place in range(0, n_vectors * VECTOR_BYTES, VECTOR_BYTES):
        store(load(total + place) * of_total + load(part + place) * of_part, total + place)


@intrinsic
def _zeros(typing):
    """Return the address of `_N_VECTORS` vectors of zeros, on the stack of the caller."""

    def generate(_, builder, __, ___):
        zeros = cgutils.alloca_once_value(builder, ir.Constant(ir.ArrayType(VECTOR, _N_VECTORS), None))
        return builder.ptrtoint(zeros, ir.IntType(64))

    return int64(), generate


_READ_ONLY = tuple(types.Array(REAL, ndim, "A", readonly=True) for ndim in (3, 2, 2))
_SIGNATURE = void(REAL[:, :, :], REAL[:, :], REAL[:, :], *_READ_ONLY, int64[:, ::1])


@register_jitable
def _at(array, head, row):
    return address_of(array) + head * array.strides[0] + row * array.strides[1]


@register_jitable
def _merge_run(total, part, n_rows, width, row_bytes, room):
    """Merge consecutive rows of a head. Both sides are the addresses of their output, log-sum-exps and errors."""
    whole = width // LANES
    for first in range(0, n_rows, LANES):
        n, offset = min(LANES, n_rows - first), first * ITEM
        _copy(total[1] + offset, room, n)
        _copy(total[2] + offset, room + VECTOR_BYTES, n)
        _copy(part[1] + offset, room + 2 * VECTOR_BYTES, n)
        _copy(part[2] + offset, room + 3 * VECTOR_BYTES, n)
        _merge_sums(room)
        _copy(room, total[1] + offset, n)
        _copy(room + VECTOR_BYTES, total[2] + offset, n)
        for i in range(n):
            row, weights = first + i, room + _WEIGHTS + i * ITEM
            weight_total, weight_part = read(weights, _ZERO), read(weights + VECTOR_BYTES, _ZERO)
            to, source = total[0] + row * row_bytes[0], part[0] + row * row_bytes[1]
            _add_row(to, source, whole, weight_total, weight_part)
            for e in range(whole * VECTOR_BYTES, width * ITEM, ITEM):
                write(read(to + e, _ZERO) * weight_total + read(source + e, _ZERO) * weight_part, to + e)


@linked(_SIGNATURE)
def merge_rows(out, lse, rest, part_out, part_lse, part_rest, runs):
    """Merge runs of rows of a partial result into those of another, in place, as `cqs.partial.merge_into` does.

    Parameters
    ----------
    out, part_out : REAL, `(H, T, E)` and `(H, t, E)`
        Outputs, with contiguous rows.
    lse, rest, part_lse, part_rest : REAL, `(H, T)` and `(H, t)`
        Log-sum-exps and their rounding errors, contiguous for each head.
    runs : int64, `(n, 3)`
        First row in the total, first row in the part, and number of rows.
    """
    room, row_bytes = _zeros(), (out.strides[1], part_out.strides[1])
    for h in range(len(out)):
        for n in range(len(runs)):
            to, of, n_rows = runs[n]
            total = _at(out, h, to), _at(lse, h, to), _at(rest, h, to)
            part = _at(part_out, h, of), _at(part_lse, h, of), _at(part_rest, h, of)
            _merge_run(total, part, n_rows, out.shape[2], row_bytes, room)


@compiled(_SIGNATURE, is_short=True)
def merge_few_rows(out, lse, rest, part_out, part_lse, part_rest, runs):
    """Do what `merge_rows` does without releasing the GIL, for merges that take microseconds."""
    merge_rows(out, lse, rest, part_out, part_lse, part_rest, runs)
