"""What PyTorch has to trace in one piece: exported models, its own layers, and functions with `fullgraph=True`."""

import subprocess
import sys
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

import cqs
from cqs.autograd import attention, replace_sdpa, scaled_dot_product_attention
from cqs.errors import BackendError, DTypeError, ShapeError
from cqs.masks import Documents, Ranges
from cqs.scores import ALiBi

pytestmark = pytest.mark.lengthy

torch = pytest.importorskip("torch")

from torch.func import functional_call, grad, vmap  # noqa: E402
from torch.fx.experimental.proxy_tensor import make_fx  # noqa: E402


def compiled(function: Callable[..., Any], fullgraph: bool = True) -> Any:
    torch.compiler.reset()
    return torch.compile(function, fullgraph=fullgraph, backend="aot_eager")


def numbers(*shape: int) -> Any:
    return torch.randn(shape, dtype=torch.float64, generator=torch.Generator().manual_seed(sum(shape)))


@pytest.mark.parametrize(
    "options",
    [
        lambda q, k: {"scale": k.shape[-1] ** -0.25},
        lambda q, k: {"is_causal": k.shape[1] > 5},
        lambda q, k: {"bias": ALiBi([0.5, 0.1], k.shape[1] - q.shape[1])},
    ],
    ids=["scale", "is_causal", "offset of ALiBi"],
)
def test_an_exported_option_may_be_computed_from_shapes(options: Callable[..., dict[str, Any]]) -> None:
    class Layer(torch.nn.Module):
        def forward(self, q: Any, k: Any) -> Any:
            return attention(q, k, k, **options(q, k))

    q, k, auto = numbers(2, 3, 8), numbers(2, 30, 8), torch.export.Dim.AUTO
    exported = torch.export.export(Layer(), (q, numbers(2, 12, 8)), dynamic_shapes=({2: auto}, {1: auto, 2: auto}))
    torch.testing.assert_close(exported.module()(q, k), Layer()(q, k))


def test_is_causal_may_depend_on_a_length_that_becomes_dynamic() -> None:
    def layer(x: Any) -> Any:
        return scaled_dot_product_attention(x, x, x, is_causal=x.shape[1] > 10)

    of_any_length = compiled(layer)
    for x in (numbers(2, length, 8) for length in (9, 11, 8, 12)):
        torch.testing.assert_close(of_any_length(x), layer(x))


def test_a_mask_may_have_a_batch_size_that_depends_on_data() -> None:
    def layer(x: Any) -> Any:
        return scaled_dot_product_attention(x, x, x, x[:, :1, None, :, 0] > -1)

    x = numbers(3, 2, 6, 4)
    torch._dynamo.decorators.mark_unbacked(x, 0)
    torch.testing.assert_close(compiled(layer)(x), layer(x))


def test_the_arguments_of_the_operator_can_be_written_in_cpp() -> None:
    """AOTInductor passes None for an empty list of integers, and Inductor's wrapper does not escape text."""
    graph = make_fx(lambda x: attention(x, x, x, memory="16 MiB"))(numbers(2, 6, 4)).graph
    (call,) = graph.find_nodes(op="call_function", target=torch.ops.cqs.attention.default)
    whole, _, text = call.args[7:10]
    assert whole
    assert not set(text) & set('"\\')


def test_documents_with_lists_of_queries_and_keys_may_be_made_in_a_graph() -> None:
    def layer(q: Any, k: Any) -> Any:
        return attention(q, k, k, mask=Documents([2, 3], [5, 7]))

    q, k = numbers(2, 5, 8), numbers(2, 12, 8)
    torch.testing.assert_close(compiled(layer)(q, k), layer(q, k))


@pytest.mark.parametrize("is_mapped", [False, True], ids=["of the batch", "of each sample"])
def test_gradients_of_a_layer_by_torch_func_are_compiled(is_mapped: bool) -> None:
    layer, x = torch.nn.MultiheadAttention(8, 2, batch_first=True).double(), numbers(3, 5, 8)
    parameters = {name: p.detach() for name, p in layer.named_parameters()} | {"bias": numbers(5, 5)}

    def loss(parameters: dict[str, Any], x: Any, need_weights: bool) -> Any:
        own = {name: p for name, p in parameters.items() if name != "bias"}
        options = {"attn_mask": parameters["bias"], "need_weights": need_weights}
        return functional_call(layer, own, (x, x, x), options)[0].square().sum()

    def gradient(need_weights: bool) -> Any:
        of_batch = grad(partial(loss, need_weights=need_weights))
        return vmap(of_batch, (None, 0)) if is_mapped else of_batch

    with replace_sdpa():
        found = compiled(gradient(need_weights=False))(parameters, x)
    torch.testing.assert_close(found, gradient(need_weights=True)(parameters, x))  # which writes out the softmax


def loss_of(x: Any, **options: Any) -> Any:
    return attention(x, x, x, is_causal=True, **options).square().sum()


@pytest.mark.parametrize("options", [{}, {"dropout_p": 0.3, "seed": 1}], ids=["plain", "dropout"])
def test_a_recorded_gradient_is_no_constant(options: dict[str, Any]) -> None:
    x, gradient = numbers(3, 2, 6, 4), vmap(grad(partial(loss_of, **options)))
    torch.testing.assert_close(make_fx(lambda x: gradient(x))(x)(x + 1), gradient(x + 1))


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")  # of PyTorch's own rules
@pytest.mark.parametrize(
    "derivative",
    [grad(lambda x: grad(loss_of)(x).sum()), lambda x: torch.func.jvp(grad(loss_of), (x,), (x,))],
    ids=["reverse", "forward"],
)
def test_a_recorded_gradient_refuses_to_be_differentiated(derivative: Callable[[Any], Any]) -> None:
    with pytest.raises(BackendError, match="be differentiated"):
        make_fx(lambda x: derivative(x))(numbers(2, 6, 4))


def test_merging_is_part_of_a_graph_and_has_gradients() -> None:
    def in_halves(x: Any) -> Any:
        return cqs.merge(*[cqs.Partial(*attention(x, half, half, return_lse=True)) for half in x.chunk(2, -2)]).out

    x = numbers(2, 10, 4).requires_grad_()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        outputs = compiled(in_halves)(x), attention(x, x, x)
    assert not [warning for warning in caught if "Dynamo" in str(warning.message)]
    torch.testing.assert_close(*((out, torch.autograd.grad(out.square().sum(), x)) for out in outputs))


@pytest.mark.parametrize(
    ("other", "error"),
    [
        (lambda out, lse: (out[:1], lse[:1]), ShapeError),
        (lambda out, lse: (out, lse[:, :1]), ShapeError),
        (lambda out, lse: (out, lse.half()), DTypeError),
        (lambda out, lse: (out.to("meta"), lse.to("meta")), BackendError),
    ],
    ids=["heads", "rows", "dtype", "device"],
)
def test_a_compiled_merge_refuses_what_does_not_fit(other: Any, error: type[Exception]) -> None:
    merged = compiled(lambda *x: cqs.merge(cqs.Partial(*x), cqs.Partial(*other(*x))), fullgraph=False)
    with pytest.raises(error):
        merged(numbers(2, 3, 4), numbers(2, 3))


@pytest.mark.parametrize("name", ["scale", "softcap"])
def test_export_names_an_option_that_is_a_tensor(name: str) -> None:
    class Layer(torch.nn.Module):
        def forward(self, x: Any, number: Any) -> Any:
            return cqs.autograd.attention(x, x, x, **{name: number})

    with pytest.raises(cqs.errors.OptionError, match=f"`{name}` must be a number of Python in a trace or an export"):
        torch.export.export(Layer(), (torch.ones(2, 8, 8), torch.tensor(0.3)), strict=False)


@pytest.mark.parametrize("name", ["made before", "of many tensors"])
def test_the_error_for_a_mask_that_no_graph_takes_says_what_to_do(name: str) -> None:
    x, tokens = numbers(2, 12, 4), torch.arange(12)
    before = Ranges(tokens, tokens + 2)

    def layer(x: Any) -> Any:
        mask = before if name == "made before" else Ranges(tokens, tokens + 1)
        for n in range(4 * (name == "of many tensors")):
            mask = mask | Ranges(tokens - 2 * n, tokens - 2 * n + 1)
        return attention(x, x, x, mask=mask)

    with pytest.raises(RuntimeError, match="Make masks inside the compiled function, of at most eight tensors"):
        compiled(layer)(x)
    assert torch.equal(compiled(layer, fullgraph=False)(x), layer(x))


def test_the_first_mask_of_a_process_may_be_made_in_a_compiled_function() -> None:
    script = """
import torch
from cqs.autograd import attention
from cqs.masks import Ranges

def layer(x):
    return attention(x.sin(), x, x, mask=Ranges(0, 4)).cos()

graphs = []
torch.compile(layer, backend=lambda graph, _: graphs.append(graph) or graph)(torch.ones(1, 8, 4))
assert graphs
"""
    subprocess.run([sys.executable, "-c", script], check=True)


def test_an_exported_model_has_gradients_and_can_be_mapped_but_func_cannot_differentiate_it() -> None:
    class Loss(torch.nn.Module):
        def forward(self, x: Any) -> Any:
            return attention(x, x, x).sum()

    x = numbers(2, 7, 4).requires_grad_()
    exported = torch.export.export(Loss(), (x,)).module()
    torch.testing.assert_close(torch.autograd.grad(exported(x), x), torch.autograd.grad(Loss()(x), x))
    torch.testing.assert_close(vmap(exported)(x[None]), Loss()(x)[None])
    with pytest.raises(RuntimeError, match="setup_context"):
        grad(exported)(x)
