"""Dropout gives the output and the gradients of its definition, for any mask, and any number of workers."""

from typing import Any

import numpy as np
import pytest

from cqs.autograd import attention
from cqs.errors import OptionError
from cqs.masks import Causal, KeyLengths, Random, SlidingWindow

torch = pytest.importorskip("torch")

H, G, T = 4, 2, 40


def inputs(dtype: Any = None) -> list[Any]:
    torch.manual_seed(0)
    return [torch.randn(2, h, T, 8, dtype=dtype or torch.float64, requires_grad=True) for h in (H, G, G)]


def by_definition(
    q: Any, k: Any, v: Any, p: float, seed: int, hidden: Any = None, sinks: Any = None, bias: Any = 0
) -> Any:
    """Softmax, then dropout of single weights."""
    k, v = (x.repeat_interleave(H // G, 1) for x in (k, v))
    scores = q @ k.mT / q.shape[-1] ** 0.5 + bias
    if hidden is not None:
        scores = scores.masked_fill(hidden, -torch.inf)
    if sinks is not None:
        scores = torch.cat([scores, sinks[:, None, None].expand(*scores.shape[:-1], 1)], -1)
    weights = torch.softmax(scores, -1)[..., :T].nan_to_num()
    bound = Random(1 - p, seed + 2**64).bind((2,), H, T, T)
    kept = np.stack([bound.at(index).block(range(T), range(T)) for index in np.ndindex(2, H)])
    return weights * torch.from_numpy(kept).reshape(2, H, T, T) / (1 - p) @ v


AFTER = torch.ones(T, T).triu(1).bool()
FAR = ~torch.from_numpy(SlidingWindow(3).block(range(T), range(T)))
CASES: dict[str, tuple[dict[str, Any], Any]] = {
    "plain": ({}, None),
    "causal": ({"is_causal": True}, AFTER),
    "window": ({"mask": SlidingWindow(3)}, FAR),
    "array": ({"mask": ~FAR}, FAR),
    "no key": ({"mask": Causal(-5)}, torch.ones(T, T).triu(-4).bool()),
}


@pytest.mark.parametrize("workers", [1, 7])
@pytest.mark.parametrize(("options", "hidden"), CASES.values(), ids=CASES)
def test_it_is_dropout_after_the_softmax(options: dict[str, Any], hidden: Any, workers: int) -> None:
    qkv = inputs()
    out = attention(*qkv, **options, dropout_p=0.3, seed=9, workers=workers)
    expected = by_definition(*qkv, 0.3, 9, hidden)
    torch.testing.assert_close(out, expected, rtol=1e-9, atol=1e-11)
    dout = torch.randn_like(out)
    for own, theirs in zip(*(torch.autograd.grad(x, qkv, dout) for x in (out, expected)), strict=True):
        torch.testing.assert_close(own, theirs, rtol=1e-9, atol=1e-11)


def test_sink_logits_are_not_dropped_and_learned() -> None:
    qkv, sinks = inputs(), torch.randn(H, dtype=torch.float64, requires_grad=True)
    out, lse = attention(*qkv, sink_logits=sinks, dropout_p=0.5, seed=1, return_lse=True)
    expected = by_definition(*qkv, 0.5, 1, sinks=sinks)
    torch.testing.assert_close(out, expected, rtol=1e-9, atol=1e-11)
    own, theirs = (torch.autograd.grad(x.sin().sum(), sinks)[0] for x in (out, expected))
    torch.testing.assert_close(own, theirs, rtol=1e-9, atol=1e-11)
    of_all = attention(*qkv, sink_logits=sinks, return_lse=True)[1]
    torch.testing.assert_close(lse, of_all, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_the_seed_is_drawn_from_torchs_generator(dtype: Any) -> None:
    qkv = inputs(dtype)
    found = []
    for seed in (1, 1, 2):
        torch.manual_seed(seed)
        found.append(attention(*qkv, dropout_p=0.1))
        assert found[-1].dtype == dtype
    assert torch.equal(found[0], found[1])
    assert not torch.equal(found[0], found[2])
    assert torch.equal(attention(*qkv, dropout_p=0.0), attention(*qkv))


def test_gradients_in_16_bits_are_rounded_once() -> None:
    """Those of the two calls cancel in part, most of all where keys have a mean."""
    torch.manual_seed(0)
    exact = [torch.randn(2, h, T, 8, dtype=torch.float64) + mean for h, mean in ((H, 0), (G, 3), (G, 0))]
    narrow = [x.bfloat16().requires_grad_() for x in exact]
    exact = [x.detach().double().requires_grad_() for x in narrow]
    dout = torch.randn(2, H, T, 8).bfloat16()
    found = torch.autograd.grad(attention(*narrow, dropout_p=0.1, seed=1), narrow, dout)
    expected = torch.autograd.grad(by_definition(*exact, 0.1, 1), exact, dout.double())
    for own, theirs in zip(found, expected, strict=True):
        assert own.dtype == torch.bfloat16
        assert float((own - theirs).abs().max()) < 2**-8 * float(theirs.abs().max())


@pytest.mark.parametrize("scale", [1.0, 100.0])
def test_it_is_as_exact_as_attention_without_it(scale: float) -> None:
    """For large scores, nothing may be computed as the difference of large numbers that are nearly equal."""
    single = [x.detach().float() for x in inputs()]
    single[0] *= scale
    exact = [x.double().requires_grad_() for x in single]
    single = [x.requires_grad_() for x in single]
    dout, errors = torch.randn(2, H, T, 8), []
    for p in (0.1, 0.0):
        sides = []
        for x, out in ((single, attention(*single, dropout_p=p, seed=1)), (exact, by_definition(*exact, p, 1))):
            sides.append([out.detach(), *torch.autograd.grad(out, x, dout.to(out.dtype))])
        errors.append([float((own - due).abs().max() / due.abs().max()) for own, due in zip(*sides, strict=True)])
    for with_dropout, without in zip(*errors, strict=True):
        assert with_dropout < 4 * without


def test_the_log_sum_exp_has_gradients_too() -> None:
    qkv = inputs()
    for options in ({}, {"mask": Causal(-5)}):
        found = []
        for p in (0.3, 0.0):
            lse = attention(*qkv, dropout_p=p, return_lse=True, **options)[1]
            found.append(torch.autograd.grad(lse.exp().sum(), qkv[:2]))  # 0 for queries that see no key
        for own, theirs in zip(*found, strict=True):
            torch.testing.assert_close(own, theirs, rtol=1e-9, atol=1e-11)


def test_a_graph_of_gradients_may_be_asked_for() -> None:
    qkv = inputs()
    found = [
        torch.autograd.grad(attention(*qkv, dropout_p=0.1, seed=1).square().sum(), qkv, create_graph=create)
        for create in (True, False)
    ]
    assert all(torch.equal(a, b) for a, b in zip(*found, strict=True))


def test_a_bias_is_learned() -> None:
    qkv, bias = inputs(), torch.randn(1, H, T, T, dtype=torch.float64, requires_grad=True)
    out = attention(*qkv, bias=bias, dropout_p=0.2, seed=3)
    expected = by_definition(*qkv, 0.2, 3, bias=bias)
    torch.testing.assert_close(out, expected, rtol=1e-9, atol=1e-11)
    own, theirs = (torch.autograd.grad(x.sin().sum(), bias)[0] for x in (out, expected))
    torch.testing.assert_close(own, theirs, rtol=1e-9, atol=1e-11)


def test_checkpoints_drop_the_same_weights_again() -> None:
    from torch.utils.checkpoint import checkpoint

    gradients = []
    for is_kept in (True, False):
        qkv = inputs(torch.float32)
        torch.manual_seed(5)

        def call(*x: Any) -> Any:
            return attention(*x, dropout_p=0.3, mask=KeyLengths([T, 9])).square().sum()

        (call(*qkv) if is_kept else checkpoint(call, *qkv, use_reentrant=False)).backward()
        gradients.append([x.grad for x in qkv])
    for a, b in zip(*gradients, strict=True):
        assert torch.equal(a, b)


@pytest.mark.parametrize("p", [-0.1, 1, 1.5, "0.1", None, True, float("nan")])
def test_what_is_no_probability_is_refused(p: Any) -> None:
    with pytest.raises(OptionError, match="`dropout_p` must be "):
        attention(*inputs(), dropout_p=p)


def test_an_invalid_seed_is_refused() -> None:
    for seed in (-3, "x", False):
        with pytest.raises(OptionError, match="`seed` must be a whole number"):
            attention(*inputs(), dropout_p=0.0, seed=seed)


def test_padded_queries_may_have_gradients_that_are_nan() -> None:
    q, k, v = inputs()
    sinks = torch.zeros(H, dtype=torch.float64, requires_grad=True)
    out = attention(q, k, v, mask=KeyLengths(T, T - 5), sink_logits=sinks, dropout_p=0.1, seed=1)
    (out / out.norm(dim=-1, keepdim=True))[..., : T - 5, :].sum().backward()
    assert all(x.grad.isfinite().all() for x in (q, k, v, sinks))


def test_nan_in_a_visible_key_shows_in_the_output() -> None:
    q, k, v = (x.detach() for x in inputs())
    k[0, 0, 20, 0] = torch.nan
    with_dropout, without = (attention(q, k, v, is_causal=True, dropout_p=p).isnan() for p in (0.5, 0))
    assert torch.equal(with_dropout, without)
    assert without.any()


def test_a_constant_bias_of_16_bits_is_not_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may be a view of a few numbers, as for padding."""
    bias, x = torch.randn(T).bfloat16().expand(2, H, T, T), inputs(torch.bfloat16)
    expected, widen = attention(*x, bias=bias.float(), dropout_p=0.5, seed=1), torch.Tensor.float
    monkeypatch.setattr(torch.Tensor, "float", lambda x: pytest.fail("copied") if x is bias else widen(x))
    assert torch.equal(attention(*x, bias=bias, dropout_p=0.5, seed=1), expected)


@pytest.mark.parametrize("options", [{"softcap": 2.0}, {"scale": 1e-4}, {"scale": 1e-4, "sink_logits": -1e9}], ids=str)
def test_rows_that_a_large_bias_hides_have_equal_weights(options: dict[str, Any]) -> None:
    torch.manual_seed(0)
    (q, k), v, n_sinks = 20 * torch.randn(2, 1, 12, 8), torch.randn(1, 12, 8), "sink_logits" in options
    given = options | ({"sink_logits": torch.tensor([-1e9])} if n_sinks else {})
    found = attention(q, k, v, bias=torch.full((12, 12), -1e9), dropout_p=0.5, seed=1, **given)
    seen = Random(0.5, 1 + 2**64).bind((), 1, 12, 12).at((0,)).block(range(12), range(12))
    torch.testing.assert_close(found, torch.from_numpy(seen) / 0.5 / (12 + n_sinks) @ v)


def test_the_gradient_of_a_bias_of_16_bits_is_rounded_once() -> None:
    torch.manual_seed(0)
    (q, k, v), bias = torch.randn(3, 2, 40, 8).bfloat16(), torch.randn(40, 40).bfloat16().requires_grad_()
    wide = bias.detach().float().requires_grad_()
    for inputs, given in (((q, k, v), bias), ((q.float(), k.float(), v.float()), wide)):
        attention(*inputs, bias=given, dropout_p=0.3, seed=1).sum().backward()
    assert torch.equal(bias.grad, wide.grad.bfloat16())


def test_dropout_is_independent_of_a_random_mask_with_the_same_seed() -> None:
    zeros, weights_as_output = torch.zeros(4, 256, 1), torch.eye(256).expand(4, 256, 256)
    seen, kept = (attention(zeros, zeros, weights_as_output, mask=Random(0.5), dropout_p=p, seed=0) for p in (0, 0.3))
    assert kept.count_nonzero() / seen.count_nonzero() == pytest.approx(0.7, abs=0.01)


@pytest.mark.parametrize("p", [np.float16(0.1), np.float32(0.1)])
def test_the_dtype_of_the_probability_has_no_effect(p: Any) -> None:
    assert torch.equal(*(attention(*inputs(), dropout_p=x, seed=1) for x in (p, float(p))))
