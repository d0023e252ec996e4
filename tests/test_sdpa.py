"""`cqs.autograd.scaled_dot_product_attention` takes the place of PyTorch's function, which is the oracle here."""

from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

import cqs.autograd.sdpa
from cqs.autograd import replace_sdpa
from cqs.autograd import scaled_dot_product_attention as ours
from cqs.errors import BackendError, BudgetError, DTypeError, OptionError, ShapeError, UnknownOptionError
from cqs.masks import Causal

torch = pytest.importorskip("torch")
theirs = torch.nn.functional.scaled_dot_product_attention
X = torch.zeros(4, 5, 8)


def numbers(*shape: int) -> Any:
    return torch.randn(shape, dtype=torch.float64, requires_grad=True)


def with_gradients(out: Any, inputs: list[Any]) -> tuple[Any, ...]:
    return out, *torch.autograd.grad(out.sin().sum(), [x for x in inputs if x is not None and x.requires_grad])


@st.composite
def shortened(draw: st.DrawFn, shape: tuple[int, ...]) -> tuple[int, ...]:
    """Draw a shape that broadcasts to this one."""
    return tuple(draw(st.sampled_from([n, 1])) for n in shape[draw(st.integers(0, len(shape))) :])


@given(st.data(), st.lists(st.integers(2, 3), max_size=3), st.sampled_from([None, bool, float]), st.booleans())
def test_axes_broadcast_as_in_pytorch(data: st.DataObject, lead: list[int], kind: Any, is_causal: bool) -> None:
    torch.manual_seed(0)
    q, k, v = (numbers(*data.draw(shortened(tuple(lead))), *shape) for shape in ((5, 4), (7, 4), (7, 3)))
    shape = data.draw(shortened((*torch.broadcast_shapes(q.shape[:-2], k.shape[:-2]), 5, 7)))
    mask = None if kind is None else numbers(*shape) if kind is float else numbers(*shape) > -0.5
    added = torch.zeros(5, 7, dtype=q.dtype).masked_fill(torch.ones(5, 7).tril() < is_causal, -torch.inf)
    if mask is not None:  # PyTorch takes both `attn_mask` and `is_causal` only for some shapes
        added = added + (mask if kind is float else mask.double().log())
    got, due = ours(q, k, v, mask, 0.0, is_causal, scale=0.3), theirs(q, k, v, added, scale=0.3)
    torch.testing.assert_close(with_gradients(got, [q, k, v, mask]), with_gradients(due, [q, k, v, mask]))


@pytest.mark.parametrize(("of_keys", "of_values"), [(2, 2), (1, 1), (2, 3), (6, 2), (1, 3), (2, 1)])
def test_heads_are_grouped_as_in_pytorch(of_keys: int, of_values: int) -> None:
    inputs = [numbers(2, 6, 5, 4), numbers(1, of_keys, 7, 4), numbers(2, of_values, 7, 3)]
    torch.testing.assert_close(*(with_gradients(f(*inputs, enable_gqa=True), inputs) for f in (ours, theirs)))


def test_keys_of_all_heads_are_not_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cqs.autograd.sdpa, "attention", lambda q, k, v, **_: k)
    assert ours(numbers(2, 6, 5, 4), numbers(7, 4), numbers(7, 4)).shape == (2, 1, 7, 4)


def test_causal_masks_of_pytorch_are_taken() -> None:
    from torch.nn.attention.bias import causal_lower_right

    q, k = numbers(1, 2, 5, 4), numbers(1, 2, 7, 4)
    due = theirs(q, k, k, torch.ones(5, 7).tril(2) > 0)
    torch.testing.assert_close(ours(q, k, k, causal_lower_right(5, 7)), due)
    with replace_sdpa(), replace_sdpa():  # for code that has imported PyTorch's function by name
        torch.testing.assert_close(theirs(q, k, k, causal_lower_right(5, 7)), due)
    torch.testing.assert_close(theirs(q, k, k, causal_lower_right(5, 7)), due)


@pytest.mark.parametrize("is_transposed", [False, True])
def test_the_output_has_the_layout_of_the_queries(is_transposed: bool) -> None:
    q = numbers(2, 5, 3, 4).transpose(1, 2) if is_transposed else numbers(2, 3, 5, 4)
    assert ours(q, q, q).stride() == theirs(q, q, q).stride() == q.stride()


def test_options_of_cqs_are_passed_on() -> None:
    q = numbers(2, 300, 8)
    assert torch.equal(ours(q, q, q, workers=7), cqs.autograd.attention(q, q, q, workers=7))
    with pytest.raises(BudgetError):
        partial(ours, memory=1)(q, q, q)


def test_dropout_follows_the_seed_of_pytorch() -> None:
    q = numbers(2, 30, 8)
    torch.manual_seed(1)
    got = ours(q, q, q, None, 0.5)
    torch.manual_seed(1)
    assert torch.equal(got, cqs.autograd.attention(q, q, q, dropout_p=0.5))
    assert torch.equal(ours(q, q, q, dropout_p=False), ours(q, q, q))


def transformer() -> tuple[Any, Callable[[], Any]]:
    """Return PyTorch's encoder and decoder, and a call of them with padding and a causal mask."""
    torch.manual_seed(0)
    model = torch.nn.Transformer(16, 2, 1, 1, 8, dropout=0.0, batch_first=True, dtype=torch.float64)
    source, target, is_padding = numbers(2, 9, 16), numbers(2, 6, 16), torch.arange(9) >= torch.tensor([[9], [4]])
    masks = {"src_key_padding_mask": is_padding, "memory_key_padding_mask": is_padding}
    return model, partial(model, source, target, tgt_mask=torch.ones(6, 6).triu(1) > 0, **masks)


def test_layers_of_pytorch_use_it_while_it_is_in_place() -> None:
    model, run = transformer()
    due = with_gradients(run(), list(model.parameters()))
    with replace_sdpa(), patch.object(cqs.autograd.call, "_attention", wraps=cqs.autograd.call._attention) as attention:
        torch.testing.assert_close(with_gradients(run(), list(model.parameters())), due)
        with torch.no_grad():  # where PyTorch has a path of its own
            model.eval()
            torch.testing.assert_close(run(), due[0])
    assert attention.call_count == 2 * 3


class Perturbing(torch.overrides.TorchFunctionMode):  # type: ignore[misc, name-defined]
    """Adds the values to attention. The guidance of `diffusers` replaces it by them in this way."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **(kwargs or {}))
        return result + args[2] if function is torch.nn.functional.scaled_dot_product_attention else result


class Perturbed(torch.nn.Module):  # type: ignore[misc, name-defined]
    def forward(self, x: Any) -> Any:
        with Perturbing():
            return torch.nn.functional.scaled_dot_product_attention(x, x, x, is_causal=True)


@pytest.mark.parametrize(
    "prepare",
    [
        lambda model, x: model,
        lambda model, x: torch.compile(model, fullgraph=True, backend="eager"),
        lambda model, x: torch.export.export(model, (x,)).module(),
    ],
    ids=["eager", "compiled", "exported"],
)
def test_a_mode_may_override_the_replacement(prepare: Callable[[Any, Any], Any]) -> None:
    first, x = torch.randn(2, 4, 5, 8)
    with replace_sdpa():
        got = prepare(Perturbed(), first)(x)
    torch.testing.assert_close(got, theirs(x, x, x, is_causal=True) + x)


def test_a_mode_is_found_under_those_of_pytorch() -> None:
    x = torch.randn(4, 5, 8)
    with replace_sdpa(), Perturbing(), torch.device("cpu"):
        got = torch.nn.functional.scaled_dot_product_attention(x, x, x)
    torch.testing.assert_close(got, theirs(x, x, x) + x)


def test_a_mode_may_stay_active_inside_the_replacement() -> None:
    names = []

    class Logging(Perturbing):
        def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            names.append(function.__name__)
            with self:
                return torch.overrides.redispatch_function(function, types, args, kwargs)

    with replace_sdpa(), Logging():
        torch.nn.functional.scaled_dot_product_attention(X, X, X)
    assert names.count("scaled_dot_product_attention") == 1 < len(names)


def test_options_apply_under_a_mode() -> None:
    with replace_sdpa(memory=1), pytest.raises(BudgetError):
        Perturbed()(X)


def state() -> tuple[Any, ...]:
    function, tag = torch.nn.functional.scaled_dot_product_attention, torch.compiler.config.cache_key_tag
    return function, tag, torch.backends.mha.get_fastpath_enabled()


def test_everything_is_restored_and_compiled_graphs_are_kept_apart() -> None:
    before = state()
    with replace_sdpa():
        outer = state()
        with replace_sdpa(workers=3):
            assert len({before[1], outer[1], state()[1]}) == 3
        with pytest.raises(BudgetError), replace_sdpa(memory=1):
            torch.nn.functional.scaled_dot_product_attention(X, X, X)
        assert state() == outer
    for options in ({"workers": 0}, {"memory": "a lot"}, {"engine": 3}, {"softcap": 1.0}):
        with pytest.raises(OptionError):
            replace_sdpa(**options)
    assert state() == before


def test_a_replacement_that_has_ended_is_refused() -> None:
    with replace_sdpa() as replacement:
        pass
    with pytest.raises(OptionError, match="must serve a single `with`"), replacement:
        pass


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("kind", [None, torch.bool, float])
def test_meta_tensors_get_the_shapes_of_pytorch(dtype: Any, kind: Any) -> None:
    shapes = (2, 4, 5, 8), (2, 2, 7, 8), (2, 2, 7, 3)
    inputs = [torch.empty(shape, dtype=dtype, device="meta", requires_grad=True) for shape in shapes]
    of_mask = {"dtype": dtype, "requires_grad": True} if kind is float else {"dtype": kind}
    inputs.append(None if kind is None else torch.empty(5, 7, device="meta", **of_mask))
    results = (with_gradients(attend(*inputs, 0.1, enable_gqa=True), inputs) for attend in (ours, theirs))
    found, expected = ([(x.shape, x.dtype, x.device) for x in some] for some in results)
    assert found == expected


def test_blocks_may_end_in_the_order_in_which_they_began_as_in_two_threads() -> None:
    before = state()
    with replace_sdpa() as first, replace_sdpa(memory=1) as second:
        during = state()
        first.close()
        assert state()[::2] == during[::2]
        assert state()[1].count("cqs") == 1
        second.close()
    assert state() == before


def test_tables_that_pytorch_makes_once_hold_its_own_function() -> None:
    torch.overrides.get_testing_overrides.cache_clear()
    torch.overrides._get_overridable_functions.cache_clear()
    with replace_sdpa():  # `torch.compile` asks for this one, and ignores function modes for what is not in it
        assert theirs in torch.overrides.get_overridable_functions()[torch.nn.functional]
        assert theirs in torch.overrides.get_testing_overrides()


def test_it_compiles_to_one_graph() -> None:
    def layer(attend: Callable[..., Any], q: Any, k: Any, seen: Any) -> Any:
        return attend(q.transpose(1, 2), k, k, seen, is_causal=True).transpose(1, 2).view(*q.shape[:2], -1)

    torch.compiler.reset()
    compiled = torch.compile(partial(layer, ours), fullgraph=True, dynamic=True, backend="aot_eager")
    q, k, seen = numbers(2, 5, 3, 4), numbers(7, 4), numbers(2, 1, 1, 7) > -1
    torch.testing.assert_close(*(with_gradients(f(q, k, seen), [q, k]) for f in (compiled, partial(layer, ours))))


def test_it_is_exported_for_any_batch_if_the_queries_have_none() -> None:
    class Pooling(torch.nn.Module):
        def forward(self, q: Any, k: Any, seen: Any) -> Any:
            return ours(q, k, k, seen)

    q, B, S = torch.randn(3, 5, 4), torch.export.Dim("B"), torch.export.Dim("S")
    first, later = ((torch.randn(b, 1, s, 4), torch.randn(b, 1, 1, s) > -1) for b, s in ((2, 7), (3, 9)))
    exported = torch.export.export(Pooling(), (q, *first), dynamic_shapes=(None, {0: B, 2: S}, {0: B, 3: S}))
    torch.testing.assert_close(exported.module()(q, *later), theirs(q, later[0], *later))


@pytest.mark.parametrize(
    ("changes", "error", "words"),
    [
        ({"key": X[:2], "value": X[:2]}, ShapeError, "`query` must have leading axes that broadcast .* `enable_gqa"),
        ({"key": X[:3], "value": X[:3], "enable_gqa": True}, ShapeError, "a multiple of the 3 heads"),
        ({"value": X[0, 0]}, ShapeError, r"`value` must have the form \(..., tokens, width\)"),
        ({"key": X.numpy()}, BackendError, "`key` must be a torch tensor"),
        ({"attn_mask": Causal()}, BackendError, "`attn_mask` must be a torch tensor, got Causal"),
        ({"attn_mask": torch.ones(5, 5, dtype=torch.int64)}, DTypeError, "`attn_mask` must be booleans, or numbers"),
        ({"attn_mask": torch.ones(2, 5, 5)}, ShapeError, r"`attn_mask` must broadcast .* \(4, 5, 5\), got shape \(2,"),
        ({"attn_mask": torch.ones(1, 4, 5, 5) > 0}, ShapeError, "`attn_mask` must broadcast"),
        ({"attn_mask": torch.ones(5, 5) > 0, "is_causal": "no"}, OptionError, "`is_causal` must be True or False"),
        ({"key": X[:1].expand(3, 5, 8), "value": X[:1].expand(3, 5, 8), "enable_gqa": True}, ShapeError, "the 3 heads"),
        ({"softcap": 5.0}, UnknownOptionError, "`softcap` must be an option of `scaled_dot_product_attention`"),
    ],
)
def test_bad_arguments_are_refused(changes: dict[str, Any], error: type[Exception], words: str) -> None:
    with pytest.raises(error, match=words):
        ours(**{"query": X, "key": X, "value": X} | changes)


def test_an_expanded_mask_beside_is_causal_is_not_written_out() -> None:
    x, mask = numbers(4, 5, 8), torch.tensor([True, False, True, True, False]).expand(4, 5, 5)
    with patch.object(cqs.autograd.sdpa, "attention", wraps=cqs.autograd.attention) as attention:
        torch.testing.assert_close(ours(x, x, x, mask, is_causal=True), theirs(x, x, x, mask.tril()))
    assert attention.call_args.kwargs["bias"].stride() == (0, 0, 1)


def test_masks_beside_is_causal_are_mapped_over() -> None:
    x, masks = numbers(2, 5, 4), (numbers(3, 5, 5) > 0) | torch.eye(5, dtype=torch.bool)
    got = torch.vmap(lambda mask: ours(x, x, x, mask, is_causal=True))(masks)
    torch.testing.assert_close(got, torch.stack([theirs(x, x, x, mask.tril()) for mask in masks]))


@pytest.mark.parametrize(
    ("n_heads", "is_trained", "n_read"), [((1, 1), False, 1), ((1, 3), False, 3), ((3, 1), False, 3), ((1, 1), True, 3)]
)
def test_an_expanded_head_is_read_once_in_inference(n_heads: tuple[int, int], is_trained: bool, n_read: int) -> None:
    q, bias, (k, v) = numbers(2, 6, 5, 4), numbers(6, 5, 7), (numbers(2, n, 7, 4).expand(2, 3, 7, 4) for n in n_heads)
    watched = patch.object(cqs.autograd.sdpa, "attention", wraps=cqs.autograd.attention)
    with torch.set_grad_enabled(is_trained), watched as attention:
        outs = [f(q, k, v, bias, enable_gqa=True) for f in (ours, theirs)]
    assert attention.call_args.args[1].shape[1] == n_read
    torch.testing.assert_close(*(with_gradients(out, [k, v]) if is_trained else out for out in outs))


def test_an_expanded_head_needs_no_larger_budget() -> None:
    q = torch.ones(64, 1024, 64, dtype=torch.bfloat16)
    k = q[:1, :8].expand(64, -1, -1)
    assert torch.equal(ours(q, k, k, workers=1, memory="8 MiB"), q)


def test_a_trace_of_an_expanded_head_serves_other_heads() -> None:
    from torch.fx.experimental.proxy_tensor import make_fx

    q, k = torch.randn(2, 3, 5, 4)
    traced = make_fx(lambda q, k: ours(q, k, k))(q, k[:1].expand(3, 5, 4))
    torch.testing.assert_close(traced(q, k), theirs(q, k, k))


def test_a_bias_that_was_cached_during_validation_serves_in_training() -> None:
    x = torch.linspace(-1, 1, 80).reshape(1, 2, 10, 4).requires_grad_()
    with torch.inference_mode():
        cached = torch.eye(10).expand(2, 10, 10)
    outs = (ours(x, x, x, bias) for bias in (cached, cached.clone()))
    assert torch.equal(*(torch.autograd.grad(out.sum(), x)[0] for out in outs))


@pytest.mark.parametrize("mode", ["inference_mode", "no_grad"])
def test_such_a_bias_is_not_copied_if_no_graph_is_recorded(mode: str) -> None:
    learned = torch.nn.Parameter(torch.ones(1, 2, 10, 4))
    with torch.inference_mode():
        cached = torch.eye(10)
    with getattr(torch, mode)(), patch.object(torch.Tensor, "clone") as clone:
        cqs.autograd.attention(learned, learned, learned, bias=cached)
    clone.assert_not_called()


@pytest.mark.parametrize("options", [{}, {"memory": "64 MiB"}, {"dropout_p": 0.5}])
def test_a_subclass_of_tensors_is_not_asked_for_its_array(options: dict[str, Any]) -> None:
    class MetaTensor(torch.Tensor):  # type: ignore[misc, name-defined]
        @property
        def array(self) -> None:
            pytest.fail("MONAI would convert the tensor to NumPy, which cannot hold bfloat16")

    plain, results = torch.randn(2, 20, 8, dtype=torch.bfloat16, requires_grad=True), []
    for x in (plain, plain.as_subclass(MetaTensor)):
        torch.manual_seed(0)
        results.append(with_gradients(ours(x, x, x, **options), [plain]))
    assert all(map(torch.equal, *results, strict=True))
    with pytest.raises(ShapeError, match="add a heads axis, `x"):
        cqs.autograd.attention(x[0], x[0], x[0])
