"""Rows whose keys are all hidden by a bias such as -1e9: gradients, dropout and maps use weights that sum to 1."""

import re
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import array_api_strict
import numpy as np
import pytest
from allocations import traced
from problems import DTYPES
from test_local_masks import plan_of

import cqs
from cqs.errors import BudgetError
from cqs.kernels.numba.modules import missing
from cqs.masks import Causal, Random, SlidingWindow
from cqs.second_pass import lse_rounding
from cqs.testing import assert_exact_gradients

N = 200
LEAST = float(np.finfo(np.float32).min)
KERNELS = ["blockwise"] + ([] if missing() else ["numba"])


def padded(low: float = -1e9, dtype: str = "float32", n: int = N) -> tuple[np.ndarray, ...]:
    """Return dout, q, k, v and a bias that hides the first 70 keys of one batch entry, and all keys of another.

    Products of q and k are multiples of 1/16, so that every kernel rounds their sums with the bias in the same way.
    """
    rng = np.random.default_rng(0)
    dout, v = rng.standard_normal((3, 4, n, 24)), rng.standard_normal((3, 2, n, 24))
    q, k = (rng.integers(-3, 4, (3, heads, n, 16)) / 2 for heads in (4, 2))
    bias = np.zeros((3, 1, 1, n), "float64" if dtype == "float64" else "float32")
    bias[1, ..., :70] = bias[2] = low
    return *(x.astype(DTYPES[dtype]) for x in (dout, q, k, v)), bias


def weights_of(q: np.ndarray, k: np.ndarray, bias: np.ndarray, is_causal: bool = False) -> np.ndarray:
    """Return the softmax, in float64, of scores that are rounded to the dtype of the bias."""
    scores = (q.astype(bias.dtype) @ np.repeat(k, 2, axis=1).astype(bias.dtype).mT / 4 + bias).astype(np.float64)
    scores = np.where(np.tri(*scores.shape[-2:], dtype=bool) | (not is_causal), scores, -np.inf)
    weights = np.exp(scores - scores.max(axis=-1, keepdims=True))
    return weights / weights.sum(axis=-1, keepdims=True)


def expected(*arrays: np.ndarray, is_causal: bool = False, dlse: Any = 0.0) -> list[np.ndarray]:
    """Return dq, dk, dv and dbias by the derivative of that softmax."""
    weights = weights_of(arrays[1], arrays[2], arrays[4], is_causal)
    dout, q, k, v = (x.astype(np.float64) for x in arrays[:4])
    dweights = dout @ np.repeat(v, 2, axis=1).mT
    dscores = weights * (dweights - (weights * dweights).sum(axis=-1, keepdims=True) + dlse)
    dk, dv = (x.reshape(3, 2, 2, *x.shape[2:]).sum(axis=2) for x in (dscores.mT @ q / 4, weights.mT @ dout))
    return [dscores @ np.repeat(k, 2, axis=1) / 4, dk, dv, dscores.sum(axis=(1, 2), keepdims=True)]


def assert_close(got: Any, wanted: Any, tolerance: float = 2e-5) -> None:
    for x, y in zip(got, wanted, strict=True):
        assert abs(np.asarray(x, np.float64) - np.asarray(y)).max() <= tolerance * abs(np.asarray(y)).max()


@pytest.mark.parametrize("low", [-1e4, -1e6, -1e7, -1e8, -1e9, LEAST])
@pytest.mark.parametrize("is_causal", [False, True])
@pytest.mark.parametrize("kernel", KERNELS)
@pytest.mark.lengthy_in_part
def test_gradients_are_those_of_the_softmax(kernel: str, is_causal: bool, low: float) -> None:
    arrays = dout, q, k, v, bias = padded(low)
    dlse = np.random.default_rng(1).standard_normal(q.shape[:-1], dtype=np.float32)
    wanted = expected(*arrays, is_causal=is_causal, dlse=dlse[..., None])
    for workers in (1, 7):
        options: dict[str, Any] = {"bias": bias, "is_causal": is_causal, "workers": workers}
        results = cqs.attention(q, k, v, return_lse=True, **options)
        got = cqs.attention_backward(dout, q, k, v, *results, dlse=dlse, kernel=kernel, return_dbias=True, **options)
        assert_close(got, wanted)


@pytest.mark.parametrize(
    ("dtype", "low", "tolerance"),
    [("float64", float(np.finfo(np.float64).min), 1e-13), ("float16", -65504.0, 2e-3), ("bfloat16", LEAST, 2e-2)],
)
@pytest.mark.parametrize("kernel", KERNELS)
def test_other_dtypes(kernel: str, dtype: str, low: float, tolerance: float) -> None:
    arrays = dout, q, k, v, bias = padded(low, dtype)
    results = cqs.attention(q, k, v, bias=bias, return_lse=True)
    got = cqs.attention_backward(dout, q, k, v, *results, bias=bias, kernel=kernel)
    assert_close(got, expected(*arrays)[:3], tolerance)


@pytest.mark.parametrize(("dtype", "low"), [("float32", LEAST), ("float64", -1e300)])
def test_the_rule_accepts_these_gradients_and_no_larger_ones(dtype: str, low: float) -> None:
    dout, q, k, v, bias = padded(low, dtype)
    dq, dk, dv = cqs.attention_backward(dout, q, k, v, *cqs.attention(q, k, v, bias=bias, return_lse=True), bias=bias)
    assert_exact_gradients((dq, dk, dv), dout, q, k, v, bias=bias)
    dv[2] *= 1.001
    with pytest.raises(AssertionError, match="dv is off"):
        assert_exact_gradients((dq, dk, dv), dout, q, k, v, bias=bias)


def test_array_api() -> None:
    dout, q, k, v, bias = map(array_api_strict.asarray, padded())
    results = cqs.attention(q, k, v, bias=bias, return_lse=True)
    got = cqs.attention_backward(dout, q, k, v, *results, bias=bias)
    assert_close(map(np.from_dlpack, got), expected(*padded())[:3])


def test_files_and_an_executor(tmp_path: Path) -> None:
    arrays = dout, q, k, v, bias = padded()
    out, lse = cqs.attention(q, k, v, bias=bias, return_lse=True)
    paths = [tmp_path / f"{n}.npy" for n in range(5)]
    for path, array in zip(paths, (dout, q, k, v, out), strict=True):
        np.save(path, array)
    with ThreadPoolExecutor(2) as engine:
        assert_close(cqs.attention_backward(*paths, lse, bias=bias, engine=engine), expected(*arrays)[:3])


@pytest.mark.lengthy
@pytest.mark.thinned(3)
@pytest.mark.parametrize("n", [500, pytest.param(1000, marks=pytest.mark.slow)])  # 1,251 and 5,502 tasks
@pytest.mark.parametrize("mask", [None, Causal(), SlidingWindow(300)])
@pytest.mark.parametrize("kernel", KERNELS)
def test_the_smallest_budget_holds(kernel: str, mask: Any, n: int) -> None:
    dout, q, k, v, bias = padded(n=n)
    arguments = dout, q, k, v, *cqs.attention(q, k, v, bias=bias, mask=mask, return_lse=True)
    options: dict[str, Any] = {"bias": bias, "mask": mask, "kernel": kernel}
    wanted = cqs.attention_backward(*arguments, **options)
    with pytest.raises(BudgetError) as refusal:
        cqs.attention_backward(*arguments, memory=1, **options)
    least = cqs.units.parse_bytes("memory", re.findall(r"at least (\S+ \w+)", str(refusal.value))[0])
    with traced():
        got = cqs.attention_backward(*arguments, memory=least, **options)
        assert tracemalloc.get_traced_memory()[1] <= least
    assert_close(got, wanted)


@pytest.mark.lengthy
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_many_rows_stay_within_their_allowance(dtype: str) -> None:
    n_rows, memory = 300_000, 10 << 20
    q, k, bias = np.zeros((1, n_rows, 1), dtype), np.zeros((1, 8, 1), dtype), np.full((1, 8), -1e30, dtype)
    _, lse = cqs.attention(q, k, k, bias=bias, return_lse=True)
    options: dict[str, Any] = {"softcap": None, "bias": bias, "score_mod": None, "engine": None, "memory": memory}
    with traced():
        rest = lse_rounding.rounding_errors(cqs.AttentionProblem.of(q, k, k), q, k, lse, **options)
        assert tracemalloc.get_traced_memory()[1] <= lse_rounding.BYTES_PER_ROW * n_rows
    np.testing.assert_allclose(rest, np.log(8), rtol=1e-6)


@pytest.mark.parametrize("dtype", ["float16", "float64"])
def test_the_least_budget_is_enough_to_find_the_errors_of_many_narrow_rows(dtype: str) -> None:
    q, bias = np.zeros((1, 200_000, 2), dtype), np.full((1, 1), -1e30, "float64" if dtype == "float64" else "float32")
    arguments = q, q, q[:, :4], q[:, :4], *cqs.attention(q, q[:, :4], q[:, :4], bias=bias, return_lse=True)
    with pytest.raises(BudgetError) as refusal:
        cqs.attention_backward(*arguments, bias=bias, memory=1)
    plan_of(lambda: cqs.attention_backward(*arguments, bias=bias, memory=refusal.value.least_bytes))


def test_a_hidden_row_needs_little_room_beside_the_gradients() -> None:
    x, least = np.zeros((64, 16, 64, 16), np.float32), {}
    for low in (0, -1e9):
        bias = np.float32([low] + [0] * 63).reshape(-1, 1, 1, 1)
        arguments = x, x, x, x, *cqs.attention(x, x, x, bias=bias, return_lse=True)
        with pytest.raises(BudgetError, match="allow 16 MiB more than the least") as refusal:
            cqs.attention_backward(*arguments, bias=bias, memory=1)
        assert ("hide keys by a mask" in str(refusal.value)) == (low < 0)
        least[low] = refusal.value.least_bytes
    assert least[-1e9] - least[0] <= 9 * 64 * 16 * 64
    with traced():
        cqs.attention_backward(*arguments, bias=bias, memory=least[-1e9] + (1 << 20))
        assert tracemalloc.get_traced_memory()[1] <= least[-1e9] + (1 << 20)


@pytest.mark.skipif(missing() is not None, reason="needs Numba")
@pytest.mark.parametrize(("dtype", "scale"), [("float32", 1.7e7), ("float32", 1.1e10), ("float64", 1.1e10)])
@pytest.mark.parametrize("workers", [1, 7])
def test_hard_attention_gives_each_gradient_to_one_value(workers: int, dtype: str, scale: float) -> None:
    dout, q, k, v = np.random.default_rng(0).integers(-300, 300, (4, 1, N, 8)).astype(dtype)  # products are exact
    results = cqs.attention(q, k, v, scale=scale, workers=workers, return_lse=True)
    got = cqs.attention_backward(dout, q, k, v, *results, scale=scale, workers=workers)
    is_best = q @ k.mT == (q @ k.mT).max(axis=-1, keepdims=True)
    assert_close([got.dv], [(is_best / is_best.sum(axis=-1, keepdims=True)).mT @ dout])


def test_a_sink_keeps_its_weight() -> None:
    dout, q, k, v, _ = padded()
    results = cqs.attention(q, k, v, sink_logits=np.full(4, 1e9, np.float32), return_lse=True)
    assert not any(x.any() for x in cqs.attention_backward(dout, q, k, v, *results))


def test_a_map_counts_a_sink_that_is_as_low_as_all_keys() -> None:
    q, low = np.zeros((1, 4, 8), np.float32), np.full((1, 1), -1e9, np.float32)
    np.testing.assert_allclose(cqs.attention_map(q, q, bias=low, sink_logits=low[0]), 1 / 5, rtol=1e-6)


def test_usual_rows_are_not_computed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    dout, q, k, v, bias = (x[:2] for x in padded())
    options: dict[str, Any] = {"bias": bias, "mask": np.arange(N)[:, None] > 3}  # some log-sum-exps are -inf
    monkeypatch.delattr(lse_rounding, "prepare_call")
    cqs.attention_backward(dout, q, k, v, *cqs.attention(q, k, v, return_lse=True, **options), **options)


@pytest.mark.parametrize("low", [-1e6, -1e9, LEAST])
@pytest.mark.parametrize("workers", [1, 7])
@pytest.mark.parametrize("kernel", ["numba", "blockwise"])
def test_maps(kernel: str, workers: int, low: float) -> None:
    _, q, k, _, bias = padded(low)
    got = cqs.attention_map(q, k, rows=N // 2, columns=N, bias=bias, is_causal=True, workers=workers, kernel=kernel)
    assert_close([got], [weights_of(q, k, bias, True).reshape(3, 4, N // 2, 2, N).mean(axis=3)])


@pytest.mark.parametrize("low", [-1e7, -1e9, LEAST])
@pytest.mark.parametrize("dropout_p", [0.0, 0.2])
@pytest.mark.parametrize("by_function", [False, True])
def test_autograd_with_dropout(by_function: bool, dropout_p: float, low: float) -> None:
    torch = pytest.importorskip("torch")
    from cqs.autograd import attention

    dout, q, k, v, bias = map(torch.from_numpy, padded(low))
    leaves = [x.requires_grad_() for x in (q, k, v, bias)]
    changes: dict[str, Any] = {"bias": bias}
    if by_function:
        changes = {"score_mod": lambda score, b, h, i, j: score + bias[b, 0, 0, j]}
    out, lse = attention(q, k, v, is_causal=True, dropout_p=dropout_p, seed=3, return_lse=True, **changes)

    rule, tokens = Random(1 - dropout_p, 3 + 2**64).bind((3,), 4, N, N), np.arange(N)
    kept = np.reshape([rule.at(head).visible(tokens[:, None], tokens) for head in np.ndindex(3, 4)], (3, 4, N, N))
    scores = (q @ k.repeat_interleave(2, 1).mT / 4 + bias).masked_fill(torch.ones(N, N).triu(1) > 0, -torch.inf)
    plain = (scores.softmax(-1) * torch.from_numpy(kept) / (1 - dropout_p)) @ v.repeat_interleave(2, 1)
    plain_lse = (scores - scores.amax(-1, keepdim=True).detach()).logsumexp(-1)  # has the same gradient
    got, wanted = (torch.autograd.grad(x, leaves, (dout, dout[..., 0])) for x in ((out, lse), (plain, plain_lse)))
    assert_close([out.detach(), *got], [plain.detach(), *wanted])


def test_jax() -> None:
    jax = pytest.importorskip("jax")
    from cqs.jax import attention

    dout, q, k, v, bias = map(jax.numpy.asarray, padded())
    gradients = jax.jit(jax.grad(lambda *x: (attention(*x[:3], bias=x[3]) * dout).sum(), argnums=range(4)))
    assert_close(gradients(q, k, v, bias), expected(*padded()))


def test_one_huge_row_of_the_last_head_is_found_among_many() -> None:
    q, k, bias = (np.zeros((2, n, 1), np.float32) for n in (70_000, 4, 70_000))
    bias[-1, -1] = -1e9
    np.testing.assert_allclose(cqs.attention_map(q, k, rows=[0, 69_999], bias=bias), 1 / 4, rtol=1e-5)


def test_huge_rows_are_computed_again_with_their_soft_cap() -> None:
    _, q, k, _, bias = padded(-1e6)
    np.testing.assert_allclose(cqs.attention_map(q, k, bias=bias, softcap=1.0).sum(axis=-1), 1, rtol=1e-5)
