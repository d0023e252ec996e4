"""Elementary functions in extended precision, with errors of a few units in the last of 64 bits; but see `log`.

A table has the function at a point nearby. The correction is so small that float64 is enough for it.
"""

from collections.abc import Iterable
from decimal import Context, Decimal, localcontext
from functools import cache
from itertools import accumulate, repeat
from operator import mul

import numpy as np

from cqs.oracle.extended.parts import (
    Parts,
    absolute,
    add,
    divide,
    multiply,
    negative,
    normalized,
    parts_of,
    rounded,
    subtract,
    where,
)

__all__ = ["cosh", "exp", "log", "tanh"]

_ONE = parts_of(1)
_EXP_STEPS = 4096  # entries of the table for each factor of 2
_EXP_RANGE = -11399.5, 11356.5  # about that of the long double of x86; beyond it, 0 and infinity
_TANH_STEPS, _TANH_END = 64, 24  # entries for each unit, and where the function has become 1
# Terms of ln(2). The first two have 24 bits, so that their multiples are exact.
_LN2 = tuple(map(float.fromhex, ("0x1.62e43p-1", "-0x1.05c61p-29", "-0x1.950d871319ffp-54")))


def exp(x: Parts) -> Parts:
    """Return `e**x` as `2**(n / 4096) * e**rest`."""
    high, low = rounded(x), np.ldexp(x.low, x.exponent)
    is_within = (_EXP_RANGE[0] < high) & (high < _EXP_RANGE[1])
    n = np.rint(np.where(is_within, high, 0) * (_EXP_STEPS / np.log(2))).astype(np.int32)
    power = n / _EXP_STEPS
    rest = (high - power * _LN2[0] - power * _LN2[1]) + (low - power * _LN2[2])
    near = Parts(*(part[n % _EXP_STEPS] for part in _powers_of_2()))
    first = np.where(is_within, near.high, np.where(high < 0, 0, high + np.inf))
    correction = np.where(is_within, near.low + near.high * np.expm1(rest), 0)
    return normalized(first, correction, near.exponent + n // _EXP_STEPS)


def log(x: Parts) -> Parts:
    """Return the natural logarithm by one step of Newton's method. Errors are relative to the result or to 1."""
    guess = np.log(x.high) + x.exponent * np.log(2)
    return normalized(guess, rounded(subtract(divide(x, exp(parts_of(guess))), _ONE)), 0)


def tanh(x: Parts) -> Parts:
    """Return the hyperbolic tangent by `tanh(a + b) = (tanh(a) + tanh(b)) / (1 + tanh(a) tanh(b))`."""
    size = where(abs(rounded(x)) > _TANH_END, parts_of(_TANH_END), absolute(x))
    n = np.rint(np.nan_to_num(rounded(size)) * _TANH_STEPS).astype(np.int32)
    near, rest = Parts(*(part[n] for part in _tangents())), subtract(size, parts_of(n / _TANH_STEPS))
    series = np.polyval([62 / 2835, -17 / 315, 2 / 15, -1 / 3, 0], rounded(rest) ** 2)  # of tanh(rest) / rest - 1
    of_rest = normalized(rest.high, rest.low + rest.high * series, rest.exponent)
    of_size = divide(add(near, of_rest), add(_ONE, multiply(near, of_rest)))
    return where(x.high < 0, negative(of_size), of_size)


def cosh(x: Parts) -> Parts:
    """Return the hyperbolic cosine."""
    twice = add(exp(x), exp(negative(x)))
    return twice._replace(exponent=twice.exponent - 1)


@cache
def _powers_of_2() -> Parts:
    with localcontext(Context(prec=40, traps=[])):
        return _table(_powers(2 ** (Decimal(1) / _EXP_STEPS), _EXP_STEPS))


@cache
def _tangents() -> Parts:
    with localcontext(Context(prec=40, traps=[])):
        return _table((x - 1) / (x + 1) for x in _powers((Decimal(2) / _TANH_STEPS).exp(), _TANH_END * _TANH_STEPS))


def _powers(base: Decimal, last: int) -> Iterable[Decimal]:
    return accumulate(repeat(base, last), mul, initial=Decimal(1))


def _table(numbers: Iterable[Decimal]) -> Parts:
    high, low = np.array([(float(x), float(x - Decimal(float(x)))) for x in numbers]).T
    return normalized(high, low, 0)
