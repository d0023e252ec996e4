"""Rows for which the plain formula is inaccurate, or not finite, excuse no errors in other rows."""

from typing import Any

import numpy as np
import pytest

import cqs
from cqs.errors import OptionError
from cqs.testing import assert_exact, assert_exact_gradients
from cqs.verify import verify_gradients, verify_rows


def arrays(dtype: Any = np.float32, n_tokens: int = 64) -> np.ndarray:
    """Return dout, q, k and v."""
    return np.random.default_rng(0).standard_normal((4, 2, n_tokens, 32), dtype)


def both_passes(x: np.ndarray, **options: Any) -> tuple[Any, ...]:
    out, lse = cqs.attention(*x[1:], return_lse=True, **options)
    return cqs.attention_backward(*x, out, lse, **options), out, lse


def test_large_scores_of_one_head_excuse_no_gradients_of_another() -> None:
    x = arrays()
    x[1, 0] *= 1000
    gradients, out, lse = both_passes(x)
    assert verify_gradients(gradients, *x, out, lse, n_rows=None)
    for gradient in gradients:
        gradient[1] = gradient[1].astype(np.float16)
    found = verify_gradients(gradients, *x, out, lse, n_rows=None)
    assert not any((found.dq, found.dk, found.dv))


def test_a_huge_lse_in_float32_is_refused_for_inputs_in_float64() -> None:
    x, bias = arrays(np.float64), -1e9 * (np.arange(64)[:, None] < 8)
    gradients, out, lse = both_passes(x, bias=bias)
    with pytest.raises(OptionError, match="must be small enough that weights follow from it"):
        verify_gradients(gradients, *x, out, lse.astype(np.float32), bias=bias)


def test_a_row_whose_bias_overflows_excuses_no_other_head() -> None:
    x, bias = arrays(), np.zeros((2, 64, 64))
    bias[0, 5] = np.finfo(float).min
    gradients, *_ = both_passes(x, bias=bias)
    assert_exact_gradients(gradients, *x, bias=bias)
    gradients.dq[1] *= 1.01
    with pytest.raises(AssertionError):
        assert_exact_gradients(gradients, *x, bias=bias)


def test_a_query_of_zeros_at_a_threshold_excuses_no_other_head() -> None:
    (_, q, k, v), options = arrays(), {"score_mod": lambda s, b, h, i, j: np.where(s > 0, s, -np.inf)}
    q[0, -1] = 0
    assert_exact(out := cqs.attention(q, k, v, **options), q, k, v, **options)
    out[1] *= 1.01
    assert not verify_rows(out, q, k, v, **options)


def test_a_column_of_nan_hides_no_row_of_nan() -> None:
    _, q, k, v = arrays(n_tokens=1000)
    v[0, 3, 0] = np.nan
    out = cqs.attention(q, k, v)
    assert verify_rows(out, q, k, v, n_rows=2)
    out[0, 501] = np.nan
    assert not verify_rows(out, q, k, v, n_rows=2)
