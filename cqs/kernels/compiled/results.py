"""The end of the forward pass for a panel: its sums become outputs and log-sum-exps."""

import numpy as np
from numba import boolean, float64, int64
from numba.extending import register_jitable
from numba.types import UniTuple

from .decorators import compiled, linked
from .dots import is_of_few
from .exact_products import product_minus
from .functions import LIFT
from .micro_panels import locate_lane
from .number import IS_DOUBLE, ITEM, LIMITS, REAL, ROUNDED, as_real
from .panels import PANEL_TYPE
from .reading import ROW, read, transpose_all, write
from .vectors import LANES, all_less, any_less, largest_of, load, spread, store

__all__ = ["are_finite", "are_valid", "write_rows"]

_ZERO, _ONE, _NOTHING = as_real(0), as_real(1), as_real(-np.inf)
_LN2, _LOWER = 0.6931471805599453, 2.0**-LIFT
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


@compiled(UniTuple(REAL, 2)(REAL, REAL, float64))
def _log_sum(top, scale, total):
    """Return a log-sum-exp and its rounding error, given the largest product, its factor, and the sum of weights.

    The largest score must be the very one of `weigh_by_lse`, or the weights there would not sum to 1. So it is exact,
    unless it is so large that numbers are 2 apart, 2^24 in float32. Then it is rounded, as in the plain formula, since
    its rounding error would leave no digits for the logarithm of the sum.
    """
    score, beyond = np.float64(top * scale), 0.0
    if abs(score) < ROUNDED:
        beyond = largest_of(product_minus(spread(top), spread(scale), spread(top * scale)))
    logarithm, lost = (np.log2(total) - LIFT) * _LN2, 0.0
    if IS_DOUBLE:  # it has a rounding error, too, which is found by exponentiating it again
        total = total * _LOWER
        logarithm = np.log(total)
        root = np.exp(logarithm / -2)
        lost = total * root * root - 1
    lse = as_real(score + (logarithm + beyond))
    added = lse - score
    rest = as_real((score - (lse - added)) + (logarithm - added) + beyond + lost)
    return lse, rest if np.isfinite(lse) else _ZERO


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


@linked(int64(PANEL_TYPE, boolean, int64, int64, int64, REAL, REAL[:, :, ::1], REAL[:, ::1], REAL[:, ::1]))
def write_rows(panel, is_kept, rows, head, first_row, scale, out, lse, rest):
    """Write the results of a panel's lanes. Return the flags of `_divide` for the lanes that see any key."""
    flags, width, sums = 0, out.shape[2], panel.kept if is_kept else panel.sums
    totals, sums = sums + panel.width * ROW, _rows_of_sums(panel, sums, rows)
    r, i = divmod(panel.lane, panel.n_rows)
    for j in range(panel.n_lanes):
        top, total = read(panel.tops + j * ITEM, _ZERO), read(totals + j * ITEM, _ZERO)
        h, row = head + r, first_row + i
        place = out.ctypes.data + (h * out.shape[1] + row) * width * ITEM
        counts = total != 0  # 0 if it sees no key, or a bias of -inf hides all; then only NaN is reported
        row_flags = _divide(sums + j * panel.width * ITEM, place, width, total if counts else _ONE)
        if not (np.isnan(total) and _is_query_nan(panel, j)):  # else NaN is the right result
            flags |= row_flags if counts else row_flags & _NOT_FINITE
        lse[h, row], rest[h, row] = _log_sum(top, scale, total) if counts else (_NOTHING, _ZERO)
        r, i = (r, i + 1) if i + 1 < panel.n_rows else (r + 1, 0)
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
