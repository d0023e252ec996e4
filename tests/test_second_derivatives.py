"""Forward mode and second derivatives of `cqs.autograd.attention` are those that PyTorch finds for the formula."""

from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import Any

import numpy as np
import pytest
from budgets import masks, padded
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.autograd import attention
from cqs.engines import LocalEngine
from cqs.errors import OptionError
from cqs.masks import Causal, KeyLengths, Predicate
from cqs.scores import ALiBi, Relative
from cqs.testing import reference_attention

torch = pytest.importorskip("torch")
func = pytest.importorskip("torch.func")
forward_ad = torch.autograd.forward_ad


Function = Callable[..., Any]


def numbers(*shapes: tuple[int, ...], dtype: Any = torch.float64) -> tuple[Any, ...]:
    generator = torch.Generator().manual_seed(len(shapes))
    return tuple(torch.randn(shape, generator=generator).to(dtype) for shape in shapes)


def flat(results: Any) -> Any:
    return torch.cat([x.flatten() for x in torch.utils._pytree.tree_leaves(results)])


def formula(
    q: Any, k: Any, v: Any, bias: Any = 0, sinks: Any = None, *, seen: Any = None, softcap: float | None = None
) -> tuple[Any, Any]:
    """Return the output, and the log-sum-exp with 0 for queries that see nothing."""
    k, v = (x.repeat_interleave(q.shape[-3] // x.shape[-3], -3) for x in (k, v))
    scores = q @ k.mT / q.shape[-1] ** 0.5
    scores = (scores if softcap is None else softcap * torch.tanh(scores / softcap)) + bias
    scores = scores if seen is None else scores.masked_fill(~seen, -torch.inf)
    sink = torch.where(scores.isinf().all(-1), 0.0, -torch.inf) if sinks is None else sinks[..., None]
    scores = torch.cat([scores, sink.to(scores.dtype).expand(scores.shape[:-1])[..., None]], -1)
    return scores.softmax(-1)[..., :-1] @ v, scores.logsumexp(-1)


def ours(q: Any, k: Any, v: Any, bias: Any = None, sinks: Any = None, **options: Any) -> tuple[Any, Any]:
    out, lse = attention(q, k, v, bias=bias, sink_logits=sinks, return_lse=True, **options)
    return out, torch.where(lse == -torch.inf, 0, lse)


def tangent(f: Function) -> Function:
    """Return the derivative along a direction that itself depends on the inputs."""
    return lambda *x: func.jvp(f, x, tuple(y.cos() for y in x))[1]


def gradient(f: Function) -> Function:
    return lambda *x: func.grad(lambda *y: flat(f(*y)).sin().sum(), tuple(range(len(x))))(*x)


WAYS: dict[str, Callable[[Function], Function]] = {
    "forward": tangent,
    "forward over reverse": lambda f: tangent(gradient(f)),
    "reverse over reverse": lambda f: gradient(gradient(f)),
    "reverse over forward": lambda f: gradient(tangent(f)),
}


def assert_agree(way: str, f: Function, exact: Function, inputs: tuple[Any, ...]) -> None:
    torch.testing.assert_close(WAYS[way](f)(*inputs), WAYS[way](exact)(*inputs), rtol=1e-8, atol=1e-9)


@pytest.mark.parametrize("way", WAYS)
@given(data=st.data())
@pytest.mark.lengthy_in_part
def test_derivatives_are_those_of_the_formula(way: str, data: st.DataObject) -> None:
    batch = data.draw(st.sampled_from([(), (2,)]))
    G, shared, D, E, T = (data.draw(st.integers(1, most)) for most in (2, 2, 5, 5, 40))
    S = data.draw(st.just(T) | st.integers(1, 40))
    scores = (*batch, G * shared, T, S)
    mask = data.draw((masks(T) if T == S else st.builds(Causal, st.integers(-S, S))) | padded(batch, S))
    one_hot = np.broadcast_to(np.eye(S), (*batch, G, S, S))
    seen = torch.tensor(reference_attention(np.zeros(scores), one_hot, one_hot, mask=mask)[0] > 0)
    more = [tuple(data.draw(st.sampled_from([1, n])) for n in axes) for axes in (scores, scores[:-2])]
    inputs = numbers((*scores[:-1], D), (*batch, G, S, D), (*batch, G, S, E), *more[: data.draw(st.integers(0, 2))])
    softcap, workers = data.draw(st.sampled_from([None, 1.5])), data.draw(st.integers(1, 8))
    f = partial(ours, mask=mask, softcap=softcap, workers=workers)
    assert_agree(way, f, partial(formula, seen=seen, softcap=softcap), inputs)


@pytest.mark.parametrize("way", WAYS)
def test_biases_by_distance(way: str) -> None:
    distances = torch.arange(9) - torch.arange(7)[:, None]
    inputs = numbers((2, 7, 3), (1, 9, 3), (1, 9, 2), (2, 15))
    assert_agree(
        way, lambda *x: ours(*x[:3], Relative(x[3]), workers=4), lambda *x: formula(*x[:3], x[3][:, distances + 6]),
        inputs,
    )  # fmt: skip
    by_slopes = -torch.tensor([0.5, 0.25])[:, None, None] * distances.abs()
    assert_agree(way, partial(ours, bias=ALiBi([0.5, 0.25])), partial(formula, bias=by_slopes), inputs[:3])


@pytest.mark.parametrize("alone", range(5))
def test_one_input_may_be_differentiated_alone(alone: int) -> None:
    inputs = numbers((2, 6, 3), (1, 6, 3), (1, 6, 2), (6, 6), (2,))
    f, exact = (lambda x, g=g: g(*inputs[:alone], x, *inputs[alone + 1 :]) for g in (ours, formula))
    for way in WAYS:
        assert_agree(way, f, exact, (inputs[alone],))


@pytest.mark.parametrize("way", ["forward", "reverse over reverse"])
def test_many_blocks_under_a_budget(way: str) -> None:
    inputs = numbers((2, 300, 4), (1, 300, 4), (1, 300, 4), (1, 300))
    f = partial(ours, is_causal=True, memory="4 MiB", softcap=3.0)
    assert_agree(way, f, partial(formula, seen=torch.ones(300, 300, dtype=torch.bool).tril(), softcap=3.0), inputs)


@pytest.mark.lengthy
@pytest.mark.parametrize("options", [{}, {"dropout_p": 0.4, "seed": 1}], ids=["plain", "dropout"])
def test_autograd_without_transforms_agrees_with_finite_differences(options: dict[str, Any]) -> None:
    """This has dual tensors, `create_graph`, and gradients that are None."""
    inputs = [x.requires_grad_() for x in numbers((2, 5, 3), (1, 5, 3), (1, 5, 2), (5, 5))]
    f = partial(ours, mask=Causal(-1), **options)
    assert torch.autograd.gradcheck(f, inputs, check_forward_ad=True, fast_mode=True)
    assert torch.autograd.gradgradcheck(f, inputs, check_fwd_over_rev=True, fast_mode=True)


def test_the_gradient_of_a_linear_loss_has_a_derivative() -> None:
    """The gradient of the output is then a constant, which `once_differentiable` would not notice."""
    found = []
    for f in (ours, formula):
        q, k, v = (x.requires_grad_() for x in numbers(*[(2, 5, 3)] * 3))
        (dq,) = torch.autograd.grad(f(q, k, v)[0].sum(), q, create_graph=True)
        found.append(torch.autograd.grad(dq.square().sum(), (q, k, v)))
    torch.testing.assert_close(*found)


@pytest.mark.parametrize("transform", [func.jacfwd, func.hessian, lambda f: func.jacrev(func.jacfwd(f))])
def test_whole_jacobians_and_hessians(transform: Callable[[Function], Function]) -> None:
    (x,) = numbers((1, 3, 2))
    torch.testing.assert_close(*(transform(lambda x, f=f: f(x, x, x)[0].sin().sum())(x) for f in (ours, formula)))


CHANGES: dict[str, Function] = {
    "plain": lambda q, k, v: (q, k, v),
    "peaked": lambda q, k, v: (30 * q, k, v),
    "keys alike": lambda q, k, v: (q, k + 20, v),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_errors_are_like_those_of_the_formula(dtype: Any, change: Function) -> None:
    q, k, v, dout, *direction = numbers(*[(2, 300, 32)] * 7, dtype=dtype)

    def derivatives(f: Function, dtype: Any) -> tuple[Any, ...]:
        x, dot = (tuple(y.to(dtype) for y in some) for some in (change(q, k, v), direction))
        gradients = func.grad(lambda *x: (f(*x)[0] * dout.to(dtype)).sum(), (0, 1, 2))
        return func.jvp(f, x, dot)[1][0], *func.jvp(gradients, x, dot)[1]

    found = derivatives(ours, dtype), derivatives(formula, dtype), derivatives(formula, torch.float64)
    for own, plain, exact in zip(*found, strict=True):
        assert own.dtype == dtype
        assert (own - exact).norm() <= 2 * (plain - exact).norm()


def test_a_bias_that_hides_every_key_by_a_huge_number() -> None:
    inputs, bias = numbers(*[(1, 6, 3)] * 3, dtype=torch.float32), torch.zeros(6, 6)
    bias[2] = -1e9  # the log-sum-exp of this row is rounded to that
    f, exact = (lambda *x, g=g: g(*x, bias)[0] for g in (ours, formula))
    for way in WAYS.values():
        torch.testing.assert_close(way(f)(*inputs), way(exact)(*inputs), rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize("softcap", [None, 2.0])
@pytest.mark.parametrize("way", WAYS)
def test_hidden_keys_have_no_effect_whatever_they_hold(way: str, softcap: float | None) -> None:
    q, k, v = numbers(*[(2, 1, 9, 3)] * 3)
    dirt = torch.zeros_like(k)
    dirt[0, :, 4], dirt[0, :, 5] = torch.nan, torch.inf
    f = partial(ours, mask=Predicate(lambda b, h, i, j: (j != 4) & (j != 5)), softcap=softcap, workers=3)
    clean, dirty = (WAYS[way](lambda q, k, v, x=x: f(q, k * (1 + x), v * (1 + x))) for x in (0, dirt))
    found, expected = dirty(q, k, v), clean(q, k, v)
    torch.testing.assert_close(found[0], expected[0])


@pytest.mark.lengthy
def test_the_bits_depend_neither_on_threads_nor_on_processes(processes: ProcessPoolExecutor) -> None:
    inputs = numbers((3, 4, 70, 4), (3, 2, 70, 4), (3, 2, 70, 4), (70, 70), (4,))
    options = {"mask": KeyLengths([70, 9, 31]), "workers": 3}
    found = [
        flat(tangent(gradient(partial(ours, engine=engine, **options)))(*inputs))
        for engine in (LocalEngine(1), LocalEngine(3), processes)
    ]
    assert torch.equal(found[0], found[1])
    assert torch.equal(found[0], found[2])


@pytest.mark.parametrize(("T", "S", "batch"), [(0, 4, 1), (4, 0, 1), (4, 4, 0)])
def test_empty_inputs_have_derivatives_of_0(T: int, S: int, batch: int) -> None:
    inputs = numbers((batch, 2, T, 3), (batch, 2, S, 3), (batch, 2, S, 3))
    for way in WAYS.values():
        assert not flat(way(ours)(*inputs)).any()


@pytest.mark.parametrize("outer", ["q", "dout"])
def test_a_gradient_can_be_differentiated_forwards_by_dout_and_then_once_more(outer: str) -> None:
    q, k, v, dout, u = numbers(*[(1, 4, 3)] * 5)

    def twice(f: Function) -> Any:
        def once(q: Any, dout: Any) -> Any:
            back = func.vjp(lambda x: f(x, k, v)[0], q)[1]
            return func.jvp(lambda d: back(d.sin())[0], (dout,), (u,))[1]

        return tangent(lambda x: once(x, dout))(q) if outer == "q" else tangent(partial(once, q))(dout)

    torch.testing.assert_close(twice(ours), twice(formula))


def test_nan_in_the_gradient_of_a_row_that_sees_no_key_has_no_effect() -> None:
    *inputs, dout = numbers(*[(1, 4, 3)] * 3, (4, 4), (1,), (1, 4, 3))

    def second(number: float) -> Any:
        leaves, filled = [x.clone().requires_grad_() for x in inputs], dout.index_fill(1, torch.tensor(0), number)
        first = torch.autograd.grad(ours(*leaves, mask=Causal(-1))[0], leaves, filled, create_graph=True)
        return torch.autograd.grad(flat(first).sin().sum(), leaves)

    torch.testing.assert_close(second(torch.nan), second(0))


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.no_grad])
@pytest.mark.parametrize(("f", "head"), [(attention, 0), (attention, 1), (cqs.attention, 0)])
def test_a_dual_tensor_in_a_score_mod_is_refused(f: Function, head: int, mode: Function) -> None:
    with mode(), forward_ad.dual_level():
        w = forward_ad.make_dual(*numbers((), ()))
        with pytest.raises(OptionError, match="a function that uses a dual tensor"):
            f(*numbers(*[(2, 4, 3)] * 3), score_mod=lambda score, b, h, i, j: score * w if h == head else score)


def test_a_score_mod_is_refused() -> None:
    (x,), w = numbers((1, 5, 2)), torch.ones((), requires_grad=True)
    f = partial(attention, score_mod=lambda score, b, h, i, j: score * w)
    refusal = pytest.raises(OptionError, match="`score_mod` must be differentiated once, in reverse mode")
    (of_w,) = torch.autograd.grad(f(x, x, x).sum(), w, create_graph=True)
    with refusal:
        torch.autograd.grad(of_w, w)
    with refusal, forward_ad.dual_level():
        f(forward_ad.make_dual(x, x), x, x)


def test_a_mask_that_changes_before_the_second_derivative_is_refused() -> None:
    x, width = numbers((1, 9, 2))[0].requires_grad_(), [3]
    out = attention(x, x, x, mask=Predicate(lambda b, h, i, j: abs(i - j) < width[0]))
    (dx,) = torch.autograd.grad(out.sum(), x, create_graph=True)
    width[0] = 5
    with pytest.raises(OptionError, match="`mask` must not change before gradients are computed"):
        torch.autograd.grad(dx.square().sum(), x)


def test_a_gradient_penalty_in_a_layer_of_pytorch() -> None:
    torch.manual_seed(0)
    layer = torch.nn.TransformerEncoderLayer(8, 2, 8, dropout=0, batch_first=True, dtype=torch.float64)
    x, found = numbers((2, 7, 8))[0].requires_grad_(), []
    for context in (
        cqs.autograd.replace_sdpa,
        partial(torch.nn.attention.sdpa_kernel, torch.nn.attention.SDPBackend.MATH),
    ):
        with context():
            (dx,) = torch.autograd.grad(layer(x).sin().sum(), x, create_graph=True)
            found.append(torch.autograd.grad(dx.square().sum(), list(layer.parameters())))
    torch.testing.assert_close(*found)


@pytest.mark.filterwarnings("default")  # warnings of transformers are not errors
def test_tangents_pass_through_a_model_of_transformers_without_gradients() -> None:
    from test_huggingface import by, huggingface, model_of, near  # which skips without transformers

    huggingface.register()
    torch.manual_seed(0)
    model, forward_ad = model_of("llama"), torch.autograd.forward_ad
    with torch.no_grad(), forward_ad.dual_level():
        embeddings = forward_ad.make_dual(*torch.randn(2, 1, 20, 64))
        found = [by(model, name, inputs_embeds=embeddings).logits for name in ("cqs", "eager")]
        near(*(forward_ad.unpack_dual(logits).tangent for logits in found))
