"""Kernels as users write them for hardware: right ones pass `assert_exact`, and those with a small fault fail."""

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from problems import DTYPES

import cqs
from cqs.errors import DTypeError, ShapeError
from cqs.masks import Causal
from cqs.oracle.forward import as_numpy
from cqs.scores import Relative
from cqs.testing import assert_exact, assert_exact_gradients
from cqs.verify import verify_rows

Floats = np.ndarray
HALVES = ("bfloat16", "float16")


def rounded(x: Floats, dtype: Any) -> Floats:
    return x.astype(dtype).astype(np.float32)


def attend(q: Floats, k: Floats, v: Floats, size: int, is_causal: bool = False) -> tuple[Floats, Floats]:
    """Compute attention as hardware does: sums in float32, and weights of 16 bits relative to the maximum so far."""
    (H, T, D), S = q.shape, k.shape[1]
    wide, top = q.astype(np.float32), np.full((H, T, 1), -1e30, np.float32)
    total, out = np.zeros((H, T, 1), np.float32), np.zeros((H, T, v.shape[-1]), np.float32)
    for start in range(0, S, size):
        keys = slice(start, start + size)
        scores = wide @ k[:, keys].astype(np.float32).swapaxes(1, 2) / np.float32(np.sqrt(D))
        if is_causal:
            scores = np.where(np.arange(S)[keys] <= np.arange(T)[:, None], scores, -np.inf)
        new = np.maximum(top, scores.max(-1, keepdims=True))
        weights, factor = np.exp(scores - new), np.exp(top - new)
        total, top = total * factor + weights.sum(-1, keepdims=True), new
        out = out * factor + rounded(weights, q.dtype) @ v[:, keys].astype(np.float32)
    return (out / total).astype(q.dtype), (top + np.log(total))[..., 0]


def gradients(dout: Floats, q: Floats, k: Floats, v: Floats, lost: slice = slice(0)) -> list[Floats]:
    """Compute gradients as hardware does, without the share of some keys in dq, and of some queries in dk."""
    dtype, scale = q.dtype, np.float32(q.shape[-1] ** -0.5)
    dout, q, k, v = (x.astype(np.float32) for x in (dout, q, k, v))
    scores = q @ k.swapaxes(1, 2) * scale
    weights = np.exp(scores - scores.max(-1, keepdims=True))
    weights /= weights.sum(-1, keepdims=True)
    out = rounded(rounded(weights, dtype) @ v, dtype)
    dscores = weights * (dout @ v.swapaxes(1, 2) - (out * dout).sum(-1, keepdims=True))
    of_q, of_k = rounded(dscores, dtype), rounded(dscores, dtype)
    of_q[:, :, lost], of_k[:, lost] = 0, 0
    found = of_q @ k * scale, of_k.swapaxes(1, 2) @ q * scale, rounded(weights, dtype).swapaxes(1, 2) @ dout
    return [x.astype(dtype) for x in found]


def drawn(seed: int, dtype: str, *shapes: tuple[int, ...]) -> list[Floats]:
    rng = np.random.default_rng(seed)
    return [rng.standard_normal(shape).astype(DTYPES[dtype]) for shape in shapes]


@given(
    seed=st.integers(0, 2**32 - 1),
    dtype=st.sampled_from(HALVES),
    size=st.sampled_from([16, 64]),
    S=st.integers(1, 400),
    E=st.sampled_from([1, 5, 32]),
    is_causal=st.booleans(),
    kind=st.sampled_from(["normal", "equal scores", "a mean of 10", "two opposite halves", "large scores"]),
)
def test_what_hardware_computes_is_exact(
    seed: int, dtype: str, size: int, S: int, E: int, is_causal: bool, kind: str
) -> None:
    q, k, v = drawn(seed, dtype, (2, S, 8), (2, S, 8), (2, S, E))
    factor = {"equal scores": 0, "large scores": 20}.get(kind, 1)
    q = (q.astype(np.float32) * factor).astype(q.dtype)
    if kind == "a mean of 10":
        v = (v.astype(np.float32) + 10).astype(v.dtype)
    if kind == "two opposite halves":
        v[:, S // 2 :] = -v[:, : S - S // 2]
    out, lse = attend(q, k, v, size, is_causal)
    assert_exact(out, q, k, v, lse=lse, is_causal=is_causal)


@pytest.mark.parametrize("dtype", HALVES)
def test_weights_may_be_rounded_after_they_are_normalised(dtype: str) -> None:
    """Two tokens that are repeated have two weights, whose errors do not cancel."""
    for seed in range(100):
        q, k, v = drawn(seed, dtype, (1, 1, 8), (1, 2, 8), (1, 2, 4))
        k, v = (np.tile(x, (1, 500, 1)) for x in (k, v))
        scores = q.astype(np.float32) @ k.astype(np.float32).swapaxes(1, 2) / np.float32(np.sqrt(8))
        weights = np.exp(scores - scores.max())
        out = rounded(weights / weights.sum(), q.dtype) @ v.astype(np.float32)
        assert_exact(out.astype(q.dtype), q, k, v)


@given(seed=st.integers(0, 2**32 - 1), dtype=st.sampled_from(HALVES), S=st.integers(1, 200))
def test_gradients_that_hardware_computes_are_exact(seed: int, dtype: str, S: int) -> None:
    inputs = drawn(seed, dtype, *4 * [(2, S, 8)])
    assert_exact_gradients(gradients(*inputs), *inputs)


@pytest.mark.lengthy
@pytest.mark.thinned(2)
@pytest.mark.parametrize("dtype", HALVES)
@pytest.mark.parametrize("fault", ["a lost tile of values", "a wrong page of values", "a missing key"])
def test_small_faults_among_many_keys_are_found(fault: str, dtype: str) -> None:
    q, k, v = drawn(2, dtype, (8, 1, 128), (8, 8192, 128), (8, 8192, 128))
    out, lse = attend(q, k, v, 64)
    assert_exact(out, q, k, v, lse=lse)
    wrong, n_keys = v.copy(), 8192
    if fault == "a lost tile of values":
        wrong[:, -64:] = 0
    elif fault == "a wrong page of values":
        wrong[:, 512:528] = v[:, 1024:1040]
    else:
        n_keys = 8191
    out, _ = attend(q, k[:, :n_keys], wrong[:, :n_keys], 64)
    with pytest.raises(AssertionError, match=r"^out is off by .*; lse is exact$"):
        assert_exact(out, q, k, v, lse=lse)
    assert not verify_rows(out, q, k, v).passed


@pytest.mark.lengthy
@pytest.mark.parametrize("dtype", HALVES)
def test_a_lost_tile_of_gradients_is_found(dtype: str) -> None:
    inputs = drawn(0, dtype, *4 * [(1, 1000, 128)])
    assert_exact_gradients(gradients(*inputs), *inputs)
    with pytest.raises(AssertionError, match=r"^dq is off by .*; dk is off by .*; dv is exact$"):
        assert_exact_gradients(gradients(*inputs, lost=slice(500, 564)), *inputs)


@pytest.mark.parametrize("kernel", ["reference", "numpy", "auto"])
def test_values_that_are_not_finite_matter_only_where_they_are_seen(kernel: str) -> None:
    """As in a cache whose last pages were never written."""
    q, k, v = drawn(0, "float32", *3 * [(3, 50, 8)])
    v[0, 49], v[1, 49, 2], v[2, 48:, 3] = np.nan, np.inf, (np.inf, -np.inf)
    out = cqs.attention(q, k, v, is_causal=True, kernel=kernel)
    assert_exact(out, q, k, v, is_causal=True)
    assert verify_rows(out, q, k, v, is_causal=True, n_rows=None).passed
    for place, due, got in (((0, 49, 0), "nan", 0.0), ((1, 3, 2), "finite", np.inf), ((2, 48, 3), "inf", 1.0)):
        wrong = out.copy()
        wrong[place] = got
        with pytest.raises(AssertionError, match=rf"out must be {due} at \({', '.join(map(str, place))}\), got {got}"):
            assert_exact(wrong, q, k, v, is_causal=True)
        found = verify_rows(wrong, q, k, v, is_causal=True, n_rows=None)
        assert (found.passed, found.n_broken, found.first_broken) == (False, 1, place)


def test_the_message_says_where_rows_are_wrong() -> None:
    q, k, v = drawn(0, "float32", *3 * [(2, 4, 100, 8)])
    out, lse = cqs.attention(q, k, v, mask=Causal(), return_lse=True)
    out[1, 2:, 30:41] *= 1.01
    lse[0, 3, 7] += 1
    of_out = "22 of 800 rows are wrong, from row 30 to 40, in 2 of 8 heads"
    of_lse = "1 of 800 rows are wrong, from row 7 to 7, in 1 of 8 heads"
    with pytest.raises(
        AssertionError, match=rf"^out is off by .*; {of_out}; lse is off by 1 at \(0, 3, 7\).*; {of_lse}$"
    ):
        assert_exact(out, q, k, v, is_causal=True, lse=lse)


def test_a_log_sum_exp_of_16_bits_is_refused() -> None:
    q, k, v = drawn(0, "float32", *3 * [(2, 9, 8)])
    out, lse = cqs.attention(q, k, v, return_lse=True)
    with pytest.raises(DTypeError, match="`lse` must be of type float32 or float64, got float16; 16 bits are too few"):
        assert_exact(out, q, k, v, lse=lse.astype(np.float16))


def test_gradients_with_sinks_and_of_the_log_sum_exp_are_judged() -> None:
    dout, q, k, v = drawn(0, "float32", *4 * [(4, 60, 8)])
    sinks, dlse = drawn(1, "float32", (4,), (4, 60))
    out, lse = cqs.attention(q, k, v, sink_logits=sinks, is_causal=True, return_lse=True)
    found = cqs.attention_backward(dout, q, k, v, out, lse, dlse=dlse, is_causal=True)
    assert_exact_gradients(found, dout, q, k, v, sink_logits=sinks, dlse=dlse, is_causal=True)
    for lacking in ({"sink_logits": sinks}, {"dlse": dlse}):
        with pytest.raises(AssertionError, match="is off by"):
            assert_exact_gradients(found, dout, q, k, v, is_causal=True, **lacking)


def test_a_wrong_gradient_of_a_bias_is_told_in_elements() -> None:
    dout, q, k, v = drawn(0, "float32", *4 * [(2, 9, 8)])
    table = Relative(np.zeros(17, np.float32))
    out, lse = cqs.attention(q, k, v, bias=table, return_lse=True)
    *found, dbias = cqs.attention_backward(dout, q, k, v, out, lse, bias=table, return_dbias=True)
    dbias[3:5] += 1
    with pytest.raises(
        AssertionError, match=r"^dbias is off by 1 .*; 2 of 17 elements are wrong; dq, dk and dv are exact$"
    ):
        assert_exact_gradients([*found, dbias], dout, q, k, v, bias=table)


def test_sink_logits_of_another_shape_are_refused() -> None:
    dout, q, k, v = drawn(0, "float32", *4 * [(2, 9, 8)])
    for check in (
        lambda **o: assert_exact(q, q, k, v, **o),
        lambda **o: assert_exact_gradients((q, k, v), dout, q, k, v, **o),
    ):
        with pytest.raises(ShapeError, match=r"`sink_logits` must broadcast to \(\*B, H\) = \(2,\), got shape \(5,\)"):
            check(sink_logits=np.zeros(5, np.float32))


def test_weights_that_are_subnormal_in_float16_are_rounded_more_coarsely() -> None:
    dout, q, k, v = drawn(0, "float16", (2, 8, 64), (2, 8, 64), (2, 512, 64), (2, 512, 64))
    q *= 4
    found = gradients(dout, q, k, v)
    assert_exact_gradients(found, dout, q, k, v)
    sizes = abs(found[2][0]).max(axis=-1)
    found[2][0, abs(sizes - 1e-4).argmin()] = 0  # a key that gets little attention
    with pytest.raises(AssertionError, match="dv is off"):
        assert_exact_gradients(found, dout, q, k, v)


def test_tensors_of_bfloat16_are_not_copied_to_be_checked() -> None:
    torch = pytest.importorskip("torch")
    x = torch.randn(5, 3, 4).bfloat16().transpose(0, 1)
    assert as_numpy("x", x).ctypes.data == x.data_ptr()
    np.testing.assert_array_equal(as_numpy("x", x).astype(np.float32), x.float().numpy())


@pytest.mark.lengthy
def test_pytorch_misses_the_rule_in_16_bits_where_the_docs_say_so() -> None:
    torch = pytest.importorskip("torch")
    if not torch.__version__.startswith("2.16."):
        pytest.skip("the docs are about PyTorch 2.16")
    q, k, v, dout = torch.randn(4, 1, 16, 600, 32, generator=torch.Generator().manual_seed(0)).bfloat16()
    out, lse = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu(q, k, v)
    assert verify_rows(out, q, k, v)
    assert verify_rows(out, q, k, v, lse=lse).lse.error > 1e-5
    inputs = q, k[:, :1], v[:, :1]
    leaves = [x.clone().requires_grad_() for x in inputs]
    grouped = torch.nn.functional.scaled_dot_product_attention(*leaves, enable_gqa=True)
    with pytest.raises(AssertionError, match=r"^d[kv] is off"):
        assert_exact_gradients(torch.autograd.grad(grouped, leaves, dout), dout, *inputs)


def test_an_output_that_comes_from_subnormal_weights_of_float16_misses_the_rule() -> None:
    q, k, v = np.ones((1, 1, 1), np.float16), np.zeros((1, 2, 1), np.float16), np.full((1, 2, 1), 1000, np.float16)
    k[0, 0], v[0, 0] = 15, 0  # the other key has a weight of 3e-7
    assert_exact(cqs.attention(q, k, v), q, k, v)
    with pytest.raises(AssertionError, match="is off"):
        assert_exact(attend(q, k, v, size=2)[0], q, k, v)


def test_autograd_misses_the_rule_where_a_soft_cap_saturates() -> None:
    torch = pytest.importorskip("torch")
    dout, q, k, v = drawn(0, "float32", *[(1, 32, 8)] * 4)
    q, k = q / 8 + 1.5, k / 8 + 1.5  # scores of about 6 times the cap
    found = cqs.attention_backward(dout, q, k, v, *cqs.attention(q, k, v, softcap=1, return_lse=True), softcap=1)
    assert_exact_gradients(found, dout, q, k, v, softcap=1)
    leaves = [torch.tensor(x, requires_grad=True) for x in (q, k, v)]
    out = torch.tanh(leaves[0] @ leaves[1].mT / 8**0.5).softmax(-1) @ leaves[2]
    by_autograd = [x.numpy() for x in torch.autograd.grad(out, leaves, torch.tensor(dout))]
    with pytest.raises(AssertionError, match=r"^d[qk] is off"):
        assert_exact_gradients(by_autograd, dout, q, k, v, softcap=1)
