"""Weights, inputs and scales near the smallest float32 numbers, in the kernels for NumPy arrays."""

import sys

import ml_dtypes
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.engines import LocalEngine
from cqs.masks import SlidingWindow
from cqs.oracle.arithmetic import widened
from cqs.testing import assert_exact


@pytest.mark.parametrize("kernel", ["numba", "numpy"])
@pytest.mark.parametrize("dtype", ["float32", "float16", "bfloat16"])
def test_weights_too_small_to_have_all_digits_count_for_nothing_and_no_other_do(kernel: str, dtype: str) -> None:
    numpy_dtype = np.dtype(getattr(ml_dtypes, dtype, dtype))
    S = 128
    q, k = np.full((1, 20, 1), -1, numpy_dtype), np.arange(S, dtype=np.float32).astype(numpy_dtype)[None, :, None]
    v = np.eye(S, dtype=numpy_dtype)[None]
    out, lse = cqs.attention(q, k, v, scale=1.0, kernel=kernel, return_lse=True)
    assert_exact(out, q, k, v, scale=1.0, lse=lse)
    if dtype == "float32":
        weights = np.exp(-np.arange(S, dtype=np.float64)) * (1 - np.exp(-1))
        np.testing.assert_allclose(out[0, 0, :86], weights[:86], rtol=1e-5, atol=2.0**-126)
        np.testing.assert_array_equal(out[0, :, 105:], 0)
    assert np.float32(1e-40) * np.float32(0.5) > 0  # subnormal numbers still work outside the kernels


@pytest.mark.skipif(sys.platform != "linux", reason="there is no way to change it")
@pytest.mark.parametrize("kernel", ["numba", "numpy", "blockwise"])
@pytest.mark.lengthy_in_part
def test_subnormal_numbers_count_though_the_caller_and_new_threads_lose_them(kernel: str) -> None:
    torch = pytest.importorskip("torch")
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((4, 700, 8)) for _ in range(3))
    v = 1e-310 * v

    def computed(threads: int) -> list[np.ndarray]:
        how = {"engine": LocalEngine(threads), "kernel": kernel}
        out, lse = cqs.attention(q, k, v, return_lse=True, **how)
        return [out] if kernel == "numpy" else [out, cqs.attention_backward(v, q, k, v, out, lse, **how).dv]

    expected = computed(1)
    assert all(x.any() for x in expected)
    if not torch.set_flush_denormal(True):
        pytest.skip("this processor always keeps them")
    try:
        found = computed(5)  # more threads than before, so new ones
        assert v[0, 0, 0] * 0.5 == 0  # as the caller wishes
    finally:
        torch.set_flush_denormal(False)
    for one, other in zip(found, expected, strict=True):
        assert np.array_equal(one, other)


SMALL_WEIGHTS = {  # score of the first key, values of the first key, values of the 1999 others
    "a column of small values beside ones": (18.4, [0, 1], [2.0**-101, 1]),
    "a column of smaller values beside ones": (60.0, [0, 1], [2.0**-40, 1]),
    "large values": (88.0, [0], [1e30]),
    "large values beside ones": (88.0, [0, 1], [1e30, 1]),
    "labels": (87.5, [0, 1], [1, 0]),
    "labels of magnitudes": (87.5, [0, 1000], [1000, 0]),
}


@pytest.mark.parametrize("kernel", ["numba", "numpy"])
@pytest.mark.parametrize("is_last", [False, True])
@pytest.mark.parametrize("case", SMALL_WEIGHTS)
def test_small_weights_count_where_nothing_else_does(case: str, is_last: bool, kernel: str) -> None:
    score, of_first, of_others = SMALL_WEIGHTS[case]
    q, k = np.full((1, 1, 1), score, np.float32), np.zeros((1, 2000, 1), np.float32)
    v = np.tile(np.array(of_others, np.float32), (1, 2000, 1))
    k[0, -1 if is_last else 0], v[0, -1 if is_last else 0] = 1, of_first
    out, lse = cqs.attention(q, k, v, scale=1.0, workers=1, kernel=kernel, return_lse=True)
    assert_exact(out, q, k, v, scale=1.0, lse=lse)


@given(seed=st.integers(0, 99), kind=st.sampled_from(["identity", "any magnitude"]), workers=st.integers(1, 7))
@pytest.mark.parametrize("kernel", ["numba", "numpy"])
def test_scores_that_differ_by_hundreds_are_exact(kernel: str, seed: int, kind: str, workers: int) -> None:
    rng = np.random.default_rng(seed)
    q, k = rng.standard_normal((2, 2, 200, 32), dtype=np.float32)
    if kind == "identity":
        v = np.broadcast_to(1000 * np.eye(200, dtype=np.float32), (2, 200, 200))
    else:
        v = (10 ** rng.uniform(-44, 30, (2, 200, 10))).astype(np.float32)
    out = cqs.attention(q, k, v, scale=4.0, workers=workers, kernel=kernel)
    assert_exact(out, q, k, v, scale=4.0)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("order", ["C", "F"])
def test_keys_may_be_as_small_as_queries_are_large(dtype: str, order: str) -> None:
    q, k = np.full((1, 1, 4), 1e37, np.float32), np.zeros((1, 2, 4), np.float32)
    k[0, 0], v = 5e-39, np.array([[[1.0], [0]]], np.float32)
    q, k, v = (np.asarray(x, getattr(ml_dtypes, dtype, dtype), order=order) for x in (q, k, v))
    out, lse = cqs.attention(q, k, v, scale=1.0, kernel="numba", return_lse=True)
    assert_exact(out, q, k, v, scale=1.0, lse=lse)


def test_products_may_be_as_small_as_their_scale_is_large() -> None:
    q = np.full((1, 1, 64), 2.0**-74, np.float32)
    k, v = np.stack([q[0, 0] / 2, q[0, 0] * 0])[None], np.array([[[1.0], [0]]], np.float32)
    out, lse = cqs.attention(q, k, v, scale=2.0**126, kernel="numba", return_lse=True)
    assert_exact(out, q, k, v, scale=2.0**126, lse=lse)


@pytest.mark.parametrize("kernel", ["numba", "numpy"])
@pytest.mark.parametrize(("of_q", "scale"), [(3e-38, 0.125), (1e-40, 16.0), (2.0, 1e-38)])
def test_queries_may_be_as_small_as_keys_are_large(of_q: float, scale: float, kernel: str) -> None:
    q, k, v = np.random.default_rng(8).standard_normal((3, 1, 50, 16), dtype=np.float32)
    q, k = q * np.float32(of_q), np.clip(k, -3, 3) * np.float32(1e37)
    out, lse = cqs.attention(q, k, v, scale=scale, kernel=kernel, return_lse=True)
    assert_exact(out, q, k, v, scale=scale, lse=lse)


def test_the_smallest_numbers_of_a_narrow_type_are_read() -> None:
    bits = np.arange(1, 1024, dtype=np.uint16).view(np.float16)
    q, k, v = (x[None] for x in (np.ones((3, 1), np.float16), bits[:, None], bits[:, None]))
    out, lse = cqs.attention(q, k, v, scale=2.0**14, kernel="numba", return_lse=True)
    assert_exact(out, q, k, v, scale=2.0**14, lse=lse)


@pytest.mark.parametrize("kernel", ["numba", "numpy", "blockwise"])
@pytest.mark.parametrize("magnitude", [1e-36, 1e-30, 1.0, 1e30])
@pytest.mark.parametrize(("name", "bad"), [("v", np.nan), ("v", np.inf), ("v", 3e38), ("q", np.nan), ("k", np.nan)])
def test_what_is_not_finite_takes_no_digits_from_rows_that_do_not_see_it(
    name: str, bad: float, magnitude: float, kernel: str
) -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 2, 64, 8)).astype(np.float32)
    v *= np.float32(magnitude)
    given = {"q": q, "k": k, "v": v}
    given[name][1, 40, 3] = bad
    out = cqs.attention(q, k, v, is_causal=True, workers=1, kernel=kernel)
    given[name][1, 40, 3] = 0
    assert_exact(out[:, :40], q[:, :40], k[:, :40], v[:, :40], is_causal=True)


@pytest.mark.parametrize("kernel", ["numba", "numpy", "blockwise"])
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_what_is_not_finite_takes_no_digits_from_other_columns(kernel: str, dtype: str) -> None:
    small = np.finfo(dtype).smallest_normal * 4
    v, x = np.full((1, 2, 3), small, dtype), np.zeros((1, 2, 8), dtype)
    v[0, 1, 1:] = np.inf, np.nan
    np.testing.assert_array_equal(cqs.attention(x, x, v, kernel=kernel), [[[small, np.inf, np.nan]] * 2])


@pytest.mark.parametrize(("dtype", "least"), [("float32", 103), ("float64", 744)])
def test_the_smallest_weights_have_exact_gradients(dtype: str, least: int) -> None:
    """Their sums with large values are normal numbers, and count."""
    distances = np.linspace(0, least, 60)[1:]
    k = -np.concatenate([[0], distances])[None, :, None].astype(dtype)
    q, v = np.ones((1, 1, 1), dtype), np.full(k.shape, 1e20, dtype)
    v[0, 0] = 0
    out, lse = cqs.attention(q, k, v, scale=1.0, return_lse=True, kernel="numba")
    found = cqs.attention_backward(q, q, k, v, out, lse, scale=1.0, kernel="numba").dk[0, 1:, 0]
    weights = np.exp(widened(k[0, :, 0]))
    weights /= weights.sum(0)
    expected = weights[1:] * (1e20 - 1e20 * weights[1:].sum(0))
    np.testing.assert_allclose(found, expected.astype(np.float64), rtol=1e-3 if dtype == "float32" else 1e-11)


_SOME = np.random.default_rng(0).random((70, 4000))
MASKS = {"none": None, "window": SlidingWindow(9, 300), "keys": _SOME[:1] < 0.2, "pairs": _SOME < 0.01}


@pytest.mark.parametrize(
    ("dtype", "size"), [("float32", 1e-37), ("float32", 1e-41), ("bfloat16", 3e-39), ("float64", 1e-312)]
)
@pytest.mark.parametrize("mask", MASKS)
@pytest.mark.parametrize("T", [1, 70])
@pytest.mark.parametrize("order", ["C", "F"])
@pytest.mark.lengthy_in_part
def test_tiny_values_and_zeros_need_no_array_code(
    order: str, T: int, mask: str, dtype: str, size: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("cqs.kernels.numba.kernel._Call._attend_carefully")
    q, k, v = np.random.default_rng(0).standard_normal((3, 2, 4000, 16))
    v[1, :2000] = 0
    q, k, v = (np.asarray(x, getattr(ml_dtypes, dtype, dtype), order=order) for x in (4 * q[:, :T], k, size * v))
    seen = MASKS[mask][:T] if mask == "pairs" else MASKS[mask]
    assert_exact(cqs.attention(q, k, v, mask=seen, kernel="numba"), q, k, v, mask=seen)


def test_a_subnormal_sum_survives_beside_large_ones_when_the_maximum_grows() -> None:
    q, k, v = np.ones((1, 1, 1), np.float32), np.zeros((1, 1000, 1), np.float32), np.zeros((1, 1000, 2), np.float32)
    k[0, -1], v[0, 0] = 8, (1e-38, 1)
    out = cqs.attention(q, k, v, kernel="numba")
    assert out[0, 0, 0] == np.float32(1e-38 / (999 + np.exp(8)))
