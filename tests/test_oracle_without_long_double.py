"""Checks of float64 results where no dtype is wider, as on Windows and on Apple's processors."""

import numpy as np
import pytest

from cqs.testing import assert_exact, reference_attention


def inputs() -> tuple[np.ndarray, ...]:
    q, k, v = np.random.default_rng(0).standard_normal((3, 1, 90, 4))
    return q / 1e4, k[:, :2], v[:, :2]


@pytest.mark.parametrize("bias", [-1e4, -1e9, -1e15, -1e17, -1e30, np.finfo(np.float64).min])
def test_large_scores_that_are_equal_excuse_nothing(bias: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(np, "longdouble", np.float64)
    q, k, v = inputs()
    out = v.mean(axis=1, keepdims=True).repeat(90, axis=1)
    assert_exact(out, 0 * q, k, v, bias=np.full((1, 1), bias))
    with pytest.raises(AssertionError, match="out is off"):
        assert_exact(out * (1 + 1e-14), 0 * q, k, v, bias=np.full((1, 1), bias))


def test_the_mean_of_the_largest_values_is_finite(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(np, "longdouble", np.float64)
    q, k, v = inputs()
    v[:] = np.finfo(np.float64).max, -np.inf, np.nan, 1e-305
    np.testing.assert_allclose(reference_attention(q, k, v)[0], v[:, :1].repeat(90, axis=1), rtol=1e-15)
