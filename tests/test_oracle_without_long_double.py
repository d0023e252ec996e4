"""Checks of float64 results where no dtype is wider, as on Windows and on Apple's processors."""

from typing import Any

import numpy as np
import pytest
from systems import needs_long_double

import cqs
from cqs.scores import ALiBi
from cqs.testing import assert_exact, assert_exact_gradients, reference_attention

ABSORBING: dict[str, dict[str, Any]] = {  # changes that are much larger than the products
    "ALiBi": {"bias": ALiBi((0.7,))},
    "array": {"bias": np.random.default_rng(1).normal(-60, 1, (90, 2))},
    "function": {"score_mod": lambda scores, b, h, q_idx, k_idx: scores - 0.7 * (q_idx - k_idx)},
    "sinks": {"bias": ALiBi((0.7,)), "sink_logits": np.ones(1)},
}


def inputs() -> tuple[np.ndarray, ...]:
    q, k, v = np.random.default_rng(0).standard_normal((3, 1, 90, 4))
    return q / 1e4, k[:, :2], v[:, :2]


@needs_long_double
@pytest.mark.parametrize("options", ABSORBING.values(), ids=ABSORBING)
def test_the_true_output_passes_and_a_slightly_wrong_one_does_not(
    options: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    out, lse = reference_attention(*inputs(), **options)
    monkeypatch.setattr(np, "longdouble", np.float64)
    assert_exact(out, *inputs(), lse=lse, **options)
    with pytest.raises(AssertionError, match="out is off"):
        assert_exact(out * (1 + 3e-14), *inputs(), **options)


def test_gradients_pass_and_slightly_wrong_ones_do_not(monkeypatch: pytest.MonkeyPatch) -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 1, 200, 4))
    arrays, options = (q[:, :1], q[:, :1] / 1e4, k, v), ABSORBING["ALiBi"]
    forward = cqs.attention(*arrays[1:], return_lse=True, **options)
    dq, dk, dv = cqs.attention_backward(*arrays, *forward, **options)
    monkeypatch.setattr(np, "longdouble", np.float64)
    assert_exact_gradients((dq, dk, dv), *arrays, **options)
    with pytest.raises(AssertionError, match="dv is off"):
        assert_exact_gradients((dq, dk, dv * (1 + 3e-14)), *arrays, **options)


@pytest.mark.parametrize("bias", [-1e4, -1e9, -1e15, -1e17, -1e30, np.finfo(np.float64).min])
def test_large_scores_that_are_equal_excuse_nothing(bias: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(np, "longdouble", np.float64)
    q, k, v = inputs()
    out = v.mean(axis=1, keepdims=True).repeat(90, axis=1)
    assert_exact(out, 0 * q, k, v, bias=np.full((1, 1), bias))
    with pytest.raises(AssertionError, match="out is off"):
        assert_exact(out * (1 + 1e-14), 0 * q, k, v, bias=np.full((1, 1), bias))


@needs_long_double
@pytest.mark.parametrize("score", [-720.0, -750.0])
def test_a_huge_value_may_count_although_its_weight_underflows(score: float, monkeypatch: pytest.MonkeyPatch) -> None:
    q, k, v = np.ones((1, 1, 1)), np.array([[[0], [score]]]), np.array([[[0], [1e30]]])
    out, _ = reference_attention(q, k, v)
    monkeypatch.setattr(np, "longdouble", np.float64)
    assert_exact(out, q, k, v)


def test_the_mean_of_the_largest_values_is_finite(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(np, "longdouble", np.float64)
    q, k, v = inputs()
    v[:] = np.finfo(np.float64).max, -np.inf, np.nan, 1e-305
    np.testing.assert_allclose(reference_attention(q, k, v)[0], v[:, :1].repeat(90, axis=1), rtol=1e-15)
