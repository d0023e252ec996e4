"""Reading inputs of any dtype and strides, in place or copied."""

from typing import NamedTuple

import numpy as np
from numba import int64, types, void
from numba.extending import intrinsic, register_jitable

from cqs.kernels.numba.tables import BFLOAT16, FLOAT16, FLOAT32, FLOAT64
from cqs.schedule.block_sizes import LINE_BYTES, PANEL

from .decorators import compiled, linked, of_vectors
from .number import ITEM, OWN_KIND, REAL, as_real
from .prefetching import prefetch
from .vectors import LANES, VECTOR_BYTES, load, load_any, pointer, spread, store, transpose

__all__ = [
    "COPIED",
    "HALVES_IN_PLACE",
    "IN_PLACE",
    "ROW",
    "ROWS_TYPE",
    "TOKEN_BYTES",
    "Rows",
    "address_of",
    "copy_any",
    "copy_listed",
    "copy_queries",
    "copy_row",
    "copy_rows",
    "is_contiguous",
    "locate",
    "locate_query",
    "nth",
    "number_at",
    "padded",
    "pitch",
    "place",
    "read",
    "readable",
    "span_of",
    "transpose_all",
    "write",
]

ROW = ITEM * PANEL  # bytes per row of a tile or panel, which has a number for each of 64 queries
TOKEN_BYTES = 8  # per token number
COPIED, IN_PLACE, HALVES_IN_PLACE = range(3)  # see `readable`
_HALF_LIFT = np.float32(2.0**112)  # from the exponent bias of float16 to that of float32
_HALF_UNIT = np.float32(2.0**-24)  # the smallest positive number of float16
_ZERO, _ONE = as_real(0), as_real(1)
_HALF = 2  # bytes of a 16-bit number


@register_jitable
def address_of(array):
    """Return the address of an array."""
    return np.int64(array.ctypes.data)


@compiled(int64(types.Array(REAL, 3, "A", readonly=True)), is_short=True)
def place(matrices):
    """Return the address of an array of matrices, seven times as fast as NumPy's attributes."""
    return address_of(matrices)


@register_jitable
def padded(width):
    """Return a width rounded up to whole vectors."""
    return -(-width // LANES) * LANES


@register_jitable
def pitch(width):
    """Return the distance of copied rows, in numbers: an odd number of cache lines, so that they use all of a cache.

    A cache keeps only about eight lines whose addresses are equal modulo 4 KiB.
    """
    return (-(-width * ITEM // LINE_BYTES) | 1) * LINE_BYTES // ITEM


@intrinsic
def read(typing, address, like):
    """Return the number at an address, with the type of `like`. The address may be unaligned."""

    def generate(context, builder, signature, args):
        kind = context.get_value_type(signature.args[1])
        return builder.load(pointer(builder, args[0], kind), align=1)

    return like(int64, like), generate


@intrinsic
def write(typing, number, address):
    """Write a number to an address, which may be unaligned."""

    def generate(context, builder, signature, args):
        builder.store(args[0], pointer(builder, args[1], args[0].type), align=1)
        return context.get_dummy_value()

    return types.void(number, int64), generate


@register_jitable(forceinline=True)
def nth(listed, i):
    """Return number i of a list of keys, or i itself if its address is 0; see `cqs.kernels.compiled.gathering`."""
    return read(listed + i * TOKEN_BYTES, np.int64(0)) if listed != 0 else i


@compiled(REAL(int64, int64))
def number_at(address, kind):
    """Return the number at an address."""
    if kind == FLOAT32:
        return as_real(read(address, np.float32(0)))
    if kind == FLOAT64:
        return as_real(read(address, np.float64(0)))
    bits = read(address, np.uint16(0))
    if kind != FLOAT16:
        return np.uint32(np.uint32(bits) << np.uint32(16)).view(np.float32)
    units = np.uint32(bits & np.uint16(0x7FFF))
    magnitude = np.uint32(units << np.uint32(13))
    if units < np.uint32(0x400):  # subnormal as shifted bits, which would be slow
        number = np.float32(units) * _HALF_UNIT
    elif units < np.uint32(0x7C00):
        number = magnitude.view(np.float32) * _HALF_LIFT
    else:
        number = np.uint32(magnitude | np.uint32(0x7F800000)).view(np.float32)
    return -number if bits & np.uint16(0x8000) else number


@of_vectors
def _load_halves(address, kind):
    return load_any(address, _HALF, FLOAT16) if kind == FLOAT16 else load_any(address, _HALF, BFLOAT16)


@linked(void(int64, int64, int64, int64, REAL, int64, int64))
def copy_row(row, item_bytes, kind, width, factor, target, target_width):
    """Copy a row, times a factor, and fill the target with zeros up to `target_width`."""
    for d in range(width // LANES * LANES, target_width - LANES + 1, LANES):
        store(spread(_ZERO), target + d * ITEM)
    for d in range(max(width, target_width // LANES * LANES), target_width):
        write(_ZERO, target + d * ITEM)
    if width < LANES:
        for d in range(width):
            write(number_at(row + d * item_bytes, kind) * factor, target + d * ITEM)
        return
    for first in range(0, width, LANES):
        d = min(first, width - LANES)  # the last vector may overlap the one before
        store(load_any(row + d * item_bytes, item_bytes, kind) * spread(factor), target + d * ITEM)


@linked(void(*[int64] * 6))
def copy_listed(row, item_bytes, kind, listed, n, target):
    """Copy the first n numbers of a row, or those in a list, and fill the last vector with zeros."""
    if listed == 0:
        copy_row(row, item_bytes, kind, n, _ONE, target, padded(n))
        return
    for i in range(padded(n)):
        write(number_at(row + nth(listed, i) * item_bytes, kind) if i < n else _ZERO, target + i * ITEM)


@linked(void(*[int64] * 6))
def copy_rows(rows, row_bytes, n_rows, width, target, target_row):
    """Copy rows whose width is a multiple of `LANES`. Source and target have row strides in bytes."""
    for i in range(n_rows):
        for e in range(0, width * ITEM, LANES * ITEM):
            store(load(rows + i * row_bytes + e), target + i * target_row + e)


@linked(void(*[int64] * 7))
def _widen_rows(rows, row_bytes, kind, n_rows, width, target, target_row):
    """Do what `copy_rows` does, for numbers of 16 bits."""
    for _ in range(n_rows):
        for d in range(0, width, LANES):
            store(_load_halves(rows + d * _HALF, kind), target + d * ITEM)
        rows, target = rows + row_bytes, target + target_row


@linked(void(*[int64] * 6))
def transpose_all(source, source_row, n_rows, n_columns, target, target_row):
    """Transpose a matrix, in whole squares of `LANES` rows."""
    for i in range(0, n_rows, LANES):
        for j in range(0, n_columns, LANES):
            transpose(source + i * source_row + j * ITEM, source_row, target + j * target_row + i * ITEM, target_row)


class Rows(NamedTuple):
    """Some keys, values or rows of a bias, of one head, as the caller has stored them."""

    address: int
    row_bytes: int
    item_bytes: int
    kind: int  # dtype
    width: int
    n: int


ROWS_TYPE = types.NamedUniTuple(int64, len(Rows._fields), Rows)


@register_jitable
def _rows(place, head, first, n):
    return Rows(place[0] + head * place[1] + first * place[2], place[2], place[3], place[4], place[5], n)


@register_jitable
def locate(chunks, batch, chunk, head, first, n):
    """Return the `Rows` of n keys of a chunk, and of their values; see `cqs.kernels.numba.tables.places_of_keys`."""
    return _rows(chunks[batch, chunk, 0], head, first, n), _rows(chunks[batch, chunk, 1], head, first, n)


@register_jitable
def is_contiguous(rows):
    """Return whether some `Rows` follow each other in memory, so that all cache lines between them are read."""
    return 0 < rows.item_bytes <= ITEM and rows.row_bytes == rows.width * rows.item_bytes


@register_jitable
def span_of(rows):
    """Return the address of some `Rows`, and how many bytes to prefetch: all if they are contiguous, else none."""
    return rows.address, rows.n * rows.row_bytes if is_contiguous(rows) else 0


@register_jitable
def _copy_by_columns(rows, target, target_row, target_width):
    """Do what `copy_any` does in squares of `LANES` rows, of which at least one must fit."""
    address, row_bytes, item_bytes, kind, width, n_rows = rows
    for i in range(n_rows):
        for d in range(width, target_width):
            write(_ZERO, target + i * target_row + d * ITEM)
    for first_column in range(0, width, LANES):
        for first_row in range(0, n_rows, LANES):
            d, i = min(first_column, width - LANES), min(first_row, n_rows - LANES)  # the last squares may overlap
            corner, square = address + i * row_bytes + d * item_bytes, target + i * target_row + d * ITEM
            for n in range(LANES):
                column = corner + n * item_bytes
                prefetch(column + n_rows * row_bytes)  # for the next call
                store(load_any(column, row_bytes, kind), square + n * target_row)
            transpose(square, target_row, square, target_row)


@linked(void(ROWS_TYPE, int64, int64, int64))
def copy_any(rows, target, target_row, target_width):
    """Do what `copy_row` does, for `Rows` of any strides. A transposed array is read along its columns."""
    address, row_bytes, item_bytes, kind, width, n_rows = rows
    if 0 < row_bytes < abs(item_bytes) and min(width, n_rows) >= LANES:
        _copy_by_columns(rows, target, target_row, target_width)
        return
    for i in range(n_rows):
        copy_row(address + i * row_bytes, item_bytes, kind, width, _ONE, target + i * target_row, target_width)


@linked(types.UniTuple(int64, 3)(ROWS_TYPE, int64, int64, int64))
def readable(rows, room, room_width, access):
    """Return the address, row stride in bytes and dtype from which to read some `Rows`.

    If `access` is COPIED, they are copied to `room`, a `pitch` apart, where products read them fastest: the rows of
    callers are often a power of 2 apart, and their vectors cross cache lines. IN_PLACE saves the copy for rows of
    `room_width` adjacent numbers of this type, and HALVES_IN_PLACE also if these have 16 bits. Other rows are then
    copied without gaps.
    """
    address, row_bytes, item_bytes, kind, width, n_rows = rows
    is_own = width == room_width and kind == OWN_KIND and item_bytes == ITEM
    is_half = width == room_width and kind in (FLOAT16, BFLOAT16) and item_bytes == _HALF
    if (is_own and access != COPIED) or (is_half and access == HALVES_IN_PLACE):
        return address, row_bytes, kind
    room_row = (pitch(room_width) if access == COPIED else room_width) * ITEM
    if is_own and width % LANES == 0:
        copy_rows(address, row_bytes, n_rows, width, room, room_row)
    elif is_half and width % LANES == 0:
        _widen_rows(address, row_bytes, kind, n_rows, width, room, room_row)
    else:
        copy_any(rows, room, room_row, room_width)
    return room, room_row, OWN_KIND


@register_jitable
def _shifted(row, shifts):
    """Return where a row of a call is in its array. `shifts` is the address of `Region.query_shifts`, or 0."""
    if shifts == 0:
        return row
    while row >= read(shifts, np.int64(0)):
        shifts += 2 * TOKEN_BYTES
    return row + read(shifts + TOKEN_BYTES, np.int64(0))


@register_jitable
def locate_query(queries, shifts, batch, head, row):
    """Return the `Rows` of one query."""
    return _rows(queries[batch], head, _shifted(row, shifts), np.int64(1))


@linked(void(int64[:, ::1], int64, int64, int64, int64, int64, int64, int64, REAL, int64))
def copy_queries(queries, shifts, batch, head, first, n_rows, lane, n_lanes, factor, rows):
    """Copy the queries of some lanes to consecutive rows, times a factor. Lanes are numbered head by head, row by row.

    Rows are padded to whole vectors with zeros.
    """
    address, head_bytes, row_bytes = queries[batch, 0], queries[batch, 1], queries[batch, 2]
    item_bytes, kind, width = queries[batch, 3], queries[batch, 4], queries[batch, 5]
    stride = padded(width) * ITEM
    is_plain = kind == OWN_KIND and item_bytes == ITEM and width % LANES == 0
    r, i = divmod(lane, n_rows)
    for j in range(n_lanes):
        row, target = address + (head + r) * head_bytes + _shifted(first + i, shifts) * row_bytes, rows + j * stride
        if is_plain:  # for such short rows, a call of `copy_row` takes longer than the copy
            for offset in range(0, stride, VECTOR_BYTES):
                store(load(row + offset) * spread(factor), target + offset)
        else:
            copy_row(row, item_bytes, kind, width, factor, target, padded(width))
        r, i = (r, i + 1) if i + 1 < n_rows else (r + 1, 0)
