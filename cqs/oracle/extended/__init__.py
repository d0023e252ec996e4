"""Extended precision in software, for the reference of float64 results where NumPy lacks the long double of x86.

That is so on Windows, on ARM and in browsers. `Extended` has the same 64 significant bits, and at least the same range,
so that results are judged alike on all systems.
"""

from cqs.oracle.extended.array import Extended

__all__ = ["Extended"]
