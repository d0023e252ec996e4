"""Random masks, as dropout uses them: the hashes of `cqs.masks.Random`, computed for a vector of queries at a time."""

import numpy as np
from llvmlite import ir
from numba import int64, types, void
from numba.extending import intrinsic

from cqs.masks.random_pairs import HASH_FACTORS, HASH_SHIFTS, ODD

from .decorators import linked
from .number import as_real
from .reading import ROW, TOKEN_BYTES, nth, padded, read, write
from .vectors import LANES, VECTOR_BYTES, VECTOR_TYPE, load, pointer, spread, store

__all__ = ["hide_at_random"]

_HASH, _HASH_BYTES = ir.IntType(32), 4
_HASHES = ir.VectorType(_HASH, LANES)
_NOTHING = as_real(-np.inf)


def _constant(number):
    return ir.Constant(_HASHES, [number] * LANES)


def _spread(builder, number):
    """Return a vector with the last 32 bits of an integer in each lane."""
    first = builder.insert_element(_constant(0), builder.trunc(number, _HASH), _HASH(0))
    return builder.shuffle_vector(first, first, _constant(0))


def _hashed(builder, x):
    """Generate `cqs.masks.random_pairs._hashed`."""
    for shift, factor in zip(HASH_SHIFTS, HASH_FACTORS, strict=False):
        x = builder.mul(builder.xor(x, builder.lshr(x, _constant(shift))), _constant(factor))
    return builder.xor(x, builder.lshr(x, _constant(HASH_SHIFTS[-1])))


@intrinsic
def _hash_queries(typing, address, state):
    """Replace `LANES` token numbers of 32 bits by their hashes, for the head that has this state."""

    def generate(context, builder, _, args):
        place = pointer(builder, args[0], _HASHES)
        of_tokens = _hashed(builder, builder.load(place, align=1))
        builder.store(_hashed(builder, builder.xor(of_tokens, _spread(builder, args[1]))), place, align=1)
        return context.get_dummy_value()

    return types.void(int64, int64), generate


@intrinsic
def _where_drawn(typing, queries, key, first, last, this, that):
    """Return `this` in lanes where the hash of query and key is from `first` to `last`, and `that` in the others.

    `queries` is the address of the result of `_hash_queries`, and `key` a token number.
    """

    def generate(_, builder, __, args):
        queries, key, first, last, this, that = args
        of_queries = builder.load(pointer(builder, queries, _HASHES), align=1)
        hashes = _hashed(builder, builder.xor(of_queries, _spread(builder, builder.mul(key, key.type(ODD)))))
        above = builder.sub(hashes, _spread(builder, first))  # smaller hashes wrap around
        is_drawn = builder.icmp_unsigned("<=", above, _spread(builder, builder.sub(last, first)))
        return builder.select(is_drawn, this, that)

    return VECTOR_TYPE(int64, int64, int64, int64, VECTOR_TYPE, VECTOR_TYPE), generate


@linked(void(*[int64] * 12))
def hide_at_random(state, first, stop, tile, n_keys, key_token, listed, tokens, n_rows, lane, n_lanes, room):
    """Set the scores of a tile to -inf where the hash of their pair is in `range(first, stop)`, which is not empty.

    See `cqs.masks.random_pairs.RandomPairs` for the state of a head, and `change_scores` for the other arguments.
    """
    row = lane % n_rows
    for j in range(padded(n_lanes)):
        write(np.uint32(read(tokens + row * TOKEN_BYTES, np.int64(0))), room + j * _HASH_BYTES)
        row = row + 1 if row + 1 < n_rows else 0
    for n in range(padded(n_lanes) // LANES):
        queries = room + n * LANES * _HASH_BYTES
        _hash_queries(queries, state)
        for i in range(n_keys):
            place, key = tile + i * ROW + n * VECTOR_BYTES, key_token + nth(listed, i)
            store(_where_drawn(queries, key, first, stop - 1, spread(_NOTHING), load(place)), place)
