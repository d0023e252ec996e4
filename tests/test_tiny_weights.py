"""Subnormal weights are kept out of matrix products, where they are slow, and no digit is lost by that."""

from typing import Any

import numpy as np
import pytest

import cqs
from cqs.kernels.numba.modules import missing
from cqs.kernels.tiny_weights import lifted_product
from cqs.scores import ALiBi
from cqs.testing import assert_exact, assert_exact_gradients

needs_numba = pytest.mark.skipif(missing() is not None, reason="Numba is not installed")


@pytest.fixture(autouse=True)
def shares(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Pretend an Intel processor, and collect the share of subnormal numbers in the first factor of each product."""
    shares, matmul = [], np.matmul

    def noted(a: np.ndarray, b: np.ndarray, *args: Any, **options: Any) -> Any:
        if b.ndim > 1:
            shares.append(((a != 0) & (abs(a) < np.finfo(a.dtype).smallest_normal)).mean())
        return matmul(a, b, *args, **options)

    monkeypatch.setattr("cqs.kernels.tiny_weights.has_slow_subnormals", lambda: True)
    monkeypatch.setattr(np, "matmul", noted)
    return shares


def drawn(*shape: int, dtype: str = "float32") -> np.ndarray:
    return np.random.default_rng(shape).standard_normal(shape).astype(dtype)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("order", "CF")
@pytest.mark.parametrize("n_rows", [1, 40])
def test_terms_that_would_each_underflow_add_up(n_rows: int, order: Any, dtype: str, shares: list[float]) -> None:
    least = np.finfo(dtype).smallest_subnormal
    weights = np.full((n_rows, 2048), -least, order=order)
    assert (lifted_product(weights, np.full((2048, 8), 0.25, dtype)) == -512 * least).all()
    assert (weights == -least).all()
    assert shares == [0]


@pytest.mark.parametrize(("weight", "value"), [(1, 1), (1e30, 1), (-1e30, 1), (1, 1e30), (np.nan, 1), (1, np.inf)])
def test_large_numbers_beside_tiny_weights_give_the_plain_product(weight: float, value: float) -> None:
    weights, values = drawn(40, 64), drawn(64, 8)
    weights[:, ::2], weights[3, 1], values[3, 0] = 1e-40, weight, value
    before = weights.copy()
    with np.errstate(all="ignore"):
        np.testing.assert_array_equal(lifted_product(weights, values), before @ values)
    np.testing.assert_array_equal(weights, before)


@pytest.mark.parametrize("value", [1, 1e30, np.nan])
def test_the_matrices_of_a_stack_do_not_affect_each_other(value: float) -> None:
    weights, values = drawn(3, 40, 64), drawn(3, 64, 8)
    weights[0], weights[1, 1], weights[2, :, ::2], values[2] = 1e-42, 1e-42, 1e-42, value
    with np.errstate(all="ignore"):
        one_by_one = list(map(lifted_product, weights, values, strict=True))
        np.testing.assert_array_equal(lifted_product(weights, values), one_by_one)


@pytest.mark.parametrize("kernel", ["numpy", "blockwise"])
def test_array_code_multiplies_few_subnormal_numbers(kernel: str, shares: list[float]) -> None:
    (q, k, v, dout), bias = drawn(4, 1, 300, 64), ALiBi((0.5,))
    v, dout = np.maximum(v, 0), dout / 2**20
    out, lse = cqs.attention(q, k, v, bias=bias, kernel=kernel, return_lse=True)
    gradients = cqs.attention_backward(dout, q, k, v, out, lse, bias=bias, kernel="blockwise")
    assert max(shares) <= 1 / 64
    assert_exact(out, q, k, v, bias=bias)
    assert_exact_gradients(gradients, dout, q, k, v, bias=bias)


@needs_numba
@pytest.mark.parametrize("n_queries", [1, 40])
@pytest.mark.parametrize("softcap", [None, 5.0])
def test_compiled_gradients_may_be_subnormal(n_queries: int, softcap: float | None) -> None:
    (q, dout), (k, v) = drawn(2, 1, n_queries, 16), drawn(2, 1, 20, 16)
    options = {"bias": drawn(n_queries, 20), "softcap": softcap, "kernel": "numba"}
    known = cqs.attention(q, k, v, return_lse=True, **options)
    usual, tiny = (
        cqs.attention_backward(np.ldexp(dout, n), q, k, v, *known, return_dbias=True, **options) for n in (0, -128)
    )
    for expected, x in zip(usual, tiny, strict=True):  # subnormal numbers are 2^-149 apart
        np.testing.assert_allclose(np.ldexp(x, 128), expected, rtol=0, atol=2.0**-16)
