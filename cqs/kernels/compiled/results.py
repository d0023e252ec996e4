"""The end of the forward pass for a panel: its sums become outputs and log-sum-exps."""

import numpy as np
from numba import boolean, int64, void
from numba.extending import register_jitable

from .decorators import compiled, linked, of_vectors
from .dots import is_of_few
from .exact_products import product_minus
from .functions import log_of_lifted, two_sum
from .micro_panels import locate_lane
from .number import ITEM, LIMITS, OWN_KIND, REAL, ROUNDED, as_real
from .panels import PANEL_TYPE
from .reading import ROW, address_of, copy_row, read, transpose_all, write
from .vectors import LANES, VECTOR_BYTES, all_less, any_less, larger, load, rounded_product, spread, store, where_less

__all__ = ["are_finite", "are_valid", "write_rows"]

_ZERO, _ONE, _NOTHING = as_real(0), as_real(1), as_real(-np.inf)
_ROUNDED, _LEAST = as_real(ROUNDED), LIMITS.smallest_normal
_TINY = 2.0 ** (LIMITS.minexp + LIMITS.nmant + 7)  # the bound between small and large results
_TO_ONE = as_real(1 / _TINY)
_NOT_FINITE, _SMALL, _LARGE = 1, 2, 4  # flags of results


@compiled(int64(int64, int64, int64, REAL))
def _divide(sums, out, width, total):
    """Write the sums of a row divided by its total weight. Return flags that describe the result."""
    divisor, zero, squares = spread(total), spread(_ZERO), spread(_ZERO)
    for e in range(0, width, LANES):
        numbers = load(sums + e * ITEM) / divisor
        zero = zero + numbers * spread(_ZERO)
        lifted = numbers * spread(_TO_ONE)
        squares = squares + lifted * lifted
        if e + LANES <= width:
            store(numbers, out + e * ITEM)
        else:
            store(numbers, sums + e * ITEM)
    for e in range(width // LANES * LANES, width):
        write(read(sums + e * ITEM, _ZERO), out + e * ITEM)
    flags = _LARGE if any_less(spread(_ONE), squares) else _SMALL
    return flags if all_less(zero, spread(_ONE)) else flags | _NOT_FINITE


@register_jitable
def _rows_of_sums(panel, sums, rows):
    """Return the address of a panel's sums with each lane's adjacent; for AMX they are transposed to `rows`."""
    if panel.pieces == 0:
        return sums
    transpose_all(sums, ROW, panel.width, panel.n_lanes, rows, panel.width * ITEM)
    return rows


@of_vectors
def _if_finite(x, this, that):
    return where_less(x - x, spread(_ONE), this, that)  # inf - inf is NaN


@compiled(void(int64, int64, REAL))
def _log_sums(tops, totals, scale):
    """Replace a vector of largest products by log-sum-exps, and the sums of weights by the rounding errors of those.

    The largest score must be the very one of `weigh_by_lse`, or the weights there would not sum to 1. So it is exact,
    unless it is so large that numbers are 2 apart, 2^24 in float32. Then it is rounded, as in the plain formula, since
    its rounding error would leave no digits for the logarithm of the sum.
    """
    top, total, factor, zero = load(tops), load(totals), spread(scale), spread(_ZERO)
    score = rounded_product(top, factor)
    beyond = where_less(larger(score, zero - score), spread(_ROUNDED), product_minus(top, factor, score), zero)
    large, small = log_of_lifted(total)
    lse, rest = two_sum(score, large)
    for term in (beyond, small):
        lse, lost = two_sum(lse, term)
        rest = rest + lost
    lse, rest = two_sum(lse, rest)
    lse = where_less(total, spread(_LEAST), spread(_NOTHING), _if_finite(score, lse, score + small))
    store(lse, tops)
    store(_if_finite(lse, rest, zero), totals)


@register_jitable
def _is_query_nan(panel, j):
    """Return whether the query of a lane has a NaN; False for AMX, which has only its pieces."""
    if is_of_few(panel):
        query, stride = panel.queries + j * panel.depth * ITEM, ITEM
    else:
        query, stride = locate_lane(panel.queries, panel.depth, panel.n_lanes, j)
    is_nan = False
    for d in range(panel.depth if panel.pieces == 0 else 0):
        is_nan |= np.isnan(read(query + d * stride, _ZERO))
    return is_nan


@register_jitable
def _write_lanes(panel, numbers, head, first_row, target):
    """Write a number of each lane to its head and row of an array."""
    j, (r, i) = 0, divmod(panel.lane, panel.n_rows)
    while j < panel.n_lanes:
        n, place = min(panel.n_rows - i, panel.n_lanes - j), ((head + r) * target.shape[1] + first_row + i) * ITEM
        copy_row(numbers + j * ITEM, ITEM, OWN_KIND, n, _ONE, address_of(target) + place, n)
        j, r, i = j + n, r + 1, 0


@linked(int64(PANEL_TYPE, boolean, int64, int64, int64, REAL, REAL[:, :, ::1], REAL[:, ::1], REAL[:, ::1]))
def write_rows(panel, is_kept, rows, head, first_row, scale, out, lse, rest):
    """Write the results of a panel's lanes. Return the flags of `_divide` for the lanes that see any key.

    The maxima and sums of the panel are overwritten.
    """
    flags, width, sums = 0, out.shape[2], panel.kept if is_kept else panel.sums
    totals, sums = sums + panel.width * ROW, _rows_of_sums(panel, sums, rows)
    r, i = divmod(panel.lane, panel.n_rows)
    for j in range(panel.n_lanes):
        total, place = read(totals + j * ITEM, _ZERO), ((head + r) * out.shape[1] + first_row + i) * width * ITEM
        counts = total != 0  # 0 if it sees no key, or a bias of -inf hides all; then only NaN is reported
        row_flags = _divide(sums + j * panel.width * ITEM, out.ctypes.data + place, width, total if counts else _ONE)
        if not (np.isnan(total) and _is_query_nan(panel, j)):  # else NaN is the right result
            flags |= row_flags if counts else row_flags & _NOT_FINITE
        r, i = (r, i + 1) if i + 1 < panel.n_rows else (r + 1, 0)
    for offset in range(0, panel.n_lanes * ITEM, VECTOR_BYTES):
        _log_sums(panel.tops + offset, totals + offset, scale)
    _write_lanes(panel, panel.tops, head, first_row, lse)
    _write_lanes(panel, totals, head, first_row, rest)
    return flags


@register_jitable
def are_finite(flags):
    """Return whether results with these flags of `write_rows` are finite."""
    return flags & _NOT_FINITE == 0


@register_jitable
def are_valid(flags, is_by_amx):
    """Return whether results with these flags of `write_rows` are finite, and not all so small that AMX lost digits.

    Vectors only lose terms that are 2^LIFT times smaller than any normal number, as the plain formula does, too.
    """
    return are_finite(flags) and not (is_by_amx and flags == _SMALL)
