"""Gradients pass through functions of scores, which FlexAttention cannot do on CPUs."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.errors import OptionError
from cqs.masks import Causal, Documents, Predicate
from cqs.scores import ALiBi, Relative

torch = pytest.importorskip("torch")

from cqs.autograd import attention  # noqa: E402

H, G, T, S = 4, 2, 150, 190
WIDTHS = torch.tensor([3.0, 10.0, 40.0, 100.0])
TABLE = torch.randn(T, S, generator=torch.Generator().manual_seed(0))

MODS: dict[str, Callable[..., Any]] = {
    "cap": lambda s, b, h, q, k: 5 * torch.tanh(s / 5),
    "distance for each head": lambda s, b, h, q, k: s - (q - k).abs() / WIDTHS[h],
    "table": lambda s, b, h, q, k: s * TABLE[q, k],
    "bend": lambda s, b, h, q, k: torch.where(s > 0.1, s, 0.2 * s * (1 + b)),
    "bfloat16": lambda s, b, h, q, k: s.bfloat16().tanh(),
    "constant": lambda s, b, h, q, k: 0.1 * (k - q).float(),
}


def tensors(*batch: int, dtype: Any = torch.float64) -> list[Any]:
    """Return q, k, v and the gradient of the output."""
    torch.manual_seed(1)
    shapes = ((H, T, 16), (G, S, 16), (G, S, 8), (H, T, 8))
    return [torch.randn(*batch, *shape, dtype=torch.float64).to(dtype) for shape in shapes]


def expected(
    score_mod: Callable[..., Any], *inputs: Any, seen: Any = True, softcap: float | None = None, bias: Any = 0
) -> tuple[Any, ...]:
    """Differentiate the formula by PyTorch, with all scores in memory. `inputs` are q, k, v and dout."""
    *given, dout = (x.detach().double().requires_grad_() for x in inputs)
    scores = given[0] @ given[1].repeat_interleave(H // G, -3).mT / 4
    scores = (scores if softcap is None else softcap * torch.tanh(scores / softcap)) + bias
    shape, i, j = scores.shape, torch.arange(T)[:, None], torch.arange(S)
    each = [
        score_mod(one, torch.tensor(n // H), torch.tensor(n % H), i, j)
        for n, one in enumerate(scores.reshape(-1, T, S))
    ]
    weights = torch.stack(each).double().reshape(shape).masked_fill(~torch.as_tensor(seen), -torch.inf).softmax(-1)
    out = weights.nan_to_num() @ given[2].repeat_interleave(H // G, -3)
    return torch.autograd.grad(out, given, dout.detach(), materialize_grads=True)


@pytest.mark.parametrize("workers", [1, 7])
@pytest.mark.parametrize("name", MODS)
def test_gradients_are_those_of_the_formula(name: str, workers: int) -> None:
    *qkv, dout = tensors(2)
    given = [x.requires_grad_() for x in qkv]
    out = attention(*given, score_mod=MODS[name], workers=workers)
    found = torch.autograd.grad(out, given, dout)
    torch.testing.assert_close(found, expected(MODS[name], *qkv, dout), rtol=1e-9, atol=1e-11)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_gradients_agree_with_masks_caps_and_biases(dtype: Any) -> None:
    *qkv, dout = tensors(dtype=dtype)
    bias = torch.randn(H, 1, S)
    seen = torch.ones(T, S, dtype=torch.bool).tril(S - T)
    given = [x.requires_grad_() for x in qkv]
    how = {"mask": Causal(S - T), "softcap": 3.0, "bias": bias.to(dtype)}
    found = torch.autograd.grad(attention(*given, score_mod=MODS["bend"], workers=5, **how), given, dout)
    right = expected(MODS["bend"], *qkv, dout, seen=seen, softcap=3.0, bias=bias.to(dtype).double())
    tolerance = {torch.float32: 1e-5, torch.bfloat16: 2e-2}[dtype]
    for one, other in zip(found, right, strict=True):
        torch.testing.assert_close(one.double(), other, rtol=tolerance, atol=tolerance)


def test_the_gradient_of_a_bias_passes_through_the_function() -> None:
    *qkv, dout = tensors()
    distances = torch.arange(S) - torch.arange(T)[:, None]
    for bias, add in (
        (torch.randn(H, T, S, dtype=torch.float64), lambda x: x),
        (torch.randn(1, T + S - 1, dtype=torch.float64), lambda x: x[..., distances + T - 1]),
    ):
        learned = bias.clone().requires_grad_()
        out = attention(*qkv, bias=learned if bias.ndim == 3 else Relative(learned), score_mod=MODS["cap"], workers=3)
        (found,) = torch.autograd.grad(out, learned, dout)
        other = bias.clone().requires_grad_()
        scores = qkv[0] @ qkv[1].repeat_interleave(2, -3).mT / 4 + add(other)
        plain = (5 * torch.tanh(scores / 5)).softmax(-1) @ qkv[2].repeat_interleave(2, -3)
        torch.testing.assert_close(found, torch.autograd.grad(plain, other, dout)[0], rtol=1e-9, atol=1e-11)


@pytest.mark.parametrize("kernel", ["auto", "blockwise"])
def test_gradients_of_arrays_within_a_budget(kernel: str) -> None:
    *qkv, dout = (x.numpy() for x in tensors(dtype=torch.float32))
    mask = Documents([50, 100], [90, 100]) | Predicate(lambda b, h, i, j: i == j)
    how = {"score_mod": MODS["distance for each head"], "mask": mask}
    out, lse = cqs.attention(*qkv, return_lse=True, **how)
    found = cqs.attention_backward(dout, *qkv, out, lse, memory="4 MiB", kernel=kernel, **how)
    seen = mask.bind((), H, T, S).at((0,)).block(range(T), range(S))
    right = expected(how["score_mod"], *map(torch.from_numpy, (*qkv, dout)), seen=seen)
    for one, other in zip(found, right, strict=True):
        assert isinstance(one, np.ndarray)
        np.testing.assert_allclose(one, other.numpy(), rtol=1e-4, atol=1e-5)


def test_functions_that_cannot_be_differentiated_are_refused() -> None:
    q, k, v, dout = tensors()
    learned = torch.ones(H, requires_grad=True)
    with pytest.raises(OptionError, match=r"`score_mod` must not use what requires gradients.* call `cqs.autograd.att"):
        cqs.attention(q, k, v, score_mod=lambda s, b, h, i, j: s * learned[h])
    message = "`score_mod` must be a function that PyTorch can differentiate, got .*; write it for tensors, as in"
    with pytest.raises(OptionError, match=message):
        attention(q.clone().requires_grad_(), k, v, score_mod=lambda s, b, h, i, j: torch.tensor(np.tanh(s.numpy())))
    arrays = [x.numpy() for x in (dout, q, k, v, dout)]
    with pytest.raises(OptionError, match=message):
        cqs.attention_backward(*arrays, np.zeros((H, T)), score_mod=lambda s, b, h, i, j: np.tanh(s))


@pytest.mark.parametrize("flag", ["scores", "table", "product", "mode"])
@pytest.mark.parametrize("n_queries", [1, T])
def test_a_function_that_answers_otherwise_while_gradients_are_recorded_is_refused(flag: str, n_queries: int) -> None:
    """The forward pass records nothing, so its output would be that of another function than the gradients."""
    (q, k, v, _), table = tensors(), TABLE.clone().requires_grad_(flag in ("table", "product"))

    def score_mod(s: Any, b: Any, h: Any, i: Any, j: Any) -> Any:
        bias, watched = table[i, j], {"scores": s, "table": table * 1, "product": s * table[i, j]}.get(flag)
        return s + bias if (torch.is_grad_enabled() if watched is None else watched.requires_grad) else s

    with pytest.raises(OptionError, match=r"same answers in both passes, got .* and .* while .*`requires_grad`"):
        attention(q[:, :n_queries].requires_grad_(), k, v, score_mod=score_mod)


def test_a_function_may_compute_the_same_in_another_way_while_gradients_are_recorded() -> None:
    def score_mod(s: Any, b: Any, h: Any, i: Any, j: Any) -> Any:
        return torch.where(i + j == 1, -torch.inf, s.tanh() if s.requires_grad else 2 * (2 * s).sigmoid() - 1)

    *qkv, dout = tensors()
    given = [x.requires_grad_() for x in qkv]
    found = torch.autograd.grad(attention(*given, score_mod=score_mod), given, dout)
    torch.testing.assert_close(found, expected(score_mod, *given, dout))


@pytest.mark.parametrize(("answer", "allowed", "refused"), [(0.0, 0.03, 0.035), (100.0, 103.0, 103.5)])
def test_the_answers_of_the_passes_may_differ_as_much_as_the_docs_say(
    answer: float, allowed: float, refused: float
) -> None:
    q, k, v, _ = tensors()

    def call(recorded: float) -> None:
        attention(q.requires_grad_(), k, v, score_mod=lambda s, *_: 0 * s + (recorded if s.requires_grad else answer))

    call(allowed)
    with pytest.raises(OptionError, match="same answers in both passes"):
        call(refused)


def test_the_backward_pass_of_a_function_may_overwrite_its_answer() -> None:
    class Tanh(torch.autograd.Function):
        @staticmethod
        def forward(context: Any, x: Any) -> Any:
            context.save_for_backward(y := x.tanh())
            return y

        @staticmethod
        def backward(context: Any, dy: Any) -> Any:
            return context.saved_tensors[0].square_().neg_().add_(1).mul_(dy)

    *qkv, dout = tensors()
    given = [x.requires_grad_() for x in qkv]
    found = torch.autograd.grad(attention(*given, score_mod=lambda s, *_: Tanh.apply(s)), given, dout)
    torch.testing.assert_close(found, expected(lambda s, *_: s.tanh(), *given, dout))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_a_function_may_answer_in_bfloat16_as_the_layers_of_a_model_do(dtype: Any) -> None:
    *qkv, dout = tensors(dtype=dtype)
    given = [x.requires_grad_() for x in (*qkv, torch.tensor(0.5, dtype=torch.bfloat16))]

    def results(answer: Any) -> list[Any]:
        out = attention(*qkv, score_mod=lambda s, *_: (s.bfloat16() * given[-1]).tanh().to(answer))
        return [out, *torch.autograd.grad(out, given, dout)]

    torch.testing.assert_close(results(torch.bfloat16), results(torch.float32), rtol=0, atol=0)


def test_alibi_as_a_function_gives_the_gradients_of_the_bias() -> None:
    q, k, v, dout = tensors()
    slopes = torch.tensor(ALiBi.standard(H).slopes, dtype=torch.float64)
    found = []
    for how in ({"bias": ALiBi.standard(H)}, {"score_mod": lambda s, b, h, i, j: s - slopes[h] * (i - j).abs()}):
        given = [x.clone().requires_grad_() for x in (q, k, v)]
        found.append(torch.autograd.grad(attention(*given, **how), given, dout))
    torch.testing.assert_close(*found, rtol=1e-9, atol=1e-11)


def test_gradients_need_no_recording_of_the_caller() -> None:
    q, k, v, dout = tensors()
    out, lse = cqs.attention(q, k, v, return_lse=True, score_mod=MODS["cap"])
    with torch.inference_mode():
        found = cqs.attention_backward(dout, q, k, v, out, lse, score_mod=MODS["cap"])
    torch.testing.assert_close(tuple(found), expected(MODS["cap"], q, k, v, dout), rtol=1e-9, atol=1e-11)


def test_gradients_pass_through_a_function_inside_a_custom_operator() -> None:
    """There, `enable_grad` alone records nothing."""
    q, k, v, dout = tensors()
    out, lse = cqs.attention(q, k, v, return_lse=True, score_mod=MODS["cap"])

    @torch.library.custom_op("cqs_tests::gradients", mutates_args=(), schema="(Tensor dout) -> Tensor[]")
    def gradients(dout: Any) -> Any:
        return list(cqs.attention_backward(dout, q, k, v, out, lse, score_mod=MODS["cap"]))

    torch.testing.assert_close(tuple(gradients(dout)), expected(MODS["cap"], q, k, v, dout), rtol=1e-9, atol=1e-11)


def test_functions_that_autocast_would_change_are_the_same_in_both_passes() -> None:
    *given, _ = tensors(dtype=torch.float32)
    q, k, v = (x.requires_grad_() for x in given)
    places = torch.randn(S, 3)
    with torch.autocast("cpu", torch.bfloat16):
        loss = attention(q, k, v, score_mod=lambda s, b, h, i, j: s + places[i[:, 0]] @ places[j].T).sum()
    assert all(x.isfinite().all() for x in torch.autograd.grad(loss, (q, k, v)))


def test_no_function_leaves_one_graph() -> None:
    q, k, v, _ = tensors()
    compiled = torch.compile(lambda q: attention(q, k, v, score_mod=None), fullgraph=True, backend="aot_eager")
    torch.testing.assert_close(compiled(q), attention(q, k, v))


def test_functions_are_not_called_for_empty_sequences() -> None:
    q, k, v, _ = tensors()
    q = q[:, :0].requires_grad_()
    out = attention(q, k, v, score_mod=lambda s, b, h, i, j: s * torch.exp2(-((h + 1) * 2.0)))
    assert torch.autograd.grad(out.sum(), q)[0].shape == q.shape


def test_a_limit_of_large_scores_that_changes_between_the_passes_is_noticed() -> None:
    x, limit = torch.randn(2, 40, 8, requires_grad=True), 30.0
    out = attention(x, x, x, score_mod=lambda score, b, h, q_idx, k_idx: score.clamp(max=limit))
    limit = 50.0
    with pytest.raises(OptionError, match="`score_mod` must not change before gradients are computed"):
        out.sum().backward()


def test_a_function_may_be_written_for_small_scores_only() -> None:
    x, table = torch.nn.functional.normalize(torch.randn(2, 40, 8), dim=-1).requires_grad_(), torch.randn(9)
    attention(x, x, x, score_mod=lambda score, *_: score + table[(4 * score + 4).long()]).sum().backward()
    assert x.grad.isfinite().all()


def _written_by_a_view(table: Any, h: int, bucket: Any) -> Any:
    copy = table.T.clone()
    copy[torch.as_tensor(h)].mul_(2)
    return copy[h][bucket]


LOOKUPS = {
    "written by a view": _written_by_a_view,
    "index of NumPy": lambda table, h, bucket: table[bucket.numpy(), h],
    "index": lambda table, h, bucket: table[bucket, h],
    "index of what is computed": lambda table, h, bucket: (2 * table.T)[h][bucket],
    "embedding": lambda table, h, bucket: torch.nn.functional.embedding(bucket, table)[..., h],
    "take": lambda table, h, bucket: table.take(2 * bucket + h),
    "take by keywords": lambda table, h, bucket: torch.take(input=table, index=2 * bucket + h),
    "embedding by keywords": lambda table, h, bucket: torch.embedding(weight=table, indices=bucket)[..., h],
    "index_select": lambda table, h, bucket: table[:, h].index_select(0, bucket.flatten()).view(bucket.shape),
    "of one pair": lambda table, h, bucket: table[bucket].sum(),
}


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("name", LOOKUPS)
def test_the_gradient_of_a_16_bit_table_keeps_its_digits(name: str, dtype: Any) -> None:
    torch.manual_seed(0)
    q, k, v, dout = torch.randn(4, 2, 300, 8, dtype=torch.float64)
    table, tokens = (torch.randint(-8, 8, (9, 2)) / 4).double().requires_grad_(), torch.arange(300)
    narrow, buckets = table.detach().to(dtype).requires_grad_(), (tokens[:, None] - tokens).clamp(-4, 4) + 4

    def with_table(score: Any, b: int, h: int, i: Any, j: Any) -> Any:
        return score + LOOKUPS[name](narrow, h, buckets[i, j])

    attention(q, k, v, score_mod=with_table).backward(dout)
    bias = torch.stack([LOOKUPS[name](table, h, n) for h in range(2) for n in torch.arange(9)]).view(2, 9)[:, buckets]
    ((q @ k.mT / 8**0.5 + bias).softmax(-1) @ v).backward(dout)
    assert (narrow.grad - table.grad).norm() <= 2 * torch.finfo(dtype).eps * table.grad.norm()


@pytest.mark.parametrize(
    "is_used",
    [lambda b, h, q, k: (b, h) == (1, 2), lambda b, h, q, k: (q - k > 100).any()],
    ids=["in one head of one entry", "for far keys"],
)
def test_a_frozen_model_refuses_a_trained_tensor_that_was_not_found(is_used: Callable[..., Any]) -> None:
    (q, k, v, _), w = tensors(3), torch.zeros(S, requires_grad=True)

    def patched(s: Any, *indices: Any) -> Any:
        return s + w[indices[-1]] if is_used(*indices) else s

    with pytest.raises(OptionError, match="would be lost"):
        attention(q, k, v, score_mod=patched)
    with torch.no_grad():
        torch.testing.assert_close(attention(q, k, v, score_mod=patched), attention(q, k, v))


def test_a_trained_tensor_is_found_if_it_is_assigned_to_a_part_of_another() -> None:
    (q, k, v, dout), w = tensors(), torch.zeros(S - 1, dtype=torch.float64, requires_grad=True)

    def padded(s: Any, b: int, h: int, i: Any, j: Any) -> Any:
        table = s.new_zeros(S)
        table[1:] = w
        return s + table[j]

    outs = attention(q, k, v, score_mod=padded), attention(q, k, v, bias=torch.nn.functional.pad(w, (1, 0))[None])
    torch.testing.assert_close(*(torch.autograd.grad(out, w, dout) for out in outs))


@pytest.mark.filterwarnings("ignore:__array_wrap__")  # of PyTorch
def test_a_table_of_numpy_is_refused_before_the_forward_pass_if_gradients_are_needed() -> None:
    (q, k, v, _), table = tensors(), np.zeros(S)
    options = {"score_mod": lambda s, b, h, i, j: s + table[j]}
    torch.testing.assert_close(attention(q, k, v, **options), attention(q, k, v))
    with pytest.raises(OptionError, match="make its tables tensors"):
        attention(q.requires_grad_(), k, v, **options)


def test_the_default_device_does_not_matter() -> None:
    q, k, v, _ = tensors()
    with torch.device("meta"):
        out = attention(q, k, v, score_mod=MODS["table"])
    torch.testing.assert_close(out, attention(q, k, v, score_mod=MODS["table"]))


def test_a_function_may_write_a_log_in_several_steps() -> None:
    (q, k, v, dout), log = tensors(), torch.zeros(H)

    def logging(s: Any, b: int, h: int, i: Any, j: Any) -> Any:
        log[h] = s.max()
        return s

    for _ in range(2):
        outs = attention(q.requires_grad_(), k, v, score_mod=logging), attention(q, k, v)
        torch.testing.assert_close(*(torch.autograd.grad(out, q, dout) for out in outs))
