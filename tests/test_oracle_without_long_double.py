"""Checks of float64 results where no dtype is wider, as on Windows and on Apple's processors."""

from typing import Any

import numpy as np
import pytest
from systems import needs_long_double

import cqs
from cqs.scores import ALiBi, Relative
from cqs.testing import assert_exact, assert_exact_gradients, reference_attention
from cqs.verify import verify_gradients

ABSORBING: dict[str, dict[str, Any]] = {  # changes that are much larger than the products
    "ALiBi": {"bias": ALiBi((0.7,))},
    "array": {"bias": np.random.default_rng(1).normal(-60, 1, (90, 2))},
    "function": {"score_mod": lambda scores, b, h, q_idx, k_idx: scores - 0.7 * (q_idx - k_idx)},
    "function that converts": {"score_mod": lambda scores, b, h, i, j: scores - 0.75 * (i - j).astype(scores.dtype)},
    "sinks": {"bias": ALiBi((0.7,)), "sink_logits": np.ones(1), "softcap": 30.0},
}


@pytest.fixture(autouse=True)
def in_software(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.oracle.arithmetic._HAS_LONG_DOUBLE", False)


def inputs() -> tuple[np.ndarray, ...]:
    q, k, v = np.random.default_rng(0).standard_normal((3, 1, 90, 4))
    return q / 1e4, k[:, :2], v[:, :2]


@needs_long_double
@pytest.mark.parametrize("options", ABSORBING.values(), ids=ABSORBING)
def test_the_true_output_passes_and_a_slightly_wrong_one_does_not(options: Any) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("cqs.oracle.arithmetic._HAS_LONG_DOUBLE", True)
        out, lse = reference_attention(*inputs(), **options)
    np.testing.assert_array_max_ulp(reference_attention(*inputs(), **options)[0], out, maxulp=1)
    assert_exact(out, *inputs(), lse=lse, **options)
    with pytest.raises(AssertionError, match="out is off"):
        assert_exact(out * (1 + 3e-14), *inputs(), **options)


def test_gradients_pass_and_slightly_wrong_ones_do_not() -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 1, 200, 4))
    arrays, options = (q[:, :1], q[:, :1] / 1e4, k, v), ABSORBING["ALiBi"]
    forward = cqs.attention(*arrays[1:], return_lse=True, **options)
    dq, dk, dv = cqs.attention_backward(*arrays, *forward, **options)
    assert_exact_gradients((dq, dk, dv), *arrays, **options)
    assert verify_gradients((dq, dk, dv), *arrays, *forward, **options).passed
    wrong = dq, dk, dv * (1 + 3e-14)
    with pytest.raises(AssertionError, match="dv is off"):
        assert_exact_gradients(wrong, *arrays, **options)
    assert not verify_gradients(wrong, *arrays, *forward, **options).passed


def test_the_gradient_of_a_table_is_checked() -> None:
    x = np.random.default_rng(0).standard_normal((4, 2, 9, 4))
    options: dict[str, Any] = {"bias": Relative(np.arange(17.0)), "softcap": 2.0, "is_causal": True}
    forward = cqs.attention(*x[1:], return_lse=True, **options)
    *others, dbias = cqs.attention_backward(*x, *forward, return_dbias=True, **options)
    assert_exact_gradients((*others, dbias), *x, **options)
    with pytest.raises(AssertionError, match="dbias is off"):
        assert_exact_gradients((*others, dbias * (1 + 1e-12)), *x, **options)


def test_a_function_that_needs_real_arrays_gets_them_and_may_raise() -> None:
    options: dict[str, Any] = {"score_mod": lambda scores, b, h, q_idx, k_idx: np.sin(scores)}
    assert_exact(cqs.attention(*inputs(), **options), *inputs(), **options)
    with pytest.raises(ZeroDivisionError):
        reference_attention(*inputs(), score_mod=lambda scores, b, h, q_idx, k_idx: scores + 1 / int(h))


def doubled_in_place(scores: Any, *_: Any) -> Any:
    for row in scores:
        row *= 2
    return scores


@pytest.mark.parametrize("score_mod", [doubled_in_place, lambda x, *_: x * (1 + isinstance(x, np.ndarray))])
def test_a_function_that_does_something_else_in_software_excuses_nothing(score_mod: Any) -> None:
    out = cqs.attention(*inputs(), scale=1.0)
    assert_exact(out, *inputs(), score_mod=score_mod)
    with pytest.raises(AssertionError, match="out is off"):
        assert_exact(out * (1 + 1e-14), *inputs(), score_mod=score_mod)


@pytest.mark.parametrize("bias", [-1e4, -1e9, -1e15, -1e17, -1e30, np.finfo(np.float64).min])
def test_large_scores_that_are_equal_excuse_nothing(bias: float) -> None:
    q, k, v = inputs()
    out = v.mean(axis=1, keepdims=True).repeat(90, axis=1)
    assert_exact(out, 0 * q, k, v, bias=np.full((1, 1), bias))
    with pytest.raises(AssertionError, match="out is off"):
        assert_exact(out * (1 + 1e-14), 0 * q, k, v, bias=np.full((1, 1), bias))


@pytest.mark.parametrize("score", [-720.0, -750.0])
def test_a_huge_value_counts_although_its_weight_underflows(score: float) -> None:
    q, k, v = np.ones((1, 1, 1)), np.array([[[0], [score]]]), np.array([[[0], [1e30]]])
    out, _ = reference_attention(q, k, v)
    assert_exact(out, q, k, v)
    np.testing.assert_allclose(out, np.exp(score / 2) * 1e30 * np.exp(score / 2), rtol=1e-15)


def test_the_mean_of_the_largest_values_is_finite() -> None:
    q, k, v = inputs()
    v[:] = np.finfo(np.float64).max, -np.inf, np.nan, 1e-305
    np.testing.assert_allclose(reference_attention(q, k, v)[0], v[:, :1].repeat(90, axis=1), rtol=1e-15)
