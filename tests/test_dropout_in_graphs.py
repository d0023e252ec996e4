"""Dropout is part of the graphs that PyTorch compiles, exports and traces."""

import shutil
from functools import partial
from io import BytesIO
from typing import Any

import pytest

from cqs.autograd import attention, replace_sdpa
from cqs.errors import DTypeError, OptionError
from cqs.masks import Random, SlidingWindow
from cqs.scores import ALiBi, Relative

pytestmark = pytest.mark.lengthy

torch = pytest.importorskip("torch")

N = 12
OPTIONS: dict[str, Any] = {  # of a trained tensor (N, N)
    "causal": lambda w: {"is_causal": True, "bias": w},
    "seed": lambda w: {"seed": 3, "mask": SlidingWindow(2), "sink_logits": w[0, :2], "bias": ALiBi.standard(2)},
    "huge seed": lambda w: {"seed": 2**70, "mask": w > 1, "bias": Relative(w.flatten()[: 2 * N - 1])},
    "coarse lse": lambda w: {"bias": w - 1e9, "workers": 3},
}


def compiled(function: Any, **options: Any) -> Any:
    torch.compiler.reset()
    return torch.compile(function, **{"fullgraph": True, "backend": "aot_eager"} | options)


def with_gradients(function: Any, *inputs: Any) -> Any:
    torch.manual_seed(0)
    out = function(*inputs)
    return out, torch.autograd.grad(out.square().sum(), inputs)


@pytest.mark.parametrize(("name", "dtype"), [*((name, "float32") for name in OPTIONS), ("causal", "float16")])
def test_one_graph_drops_the_same_weights_as_a_plain_call(name: str, dtype: str) -> None:
    def layer(q: Any, k: Any, v: Any, w: Any) -> Any:
        return attention(q, k, v, dropout_p=0.3, **OPTIONS[name](w))

    shapes = (2, N, 4), (1, N, 4), (1, N, 3), (N, N)
    inputs = [torch.randn(shape, dtype=getattr(torch, dtype), requires_grad=True) for shape in shapes]
    torch.testing.assert_close(with_gradients(compiled(layer), *inputs), with_gradients(layer, *inputs))


def traced(layer: Any, *inputs: Any) -> Any:
    return pytest.importorskip("torch.fx.experimental.proxy_tensor").make_fx(layer)(*inputs)


def decomposed(layer: Any, *inputs: Any) -> Any:
    module = type("Layer", (torch.nn.Module,), {"forward": staticmethod(layer)})()
    return torch.export.export(module, inputs).run_decompositions().module()


@pytest.mark.parametrize("graph_of", [traced, decomposed])
@pytest.mark.parametrize("offset", [0, -1e9], ids=["fine lse", "coarse lse"])
def test_a_graph_without_detach_has_the_gradients_of_a_plain_call(graph_of: Any, offset: float) -> None:
    def layer(x: Any, w: Any) -> Any:  # the first query sees no key, and others only keys that are kept, or dropped
        mask = SlidingWindow(1, 0, -1)
        out, lse = attention(x, x, x, mask=mask, bias=w + offset, dropout_p=0.5, seed=1, return_lse=True)
        return out + (lse.nan_to_num(neginf=0)[..., None] - offset).clamp(-9, 9)

    inputs = [torch.randn(shape, requires_grad=True) for shape in ((2, N, 4), (N, N))]
    torch.testing.assert_close(with_gradients(graph_of(layer, *inputs), *inputs), with_gradients(layer, *inputs))


@pytest.mark.parametrize("of", ["dropout", "a mask"])
def test_one_graph_serves_seeds_that_are_too_large_for_an_operator(of: str) -> None:
    def layer(x: Any, seed: int) -> Any:
        if of == "a mask":
            return attention(x, x, x, mask=Random(0.5, seed))
        return attention(x, x, x, dropout_p=0.5, seed=seed)

    x, graph = torch.randn(1, N, 4), compiled(layer)
    for seed in 2**127 + 1, 2**63:  # a constant at first
        assert torch.equal(graph(x, seed), layer(x, seed))
    with torch.compiler.set_stance("fail_on_recompile"):
        for seed in 2**63 + 1, 2**64 - 1, 2**70:
            assert torch.equal(graph(x, seed), layer(x, seed))


class Weights(torch.nn.Module):
    """With the identity as values, the output is the weights after dropout."""

    def forward(self, v: Any) -> Any:
        return attention(v.detach(), v.detach(), v, dropout_p=0.5)


def exported(v: Any) -> Any:
    torch.export.save(torch.export.export(Weights(), (v,)), file := BytesIO())
    return torch.export.load(file).module()


def checkpointed(v: Any) -> Any:
    checkpoint, layer = pytest.importorskip("torch.utils.checkpoint").checkpoint, Weights()
    return compiled(lambda v: checkpoint(layer, v, use_reentrant=False))


@pytest.mark.parametrize("graph_of", [lambda _: compiled(Weights(), dynamic=True), exported, checkpointed])
def test_each_run_of_a_graph_drops_other_weights_and_its_gradient_the_same(graph_of: Any) -> None:
    v = torch.eye(N)[None].requires_grad_()
    graph = graph_of(v)
    first, second = graph(v), graph(v)
    assert not torch.equal(first, second)
    for weights in first, second:
        torch.testing.assert_close(torch.autograd.grad(weights, v, v.detach())[0], weights.mT)


@pytest.mark.parametrize("dynamic", [False, True], ids=["fixed numbers", "symbolic numbers"])
def test_a_transformer_layer_with_its_default_dropout_is_one_graph(dynamic: bool) -> None:
    layer, x = torch.nn.TransformerEncoderLayer(8, 2, 8), torch.randn(N, 2, 8, requires_grad=True)
    with replace_sdpa():
        torch.testing.assert_close(with_gradients(compiled(layer, dynamic=dynamic), x), with_gradients(layer, x))


def test_dropout_needs_no_numbers() -> None:
    with torch._subclasses.FakeTensorMode():
        out, (gradient,) = with_gradients(Weights(), torch.empty(2, N, 4, requires_grad=True))
    assert out.shape == gradient.shape == (2, N, 4)


@pytest.mark.parametrize("probability", [1.0, -0.1, True, "0.1"])
def test_a_compiled_call_refuses_what_is_no_probability(probability: Any) -> None:
    layer = compiled(partial(attention, dropout_p=probability), fullgraph=False)
    with pytest.raises(OptionError, match="`dropout_p` must"):
        layer(*torch.ones(3, 1, N, 4))


def test_a_compiled_call_refuses_mixed_dtypes() -> None:
    with pytest.raises(DTypeError):
        compiled(lambda x: attention(x.half(), x, x, dropout_p=0.2), fullgraph=False)(torch.ones(1, N, 4))


def test_second_derivatives_work_under_a_mode_that_makes_no_graph() -> None:
    x = torch.randn(1, N, 4, requires_grad=True)

    def gradient(x: Any) -> Any:
        return torch.autograd.grad(attention(x, x, x, dropout_p=0.3).sum(), x, create_graph=True)[0]

    with pytest.importorskip("torch.utils.flop_counter").FlopCounterMode(display=False):
        found = with_gradients(gradient, x)
    torch.testing.assert_close(found, with_gradients(gradient, x))


@pytest.mark.skipif(shutil.which("g++") is None, reason="Inductor needs a C++ compiler")
@pytest.mark.parametrize("name", ["scale", "dropout_p"])
def test_the_cache_of_inductor_does_not_keep_a_number_that_changes(name: str) -> None:
    def layer(x: Any, number: float) -> Any:
        return attention(x, x, x, seed=1, **{name: 1 - number}) * number

    x, graph = torch.randn(1, N, 4), compiled(layer, backend="inductor", dynamic=True)
    for number in 0.9, 0.5, 0.2:
        torch.testing.assert_close(graph(x, number), layer(x, number))
