"""Queries, keys and values in the layout that AMX multiplies: the pieces of their numbers, in tiles.

A product of tiles sums over 16 pairs of numbers. Any numbers may form a pair, as long as both arrays use the same
pairs. Here, the numbers of a pair are 16 apart, so the pieces of two vectors can be combined lane by lane.
"""

import numpy as np
from llvmlite import ir
from numba import boolean, int64, types
from numba.extending import intrinsic, register_jitable

from cqs.schedule.block_sizes import TILE_WIDTH

from .decorators import compiled_for_amx
from .number import ITEM
from .reading import ROW, copy_rows
from .vectors import (
    INTEGERS,
    LANES,
    VECTOR,
    VECTOR_BYTES,
    VECTOR_TYPE,
    any_less,
    load,
    pointer,
    spread,
    store,
    transpose,
)

__all__ = [
    "STEP",
    "TILE_BYTES",
    "in_steps",
    "split_keys",
    "split_last_values",
    "split_pair",
    "split_panel",
    "split_values",
]

STEP = TILE_WIDTH  # terms that one product of tiles sums up
TILE_BYTES = 1024  # 16 rows of 32 16-bit numbers, or of 16 32-bit numbers
_ZERO, _LARGEST = np.float32(0), np.finfo(np.float32).max
_LEAST = np.float32(2.0**-100)  # smallest nonzero magnitude whose pieces keep all digits
_INTEGER = ir.IntType(64)


def _split(is_rounded):
    """Return an intrinsic that writes the pieces of two vectors."""

    @intrinsic
    def split(typing, even, odd, target, piece_bytes, n_pieces):
        def constant(number):
            return ir.Constant(INTEGERS, [number] * LANES)

        def generate(context, builder, signature, args):
            *rests, target, piece_bytes, n_pieces = args
            done = builder.append_basic_block("split")
            for n in range(3):
                pieces = []
                for i, rest in enumerate(rests):
                    bits = builder.bitcast(rest, INTEGERS)
                    if is_rounded and n < 2:  # the last piece is exact without rounding, and NaN stays NaN
                        is_last = builder.icmp_signed("==", n_pieces, _INTEGER(n + 1))
                        bits = builder.add(bits, builder.select(is_last, constant(0), constant(0x8000)))
                    pieces.append(builder.and_(bits, constant(0xFFFF0000)))
                    rests[i] = builder.fsub(rest, builder.bitcast(pieces[-1], VECTOR))
                pair = builder.or_(builder.lshr(pieces[0], constant(16)), pieces[1])
                place = builder.add(target, builder.mul(piece_bytes, _INTEGER(n)))
                builder.store(pair, pointer(builder, place, INTEGERS), align=4)
                if n < 2:
                    more = builder.append_basic_block(f"piece_{n + 1}")
                    builder.cbranch(builder.icmp_signed(">", n_pieces, _INTEGER(n + 1)), more, done)
                    builder.position_at_end(more)
            builder.branch(done)
            builder.position_at_end(done)
            return context.get_dummy_value()

        return types.void(even, odd, int64, int64, int64), generate

    return split


# Write the pieces of two vectors, in pairs: a row of a tile for each piece, `piece_bytes` apart. A piece has the first
# 8 significant bits of the remainder. `split_pair` truncates. `split_rounded_pair` rounds to nearest, so that the
# products of pieces that are left out do not bias the result.
split_pair, split_rounded_pair = _split(False), _split(True)


@register_jitable
def in_steps(n):
    """Return the number of steps that n numbers take."""
    return -(-n // STEP)


@intrinsic
def _least_size(typing, least, numbers):
    """Return the minimum of `least` and the magnitudes of `numbers` in each lane, ignoring zeros."""

    def generate(_, builder, __, args):
        least, bits = (builder.bitcast(x, INTEGERS) for x in args)
        one = ir.Constant(INTEGERS, [1] * LANES)
        size = builder.lshr(builder.sub(builder.add(bits, bits), one), one)  # clears the sign; 0 becomes the maximum
        return builder.bitcast(builder.select(builder.icmp_unsigned("<", size, least), size, least), VECTOR)

    return VECTOR_TYPE(VECTOR_TYPE, VECTOR_TYPE), generate


@compiled_for_amx(boolean(int64, int64, int64, int64, int64, int64, int64, int64))
def split_keys(k, k_row, n_keys, before, width, n_pieces, piece, target):
    """Write the pieces of keys in the layout of `a` in `multiply_pieces`. Return whether a number is too small for AMX.

    The width is a multiple of `STEP`. The target already holds `before` other keys. Memory after the last key is not
    changed.
    """
    steps, least = width // STEP, spread(_LARGEST)
    for i in range(before, before + n_keys):
        row, place = k + (i - before) * k_row, target + i // LANES * steps * TILE_BYTES + i % LANES * VECTOR_BYTES
        for step in range(steps):
            even, odd = load(row + 2 * step * VECTOR_BYTES), load(row + (2 * step + 1) * VECTOR_BYTES)
            least = _least_size(_least_size(least, even), odd)
            split_rounded_pair(even, odd, place + step * TILE_BYTES, piece, n_pieces)
    return any_less(least, spread(_LEAST))


@compiled_for_amx(VECTOR_TYPE(int64, int64, int64, int64, int64, int64, int64, VECTOR_TYPE, int64))
def _split_step(v, v_row, width, n_pieces, piece, tile_row, target, least, squares):
    """Write the pieces of the values of one step. Return the minimum of `least` and their magnitudes."""
    for n in range(width // LANES):
        source, place = v + n * VECTOR_BYTES, target + n * tile_row
        transpose(source, v_row, squares, VECTOR_BYTES)
        transpose(source + LANES * v_row, v_row, squares + TILE_BYTES, VECTOR_BYTES)
        for e in range(0, TILE_BYTES, VECTOR_BYTES):
            even, odd = load(squares + e), load(squares + TILE_BYTES + e)
            least = _least_size(_least_size(least, even), odd)
            split_rounded_pair(even, odd, place + e, piece, n_pieces)
    return least


@compiled_for_amx(boolean(int64, int64, int64, int64, int64, int64, int64, int64, int64, int64))
def split_values(v, v_row, n_keys, before, width, n_pieces, piece, target, kept, squares):
    """Write the pieces of values, transposed, for each step that is complete. Return what `split_keys` returns.

    Values of an incomplete step wait in `kept`, which has room for one step. `squares` is a buffer for two tiles.
    """
    tile_row, least, n_done = piece * LANES // width, spread(_LARGEST), 0
    while n_done < n_keys:
        step, within = divmod(before + n_done, STEP)
        n, source, row = min(STEP - within, n_keys - n_done), v + n_done * v_row, v_row
        if n < STEP:
            copy_rows(source, row, n, width, kept + within * width * ITEM, width * ITEM)
            source, row = kept, width * ITEM
        if within + n == STEP:
            place = target + step * TILE_BYTES
            least = _split_step(source, row, width, n_pieces, piece, tile_row, place, least, squares)
        n_done += n
    return any_less(least, spread(_LEAST))


@compiled_for_amx(boolean(int64, int64, int64, int64, int64, int64, int64))
def split_last_values(n_keys, width, n_pieces, piece, target, kept, squares):
    """Write the pieces of the values that are left in `kept`, padded with zeros. `n_keys` counts all values."""
    step, within = divmod(n_keys, STEP)
    if within == 0:
        return False
    for place in range(kept + within * width * ITEM, kept + STEP * width * ITEM, VECTOR_BYTES):
        store(spread(_ZERO), place)
    place, row = target + step * TILE_BYTES, width * ITEM
    tile_row, least = piece * LANES // width, spread(_LARGEST)
    least = _split_step(kept, row, width, n_pieces, piece, tile_row, place, least, squares)
    return any_less(least, spread(_LEAST))


@compiled_for_amx(boolean(int64, int64, int64, int64, int64))
def split_panel(numbers, n_vectors, steps, n_pieces, target):
    """Write the pieces of a panel of queries in the layout of `b` in `multiply_pieces`. Return as `split_keys` does.

    The panel has a multiple of `STEP` rows.
    """
    piece, least = steps * 4 * TILE_BYTES, spread(_LARGEST)
    for step in range(steps):
        for i in range(LANES):
            source, place = numbers + (step * STEP + i) * ROW, target + step * 4 * TILE_BYTES + i * VECTOR_BYTES
            for n in range(n_vectors):
                even, odd = load(source + n * VECTOR_BYTES), load(source + LANES * ROW + n * VECTOR_BYTES)
                least = _least_size(_least_size(least, even), odd)
                split_rounded_pair(even, odd, place + n * TILE_BYTES, piece, n_pieces)
    return any_less(least, spread(_LEAST))
