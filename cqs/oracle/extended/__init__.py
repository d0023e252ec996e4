"""Extended precision in software, for the reference of float64 results on Windows and on Apple's processors.

NumPy's long double is only float64 there. `Extended` has the 64 significant bits of the long double of x86, and at
least its range, so that results are judged alike on all systems.
"""

from cqs.oracle.extended.array import Extended

__all__ = ["Extended"]
