"""Booleans of any strides as words of 32 bits. A word is of one query, and its lowest bit is of the first key.

A transposed array is read along its columns, for up to 32 consecutive queries at a time. Along its rows, each boolean
would be in a cache line of its own.
"""

from typing import NamedTuple

import numpy as np
from llvmlite import ir
from numba import boolean, int64, types, void
from numba.core import cgutils
from numba.extending import intrinsic, register_jitable

from cqs.schedule.block_sizes import BITS, PANEL, WORD_BYTES

from .decorators import linked, of_vectors
from .number import as_real
from .reading import nth, read, write
from .vectors import LANES, VECTOR_BYTES, VECTOR_TYPE, load, load_strided, pointer, spread, store

__all__ = ["Columns", "are_false", "bits_before", "hide_unset", "is_read_by_columns", "read_columns", "word_of"]

_NOTHING = as_real(-np.inf)
_WORD = ir.IntType(BITS)
_LEAST_ROWS = 8  # fewer are read faster one by one

assert PANEL % BITS == 0, "`_set_bit` must stay within the words of a panel"


class Columns(NamedTuple):
    """The booleans of some consecutive keys."""

    address: int  # for the first of them, and query 0
    row_bytes: int
    item_bytes: int
    n_keys: int


_COLUMNS_TYPE = types.NamedUniTuple(int64, len(Columns._fields), Columns)


def _single_bits(builder, bit, n):
    """Return a vector of n words in which only this bit is set."""
    zeros, one = ir.Constant(ir.VectorType(_WORD, n), None), builder.shl(_WORD(1), builder.trunc(bit, _WORD))
    return builder.shuffle_vector(builder.insert_element(zeros, one, _WORD(0)), zeros, zeros)


@intrinsic
def _where_set(typing, words, bit, this, that):
    """Return `this` in lanes whose word, one of `LANES` consecutive ones, has a bit set, and `that` in the others."""

    def generate(_, builder, __, args):
        ones = _single_bits(builder, args[1], LANES)
        bits = builder.and_(builder.load(pointer(builder, args[0], ones.type), align=1), ones)
        return builder.select(builder.icmp_unsigned("!=", bits, ones.type(None)), args[2], args[3])

    return VECTOR_TYPE(int64, int64, VECTOR_TYPE, VECTOR_TYPE), generate


@of_vectors
def hide_unset(scores, words, bit, n_lanes):
    """Set the scores of one key to -inf in the lanes whose word does not have this bit set."""
    for n in range(PANEL // LANES):  # a constant, so that the loop is unrolled
        if n * LANES < n_lanes:
            place = scores + n * VECTOR_BYTES
            store(_where_set(words + n * LANES * WORD_BYTES, bit, load(place), spread(_NOTHING)), place)


@register_jitable(forceinline=True)
def bits_before(end, n):
    """Return n bits, of which those before number `end` are set."""
    return (1 << min(max(end, 0), n)) - 1


@intrinsic
def _set_bit(typing, words, bit, chosen):
    """Set a bit in those of 32 consecutive words that the bits of `chosen` stand for."""

    def generate(context, builder, _, args):
        ones = _single_bits(builder, args[1], BITS)
        is_chosen = builder.bitcast(builder.trunc(args[2], _WORD), ir.VectorType(ir.IntType(1), BITS))
        place, new = pointer(builder, args[0], ones.type), builder.select(is_chosen, ones, ones.type(None))
        builder.store(builder.or_(builder.load(place, align=1), new), place, align=1)
        return context.get_dummy_value()

    return void(int64, int64, int64), generate


@intrinsic
def _load_word(typing, address, stride):
    """Return 32 booleans that are `stride` bytes apart as bits. With a constant stride of 1, that is one load."""

    def generate(_, builder, __, args):
        (address, stride), kind = args, ir.VectorType(ir.IntType(8), BITS)
        booleans = cgutils.alloca_once(builder, kind)
        with builder.if_else(builder.icmp_signed("==", stride, stride.type(1))) as (adjacent, strided):
            with adjacent:
                builder.store(builder.load(pointer(builder, address, kind), align=1), booleans)
            with strided:
                builder.store(load_strided(builder, address, stride, kind), booleans)
        bits = builder.icmp_unsigned("!=", builder.load(booleans), kind(None))
        return builder.zext(builder.bitcast(bits, _WORD), address.type)

    return int64(int64, int64), generate


@linked(int64(int64, int64, int64))
def _one_by_one(address, stride, n):
    if n == BITS:
        return _load_word(address, stride)
    word = 0
    for i in range(n):
        word |= np.int64(read(address + i * stride, np.uint8(0)) != 0) << i
    return word


@register_jitable(forceinline=True)
def word_of(line, stride, first, end):
    """Return up to 32 booleans of a row or a column as bits. Nothing is read before the line, or from `end` on."""
    if stride == 1 and end >= BITS:
        return _load_word(line + end - BITS, 1) >> (first + BITS - end)
    return _one_by_one(line + first * stride, stride, end - first)


@register_jitable
def is_read_by_columns(columns, n_rows):
    """Return whether queries are closer in memory than keys, and there are enough of them."""
    return 0 < abs(columns.row_bytes) < abs(columns.item_bytes) and n_rows >= _LEAST_ROWS


@register_jitable
def _run_at(tokens, row, most):
    """Return the token of a row, and the end of at most `most` consecutive tokens from there on."""
    first, n = nth(tokens, row), 1
    while n < most and nth(tokens, row + n) == first + n:
        n += 1
    return first, first + n


@linked(void(_COLUMNS_TYPE, *[int64] * 5))
def read_columns(columns, tokens, n_rows, lane, n_lanes, words):
    """Write a word of at most 32 keys for each lane of a panel. Lanes are numbered head by head, row by row."""
    for j in range(PANEL):
        write(np.uint32(0), words + j * WORD_BYTES)
    j = 0
    while j < n_lanes:
        row, shift = (lane + j) % n_rows, j % BITS
        first, end = _run_at(tokens, row, min(n_rows - row, n_lanes - j, BITS - shift))
        for key in range(columns.n_keys):
            seeing = word_of(columns.address + key * columns.item_bytes, columns.row_bytes, first, end)
            _set_bit(words + (j - shift) * WORD_BYTES, key, seeing << shift)
        j += end - first


@register_jitable(forceinline=True)
def _is_false(line, stride, first, end):
    some = word_of(line, stride, max(end - BITS, first), end)
    for start in range(first, end - BITS, BITS):
        some |= word_of(line + start * stride, stride, 0, BITS)
    return some == 0


@register_jitable
def _are_false_by_columns(columns, tokens, n_rows):
    row = 0
    while row < n_rows:
        first, end = _run_at(tokens, row, n_rows - row)
        for key in range(columns.n_keys):
            if not _is_false(columns.address + key * columns.item_bytes, columns.row_bytes, first, end):
                return False
        row += end - first
    return True


@linked(boolean(_COLUMNS_TYPE, int64, int64))
def are_false(columns, tokens, n_rows):
    """Return whether `Columns` are False for all queries in a list of tokens."""
    if is_read_by_columns(columns, n_rows):
        return _are_false_by_columns(columns, tokens, n_rows)
    for row in range(n_rows - 1, -1, -1):  # later queries usually see more
        if not _is_false(columns.address + nth(tokens, row) * columns.row_bytes, columns.item_bytes, 0, columns.n_keys):
            return False
    return True
