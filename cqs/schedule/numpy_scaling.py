"""How much of their speed the threads of the NumPy kernel keep: they wait for the GIL, and may find no unit of work."""

from cqs.schedule.block_sizes import numpy_rows, numpy_unit
from cqs.schedule.call_shape import CallShape
from cqs.schedule.settings import BLOCK_BYTES

__all__ = ["efficiency"]

_SERIAL, _MOST_SERIAL = 0.1, 0.5  # shares of the time with the GIL, for usual blocks and tiny ones; low estimates
_GROWTH = 0.6  # exponent by which blocks with less arithmetic raise that share
_WIDTH = 128  # of usual blocks; narrower ones hardly take less time


def efficiency(threads: int, block_bytes: int, width: int, call: CallShape | None = None) -> float:
    """Return the mean speed of threads that share a call, relative to that of two busy ones, by Amdahl's law.

    `width` is D + E. Without a call, all threads have work.

    >>> [round(n * efficiency(n, size, 128), 1) for n, size in ((2, 2 << 20), (4, 2 << 20), (16, 256 << 10))]
    [2.0, 3.3, 2.7]
    """
    busy = threads if call is None or not call.n_queries else min(_n_units(call, block_bytes), threads)
    arithmetic = block_bytes / BLOCK_BYTES * max(width / _WIDTH, 1)
    serial: float = min(_SERIAL / arithmetic**_GROWTH, _MOST_SERIAL)
    return busy / threads / (1 + serial * max(busy - 2, 0))


def _n_units(call: CallShape, block_bytes: int) -> int:
    unit = numpy_unit(call, block_bytes, numpy_rows(call.n_queries, call.widest_bytes, block_bytes))
    return -(-call.n_heads // (unit.entries * unit.kv_heads * unit.shared)) * -(-call.n_queries // unit.rows)
