"""Short heads that a `score_mod` cannot tell apart share its calls, in attention and in its gradients."""

from typing import Any

import numpy as np
import pytest

import cqs
from cqs.engines import LocalEngine
from cqs.masks import Causal, KeyLengths
from cqs.testing import assert_exact, assert_exact_gradients

B, H, G, N = 6, 4, 2, 24
LENGTHS = [24, 0, 7, 19, 1, 12]
USES = ["neither", "h", "b", "both"]


def function_of(uses: str, slopes: Any, calls: list[int]) -> Any:
    """Return a function that uses these arguments, and notes the rows of each call. `slopes` are `(B, H)`."""

    def changed(score: Any, slope: Any, distances: Any) -> Any:
        calls.append(len(score) if score.ndim else 1)
        return score * (1 + slope) - slope * abs(distances)

    return {
        "neither": lambda score, b, h, i, j: changed(score, slopes[0, 0], i - 2 * j),
        "h": lambda score, b, h, i, j: changed(score, slopes[0, h], i - 2 * j),
        "b": lambda score, b, h, i, j: changed(score, slopes[b, 0], i - 2 * j),
        "both": lambda score, b, h, i, j: changed(score, slopes[b, h], i - 2 * j),
    }[uses]


def inputs(batch: tuple[int, ...] = (B,), n_tokens: int = N) -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    return [*(rng.standard_normal((*batch, n, n_tokens, 8)) for n in (H, G, G)), rng.random((np.prod(batch), H)) / 4]


@pytest.mark.parametrize("uses", USES)
@pytest.mark.parametrize("batch", [(6,), (2, 3)])
@pytest.mark.parametrize("workers", [1, 7])
def test_attention_is_exact(uses: str, batch: tuple[int, ...], workers: int) -> None:
    *x, slopes = inputs(batch)
    bias = np.random.default_rng(1).standard_normal((*batch, 1, 1, N))
    mask = KeyLengths(np.reshape(LENGTHS, batch))
    options: dict[str, Any] = {"score_mod": function_of(uses, slopes, []), "bias": bias, "softcap": 3.0, "mask": mask}
    assert_exact(cqs.attention(*x, workers=workers, **options), *x, **options)


@pytest.mark.parametrize(("uses", "n_calls"), [("neither", 1), ("h", H), ("b", B), ("both", B * H)])
def test_a_function_is_called_once_for_the_heads_that_it_cannot_tell_apart(uses: str, n_calls: int) -> None:
    (*x, slopes), calls = inputs(), list[int]()
    plan = cqs.plan(*x, score_mod=(function := function_of(uses, slopes, calls)))
    scores = cqs.scores.Scores.of(plan.problem, x[0], score_mod=function)
    calls.clear()
    cqs.Worker.of(plan, cqs.ArraySource(*x), scores).run(plan.task(0))
    assert calls == [B * H * N // n_calls] * n_calls


def test_a_shared_call_has_the_keys_of_the_longest_entry() -> None:
    (*x, _), keys = inputs(), list[list[int]]()
    mask = KeyLengths([7, 0, 19, 3, 1, 12])
    cqs.attention(*x, mask=mask, score_mod=lambda score, b, h, i, j: keys.append(j.tolist()) or score)
    assert keys[-1] == list(range(19))


def test_a_function_that_fails_with_repeated_queries_shares_no_calls() -> None:
    def own_key(score: Any, b: int, h: int, i: Any, j: Any) -> Any:
        _, rows, columns = np.intersect1d(i[:, 0], j, return_indices=True)  # finds each query once
        score[rows, columns] += 2
        return score

    *x, _ = inputs()
    assert_exact(cqs.attention(*x, score_mod=own_key), *x, bias=2 * np.eye(N))


@pytest.mark.parametrize("n_tokens", [3, 4, 12, 100])
def test_a_function_that_counts_on_consecutive_tokens_is_refused(n_tokens: int) -> None:
    *x, _ = inputs(n_tokens=n_tokens)
    with pytest.raises(cqs.errors.OptionError, match="each pair"):
        cqs.attention(*x, score_mod=lambda score, b, h, i, j: score - abs(i - j[0] - np.arange(len(j))))


@pytest.mark.parametrize("library", ["numpy", "torch"])
def test_a_shared_call_gets_no_scores_of_padding(library: str) -> None:
    xp, (q, k, v, _), mask = pytest.importorskip(library), inputs(), KeyLengths(LENGTHS)
    padded = np.where(np.arange(N)[:, None] < np.reshape(LENGTHS, (B, 1, 1, 1)), k, np.nan)

    def finite(score: Any, b: int, h: int, i: Any, j: Any) -> Any:
        assert xp.isfinite(score).all()
        return xp.tanh(score)

    out, lse = cqs.attention(q, padded, v, mask=mask, score_mod=finite, return_lse=True)
    assert_exact(out, q, k, v, mask=mask, softcap=1.0)
    if library == "torch":
        found = cqs.attention_backward(q, q, padded, v, out, lse, mask=mask, score_mod=finite)
        assert_exact_gradients(found, q, q, k, v, mask=mask, softcap=1.0)


def gradients(uses: str, has_bias: bool, n_tokens: int = N, **options: Any) -> tuple[list[Any], list[Any], list[int]]:
    """Return the gradients of padded texts by cqs and by the formula, and the rows of each backward call."""
    torch, calls = pytest.importorskip("torch"), list[int]()
    arrays = [*inputs(n_tokens=n_tokens), np.random.default_rng(1).standard_normal((H, 1, n_tokens))]
    q, k, v, slopes, bias = leaves = [torch.tensor(x, requires_grad=True) for x in arrays]
    function, lengths = function_of(uses, slopes, calls), torch.tensor(LENGTHS) * n_tokens // N
    i, j = torch.arange(n_tokens)[:, None], torch.arange(n_tokens)
    is_key = (j < lengths[:, None, None, None]).mT
    out = cqs.autograd.attention(
        q, *(torch.where(is_key, x, torch.nan) for x in (k, v)), mask=KeyLengths(lengths.numpy()) & Causal(),
        score_mod=function, bias=bias if has_bias else None, **options,
    )  # fmt: skip
    calls.clear()
    found, rows = torch.autograd.grad(out.square().sum(), leaves[: 4 + has_bias]), list(calls)
    scores = q @ k.repeat_interleave(H // G, 1).mT / 8**0.5 + bias * has_bias
    scores = torch.stack([function(scores[b, h], b, h, i, j) for b in range(B) for h in range(H)]).view(scores.shape)
    is_seen = is_key.mT & (j <= i)
    plain = (scores.masked_fill(~is_seen, -1e30).softmax(-1) * is_seen) @ v.repeat_interleave(H // G, 1)
    return list(found), list(torch.autograd.grad(plain.square().sum(), leaves[: 4 + has_bias])), rows


@pytest.mark.parametrize("uses", USES)
@pytest.mark.parametrize("has_bias", [False, True])
@pytest.mark.parametrize("options", [{}, {"workers": 7}, {"memory": "16 MiB"}], ids=str)
@pytest.mark.lengthy_in_part
def test_gradients_are_those_of_the_formula(uses: str, has_bias: bool, options: dict[str, Any]) -> None:
    for found, expected in zip(*gradients(uses, has_bias, **options)[:2], strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-10, atol=1e-11)


def test_gradients_call_a_function_of_the_head_once_for_all_entries() -> None:
    rows = gradients("h", has_bias=False)[2]
    assert rows.count(B * N) == H


@pytest.mark.parametrize("uses", USES)
@pytest.mark.parametrize("has_bias", [False, True])
@pytest.mark.lengthy
def test_gradients_have_the_same_bits_on_any_number_of_threads(uses: str, has_bias: bool) -> None:
    results = [gradients(uses, has_bias, 300, workers=1, engine=LocalEngine(n))[0] for n in (1, 2, 5)]
    assert len({b"".join(x.numpy().tobytes() for x in result) for result in results}) == 1
