"""Gradients also flow through the log-sum-exp, for example when partial results are merged."""

from typing import Any

import numpy as np
import pytest
from problems import odd_qkv

import cqs
from cqs.backward import sink_logits_backward
from cqs.errors import BackendError, DTypeError, ShapeError
from cqs.masks import Causal, Mask, SlidingWindow

Arrays = list[np.ndarray]


@pytest.fixture
def qkv() -> Arrays:
    return odd_qkv()  # (4, 331, 16), (2, 331, 16), (2, 331, 24)


@pytest.mark.parametrize("how", [{}, {"kernel": "blockwise"}, {"workers": 7}, {"memory": "16 MiB"}], ids=str)
@pytest.mark.parametrize("mask", [None, SlidingWindow(30), Causal(-40)], ids=str)
def test_a_log_sum_exp_grows_with_each_score_by_its_weight(qkv: Arrays, mask: Mask | None, how: dict[str, Any]) -> None:
    q, k, v = qkv
    out, lse = cqs.attention(q, k, v, mask=mask, return_lse=True)
    dlse = np.random.default_rng(0).standard_normal(lse.shape, dtype=np.float32)
    dlse[lse == -np.inf] = np.nan  # as merging two rows without keys gives
    dq, dk, dv = cqs.attention_backward(np.zeros_like(out), q, k, v, out, lse, dlse=dlse, mask=mask, **how)
    # the gradient of a row's log-sum-exp is the scale times the weighted mean of its keys
    expected = 0.25 * np.nan_to_num(dlse)[..., None] * cqs.attention(q, k, k, mask=mask)
    np.testing.assert_allclose(dq, expected, atol=1e-5)
    assert np.allclose((dk * k).sum((1, 2)), (dq * q).reshape(2, -1).sum(-1), rtol=1e-3)  # both are d / d log(scale)
    assert not dv.any()


def test_it_is_added_to_the_gradient_of_the_output(qkv: Arrays) -> None:
    q, k, v = (x.astype(np.float64) for x in qkv)
    out, lse = cqs.attention(q, k, v, is_causal=True, return_lse=True)
    dout, dlse = (
        np.random.default_rng(0).standard_normal(out.shape),
        np.random.default_rng(1).standard_normal(lse.shape),
    )

    def gradients(dout: np.ndarray, dlse: np.ndarray | None) -> Any:
        return cqs.attention_backward(dout, q, k, v, out, lse, dlse=dlse, is_causal=True)

    parts = zip(gradients(dout, None), gradients(np.zeros_like(dout), dlse), strict=True)
    for both, (of_out, of_lse) in zip(gradients(dout, dlse), parts, strict=True):
        np.testing.assert_allclose(both, of_out + of_lse, atol=1e-12)


def test_a_sink_has_its_share_of_it(qkv: Arrays) -> None:
    sinks = np.array([0.0, 1.0, -2.0, 3.0])
    out, lse = cqs.attention(*qkv, sink_logits=sinks, return_lse=True)
    found = sink_logits_backward(np.zeros_like(out), out, lse, sinks, np.ones_like(lse))
    np.testing.assert_allclose(found, np.exp(sinks[:, None] - lse).sum(-1), rtol=1e-5)


@pytest.mark.parametrize(
    ("dlse", "error", "message"),
    [
        (
            np.zeros((4, 330), np.float32),
            ShapeError,
            r"`dlse` must have the shape of `lse`, \(4, 331\), got \(4, 330\)",
        ),
        (np.zeros((4, 331)), DTypeError, "`dlse` must have the type of `lse`, float32, got float64"),
        (1.0, BackendError, "`dlse` must be an array, got float"),
    ],
)
def test_what_cannot_be_its_gradient_is_refused(qkv: Arrays, dlse: Any, error: type[Exception], message: str) -> None:
    out, lse = cqs.attention(*qkv, return_lse=True)
    for call in (
        lambda: cqs.attention_backward(out, *qkv, out, lse, dlse=dlse),
        lambda: sink_logits_backward(out, out, lse, np.zeros(4), dlse),
    ):
        with pytest.raises(error, match=message):
            call()


# Automatic differentiation


def test_merged_halves_are_differentiated_by_torch() -> None:
    torch = pytest.importorskip("torch")
    from cqs.autograd import attention

    torch.manual_seed(0)
    q, k, v = (torch.randn(2, n, 3, dtype=torch.float64, requires_grad=True) for n in (5, 9, 9))
    sinks = torch.randn(2, dtype=torch.float64, requires_grad=True)

    def merged(q: Any, k: Any, v: Any, sinks: Any) -> Any:
        near, lse = attention(q, k[:, :4], v[:, :4], sink_logits=sinks, return_lse=True)
        far, far_lse = attention(q, k[:, 4:], v[:, 4:], return_lse=True)
        total = torch.logaddexp(lse, far_lse)
        return torch.exp(lse - total)[..., None] * near + torch.exp(far_lse - total)[..., None] * far, total

    assert torch.autograd.gradcheck(merged, (q, k, v, sinks))
    whole = attention(q, k, v, sink_logits=sinks, return_lse=True)
    for found, expected in zip(merged(q, k, v, sinks), whole, strict=True):
        torch.testing.assert_close(found, expected)


def test_merged_halves_are_differentiated_by_jax(qkv: Arrays) -> None:
    jax = pytest.importorskip("jax")
    from cqs.jax import attention

    def merged(q: Any, k: Any, v: Any) -> Any:
        (near, lse), (far, far_lse) = (
            attention(q, k[:, part], v[:, part], return_lse=True) for part in (slice(100), slice(100, None))
        )
        total = jax.numpy.logaddexp(lse, far_lse)
        out = jax.numpy.exp(lse - total)[..., None] * near + jax.numpy.exp(far_lse - total)[..., None] * far
        return (out**2).sum() + total.sum()

    def whole(q: Any, k: Any, v: Any) -> Any:
        out, lse = attention(q, k, v, return_lse=True)
        return (out**2).sum() + lse.sum()

    arrays = tuple(map(jax.numpy.asarray, qkv))
    for compiled in (lambda f: f, jax.jit):
        found, expected = (compiled(jax.grad(f, argnums=(0, 1, 2)))(*arrays) for f in (merged, whole))
        for a, b in zip(found, expected, strict=True):
            np.testing.assert_allclose(a, b, atol=1e-4)


def test_the_check_ignores_it_in_rows_that_a_bias_hides(qkv: Arrays) -> None:
    bias = np.zeros((331, 1), np.float32)
    bias[5] = -np.inf
    out, lse = cqs.attention(*qkv, bias=bias, return_lse=True, kernel="numpy")
    dlse = np.where(lse == -np.inf, np.nan, np.ones_like(lse))  # as merging two rows without keys gives
    gradients = cqs.attention_backward(out, *qkv, out, lse, dlse=dlse, bias=bias, kernel="blockwise")
    cqs.testing.assert_exact_gradients(gradients, out, *qkv, dlse=dlse, bias=bias)
