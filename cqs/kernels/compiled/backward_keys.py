"""Sums for the gradients of the keys and values of one head, in pages that are only reset and added if they are used.

Under a window, the queries of an item see few of the keys. To reset and add all sums for each item would take a time
that grows with the square of the length.
"""

from typing import NamedTuple

from numba import boolean, int64, types, void

from cqs.schedule.block_sizes import PAGE_KEYS

from .decorators import compiled, linked
from .functions import LIFT
from .number import ITEM, REAL, as_real
from .reading import padded, read, write
from .tiles import fill
from .vectors import LANES, VECTOR_BYTES, all_less, load, spread, store

__all__ = ["KeySums", "finish_keys", "is_finite", "open_keys", "write_row"]

_ZERO, _ONE, _LOWER = as_real(0), as_real(1), as_real(2.0**-LIFT)


class KeySums(NamedTuple):
    """Buffers for the sums of a head."""

    dk: int  # address, like the next two
    dv: int
    used: int  # a number for each page, which is 0 until its sums are reset
    n_keys: int
    width: int  # padded, like the next
    value_width: int


_SUMS = types.NamedUniTuple(int64, 6, KeySums)


@compiled(boolean(int64, int64, REAL))
def is_finite(numbers, n, factor):
    """Return whether n numbers times a factor are finite; n is a multiple of `LANES`."""
    zero = spread(_ZERO)
    for place in range(numbers, numbers + n * ITEM, VECTOR_BYTES):
        zero = zero + load(place) * spread(factor) * spread(_ZERO)
    return all_less(zero, spread(_ONE))


@linked(void(int64, int64, int64, REAL, REAL, boolean))
def write_row(sums, row, width, first, second, adds):
    """Write a row of sums times two factors, or add it to the numbers that are there."""
    for e in range(0, width // LANES * LANES, LANES):
        numbers = load(sums + e * ITEM) * spread(first) * spread(second)
        store(numbers + load(row + e * ITEM) if adds else numbers, row + e * ITEM)
    for e in range(width // LANES * LANES, width):
        number = read(sums + e * ITEM, _ZERO) * first * second
        write(number + read(row + e * ITEM, _ZERO) if adds else number, row + e * ITEM)


@linked(void(_SUMS, int64, int64))
def open_keys(sums, first, end):
    """Reset the sums in the pages of some keys, unless they are in use."""
    for page in range(first // PAGE_KEYS, -(-end // PAGE_KEYS)):
        if read(sums.used + page * ITEM, _ZERO) == _ZERO:
            write(_ONE, sums.used + page * ITEM)
            key = page * PAGE_KEYS
            n = min(PAGE_KEYS, sums.n_keys - key)
            fill(sums.dk + key * sums.width * ITEM, n * sums.width, _ZERO)
            fill(sums.dv + key * sums.value_width * ITEM, n * sums.value_width, _ZERO)


@linked(void(int64[:, :, :, ::1], int64, int64, int64, int64[::1], int64, int64, REAL, REAL))
def _add_up(gradients, batch, head, which, starts, sums, used, first, second):
    """Add the sums of keys (`which` is 0) or values (1), times two factors, to their gradients, chunk by chunk."""
    for n in range(gradients.shape[1]):
        width, row_bytes = gradients[batch, n, which, 5], gradients[batch, n, which, 2]
        rows = gradients[batch, n, which, 0] + head * gradients[batch, n, which, 1]
        for page in range(starts[n] // PAGE_KEYS, -(-starts[n + 1] // PAGE_KEYS)):
            if read(used + page * ITEM, _ZERO) != _ZERO:
                for i in range(max(page * PAGE_KEYS, starts[n]), min((page + 1) * PAGE_KEYS, starts[n + 1])):
                    row = rows + (i - starts[n]) * row_bytes
                    write_row(sums + i * padded(width) * ITEM, row, width, first, second, True)


@linked(boolean(int64[:, :, :, ::1], int64, int64, int64[::1], _SUMS, REAL, REAL))
def finish_keys(gradients, batch, head, starts, sums, first, second):
    """Add the sums of a head's keys and values to their gradients if all are finite. Return whether they are."""
    for page in range(-(-sums.n_keys // PAGE_KEYS)):
        if read(sums.used + page * ITEM, _ZERO) != _ZERO:
            key = page * PAGE_KEYS
            n = min(PAGE_KEYS, sums.n_keys - key)
            if not is_finite(sums.dk + key * sums.width * ITEM, n * sums.width, first):
                return False
            if not is_finite(sums.dv + key * sums.value_width * ITEM, n * sums.value_width, _ONE):
                return False
    _add_up(gradients, batch, head, 0, starts, sums.dk, sums.used, first, second)
    _add_up(gradients, batch, head, 1, starts, sums.dv, sums.used, _LOWER, _ONE)
    return True
