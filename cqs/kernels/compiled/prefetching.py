"""Prefetching: the next keys and values are loaded into the cache while the current ones are multiplied.

Products read a tile column by column, which processors do not foresee. With few queries, they would wait for memory
most of the time. So each step of a product asks for the next cache lines of the following tile. Memory keeps up only if
it is asked in order and at an even pace: bursts between products, or columns of the next tile, gain little.
"""

from llvmlite import ir
from numba import int64, void
from numba.core import cgutils
from numba.extending import intrinsic

from cqs.schedule.block_sizes import LINE_BYTES

__all__ = ["generate_prefetch", "prefetch"]


def generate_prefetch(builder, address, n_bytes):
    """Generate instructions that begin to load some bytes. They never fail, whatever the address."""
    option, byte = ir.IntType(32), ir.IntType(8).as_pointer()
    kind = ir.FunctionType(ir.VoidType(), [byte, option, option, option])
    prefetch = cgutils.get_or_insert_function(builder.module, kind, "llvm.prefetch.p0")
    for_reading, to_level_2, of_data = option(0), option(2), option(1)
    for offset in range(0, n_bytes, LINE_BYTES):
        line = builder.inttoptr(builder.add(address, address.type(offset)), byte)
        builder.call(prefetch, [line, for_reading, to_level_2, of_data])


@intrinsic
def prefetch(typing, address):
    """Begin to load the cache line of an address."""

    def generate(context, builder, _, args):
        generate_prefetch(builder, args[0], 1)
        return context.get_dummy_value()

    return void(int64), generate
