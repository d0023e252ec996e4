"""All passes scale large scores alike, also by numbers such as 1 / sqrt(128) that no dtype holds."""

from fractions import Fraction
from typing import Any

import numpy as np
import pytest
from numba import njit

import cqs
from cqs.kernels.numba.amx import without_amx
from cqs.kernels.numba.modules import compiled


@pytest.mark.parametrize(("dtype", "size"), [("float32", 1e4), ("float32", 1e6), ("float64", 1e14)])
@pytest.mark.parametrize(("T", "workers"), [(2, 1), (70, 1), (70, 7)])
@pytest.mark.parametrize("kernel", ["numba", "blockwise"])
def test_recomputed_weights_sum_to_1(kernel: str, T: int, workers: int, dtype: str, size: float) -> None:
    rng = np.random.default_rng(0)
    k, v = (rng.standard_normal((1, 300, width)).astype(dtype) for width in (128, T))
    q = (np.eye(T, 128)[None] * rng.uniform(10, 20, 128) * size).astype(dtype)  # no sums, whose order BLAS chooses
    options: dict[str, Any] = {"workers": workers, "kernel": kernel}
    with without_amx():  # which rounds scores unlike any later pass
        out, lse = cqs.attention(q, k, v, return_lse=True, **options)
        dv = cqs.attention_backward(np.eye(T, dtype=dtype)[None], q, k, v, out, lse, **options).dv
        of_map = cqs.attention_map(q, k, lse, **options)
    for weights in dv.mT, of_map:
        np.testing.assert_allclose(weights.sum(axis=-1), 1, rtol=4 * np.finfo(dtype).eps)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("name", ["product_minus", "_by_halves"])
def test_the_error_of_a_product_is_found_with_or_without_fused_instructions(name: str, dtype: str) -> None:
    product_minus, vectors = getattr(compiled("exact_products", dtype), name), compiled("vectors", dtype)

    @njit
    def of_numbers(a, b, c):
        return vectors.largest_of(product_minus(vectors.spread(a), vectors.spread(b), vectors.spread(c)))

    for a, b in (np.random.default_rng(0).standard_normal((1000, 2)) * [1e6, 1]).astype(dtype):
        assert Fraction(of_numbers(a, b, a * b)) == Fraction(float(a)) * Fraction(float(b)) - Fraction(float(a * b))
    for a, b, c in np.array([[-np.inf, 0.3, 1], [2, 0.3, np.inf], [np.finfo(dtype).min, 1, 0], [np.nan, 1, 0]], dtype):
        np.testing.assert_equal(of_numbers(a, b, c), a * b - c)
