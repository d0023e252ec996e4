"""A plugin of pytest that simulates AMX on a processor with AVX-512.

    PYTHONPATH=tests pytest -p fake_amx tests/test_amx.py

Only the instructions for tiles are replaced, by loops that follow Intel's manual. They round after each product, which
hardware need not do, and say nothing about speed. The code has a cache of its own; other processes do not use it,
so tests that compare their bits fail, unless a `sitecustomize.py` on the path imports this file.
"""

from pathlib import Path

import numpy as np
import pytest
from llvmlite import ir
from numba import config, int64, void
from numba.core import cgutils

config.CACHE_DIR = str(Path(__file__).parents[1] / "build" / "fake-amx")

from cqs.kernels.compiled import amx, decorators, vectors  # noqa: E402
from cqs.kernels.compiled.reading import read, write  # noqa: E402
from cqs.kernels.compiled.vectors import load, spread, store  # noqa: E402

if vectors.LANES != 16 or vectors.HAS_AMX_TILES:
    raise pytest.UsageError("fake_amx needs a processor with AVX-512 and without AMX")

INTEGER, TILE_BYTES, ROW_BYTES = ir.IntType(64), 1024, 64


@decorators.linked(void(int64))
def tilezero(tile):
    for i in range(16):
        store(spread(np.float32(0)), tile + i * ROW_BYTES)


@decorators.linked(void(int64, int64, int64))
def tileloadd64(tile, place, row_bytes):
    for i in range(16):
        store(load(place + i * row_bytes), tile + i * ROW_BYTES)


@decorators.linked(void(int64, int64, int64))
def tilestored64(tile, place, row_bytes):
    for i in range(16):
        store(load(tile + i * ROW_BYTES), place + i * row_bytes)


@decorators.inlined
def widened(place):
    """Return a bfloat16 as float32; 0 if it is subnormal."""
    bits = read(place, np.uint16(0))
    return np.uint32(bits << 16 if bits & 0x7F80 else 0).view(np.float32)


@decorators.linked(void(int64, int64, int64, int64))
def tdpbf16ps(c, a, b, room):
    """Add a @ b to c. Rows of a have 32 numbers, and those of b have 16 pairs; `room` has the size of two tiles."""
    for k in range(32):
        for n in range(16):
            write(widened(b + k // 2 * ROW_BYTES + 4 * n + k % 2 * 2), room + k * ROW_BYTES + 4 * n)
    for row in range(0, TILE_BYTES, ROW_BYTES):
        even = odd = spread(np.float32(0))
        for k in range(0, 32, 2):
            even = even + spread(widened(a + row + 2 * k)) * load(room + k * ROW_BYTES)
            odd = odd + spread(widened(a + row + 2 * k + 2)) * load(room + (k + 1) * ROW_BYTES)
        store(load(c + row) + (even + odd), c + row)


def emit(builder, name, registers=(), place=None, row_bytes=None):
    """Replace `amx._emit`. The eight registers, and two more tiles, are on the stack of the function that uses them."""
    if name in ("ldtilecfg", "tilerelease"):
        return
    if not hasattr(builder.function, "tiles"):
        builder.function.tiles = cgutils.alloca_once(builder, ir.IntType(8), size=10 * TILE_BYTES)
    first = builder.ptrtoint(builder.function.tiles, INTEGER)
    operands = [builder.add(first, INTEGER(n * TILE_BYTES)) for n in (*registers, *[8] * (name == "tdpbf16ps"))]
    operands += [] if place is None else [place, INTEGER(row_bytes)]
    convention, signature = vectors.cpu_target.target_context.call_conv, (void, [int64] * len(operands))
    kind = convention.get_function_type(*signature)
    function = cgutils.get_or_insert_function(builder.module, kind, f"{__name__}.{name}")  # see `linked`
    convention.call_function(builder, function, *signature, operands)


def has_amx():
    """Replace `amx.has_amx`."""
    return True


amx._emit, amx.has_amx = emit, has_amx
vectors.HAS_AMX_TILES = decorators.HAS_AMX_TILES = True  # for the files that are imported later
