"""Rounding many tiny numbers, such as gradients, to float16.

NumPy raises the processor's underflow flag for each subnormal result that is not exact, which takes 25 times as long as
rounding. So such numbers are made exact first.
"""

from itertools import product

import numpy as np

from cqs.schedule.stacks import stack_cuts
from cqs.types import Array, Booleans, Floats

__all__ = ["round_into"]

_SMALLEST_NORMAL, _SPACING = 2.0**-14, 2.0**-24  # of float16, and of its numbers below that
_SAMPLE, _FEW = 512, 16  # numbers that are looked at; with so few tiny ones among them, NumPy is faster by itself
_AT_ONCE = 1 << 12  # numbers, whose copies are too small to count


def round_into(out: Array, numbers: Array) -> bool:
    """Round float32 numbers into a float16 array of that shape, with the same bits as NumPy.

    Return False, and leave `out` as it is, for other arrays, or if few numbers are tiny.
    """
    if not (isinstance(out, np.ndarray) and isinstance(numbers, np.ndarray) and out.shape == numbers.shape):
        return False
    if (out.dtype, numbers.dtype) != (np.float16, np.float32) or numbers.size < _AT_ONCE:
        return False
    if np.count_nonzero(_are_tiny(numbers.flat[:: numbers.size // _SAMPLE | 1])) <= _FEW:
        return False
    for index in product(*stack_cuts(numbers.shape, _AT_ONCE)):
        part = numbers[index]
        out[index] = np.where(_are_tiny(part), np.rint(part / _SPACING) * _SPACING, part)
    return True


def _are_tiny(numbers: Floats) -> Booleans:
    are_tiny: Booleans = (abs(numbers) < _SMALLEST_NORMAL) & (numbers != 0)
    return are_tiny
