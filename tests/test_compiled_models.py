"""Functions that `torch.compile` has compiled call cqs as it is, by an operator or outside of their graphs."""

from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.engines import LocalEngine
from cqs.errors import BackendError, OptionError
from cqs.graphs import untraced
from cqs.masks import Blocks, Causal, Dense, Documents, Predicate, Random, Ranges, SlidingWindow
from cqs.scores import ALiBi, Relative

torch = pytest.importorskip("torch")


@pytest.fixture(autouse=True)
def nothing_is_compiled_yet() -> None:
    """Forget compiled functions, because PyTorch compiles the same code only a few times."""
    torch.compiler.reset()


def gradients(q: Any, k: Any, v: Any) -> Any:
    return cqs.attention_backward(q, q, k, v, *cqs.attention(q, k, v, return_lse=True)).dk


CALLS: dict[str, Callable[..., Any]] = {
    "attention": lambda q, k, v: cqs.attention(q, k, v, mask=SlidingWindow(5)),
    "random mask": lambda q, k, v: cqs.attention(q, k, v, mask=Random(0.5)),
    "backward": gradients,
    "map": lambda q, k, v: cqs.attention_map(q, k, rows=3, columns=4),
    "autograd": lambda q, k, v: cqs.autograd.attention(q, k, v, dropout_p=0.1, seed=1, engine=LocalEngine(1)),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
@pytest.mark.lengthy_in_part
def test_compiled_functions_give_the_same(call: Callable[..., Any]) -> None:
    q, k, v = torch.randn(3, 2, 30, 8)
    compiled = torch.compile(lambda q, k, v: 2 * call(q + 1, k, v), backend="eager")
    torch.testing.assert_close(compiled(q, k, v), 2 * call(q + 1, k, v))


def test_nothing_inside_is_traced_if_the_compiler_skips_the_call() -> None:
    """Compiled loops would get the addresses of arrays that the traced code has freed."""
    from torch._dynamo.eval_frame import skip_code

    is_traced = untraced(lambda x: (x + 1, torch.compiler.is_compiling()))
    is_traced.__code__ = is_traced.__code__.replace()  # of its own, so that other functions are not skipped
    skip_code(is_traced.__code__)
    assert not torch.compile(is_traced, backend="eager")(torch.ones(1))[1]


def test_versions_of_pytorch_that_cannot_compile_do_not_matter(monkeypatch: pytest.MonkeyPatch) -> None:
    twice = untraced(lambda x: 2 * x)
    for old in (ModuleType("torch"), SimpleNamespace(compiler=SimpleNamespace())):
        monkeypatch.setattr("cqs.graphs._torch", old)
        assert twice(3) == 6


@pytest.mark.filterwarnings("default:The .grad attribute of a Tensor:UserWarning")  # PyTorch warns about itself
def test_compiled_functions_have_gradients() -> None:
    x = [torch.randn(2, 30, 8, requires_grad=True) for _ in range(3)]

    def loss(q: Any, k: Any, v: Any) -> Any:
        return cqs.autograd.attention(q, k, v, is_causal=True).square().sum()

    found = [torch.autograd.grad(f(*x), x) for f in (torch.compile(loss, backend="eager"), loss)]
    assert all(torch.equal(a, b) for a, b in zip(*found, strict=True))


def numbers(*shape: int) -> Any:
    return torch.from_numpy(np.random.default_rng(sum(shape)).standard_normal(shape, dtype=np.float32)).requires_grad_()


OPTIONS: dict[str, dict[str, Any]] = {
    "rule": {"mask": Documents([10, 20]) & Causal(), "workers": 3, "scale": 0.3},
    "mask": {"mask": torch.ones(30, 30, dtype=torch.bool).tril(4), "softcap": 2.0},
    "bias": {"bias": numbers(30, 30), "sink_logits": numbers(2), "return_lse": True},
    "table": {"bias": Relative(numbers(2, 59)), "memory": "20 MiB"},
    "a seed of 64 bits": {"mask": Random(0.5, seed=2**63)},
    "slopes": {"bias": ALiBi([0.1, 0.2]), "is_causal": True, "seed": 3, "engine": None},
}


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("name", "dtype"),
    [*((name, torch.float32) for name in OPTIONS), ("rule", torch.bfloat16), ("mask", torch.float64)],
    ids=str,
)
def test_attention_is_an_operator_of_a_whole_graph(name: str, dtype: Any) -> None:
    options = OPTIONS[name]
    bias = options.get("bias")
    given = [getattr(bias, "table", bias), options.get("sink_logits")]
    x = [*(numbers(n, 30, 8) for n in (2, 1, 1)), *(x for x in given if torch.is_tensor(x))]

    def loss(q: Any, k: Any, v: Any) -> Any:
        found = cqs.autograd.attention(*(x.to(dtype) for x in (2 * q, k, v)), **options)
        return found.float().square().sum() if torch.is_tensor(found) else found[0].sum() + found[1].square().sum()

    compiled = torch.compile(loss, fullgraph=True, backend="aot_eager")
    found = [torch.autograd.grad(f(*x[:3]), x) for f in (compiled, loss)]
    assert all(torch.equal(a, b) for a, b in zip(*found, strict=True))


def test_a_mask_may_be_made_within_a_graph() -> None:
    def attend(x: Any) -> Any:
        return cqs.autograd.attention(x, x, x, mask=SlidingWindow(5) & Causal())

    for n_tokens in (20, 30, 40):  # from the second on, the graph is for any number of tokens
        x = numbers(2, n_tokens, 8)
        assert torch.equal(torch.compile(attend, fullgraph=True, backend="eager")(x), attend(x))


@pytest.mark.filterwarnings("default:The .grad attribute of a Tensor:UserWarning")  # PyTorch warns about itself
@pytest.mark.parametrize(
    "options", [{"mask": Predicate(lambda b, h, q, k: k <= q)}, {"mask": np.tri(30) > 0}, {"engine": LocalEngine(1)}]
)
def test_what_an_operator_cannot_take_is_computed_outside_of_the_graph(options: dict[str, Any]) -> None:
    x = numbers(2, 30, 8)
    compiled = torch.compile(lambda x: cqs.autograd.attention(x, x, x, **options) + 1, backend="eager")
    assert torch.equal(compiled(x), cqs.autograd.attention(x, x, x, **options) + 1)


def test_numbers_that_change_need_no_new_graph() -> None:
    def decode(q: Any, k: Any) -> Any:
        return cqs.autograd.attention(q, k, k, mask=Causal(k.shape[-2] - q.shape[-2]) & SlidingWindow(99, 99))

    compiled, q = torch.compile(decode, fullgraph=True, backend="eager"), numbers(2, 3, 8)
    for n_keys in range(20, 32):  # PyTorch makes at most 8 graphs
        k = numbers(2, n_keys, 8)
        assert torch.equal(compiled(q, k), decode(q, k))


@pytest.mark.filterwarnings("default:The .grad attribute of a Tensor:UserWarning")  # PyTorch warns about itself
@pytest.mark.parametrize("scale", [np.float32(0.3), torch.tensor(0.3)], ids=type)
def test_numbers_of_other_libraries_are_taken(scale: Any) -> None:
    x = numbers(2, 30, 8)
    compiled = torch.compile(lambda x: cqs.autograd.attention(x, x, x, scale=scale), backend="eager")
    assert torch.equal(compiled(x), cqs.autograd.attention(x, x, x, scale=scale))


def test_what_records_operators_records_attention(record: Any) -> None:
    def attend(x: Any) -> Any:
        return cqs.autograd.attention(x, x, x, is_causal=True)

    x, other = (numbers(2, n, 8).detach() for n in (30, 30))
    other = other + 1
    assert torch.equal(record(attend, x)(other), attend(other))


@pytest.mark.filterwarnings("ignore")  # of `torch.jit`, and of its tracer
def test_a_scale_may_be_computed_from_a_traced_shape(jit_trace: Any) -> None:
    def attend(x: Any) -> Any:
        return cqs.autograd.attention(x, x, x, scale=x.shape[-1] ** -1.0)

    x = numbers(2, 30, 8).detach()
    assert torch.equal(jit_trace(attend, x)(x + 1), attend(x + 1))
    with pytest.raises(OptionError, match="`scale` must be a number, which has no gradient"):
        jit_trace(lambda s: cqs.autograd.attention(x, x, x, scale=s), torch.ones((), requires_grad=True))


@pytest.mark.filterwarnings("ignore")  # of `torch.jit`, and of its tracer
def test_a_result_is_never_stored_in_a_graph(record: Any) -> None:
    with pytest.raises(BackendError, match=r"`q` must not be traced.*cqs.autograd.attention"):
        record(lambda x: x + cqs.attention(x, x, x), numbers(2, 30, 8).detach())


def test_tensors_need_no_torchscript(monkeypatch: pytest.MonkeyPatch) -> None:
    x = numbers(2, 30, 8)
    expected = cqs.autograd.attention(x, x, x)
    monkeypatch.delattr("torch.jit.is_tracing", raising=False)
    assert torch.equal(cqs.autograd.attention(x, x, x), expected)
    assert torch.equal(cqs.attention(*[x.detach()] * 3), expected)


def test_arrays_of_numpy_need_no_stack_of_dispatch_modes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("torch.utils._python_dispatch._get_current_dispatch_mode_stack")
    x = np.ones((2, 30, 8), np.float32)
    np.testing.assert_allclose(cqs.attention(x, x, x), x, rtol=1e-6)


def test_autograd_notices_that_an_output_was_overwritten() -> None:
    weights, out = numbers(2, 30, 8), torch.ones(2, 30, 8)
    loss = (weights * out).sum()
    cqs.attention(*torch.ones(3, 2, 30, 8), out=out)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()
    with torch.inference_mode():  # such tensors have no version
        cqs.attention(*torch.ones(3, 2, 30, 8), out=torch.ones(2, 30, 8))


def test_errors_are_those_of_attention() -> None:
    x = numbers(2, 30, 8)
    compiled = torch.compile(lambda x: cqs.autograd.attention(x, x, x, workers=0), fullgraph=True, backend="eager")
    with pytest.raises(OptionError, match=r"`workers` must be a whole number of at least 1, got 0"):
        compiled(x)


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")  # of PyTorch's own rules
def test_forward_mode_is_refused_in_graphs_instead_of_giving_zeros() -> None:
    class Layer(torch.nn.Module):
        def forward(self, x: Any) -> Any:
            return cqs.autograd.attention(x, x, x) + x

    x, forward_ad = numbers(2, 9, 4).detach(), torch.autograd.forward_ad
    exported, compiled = torch.export.export(Layer(), (x,)).module(), torch.compile(Layer(), backend="eager")
    for layer in (exported, compiled):
        layer(x)
        with pytest.raises(BackendError, match="in reverse mode"), forward_ad.dual_level():
            layer(forward_ad.make_dual(x, x))
    with pytest.raises(BackendError, match="in reverse mode"):
        torch.func.jvp(exported, (x,), (x,))
    expected = torch.func.jvp(lambda x: (x @ x.mT / 2).softmax(-1) @ x + x, (x,), (x,))
    torch.testing.assert_close(torch.func.jvp(compiled, (x,), (x,)), expected)  # PyTorch runs this without a graph


def test_a_model_with_attention_can_be_exported() -> None:
    class Layer(torch.nn.Module):
        def forward(self, x: Any) -> Any:
            return cqs.autograd.attention(x, x, x, is_causal=True)

    n_tokens = {"x": {1: torch.export.Dim("n_tokens", min=2)}}
    exported, file = torch.export.export(Layer(), (numbers(2, 30, 8),), dynamic_shapes=n_tokens), BytesIO()
    torch.export.save(exported, file)
    file.seek(0)
    x = numbers(2, 50, 8)
    assert torch.equal(torch.export.load(file).module()(x), Layer()(x))


def test_arguments_are_checked_where_operators_are_recorded() -> None:
    from torch.utils.flop_counter import FlopCounterMode

    x = numbers(2, 30, 8)
    with FlopCounterMode(display=False):
        with pytest.raises(BackendError, match="`q` must be a torch tensor"):
            cqs.autograd.attention(x.detach().numpy(), x, x)
        (gradient,) = torch.autograd.grad(cqs.autograd.attention(x, x, x).sum(), x, create_graph=True)
        with pytest.raises(BackendError, match="`q` must be differentiated once"):
            gradient.sum().backward()


@pytest.mark.filterwarnings("ignore")  # PyTorch warns about itself
@pytest.mark.parametrize("text", ["{'workers': {'whole': 0}}", '{"workers": {"whole": 0}}'], ids=["for C++", "JSON"])
def test_operators_are_what_they_say(text: str) -> None:
    from cqs.autograd import operators

    q, k, v = numbers(2, 10, 8), numbers(2, 12, 8), numbers(2, 12, 4)
    torch.library.opcheck(operators.attention, (q, k, v, *[None] * 4, [3], [], text, *[None] * 8))


def test_an_operator_follows_autocast() -> None:
    x = torch.randn(2, 12, 8)
    compiled = torch.compile(lambda x: cqs.autograd.attention(x, x, x), backend="aot_eager", fullgraph=True)
    with torch.autocast("cpu", torch.bfloat16):
        torch.testing.assert_close(compiled(x), cqs.autograd.attention(x, x, x))


def test_the_operators_are_kept_out_of_cuda_graphs() -> None:
    from cqs.autograd import operators  # noqa: F401

    for operator in (torch.ops.cqs.attention, torch.ops.cqs.attention_backward, torch.ops.cqs.rounding_errors):
        assert torch.Tag.cudagraph_unsafe in operator.default.tags


@pytest.mark.parametrize(("kind", "is_one_graph"), [(np.float64, True), (np.float32, False)])
def test_a_scale_of_numpy_may_change(kind: type, is_one_graph: bool) -> None:
    def layer(x: Any, scale: Any) -> Any:
        return cqs.autograd.attention(x, x, x, scale=scale)

    x, compiled = torch.randn(2, 30, 8), torch.compile(layer, fullgraph=is_one_graph, backend="aot_eager")
    for scale in (0.5, 0.25, 2.0):
        torch.testing.assert_close(compiled(x, kind(scale)), layer(x, scale))


@pytest.mark.parametrize(("name", "offset"), [("causal_lower_right", 23), ("causal_upper_left", 0)])
def test_causal_masks_of_pytorch_are_in_the_graph(name: str, offset: int) -> None:
    mask, q, k = getattr(pytest.importorskip("torch.nn.attention.bias"), name)(7, 30), *torch.randn(2, 2, 30, 8)

    class Layer(torch.nn.Module):
        def forward(self, q: Any, k: Any) -> Any:
            return cqs.autograd.scaled_dot_product_attention(q[:, :7], k, k, mask)

    expected = cqs.attention(q[:, :7], k, k, mask=Causal(offset))
    torch.testing.assert_close(torch.compile(Layer(), fullgraph=True, backend="aot_eager")(q, k), expected)
    torch.testing.assert_close(torch.export.export(Layer(), (q, k)).module()(q, k), expected)


def test_alibi_may_be_made_inside_the_graph() -> None:
    def layer(x: Any) -> Any:
        return cqs.autograd.attention(x, x, x, bias=ALiBi.standard(2))

    x = torch.randn(2, 30, 8)
    torch.testing.assert_close(torch.compile(layer, fullgraph=True, backend="aot_eager")(x), layer(x))


def test_a_causal_mask_for_other_lengths_is_refused_when_compiled() -> None:
    mask, x = pytest.importorskip("torch.nn.attention.bias").causal_lower_right(7, 30), torch.randn(2, 30, 8)
    with pytest.raises(cqs.errors.ShapeError, match="be made for 30 queries and 30 keys"):
        torch.compile(lambda x: cqs.autograd.attention(x, x, x, mask=mask), backend="aot_eager")(x)


MADE_OF_TENSORS: dict[str, Callable[[Any], Any]] = {
    "rule and tensor": lambda n: Causal() & (n > 9)[None],
    "tensor or rule": lambda n: (n > 9)[None] | SlidingWindow(2),
    "complement": lambda n: ~Dense((n > 9)[None]),
    "ranges": lambda n: Ranges(n, n + 3),
    "blocks": lambda n: Blocks(n.reshape(4, 4) > 5, 4),
    "segments": lambda n: Documents.from_segments((n > 12).cumsum(0)),
}


@pytest.mark.filterwarnings("error:Dynamo")
@pytest.mark.parametrize("made", MADE_OF_TENSORS.values(), ids=MADE_OF_TENSORS)
def test_a_compiled_function_may_make_its_mask_of_tensors(made: Callable[[Any], Any]) -> None:
    def layer(x: Any, numbers: Any) -> Any:
        return 2 * cqs.autograd.attention(x + 1, x, x, mask=made(numbers))

    x, compiled = torch.randn(2, 16, 8), torch.compile(layer, backend="eager")
    for numbers in torch.arange(16), torch.arange(16) * 7 % 16:
        torch.testing.assert_close(compiled(x, numbers), layer(x, numbers))


def test_the_gradient_of_transposed_sinks_has_the_strides_that_inductor_is_told() -> None:
    from cqs.autograd import operators

    x, sinks = numbers(2, 3, 10, 8), numbers(3, 2).T
    (gradient,) = torch.autograd.grad(operators.attend(x, x, x, sink_logits=sinks).sum(), sinks)
    assert gradient.is_contiguous()


def test_a_compiled_function_may_work_on_a_job(job: Path) -> None:
    n_missing = torch.compile(lambda x: cqs.work(x, x, x, workers=3, job=job, tasks=[0]), backend="eager")
    assert n_missing(torch.ones(2, 30, 8)) == 2


def test_slopes_in_a_tensor_are_read_between_graphs_without_warnings() -> None:
    def layer(x: Any, slopes: Any) -> Any:
        return cqs.autograd.attention(x, x, x, bias=ALiBi(slopes))

    x, compiled = torch.randn(2, 9, 4), torch.compile(layer, backend="eager")
    for slopes in torch.tensor([[0.5, 0.25], [0.1, 2.0]]):
        assert torch.equal(compiled(x, slopes), layer(x, slopes))
