"""Small entries of `torch.vmap` share calls, and get the results that they would get alone."""

from concurrent.futures import Executor
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
from test_torch_func import N, formula, func, loss, numbers, torch

import cqs
from cqs.autograd import attention
from cqs.errors import BackendError, ShapeError
from cqs.masks import Causal, Random, Sinks, SlidingWindow
from cqs.scores import ALiBi, Relative

X = numbers(7, 2, 3, N, 4)
OPTIONS: dict[str, dict[str, Any]] = {
    "rule": {"mask": Causal() & (Sinks(1) | SlidingWindow(2)), "softcap": 2.0},
    "array": {"mask": numbers(2, 1, N, N) > 0},
    "table": {"bias": Relative(numbers(3, 2 * N - 1)), "sink_logits": numbers()},
    "slopes": {"bias": ALiBi([0.1, 0.2, 0.3], offset=[0, 3])},
    "random": {"mask": Random(0.5)},
    "seed": {"dropout_p": 0.5, "seed": 1},
}


def batches_of(function: Any, *arguments: Any) -> list[tuple[int, ...]]:
    with patch.object(cqs.api, "attention", wraps=cqs.api.attention) as called:
        function(*arguments)
    return [call.args[0].shape[:-3] for call in called.call_args_list]


@pytest.mark.parametrize("name", OPTIONS)
def test_an_entry_gets_what_it_gets_alone(name: str) -> None:
    own = loss(lambda x: attention(x, x, x, **OPTIONS[name]))
    for function in func.grad(own), lambda x: func.jvp(func.grad(own), (x,), (x,))[1]:
        torch.testing.assert_close(torch.vmap(function)(X[:3]), torch.stack([*map(function, X[:3])]))
    assert len(batches_of(torch.vmap(own), X)) == {"random": 7, "slopes": 7, "seed": 2}.get(name, 1)


def test_batches_are_small_and_a_budget_is_for_each_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.autograd.vmap._BATCH_BYTES", 4 * 4 * X[0].nbytes)
    mapped = torch.vmap(lambda x, **options: attention(x, x, x, **options))
    assert batches_of(mapped, X) == [(4, 2), (3, 2)]
    assert batches_of(torch.vmap(mapped), X[:6].unflatten(0, (3, 2))) == [(2, 2, 2), (1, 2, 2)]
    assert batches_of(partial(mapped, bias=numbers(2, 3, N, N)), X[:4]) == [(2, 2)] * 2
    assert batches_of(partial(mapped, memory="64 MiB"), X) == [(2,)] * 7


def test_transposed_outputs_are_batched_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.autograd.call.is_better_by_tokens", lambda *_: True)
    x = X.transpose(2, 3)
    torch.testing.assert_close(torch.vmap(cqs.autograd.scaled_dot_product_attention)(x, x, x), formula(x, x, x))


@pytest.mark.parametrize("n_together", [2, 6, 99])
@pytest.mark.parametrize("inner", ["same", "different"])
@pytest.mark.parametrize("outer", ["same", "different"])
def test_all_passes_drop_the_same_weights(outer: str, inner: str, n_together: int) -> None:
    q, values = numbers(2, N, 4), torch.eye(N, dtype=X.dtype).expand(3, 3, 2, N, N)

    def attend(v: Any) -> Any:  # with these values, the output is the weights after dropout
        weights = attention(q, q, v, dropout_p=0.5)
        return weights.sum((1, 2)), weights

    mapped = torch.vmap(torch.vmap(func.jacrev(attend, has_aux=True), randomness=inner), randomness=outer)
    with patch("cqs.autograd.vmap._BATCH_BYTES", n_together * 2 * (q.nbytes + 2 * N * N * 8)):
        dv, weights = mapped(values)
    torch.testing.assert_close(weights, 2 * formula(q, q, values) * (weights > 0))
    torch.testing.assert_close(dv.sum(2), weights.mT @ torch.ones_like(weights))
    assert len(weights.flatten(0, 1).gt(0).unique(dim=0)) == 3 ** [outer, inner].count("different")


@pytest.mark.parametrize("inner", ["same", "different"])
@pytest.mark.parametrize("outer", ["same", "different"])
def test_batches_do_not_change_what_is_dropped(outer: str, inner: str, processes: Executor) -> None:
    def dropped(**options: Any) -> Any:
        torch.manual_seed(0)
        own = func.grad(loss(lambda x: attention(x, x, x, is_causal=True, dropout_p=0.5, **options)))
        mapped = torch.vmap(torch.vmap(own, randomness=inner), randomness=outer)
        return func.jvp(mapped, *[(X[:6].unflatten(0, (3, 2)),)] * 2)

    alone = dropped(memory="64 MiB")
    torch.testing.assert_close([dropped(), dropped(engine=processes)], [alone] * 2)


def test_shared_keys_get_their_gradients_batch_by_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.autograd.vmap._BATCH_BYTES", 2 * 4 * X[0].nbytes)
    k, sizes = X[0].clone().requires_grad_(), []
    total = torch.vmap(lambda q: attention(q, k, X[0]))(X).sum()
    pending = [total.grad_fn]
    while pending:
        node = pending.pop()
        pending += [before for before, _ in node.next_functions if before is not None]
        node.register_prehook(lambda gradients: sizes.extend(x.numel() for x in gradients if x is not None))
    total.backward()
    assert sizes.count(X.numel()) == 1  # that of the output


def test_an_output_may_be_changed_in_place() -> None:
    x = X.clone().requires_grad_()
    torch.testing.assert_close(
        *(torch.autograd.grad(torch.vmap(f)(x, x, x).relu_().sum(), x) for f in (attention, formula))
    )


def test_bad_options_are_refused_as_for_one_entry() -> None:
    for bias, error, message in (
        (ALiBi([0.1] * 3, offset=range(7)), ShapeError, "offset"),
        (Relative(numbers(3, 1)), ShapeError, r"got shape \(3, 1\)"),
        (numbers(N, N).to_sparse(), BackendError, "dense"),
    ):
        with pytest.raises(error, match=message):
            torch.vmap(lambda x, bias=bias: attention(x, x, x, bias=bias))(X[:, 0])


@pytest.mark.parametrize(("name", "shape"), [("bias", (N,)), ("bias", (5, N, N)), ("sink_logits", (5,))])
def test_an_error_names_the_shape_that_was_given(name: str, shape: tuple[int, ...]) -> None:
    options = {name: numbers(*shape)}
    with pytest.raises(ShapeError) as caught:
        torch.vmap(lambda x: attention(x, x, x, **options))(X)
    assert f"got shape {shape}" in str(caught.value)
