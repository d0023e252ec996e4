"""Keys with a large offset in common, as in trained models: dq is as accurate as by the formula."""

from concurrent.futures import Executor
from functools import partial
from importlib import import_module
from tracemalloc import get_traced_memory
from typing import Any

import array_api_strict
import numpy as np
import pytest
from allocations import traced
from test_lse_rounding import KERNELS

import cqs
from cqs.errors import BudgetError
from cqs.masks import Causal, KeyLengths, SlidingWindow
from cqs.testing import assert_exact_gradients
from cqs.units import parse_bytes

N = 300
backward = partial(cqs.attention_backward, is_complete=True)


def with_offset(of_queries: float = 30, n: int = N) -> list[np.ndarray]:
    """Return dout, q, k and v, with scores of about 100 times the offset of the queries."""
    rng = np.random.default_rng(0)
    dout, q, k, v = (rng.standard_normal((2, heads, n, 64), np.float32) for heads in (2, 2, 1, 1))
    q[..., [3, 17]] += of_queries / 8
    k[..., [3, 17]] += 3200
    return [dout, q, k, v]


def dq_by_formula(dout: Any, q: Any, k: Any, v: Any, seen: Any, kept: Any) -> np.ndarray:
    scores = np.where(seen, q @ k.mT / 8, -np.inf)
    weights = np.exp(scores - scores.max(axis=-1, keepdims=True))
    weights /= weights.sum(axis=-1, keepdims=True)
    dweights = dout @ v.mT * kept
    return weights * (dweights - (weights * dweights).sum(axis=-1, keepdims=True)) @ k / 8


def assert_like_formula(dq: Any, arrays: list[np.ndarray], seen: Any = True, kept: Any = 1) -> None:
    """Compare with weights that are stored. `assert_exact_gradients` allows far more, for recomputed ones."""
    exact = dq_by_formula(*(x.astype(np.float64) for x in arrays), seen, kept)
    assert np.linalg.norm(dq - exact) <= 2 * np.linalg.norm(dq_by_formula(*arrays, seen, kept) - exact)


def rounded_otherwise(q: np.ndarray, k: np.ndarray, v: np.ndarray, **options: Any) -> list[np.ndarray]:
    """Return output and log-sum-exp of scores that differ from those of a backward pass, with any BLAS."""
    wide = (x.astype(np.float64) for x in (q, k, v))
    return [x.astype(np.float32) for x in cqs.attention(*wide, return_lse=True, **options)]


@pytest.mark.parametrize("offset", [30, -30, 200])
@pytest.mark.parametrize(("n", "workers"), [(50, 1), (N, 7), (700, 1)])
@pytest.mark.parametrize("mask", [None, Causal(), SlidingWindow(40)])
@pytest.mark.parametrize("kernel", KERNELS)
@pytest.mark.lengthy_in_part
def test_weights_are_normalised_as_the_backward_pass_rounds_them(
    kernel: str, mask: Any, n: int, workers: int, offset: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cqs.backward.large_scores.uses_amx", lambda dtype: True)
    arrays = with_offset(offset, n)
    results = rounded_otherwise(*arrays[1:], mask=mask)
    dq = backward(*arrays, *results, mask=mask, workers=workers, kernel=kernel).dq
    assert_like_formula(dq, arrays, mask is None or mask.block(range(n), range(n)))


@pytest.mark.parametrize("workers", [1, 7])
def test_the_default_kernels_agree(workers: int) -> None:
    arrays = with_offset()
    results = cqs.attention(*arrays[1:], return_lse=True, workers=workers)
    assert_like_formula(backward(*arrays, *results).dq, arrays)


def test_in_other_processes_and_libraries(processes: Executor) -> None:
    arrays = with_offset()
    given = *arrays, *rounded_otherwise(*arrays[1:])
    assert_like_formula(backward(*given, kernel="blockwise", engine=processes).dq, arrays)
    assert_like_formula(np.from_dlpack(backward(*map(array_api_strict.asarray, given)).dq), arrays)


def test_nan_in_hidden_keys_and_other_queries_changes_no_bit() -> None:
    arrays = _, q, k, v = with_offset()
    mask = KeyLengths([200, 250])
    results = rounded_otherwise(q, k, v, mask=mask)
    before = backward(*arrays, *results, mask=mask, kernel="blockwise").dq
    k[0, :, 200:] = v[0, :, 200:] = q[:, :, 0] = np.nan
    after = backward(*arrays, *results, mask=mask, kernel="blockwise").dq
    np.testing.assert_array_equal(after[:, :, 1:], before[:, :, 1:])


@pytest.mark.parametrize("library", ["numpy", "torch", "jax"])
@pytest.mark.parametrize("score", [3000, -3000])
def test_a_sink_with_a_small_weight_is_not_taken_for_rounding(
    score: int, library: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cqs.backward.large_scores.uses_amx", lambda dtype: True)
    q, k, sink = np.ones((1, 1, 1), np.float32), np.full((1, 1, 1), score, np.float32), np.float32([score - 7])
    weight = 1 / (1 + np.exp(7))
    np.testing.assert_allclose(dq_by(library, q, q, k, q, sink), score * weight * (1 - weight), rtol=1e-3)


@pytest.mark.parametrize("library", ["torch", "jax"])
@pytest.mark.parametrize("sinks", [None, np.float32([3, -np.inf])], ids=["no sinks", "sinks without weight"])
def test_libraries_know_that_they_have_all_keys(sinks: Any, library: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.backward.call.chosen_kernel", lambda *_: "blockwise")
    assert_like_formula(dq_by(library, *with_offset(), sinks), with_offset())


def dq_by(library: str, *arrays: Any) -> np.ndarray:
    """Return dq for dout, q, k, v and sink logits."""
    xp = pytest.importorskip("jax.numpy" if library == "jax" else library)
    dout, q, k, v, sinks = (None if x is None else xp.asarray(x) for x in arrays)
    if library == "numpy":
        return cqs.attention_backward(dout, q, k, v, *cqs.attention(q, k, v, sink_logits=sinks, return_lse=True)).dq
    grad = import_module("jax" if library == "jax" else "torch.func").grad
    attention = import_module("cqs.jax" if library == "jax" else "cqs.autograd").attention
    return np.asarray(grad(lambda q: (attention(q, k, v, sink_logits=sinks) * dout).sum())(q))


@pytest.mark.parametrize("kernel", KERNELS)
def test_a_budget_for_small_scores_holds_for_large_ones(kernel: str) -> None:
    arrays = with_offset()
    out, lse = rounded_otherwise(*arrays[1:])
    options: dict[str, Any] = {"kernel": kernel, "workers": 3, "dlse": np.ones_like(lse)}
    backward(*arrays, out, lse, **options)  # loads what is compiled
    with pytest.raises(BudgetError) as refusal:
        backward(*arrays, out, 0 * lse, memory=1, **options)
    least = parse_bytes("memory", " ".join(str(refusal.value).split("at least ")[1].split()[:2]))
    for memory in (least, least + 200_000):
        with traced():
            backward(*arrays, out, lse, memory=memory, **options)
            assert get_traced_memory()[1] <= memory


@pytest.mark.parametrize("kernel", KERNELS)
def test_a_dlse_of_zero_changes_no_bit(kernel: str) -> None:
    arrays = with_offset()
    out, lse = rounded_otherwise(*arrays[1:])
    of_second_entry = np.stack([0 * lse[0], lse[1]])
    a, b = (backward(*arrays, out, lse, dlse=x, kernel=kernel).dq for x in (None, of_second_entry))
    np.testing.assert_array_equal(a[0], b[0])


@pytest.mark.parametrize("score_mod", [None, lambda score, b, h, i, j: 1 * score], ids=["plain", "function"])
def test_dropout(score_mod: Any) -> None:
    torch = pytest.importorskip("torch")
    from cqs.autograd import attention

    dout, q, k, v = map(torch.from_numpy, arrays := with_offset())
    kept = 2 * (attention(0 * q, k, torch.eye(N).expand(2, 1, N, N), dropout_p=0.5, seed=1) > 0).float()
    attention(q.requires_grad_(), k, v, dropout_p=0.5, seed=1, score_mod=score_mod).backward(dout)
    assert_like_formula(q.grad.numpy(), arrays, kept=kept.numpy())


@pytest.mark.parametrize("kernel", ["auto", "blockwise"])
@pytest.mark.parametrize(("S", "workers"), [(40, 13), (5000, 1)])
def test_weights_are_normalised_with_a_bias_and_beside_other_rows(
    S: int, workers: int, kernel: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cqs.backward.large_scores.uses_amx", lambda dtype: True)
    rng = np.random.default_rng(0)
    (dout, q), (k, v) = (rng.standard_normal((2, 1, n, 4), np.float32) for n in (N, S))
    bias = rng.standard_normal((N, S), np.float32)
    q[:, :20, 0], k[..., 0], bias[1] = 200, 2, -np.inf
    results = cqs.attention(q, k, v, bias=bias, return_lse=True)
    found = backward(dout, q, k, v, *results, bias=bias, kernel=kernel, workers=workers)
    assert_exact_gradients(found, dout, q, k, v, bias=bias)


def test_tasks_of_some_heads_normalise_their_own_weights() -> None:
    dout, q, k, v = np.random.default_rng(0).standard_normal((4, 2, 400, 40, 4), np.float32)
    q[..., 0], k[..., 0] = 200, 2
    results = cqs.attention(q, k, v, return_lse=True)
    found = backward(dout, q, k, v, *results, workers=1, memory="7 MiB", kernel="blockwise")
    assert_exact_gradients(found, dout, q, k, v)
