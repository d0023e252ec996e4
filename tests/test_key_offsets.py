"""Keys with a large offset in common, as in trained models: dq is as accurate as by the formula."""

from concurrent.futures import Executor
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
from cqs.units import parse_bytes

N = 300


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
def test_weights_are_normalised_as_the_backward_pass_rounds_them(
    kernel: str, mask: Any, n: int, workers: int, offset: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cqs.backward.call.uses_amx", lambda dtype: True)
    arrays = with_offset(offset, n)
    results = rounded_otherwise(*arrays[1:], mask=mask)
    dq = cqs.attention_backward(*arrays, *results, mask=mask, workers=workers, kernel=kernel).dq
    assert_like_formula(dq, arrays, mask is None or mask.block(range(n), range(n)))


@pytest.mark.parametrize("workers", [1, 7])
def test_the_default_kernels_agree(workers: int) -> None:
    arrays = with_offset()
    results = cqs.attention(*arrays[1:], return_lse=True, workers=workers)
    assert_like_formula(cqs.attention_backward(*arrays, *results).dq, arrays)


def test_in_other_processes_and_libraries(processes: Executor) -> None:
    arrays = with_offset()
    given = *arrays, *rounded_otherwise(*arrays[1:])
    assert_like_formula(cqs.attention_backward(*given, kernel="blockwise", engine=processes).dq, arrays)
    assert_like_formula(np.from_dlpack(cqs.attention_backward(*map(array_api_strict.asarray, given)).dq), arrays)


def test_nan_in_hidden_keys_and_other_queries_changes_no_bit() -> None:
    arrays = _, q, k, v = with_offset()
    mask = KeyLengths([200, 250])
    results = rounded_otherwise(q, k, v, mask=mask)
    before = cqs.attention_backward(*arrays, *results, mask=mask, kernel="blockwise").dq
    k[0, :, 200:] = v[0, :, 200:] = q[:, :, 0] = np.nan
    after = cqs.attention_backward(*arrays, *results, mask=mask, kernel="blockwise").dq
    np.testing.assert_array_equal(after[:, :, 1:], before[:, :, 1:])


@pytest.mark.parametrize("n_keys", [N // 2, N - 1])
def test_keys_of_another_call_keep_their_weight(n_keys: int, monkeypatch: pytest.MonkeyPatch) -> None:
    dout, q, k, v = with_offset()
    given = dout, q, k[:, :, :n_keys], v[:, :, :n_keys], *rounded_otherwise(q, k, v)
    dq = cqs.attention_backward(*given, kernel="blockwise").dq
    monkeypatch.setattr("cqs.backward.call.normalised", lambda *arguments: arguments[-2:])
    np.testing.assert_array_equal(dq, cqs.attention_backward(*given, kernel="blockwise").dq)


@pytest.mark.parametrize("kernel", KERNELS)
def test_a_budget_for_small_scores_holds_for_large_ones(kernel: str) -> None:
    arrays = with_offset()
    out, lse = rounded_otherwise(*arrays[1:])
    options: dict[str, Any] = {"kernel": kernel, "workers": 3, "dlse": np.ones_like(lse)}
    cqs.attention_backward(*arrays, out, lse, **options)  # loads what is compiled
    with pytest.raises(BudgetError) as refusal:
        cqs.attention_backward(*arrays, out, 0 * lse, memory=1, **options)
    least = parse_bytes("memory", " ".join(str(refusal.value).split("at least ")[1].split()[:2]))
    for memory in (least, least + 200_000):
        with traced():
            cqs.attention_backward(*arrays, out, lse, memory=memory, **options)
            assert get_traced_memory()[1] <= memory


@pytest.mark.parametrize("kernel", KERNELS)
def test_a_dlse_of_zero_changes_no_bit(kernel: str) -> None:
    arrays = with_offset()
    out, lse = rounded_otherwise(*arrays[1:])
    of_second_entry = np.stack([0 * lse[0], lse[1]])
    a, b = (cqs.attention_backward(*arrays, out, lse, dlse=x, kernel=kernel).dq for x in (None, of_second_entry))
    np.testing.assert_array_equal(a[0], b[0])


@pytest.mark.parametrize("score_mod", [None, lambda score, b, h, i, j: 1 * score], ids=["plain", "function"])
def test_dropout(score_mod: Any) -> None:
    torch = pytest.importorskip("torch")
    from cqs.autograd import attention

    dout, q, k, v = map(torch.from_numpy, arrays := with_offset())
    kept = 2 * (attention(0 * q, k, torch.eye(N).expand(2, 1, N, N), dropout_p=0.5, seed=1) > 0).float()
    attention(q.requires_grad_(), k, v, dropout_p=0.5, seed=1, score_mod=score_mod).backward(dout)
    assert_like_formula(q.grad.numpy(), arrays, kept=kept.numpy())
