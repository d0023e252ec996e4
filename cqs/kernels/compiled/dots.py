"""Scores of few queries, as in token-by-token generation: a dot product for each query and key.

A tile takes as long for one query as for 16. With few queries, most of the work is reading the keys. Here, a few keys
are read from first to last number, and used for all queries while they are in the cache.
"""

from llvmlite import ir
from numba import int64, types, void
from numba.core import cgutils
from numba.extending import intrinsic, register_jitable

from cqs.kernels.numba.tables import BFLOAT16, FLOAT16
from cqs.schedule.scratch import PANEL

from .decorators import linked
from .number import IS_DOUBLE, ITEM, OWN_KIND, as_real
from .prefetching import generate_prefetch
from .vectors import LANES, VECTOR, VECTOR_TYPE, interleaved, load_vector, pointer, spread, store

__all__ = ["are_few", "is_of_few", "score_few"]

_FEW = 6  # queries; with more, a tile is faster
_INTEGER = ir.IntType(64)


@register_jitable
def are_few(n_queries, width):
    """Return whether `score_few` computes the scores of a block with these queries."""
    return n_queries <= _FEW and width % LANES == 0


@register_jitable
def is_of_few(panel):
    """Return `are_few` of a panel's block. The short last panel of many is rounded as in the backward pass."""
    return panel.lane == 0 and are_few(panel.n_lanes, panel.depth)


def _dots_of(kind):
    """Return an intrinsic for the dot products of a query with `LANES` rows of dtype `kind`, as a vector.

    Rows and query have `width` numbers, a multiple of `LANES`. If there are fewer rows, the last one is repeated.
    Memory is prefetched from the address `ahead` on, `pace` bytes for each number of the query.
    """

    @intrinsic
    def dots(typing, rows, row_bytes, n_rows, query, width, ahead, pace):
        return VECTOR_TYPE(*[int64] * 7), lambda _, builder, __, args: _generate_dots(builder, kind, *args)

    return dots


def _generate_dots(builder, kind, rows, row_bytes, n_rows, query, width, ahead, pace):
    last, item_bytes = builder.sub(n_rows, _INTEGER(1)), ITEM if kind == OWN_KIND else 2
    numbers = [_INTEGER(n) for n in range(LANES)]
    row_numbers = [builder.select(builder.icmp_signed("<", n, last), n, last) for n in numbers]
    starts = [builder.add(rows, builder.mul(n, row_bytes)) for n in row_numbers]
    of_vectors = ir.FunctionType(VECTOR, [VECTOR] * 3)
    multiply_add = cgutils.get_or_insert_function(builder.module, of_vectors, f"llvm.fmuladd.v{LANES}f{8 * ITEM}")
    before, loop, after = builder.block, *(builder.append_basic_block(name) for name in ("width", "reduce"))
    builder.branch(loop)

    builder.position_at_end(loop)
    d, sums = builder.phi(_INTEGER), [builder.phi(VECTOR) for _ in starts]

    def vector(start, item_bytes, kind):
        return load_vector(builder, builder.add(start, builder.mul(d, _INTEGER(item_bytes))), kind)

    of_query, of_rows = vector(query, ITEM, OWN_KIND), (vector(start, item_bytes, kind) for start in starts)
    grown = [builder.call(multiply_add, [of_row, of_query, x]) for of_row, x in zip(of_rows, sums, strict=True)]
    generate_prefetch(builder, builder.add(ahead, builder.mul(d, pace)), LANES * LANES * item_bytes)
    next_d = builder.add(d, _INTEGER(LANES))
    d.add_incoming(_INTEGER(0), before)
    d.add_incoming(next_d, loop)
    for phi, later in zip(sums, grown, strict=True):
        phi.add_incoming(ir.Constant(VECTOR, None), before)
        phi.add_incoming(later, loop)
    builder.cbranch(builder.icmp_signed("<", next_d, width), loop, after)

    builder.position_at_end(after)
    while len(grown) > 1:  # adds interleaved halves of two vectors, until one vector has all sums
        pairs = zip(grown[: len(grown) // 2], grown[len(grown) // 2 :], strict=True)
        grown = [builder.fadd(*interleaved(builder, a, b)) for a, b in pairs]
    return grown[0]


_dots, _dots_of_float16, _dots_of_bfloat16 = (_dots_of(kind) for kind in (OWN_KIND, FLOAT16, BFLOAT16))


@intrinsic
def _store_below(typing, vector, address, row_bytes, n):
    """Write the first n numbers of a vector below each other, `row_bytes` apart."""

    def generate(context, builder, _, args):
        vector, address, row_bytes, n = args
        for i in range(LANES):
            with builder.if_then(builder.icmp_signed("<", _INTEGER(i), n), likely=True):
                number = builder.extract_element(vector, ir.IntType(32)(i))
                place = builder.add(address, builder.mul(row_bytes, _INTEGER(i)))
                builder.store(number, pointer(builder, place, number.type), align=1)
        return context.get_dummy_value()

    return types.void(VECTOR_TYPE, int64, int64, int64), generate


@linked(void(*[int64] * 8, types.UniTuple(int64, 2)))
def score_few(k, k_row, kind, n_keys, queries, n_queries, width, tile, ahead):
    """Write a tile of scores, `(n_keys, 64)`. Only vectors with queries are written, with 0 after the last one.

    Parameters
    ----------
    k, queries : address of arrays `(n_keys, width)` and `(n_queries, width)`
        Keys of dtype `kind`, with contiguous rows that are `k_row` bytes apart, and queries, contiguous.
    kind : int
        Dtype of the keys.
    n_keys, n_queries, width : int
        Sizes. The width is a multiple of `LANES`.
    tile : address
        Output array.
    ahead : (int, int)
        Address and number of the bytes to prefetch meanwhile.
    """
    row, zero = PANEL * ITEM, spread(as_real(0))
    address, n_bytes = ahead
    pace = -(-n_bytes // (-(-n_keys // LANES) * n_queries * width))
    for i in range(0, n_keys, LANES):
        n, place = min(LANES, n_keys - i), tile + i * row
        for j in range(n):
            for lane in range(0, n_queries, LANES):
                store(zero, place + j * row + lane * ITEM)
        for r in range(n_queries):
            keys, query = k + i * k_row, queries + r * width * ITEM
            if IS_DOUBLE or kind == OWN_KIND:
                scores = _dots(keys, k_row, n, query, width, address, pace)
            elif kind == FLOAT16:
                scores = _dots_of_float16(keys, k_row, n, query, width, address, pace)
            else:
                scores = _dots_of_bfloat16(keys, k_row, n, query, width, address, pace)
            _store_below(scores, place + r * ITEM, row, n)
            address += pace * width
