"""Wrong results that hide behind a narrow dtype, a few inaccurate rows, or an overflow are refused."""

from typing import Any

import numpy as np
import pytest
from job_cases import Arrays
from ml_dtypes import bfloat16

import cqs
from cqs.masks import Causal
from cqs.oracle.judging import Deviation, Level, judge_out
from cqs.testing import assert_exact, assert_exact_gradients
from cqs.verify import verify_gradients, verify_rows


def normal(*shapes: tuple[int, ...], dtype: Any = np.float32) -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    return [rng.standard_normal(shape).astype(dtype) for shape in shapes]


def in_float64(q: Any, k: Any, v: Any, dout: Any, bias: Any = 0) -> list[np.ndarray]:
    """Return out, lse, dq, dk and dv. The last two are those of each query head."""
    q, k, v, dout = (x.astype(np.float64) for x in (q, k, v, dout))
    scale = q.shape[-1] ** -0.5
    scores = scale * q @ k.mT + bias
    lse = np.logaddexp.reduce(scores, axis=-1)
    weights = np.exp(scores - lse[..., None])
    out = weights @ v
    dscores = weights * (dout @ v.mT - (out * dout).sum(-1, keepdims=True))
    return [out, lse, scale * dscores @ k, scale * dscores.mT @ q, weights.mT @ dout]


def rounded(dtype: Any, *arrays: np.ndarray) -> list[np.ndarray]:
    return [x.astype(dtype) for x in arrays]


@pytest.mark.parametrize(("dtype", "size"), [(np.float32, 1), (np.float64, 1), (bfloat16, 1e-25), (bfloat16, 1e25)])
def test_lost_keys_show_in_a_16_bit_output_whatever_the_inputs(dtype: Any, size: float) -> None:
    q, k, v = normal((1, 2, 8), (1, 8192, 8), (1, 8192, 8))
    q, k, v = rounded(dtype, q, k, size * v)
    right, wrong = (in_float64(q, k[:, n:], v[:, n:], q)[0].astype(bfloat16) for n in (0, 128))
    assert_exact(right, q, k, v)
    with pytest.raises(AssertionError, match="of the size of its rounding errors"):
        assert_exact(wrong, q, k, v)
    assert [verify_rows(out, q, k, v).passed for out in (right, wrong)] == [True, False]


@pytest.mark.parametrize(("dtype", "faint"), [(np.float32, 0), (bfloat16, -58)], ids=["wide inputs", "faint keys"])
def test_an_error_of_a_twentieth_shows_in_16_bit_gradients(dtype: Any, faint: float) -> None:
    q, k, v, dout = normal((1, 256, 64), (1, 512, 64), (1, 512, 64), (1, 256, 64), dtype=dtype)
    bias = np.where(np.arange(512) < 8, np.float32(faint), np.float32(0))[None]  # squares of such weights underflow
    _, _, dq, dk, dv = in_float64(q, k, v, dout, bias)
    assert_exact_gradients(rounded(bfloat16, dq, dk, dv), dout, q, k, v, bias=bias)
    with pytest.raises(AssertionError, match=r"dk is off .* dq and dv are exact"):
        assert_exact_gradients(rounded(bfloat16, dq, 0.95 * dk, dv), dout, q, k, v, bias=bias)


@pytest.mark.parametrize("wrong", range(3), ids=["dq", "dk", "dv"])
def test_padding_by_a_huge_bias_excuses_only_the_padding(wrong: int) -> None:
    q, k, v, dout = normal(*[(2, 64, 16)] * 4)
    bias = np.where(np.arange(64) < 8, np.float32(-1e9), np.float32(0))[None]  # on the left: these rows see only it
    gradients = rounded(np.float32, *in_float64(q, k, v, dout, np.where(np.tri(64), bias, -np.inf))[2:])
    assert_exact_gradients(gradients, dout, q, k, v, bias=bias, is_causal=True)
    gradients[wrong][:, 8:] *= 1.001
    with pytest.raises(AssertionError, match=f"^{('dq', 'dk', 'dv')[wrong]} is off"):
        assert_exact_gradients(gradients, dout, q, k, v, bias=bias, is_causal=True)


def test_a_rounded_output_does_not_excuse_a_fifth_of_dq() -> None:
    q, k, v, dout = normal((1, 8, 64), (1, 4096, 64), (1, 4096, 64), (1, 8, 64))
    q, k, v, dout = rounded(bfloat16, q, k, v + 1, dout)
    out, lse, dq, dk, dv = in_float64(q, k, v, dout)
    given = dout, q, k, v, out.astype(bfloat16), lse.astype(np.float32)
    assert verify_gradients(rounded(bfloat16, dq, dk, dv), *given).passed
    assert not verify_gradients(rounded(bfloat16, 0.8 * dq, dk, dv), *given).dq.passed


@pytest.mark.parametrize("short", [0, 1])
def test_the_last_key_of_each_grouped_head_is_checked(short: int) -> None:
    q, k, v, dout = normal((2, 16, 16), (1, 1000, 16), (1, 1000, 16), (2, 16, 16))
    mask = np.broadcast_to(np.arange(1000) < np.roll([600, 900], short)[:, None, None], (2, 16, 1000))
    out, lse, dq, dk, dv = rounded(np.float32, *in_float64(q, k, v, dout, np.where(mask, 0, -np.inf)))
    dv[short, 599] = 0
    found = verify_gradients([dq, dk.sum(0)[None], dv.sum(0)[None]], dout, q, k, v, out, lse, mask=mask)
    assert (found.dq.passed, found.dk.passed, found.dv.passed) == (True, True, False)


@pytest.mark.parametrize("wrong", [np.nan, -np.inf, 65504])
def test_an_output_that_overflows_must_be_the_right_infinity(wrong: float) -> None:
    q, v = np.zeros((1, 4, 4), np.float32), np.full((1, 4, 4), 1e5, np.float32)
    assert_exact(np.full(v.shape, np.inf, np.float16), q, q, v)
    with pytest.raises(AssertionError):
        assert_exact(np.full(v.shape, wrong, np.float16), q, q, v)


def test_nan_is_refused_where_an_infinity_is_due(qkv: Arrays) -> None:
    out, lse = cqs.attention(*qkv, mask=Causal(-1), return_lse=True)
    lse[0, 0] = np.nan  # the first row sees no key
    with pytest.raises(AssertionError, match="lse must be -inf"):
        assert_exact(out, *qkv, mask=Causal(-1), lse=lse)


@pytest.mark.parametrize("size", [1.0, 2.0**-20])
def test_sums_that_cancel_are_held_to_the_absolute_bound(size: float) -> None:
    exact, magnitudes = np.zeros(3), np.full(3, size)
    plain = exact.astype(np.float32)
    found = judge_out(plain + 4 * 2.0**-23 * size, exact, [plain], magnitudes)
    assert found.relative.is_within
    assert not found.passed


def test_an_infinite_value_does_not_excuse_errors_in_small_ones() -> None:
    exact = np.array([np.inf, 1.0, 1e-9])
    plain = exact.astype(np.float32)
    assert not judge_out(plain * np.float32([1, 1, 1.5]), exact, [plain], exact).passed


def test_an_error_just_above_its_bound_is_not_hidden_by_rows_with_large_scores() -> None:
    small, large = Level(0, error=2.5e-6, plain_error=1e-6, worst=(0,)), Level(5, 0.1, 0.1, (1,))
    assert not Deviation((small, large), granted=0.0).is_within


def test_float64_below_the_range_of_float32_is_held_to_its_own_size() -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 2, 20, 4))
    v[1] *= 1e-60
    out = cqs.attention(q, k, v)
    assert_exact(out, q, k, v)
    out[1] = 0
    with pytest.raises(AssertionError, match="out is off by"):
        assert_exact(out, q, k, v)
