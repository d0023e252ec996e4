"""Extended precision in software, compared with fractions and with mpmath, which SymPy brings along."""

import decimal
import operator
from fractions import Fraction
from typing import Any

import mpmath
import numpy as np
import pytest

from cqs.oracle.extended import Extended, functions

EPS = Fraction(1, 2**63)
SPECIAL = np.array([0, 1, -1, 0.5, -4, 2.0**-1074, -(2.0**1023), np.inf, -np.inf, np.nan])


def fractions(x: Extended) -> np.ndarray:
    def value(high: float, low: float, exponent: int) -> Fraction:
        return (Fraction(high) + Fraction(low)) * Fraction(2) ** (int(exponent) if high else 0)

    return np.frompyfunc(value, 3, 1)(*x.parts)


def drawn(shape: Any, spread: float, seed: int = 0) -> Extended:
    """Return numbers that use all bits, with magnitudes of about `exp(-spread)` to `exp(spread)`."""
    rng = np.random.default_rng(seed)
    return np.exp(Extended(rng.uniform(-spread, spread, shape))) * rng.standard_normal(shape)


@pytest.mark.parametrize("operation", [operator.add, operator.sub, operator.mul, operator.truediv])
def test_arithmetic_is_right_to_the_last_of_64_bits(operation: Any) -> None:
    for spread in 1, 30, 3000:
        a = drawn(100, spread)
        for b in drawn(100, spread, seed=1), a + a * 2.0**-58, -a:
            due = operation(fractions(a), fractions(b))
            assert (abs(fractions(operation(a, b)) - due) <= EPS * Fraction(501, 1000) * abs(due)).all()


@pytest.mark.parametrize("ufunc", [np.less, np.less_equal, np.equal, np.not_equal, np.maximum, np.minimum])
def test_comparisons_see_all_bits(ufunc: np.ufunc) -> None:
    a = drawn(50, 3000)
    for b in a, a + a * 2.0**-62, a[::-1]:
        found = ufunc(a, b)
        assert ((fractions(found) if isinstance(found, Extended) else found) == ufunc(*map(fractions, (a, b)))).all()


@pytest.mark.parametrize(("name", "least"), [("exp", 0), ("log", 1), ("tanh", 0), ("cosh", 0)])
def test_functions_are_right_to_a_few_units(name: str, least: int) -> None:
    x = np.concatenate([drawn(300, 2), drawn(100, 8), drawn(50, 30) * 1e-14, Extended(np.arange(-99, 99, 2) / 128)])
    x = np.exp(x) * 1.1 if name == "log" else x
    with mpmath.workprec(120):
        given, found = (
            [mpmath.mpf(f.numerator) / f.denominator for f in fractions(y)] for y in (x, getattr(np, name)(x))
        )
        for result, due in zip(found, map(getattr(mpmath, name), given), strict=True):
            assert abs(result - due) <= 3 * float(EPS) * max(abs(due), least)


def test_tables_do_not_depend_on_the_callers_decimal_context() -> None:
    for table in functions._powers_of_2, functions._tangents:
        with decimal.localcontext(prec=3, traps=[decimal.FloatOperation, decimal.Inexact]):
            np.testing.assert_array_equal(table.__wrapped__(), table())


@pytest.mark.parametrize(
    "name", ["add", "subtract", "multiply", "divide", "maximum", "minimum", "less", "not_equal", "exp", "log", "tanh"]
)
def test_special_numbers_are_treated_as_numpy_does(name: str) -> None:
    ufunc = getattr(np, name)
    operands = (SPECIAL[:, None], SPECIAL)[: ufunc.nin]
    found = ufunc(*map(Extended, operands)).astype(np.float64)
    with np.errstate(all="ignore"):
        np.testing.assert_allclose(found, ufunc(*operands).astype(np.float64), rtol=3e-16)


def test_special_numbers_in_sums_and_maxima() -> None:
    pairs = np.stack(np.broadcast_arrays(SPECIAL[:, None], SPECIAL), axis=-1)
    for reduced in lambda x: x.sum(-1), lambda x: x.max(-1), lambda x: x @ np.array([[1.0, 0], [-1, 1]]):
        found = reduced(Extended(pairs)).astype(np.float64)
        with np.errstate(all="ignore"):
            np.testing.assert_array_equal(found, reduced(pairs))


@pytest.mark.parametrize("spread", [0.1, 10, 1000])
def test_each_element_of_a_product_is_as_accurate_as_its_terms(spread: float) -> None:
    for n in 0, 1, 3, 70:
        a, b = drawn((2, 1, 3, n), spread), drawn((2, n, 2), spread, seed=1) * np.tri(n, 2)
        left, right = fractions(a), fractions(b)
        assert (abs(fractions(a @ b) - left @ right) <= 2 * EPS * (abs(left) @ abs(right))).all()


def test_errors_do_not_add_up_in_long_sums() -> None:
    third = Extended(1) / 3
    x = third * np.ones((1, 100_000))
    for found, term in (x.sum(-1), fractions(third)), (x @ x.mT, fractions(third) ** 2):
        assert abs(fractions(found).item() / (100_000 * term) - 1) <= 16 * EPS


def test_the_maximum_is_exact() -> None:
    for x in drawn((20, 5), 3000), -abs(drawn((20, 5), 2)), drawn((20, 5), 1) - 1e18, drawn((20, 5), 1) + 2.0**60:
        assert (fractions(x.max(-1)) == fractions(x).max(-1)).all()
    assert float(Extended(np.ones(0)).max(initial=-3)) == -3


@pytest.mark.parametrize("rounding", [np.asarray, np.sin, np.cumsum, lambda x: operator.iadd(np.ones(2), x)])
def test_nothing_is_rounded_silently(rounding: Any) -> None:
    with pytest.raises(TypeError):
        rounding(Extended(np.ones(2)))
