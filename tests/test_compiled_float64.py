"""The compiled code in both types: functions of vectors in float64, log-sum-exps, and a cache that keeps them apart."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from systems import needs_long_double

import cqs
from cqs.kernels.numba.modules import compiled

LIFT = 64  # of `lifted_exp2`


@pytest.fixture(scope="module")
def replace_all() -> Callable[[int, np.ndarray], None]:
    """Replace numbers by a function of them: one of exp2, exp, log1p, tanh and lifted exp, by its index."""
    from numba import int64, njit, void

    functions: Any = compiled("functions", "float64")
    vectors: Any = compiled("vectors", "float64")
    step = vectors.VECTOR_BYTES

    @njit(void(int64, int64, int64))
    def replace(which: int, address: int, n: int) -> None:
        for place in range(address, address + n * step, step):
            x = vectors.load(place)
            if which == 0:
                x = functions.lifted_exp2(x)
            elif which == 1:
                x = functions.exp(x)
            elif which == 2:
                x = functions.log1p(x)
            elif which == 3:
                x = functions.tanh(x)
            else:
                x = functions.lifted_exp(x)
            vectors.store(x, place)

    return lambda which, x: replace(which, x.ctypes.data, x.size // vectors.LANES)


NEGATIVE = -np.concatenate([np.geomspace(1e-300, 1200, 50_000), np.linspace(0, 1200, 49_998), [np.inf, 1e308]])
SMALL = np.concatenate([np.geomspace(1e-300, 1, 50_000), np.linspace(0, 1, 10_000)])
BOTH = np.concatenate([SMALL, -SMALL, np.linspace(-30, 30, 9_997), [np.inf, -np.inf, 1e308]])


@needs_long_double
@pytest.mark.parametrize(
    ("which", "function", "x", "most"),
    [
        (0, lambda x: np.exp2(x + LIFT), NEGATIVE, 1),
        (1, np.exp, NEGATIVE, 1),
        (2, np.log1p, np.concatenate([SMALL, -0.3 * SMALL]), 2),
        (3, np.tanh, BOTH, 2),
        (3, np.tanh, np.linspace(2, 20, 10_000), 0.6),
        (4, lambda x: np.exp(x) * 2.0**LIFT, NEGATIVE + 41, 1),
    ],
    ids=["exp2", "exp", "log1p", "tanh", "tanh near 1", "lifted exp"],
)
def test_functions_are_right_to_one_or_two_units_in_the_last_place(
    which: int, function: Any, x: np.ndarray, most: float, replace_all: Callable[[int, np.ndarray], None]
) -> None:
    found, special = x.copy(), np.full(16, np.nan)
    replace_all(which, found)
    expected = function(x.astype(np.longdouble))
    assert (np.abs(found - expected) / np.spacing(np.abs(expected).astype(np.float64))).max() <= most
    replace_all(which, special)
    assert np.isnan(special).all()


def log_sums(dtype: str, tops: Any, totals: Any, scale: float) -> tuple[np.ndarray, np.ndarray]:
    """Return compiled log-sum-exps and their rests. `totals` are not lifted; their number is a multiple of 16."""
    results, functions, vectors = (compiled(name, dtype) for name in ("results", "functions", "vectors"))
    lse, rest = np.array(tops, dtype), np.array(totals, dtype) * 2.0**functions.LIFT
    for offset in range(0, lse.nbytes, vectors.VECTOR_BYTES):
        results._log_sums(lse.ctypes.data + offset, rest.ctypes.data + offset, scale)
    return lse, rest


@pytest.mark.parametrize("dtype", ["float32", pytest.param("float64", marks=needs_long_double)])
def test_a_log_sum_and_its_rest_are_right_to_half_an_ulp_of_1(dtype: str) -> None:
    rng, scale = np.random.default_rng(0), np.dtype(dtype).type(0.7)
    tops = (rng.standard_normal(32_000) * 10 ** rng.uniform(-6, 6 if dtype == "float32" else 2, 32_000)).astype(dtype)
    totals = np.concatenate([np.geomspace(1, 1e12, 16_000), np.linspace(1, 2, 16_000)]).astype(dtype)
    lse, rest = log_sums(dtype, tops, totals, scale)
    exact = tops.astype(np.longdouble) * scale + np.log(totals.astype(np.longdouble))
    assert np.abs(lse - exact + rest).max() < np.finfo(dtype).eps / 2
    np.testing.assert_array_equal(lse + rest, lse)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_log_sums_at_the_ends_of_the_numbers(dtype: str) -> None:
    most = float(np.finfo(dtype).max)
    cases = [  # top, total; lse, rest
        (-np.inf, 0, -np.inf, 0), (3, 0, -np.inf, 0), (3, 1, 6, 0), (3, np.nan, np.nan, 0), (np.inf, np.nan, np.nan, 0),
        (most, 1, np.inf, 0), (-most, 1, -np.inf, 0), (-most / 2, 1000, -most, np.log(1000)),
    ]  # fmt: skip
    tops, totals, *expected = np.array(2 * cases).T
    np.testing.assert_allclose(log_sums(dtype, tops, totals, 2), expected, rtol=np.finfo(dtype).eps)


def test_both_types_are_compiled_from_the_same_files() -> None:
    modules: list[Any] = [compiled("loops", dtype) for dtype in ("float32", "float64")]
    assert len({module.__file__ for module in modules}) == 1
    assert [str(module.attend.signatures[0][3]) for module in modules] == ["float32", "float64"]


def test_float32_is_not_mixed_with_float64() -> None:
    x = np.random.default_rng(0).standard_normal((2, 300, 16))
    wide, single = (cqs.attention(y, y, y, kernel="numba") for y in (x, x.astype(np.float32)))
    assert (wide.dtype, single.dtype) == (np.float64, np.float32)
    assert 1e-9 < np.abs(wide - single).max() < 1e-5
