"""PyTorch computes gradients through attention."""

from typing import Any

import numpy as np
import pytest

import cqs
from cqs.autograd import attention, passes
from cqs.backend.dlpack import _alias
from cqs.errors import BackendError, BudgetError, DTypeError, OptionError, ShapeError
from cqs.masks import Causal, Dense, Predicate, SlidingWindow
from cqs.scores import ALiBi
from cqs.testing import assert_exact

torch = pytest.importorskip("torch")

OPTIONS: dict[str, dict[str, Any]] = {
    "plain": {},
    "causal": {"is_causal": True},
    "window": {"mask": SlidingWindow(3, 1)},
    "softcap": {"softcap": 2.0, "scale": 1.5},
    "ALiBi": {"bias": ALiBi.standard(4)},
    "sinks": {"sink_logits": torch.tensor([0.5, 1.0, -1.0, 2.0], dtype=torch.float64)},
}


@pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)
@pytest.mark.lengthy_in_part
def test_gradients_are_those_of_finite_differences(options: dict[str, Any]) -> None:
    torch.manual_seed(0)
    q, k, v = (torch.randn(h, 5, 3, dtype=torch.float64, requires_grad=True) for h in (4, 2, 2))
    assert torch.autograd.gradcheck(  # fast mode checks one direction for each input, not all elements
        lambda *qkv: attention(*qkv, workers=3, **options), (q, k, v), fast_mode=bool(options)
    )


@pytest.mark.parametrize("shape", [(), (1,), (4,), (3, 4), (3, 1), (1, 4)])
def test_sink_logits_are_learned(shape: tuple[int, ...]) -> None:
    torch.manual_seed(0)
    q, k, v = (torch.randn(3, h, 4, 1, dtype=torch.float64, requires_grad=True) for h in (4, 2, 2))
    sinks = torch.randn(shape, dtype=torch.float64, requires_grad=True)
    assert torch.autograd.gradcheck(  # fast mode checks one direction for each input, not all elements
        lambda *x: attention(*x[:3], sink_logits=x[3], mask=Causal(-2)), (q, k, v, sinks), fast_mode=shape != (4,)
    )


@pytest.mark.parametrize("shape", [(5, 6), (4, 5, 6), (3, 1, 5, 6), (3, 4, 1, 6), (1, 5, 1)])
@pytest.mark.parametrize("options", [{}, {"softcap": 2.0}, {"mask": Causal(-2)}], ids=str)
def test_a_bias_is_learned(shape: tuple[int, ...], options: dict[str, Any]) -> None:
    torch.manual_seed(0)
    q, k, v = (torch.randn(3, h, n, 3, dtype=torch.float64, requires_grad=True) for h, n in ((4, 5), (2, 6), (2, 6)))
    bias, sinks = (torch.randn(s, dtype=torch.float64, requires_grad=True) for s in (shape, (4,)))
    assert torch.autograd.gradcheck(  # fast mode checks one direction for each input, not all elements
        lambda *x: attention(*x[:3], bias=x[3], sink_logits=x[4], workers=3, **options),
        (q, k, v, bias, sinks),
        fast_mode=True,
    )


@pytest.mark.parametrize("dtype", ["float32", "float16", "bfloat16"])
def test_a_model_is_trained_as_by_torch(dtype: str) -> None:
    def gradient_of_weights(attend: Any) -> Any:
        torch.manual_seed(0)
        project = torch.nn.Linear(32, 96).to(getattr(torch, dtype))
        x = torch.randn(2, 70, 32).to(getattr(torch, dtype))
        q, k, v = (part.unflatten(-1, (4, 8)).transpose(1, 2) for part in project(x).chunk(3, dim=-1))
        attend(q, k, v).square().sum().backward()
        return project.weight.grad.float()

    peer = torch.nn.functional.scaled_dot_product_attention
    own = gradient_of_weights(lambda *qkv: attention(*qkv, is_causal=True, workers=7))
    expected = gradient_of_weights(lambda *qkv: peer(*qkv, is_causal=True))
    scale = float(expected.abs().max())
    assert float((own - expected).abs().max()) < {"float32": 1e-5, "float16": 1e-2, "bfloat16": 5e-2}[dtype] * scale


def test_under_autocast_its_type_is_computed_in() -> None:
    q, k, v = (torch.randn(2, 50, 8, dtype=dtype) for dtype in (torch.float32, torch.float32, torch.bfloat16))
    with pytest.raises(DTypeError, match="`v` must have the data type of `q`"):
        attention(q, k, v)
    with torch.autocast("cpu", dtype=torch.bfloat16):
        out = attention(q, k, v)
    assert out.dtype == torch.bfloat16
    torch.testing.assert_close(out, attention(*(x.bfloat16() for x in (q, k, v))))


def test_what_needs_no_gradient_is_given_none() -> None:
    q, k, v = (torch.randn(2, 50, 8) for _ in range(3))
    out = attention(q, k, v)
    assert not out.requires_grad
    np.testing.assert_array_equal(out, cqs.attention(q, k, v))
    q.requires_grad_()
    attention(q, k, v).sum().backward()
    assert q.grad is not None
    assert k.grad is None


@pytest.mark.parametrize("learned", [[], [0], [3], [1, 3]])
def test_the_gradient_of_a_bias_is_computed_where_it_is_asked_for(
    learned: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    asked, original = [], passes.attention_backward

    def noted(*args: Any, **options: Any) -> Any:
        asked.append(options["return_dbias"])
        return original(*args, **options)

    monkeypatch.setattr(passes, "attention_backward", noted)
    given = [*torch.randn(3, 2, 50, 8), torch.randn(2, 50, 50)]
    for i in learned:
        given[i] = given[i].requires_grad_()
    out = attention(*given[:3], bias=given[3])
    if learned:
        out.sum().backward()
    assert asked == [3 in learned] * bool(learned)
    assert [x.grad is not None for x in given] == [i in learned for i in range(4)]


def test_both_passes_keep_to_the_budget() -> None:
    q, k, v = (torch.randn(2, 600, 16, requires_grad=True) for _ in range(3))
    attention(q, k, v, memory="16 MiB").sum().backward()
    grads = [x.grad for x in (q, k, v)]
    for x in (q, k, v):
        x.grad = None
    attention(q, k, v).sum().backward()
    for x, expected in zip((q, k, v), grads, strict=True):
        np.testing.assert_allclose(x.grad, expected, atol=1e-5)
    with pytest.raises(BudgetError, match="`memory` must be at least"):
        attention(q, k, v, memory="1 MiB")


def test_the_caller_is_told_where_gradients_are() -> None:
    x = torch.randn(2, 50, 8, requires_grad=True)
    with pytest.raises(BackendError, match=r"only `cqs\.autograd\.attention` passes on"):
        cqs.attention(x, x, x)


def test_a_mask_that_changes_before_the_backward_pass_does_not_change_gradients() -> None:
    torch.manual_seed(0)
    q, k, v = (torch.randn(2, 40, 8, requires_grad=True) for _ in range(3))
    seen = torch.rand(40, 40) < 0.5
    (expected,) = torch.autograd.grad(attention(q, k, v, mask=seen.clone()).sum(), v)
    for given in (seen.numpy().copy(), Causal(40) & cqs.masks.Dense(seen.numpy().copy())):
        out = attention(q, k, v, mask=given)
        (given if isinstance(given, np.ndarray) else given.arrays[0])[...] = True
        torch.testing.assert_close(torch.autograd.grad(out.sum(), v)[0], expected)
    out = attention(q, k, v, mask=seen)
    torch.testing.assert_close(torch.autograd.grad(out.sum(), v, retain_graph=True)[0], expected)
    seen.fill_(True)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        out.sum().backward()


def test_a_function_that_changes_before_the_backward_pass_is_refused() -> None:
    x = torch.randn(2, 64, 8, requires_grad=True)

    def gradient(make: Any) -> Any:
        """Apply layers with different windows."""
        y = x
        for width in (2, 8, 32):
            y = y + attention(y, y, y, mask=make(width))
        return torch.autograd.grad(y.sum(), x)[0]

    expected = gradient(lambda width: cqs.masks.SlidingWindow(width, width))
    found = gradient(lambda width: cqs.masks.Predicate(lambda b, h, i, j: abs(i - j) <= width))
    torch.testing.assert_close(found, expected)

    texts = torch.arange(64) // 20
    out = attention(x, x, x, mask=cqs.masks.Predicate(lambda b, h, i, j: texts[i] == texts[j]))
    texts[50:] += 1
    with pytest.raises(OptionError, match="`mask` must not change before gradients are computed, got a function that"):
        out.sum().backward()
    out = attention(x, x, x, score_mod=lambda s, b, h, i, j: s - texts[i])
    texts[50:] += 1
    with pytest.raises(OptionError, match="`score_mod` must not change before gradients are computed"):
        out.sum().backward()


def test_autocast_does_not_change_what_torch_computes() -> None:
    q, k, v = torch.randn(3, 2, 600, 16)
    for compute in (
        lambda: cqs.attention(q, k, v, score_mod=lambda s, b, h, i, j: s, workers=7),
        lambda: cqs.attention(q, k, v, kernel="blockwise", engine=cqs.engines.LocalEngine(1)),
        lambda: cqs.attention_map(q, k, score_mod=lambda s, b, h, i, j: s),
    ):
        expected = compute()
        with torch.autocast("cpu", torch.bfloat16):
            found = compute()
        assert torch.equal(found, expected)


@pytest.mark.parametrize("default", [torch.bfloat16, torch.float64])
def test_the_default_dtype_of_torch_does_not_matter(default: Any) -> None:
    q = torch.randn(2, 30, 8).bfloat16().requires_grad_()
    torch.set_default_dtype(default)
    try:
        out = attention(q, q, q)
    finally:
        torch.set_default_dtype(torch.float32)
    assert out.grad_fn.saved_tensors[0].dtype == torch.float32


def test_forward_mode_derivatives_are_refused() -> None:
    x = torch.randn(2, 30, 8)
    with torch.autograd.forward_ad.dual_level():
        dual = torch.autograd.forward_ad.make_dual(x, torch.ones_like(x))
        assert cqs.attention(x, x, x).shape == x.shape
        for attend in (lambda: cqs.attention(dual, x, x), lambda: cqs.attention_map(x, dual)):
            with pytest.raises(BackendError, match="must not have a forward-mode derivative"):
                attend()


def test_what_has_no_gradient_is_refused() -> None:
    x = torch.randn(2, 5, 8)
    with pytest.raises(BackendError, match="`q` must be a torch tensor, got ndarray"):
        attention(x.numpy(), x, x)
    with pytest.raises(BackendError, match="`sink_logits` must be a torch tensor, got ndarray"):
        attention(x, x, x, sink_logits=np.zeros(2, np.float32))
    with pytest.raises(OptionError, match=r"`score_mod` must take \(score, b, h, q_idx, k_idx\)"):
        attention(x, x, x, score_mod=abs)
    with pytest.raises(ShapeError, match="`q` must"):
        attention(x.half()[0, 0, 0], x.half(), x.half())
    with pytest.raises(ShapeError, match="`k` must"):
        attention(x, x[..., :4], x)
    with pytest.raises(ShapeError, match="`k` must"):
        attention(x.to("meta"), x.to("meta")[..., :4], x.to("meta"))
    with pytest.raises(BackendError, match="`q` must hold numbers"):
        attention(x.to("meta"), x, x)
    with pytest.raises(BackendError, match="`q` must hold numbers"):
        attention(*[x.to("meta")] * 3, score_mod=lambda score, *_: score)


def test_a_learned_mask_is_told_to_be_a_bias() -> None:
    x = torch.randn(2, 5, 8)
    with pytest.raises(DTypeError, match=r"`mask` must be of type bool, .* `bias`"):
        attention(x, x, x, mask=torch.zeros(5, 5, requires_grad=True))


@pytest.mark.parametrize("name", ["scale", "softcap"])
def test_numbers_that_would_get_no_gradient_are_refused(name: str) -> None:
    q, learned = torch.randn(2, 50, 8), torch.tensor(0.5, requires_grad=True)
    with pytest.raises(OptionError, match=rf"`{name}` must be a number, which has no gradient"):
        attention(q, q, q, **{name: learned})
    with pytest.raises(OptionError, match="`slopes` must be numbers, which have no gradient"):
        ALiBi(learned[None])


def test_a_tensor_may_be_the_negative_of_what_is_in_memory() -> None:
    x = torch.randn(2, 50, 8, dtype=torch.complex64).conj().imag
    assert x.is_neg()
    torch.testing.assert_close(attention(x, x, x), attention(*[x.clone()] * 3))
    assert_exact(cqs.attention(x, x, x), *[x.resolve_neg()] * 3)
    assert_exact(cqs.attention(x, x, x), x, x, x)
    with pytest.raises(BackendError, match=r"`out` must be what is in memory, got a view of negatives"):
        cqs.attention(x, x, x, out=x)


def test_an_alias_has_the_numbers_of_a_view_that_changes_signs() -> None:
    conjugates = torch.randn(5, 8, dtype=torch.complex64).conj()
    for x in (conjugates.imag, conjugates):
        assert torch.equal(_alias(x), x)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_zeros_without_memory_are_not_read(dtype: Any) -> None:
    x = torch.randn(2, 9, 4, dtype=dtype, requires_grad=True)
    (zeros,) = torch.autograd.grad(x.sgn().sum(), x)
    with torch.no_grad(), pytest.raises(BackendError, match=r"`v` must be an array whose numbers can be read"):
        cqs.attention(x, x, zeros)


@pytest.mark.parametrize("name", ["scale", "softcap"])
def test_a_number_in_a_tensor_may_change_before_the_backward_pass(name: str) -> None:
    x, number = torch.randn(2, 30, 8, requires_grad=True), torch.tensor(0.5)
    outputs = [attention(x, x, x, **{name: value}) for value in (number, 0.5)]
    number *= 2
    torch.testing.assert_close(*(torch.autograd.grad(out.sum(), x) for out in outputs))


def test_a_gradient_that_pytorch_knows_to_be_zero_has_no_memory() -> None:
    x = torch.randn(2, 30, 8, requires_grad=True)
    assert not torch.autograd.grad(attention(x, x, x).sgn().sum(), x)[0].any()


def test_a_mask_from_inference_may_be_used_for_training() -> None:
    with torch.inference_mode():
        mask = torch.ones(30, 30, dtype=torch.bool).tril().expand(2, 30, 30)
    x = torch.randn(2, 30, 8, requires_grad=True)
    outputs = attention(x, x, x, mask=mask), attention(x, x, x, is_causal=True)
    assert outputs[0].grad_fn.saved_tensors[7].untyped_storage().nbytes() == 30 * 30
    torch.testing.assert_close(*(torch.autograd.grad(out.sum(), x) for out in outputs))


def test_so_may_sink_logits() -> None:
    with torch.inference_mode():
        logits = torch.ones(2)
    x = torch.randn(2, 30, 8, requires_grad=True)
    outputs = (attention(x, x, x, sink_logits=y) for y in (logits, torch.ones(2)))
    assert torch.equal(*(torch.autograd.grad(out.sum(), x)[0] for out in outputs))


@pytest.mark.parametrize("array", [np.array, torch.tensor])
def test_a_step_counter_may_be_the_seed(array: Any) -> None:
    x, step = torch.randn(2, 30, 8, requires_grad=True), array(3)
    outputs = [attention(x, x, x, dropout_p=0.5, seed=seed) for seed in (step, 3)]
    step += 1
    torch.testing.assert_close(*(torch.autograd.grad(out.sum(), x) for out in outputs))


@pytest.mark.parametrize("is_autocast", [True, False], ids=["autocast", "dropout"])
def test_keys_that_a_batch_shares_are_converted_once(is_autocast: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    dtype, strides, attend = torch.float32 if is_autocast else torch.bfloat16, [], cqs.api.attention
    q, k = torch.randn(5, 2, 7, 8, dtype=dtype), torch.randn(1, 2, 30, 8, dtype=dtype).expand(5, -1, -1, -1)
    options = {} if is_autocast else {"dropout_p": 0.5, "seed": 1}
    with torch.autocast("cpu", torch.bfloat16, enabled=is_autocast):
        due = cqs.autograd.attention(q, k.contiguous(), k.contiguous(), **options)
        monkeypatch.setattr(
            cqs.api, "attention", lambda q, k, v, **x: strides.append(k.stride(0)) or attend(q, k, v, **x)
        )
        torch.testing.assert_close(cqs.autograd.attention(q, k, k, **options), due)
    assert set(strides) == {0}


def test_every_array_of_a_mask_may_change_before_the_backward_pass() -> None:
    x, seen = torch.randn(2, 40, 8, requires_grad=True), np.tri(40, dtype=bool)
    constant = Dense(np.broadcast_to(True, (40, 40)))
    outputs = attention(x, x, x, mask=constant & Dense(seen) & constant), attention(x, x, x, is_causal=True)
    seen[...] = True
    torch.testing.assert_close(*(torch.autograd.grad(out.sum(), x) for out in outputs))


def test_the_array_behind_a_read_only_mask_may_change_before_the_backward_pass() -> None:
    x, seen = torch.randn(2, 300, 8, requires_grad=True), np.arange(300) < 200
    outputs = [attention(x, x, x, mask=np.broadcast_to(keys, (2, 300, 300))) for keys in (seen, seen.copy())]
    seen[190:] = False
    torch.testing.assert_close(*(torch.autograd.grad(out.sum(), x) for out in outputs))


def test_the_model_of_a_predicate_is_not_copied_with_the_arrays_of_a_mask() -> None:
    class Layer(torch.nn.Module):
        def sees(self, b: int, h: int, i: Any, j: Any) -> Any:
            return j <= i

    x, layer, seen = torch.randn(2, 40, 8, requires_grad=True), Layer(), torch.ones(40, 40, dtype=torch.bool)
    layer.auxiliary_loss = x.sum()  # which cannot be copied
    outputs = attention(x, x, x, mask=Predicate(layer.sees) & seen), attention(x, x, x, is_causal=True)
    seen[:, 1:] = False
    torch.testing.assert_close(*(torch.autograd.grad(out.sum(), x) for out in outputs))


def test_an_option_that_only_plain_attention_has_is_refused_by_the_full_name() -> None:
    q = torch.ones(1, 4, 2)
    with pytest.raises(OptionError, match=r"`kernel` must be an option of `cqs\.autograd\.attention`"):
        cqs.autograd.attention(q, q, q, kernel="numpy")
