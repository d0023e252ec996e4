"""Gradients without dk, dv or both: those of a whole backward pass, without the memory of what is left out."""

from concurrent.futures import Executor
from functools import partial
from tracemalloc import get_traced_memory
from typing import Any

import array_api_strict
import numpy as np
import pytest
from budgets import MIB, tracing
from test_local_masks import plan_of
from test_lse_rounding import KERNELS

import cqs
from cqs.errors import BudgetError, OptionError
from cqs.masks import Causal, KeyLengths, KeyLists, Random
from cqs.scores import Relative
from cqs.testing import assert_exact_gradients

RNG, N = np.random.default_rng(0), 150
DOUT, Q, K, V = (RNG.standard_normal((2, heads, N, width)) for heads, width in ((4, 5), (4, 24), (2, 24), (2, 5)))
NEITHER = {"return_dk": False, "return_dv": False}
OPTIONS: dict[str, dict[str, Any]] = {
    "plain": {},
    "padding": {"mask": KeyLengths([N, 70]) & Causal(), "softcap": 2.0},
    "lists": {"mask": KeyLists(RNG.integers(0, N, (N, 3)))},
    "random": {"mask": Random(0.5)},
    "bias": {"bias": RNG.standard_normal((4, N, N), np.float32)},
    "table": {"bias": Relative(RNG.standard_normal(2 * N - 1, np.float32))},
}


def backward(dout: Any, *qkv: Any, how: dict[str, Any], **options: Any) -> Any:
    return cqs.attention_backward(dout, *qkv, *cqs.attention(*qkv, return_lse=True, **options), **options, **how)


@pytest.mark.parametrize("name", OPTIONS)
@pytest.mark.parametrize(("dtype", "workers"), [("float32", 1), ("float64", 7), ("float16", 3)])
@pytest.mark.parametrize("kernel", KERNELS)
def test_the_other_gradients_have_the_same_bits(kernel: str, dtype: str, workers: int, name: str) -> None:
    arrays, options = [x.astype(dtype) for x in (DOUT, Q, K, V)], OPTIONS[name]
    how = {"kernel": kernel, "workers": workers, "return_dbias": "bias" in options}
    due = {name: x.tobytes() for name, x in backward(*arrays, how=how, **options)._asdict().items()}
    for left_out in ["dk"], ["dv"], ["dk", "dv"]:
        got = backward(*arrays, how=how | {f"return_{name}": False for name in left_out}, **options)._asdict()
        assert [got.pop(name) for name in left_out] == [None] * len(left_out)
        assert {name: x.tobytes() for name, x in got.items()} == {name: due[name] for name in got}


@pytest.mark.parametrize("n_queries", [1, N])
def test_hidden_nan_has_no_effect(n_queries: int) -> None:
    dout, q, is_late = DOUT[..., :n_queries, :], Q[..., :n_queries, :], np.arange(N)[:, None] >= 100
    mask = KeyLengths(100) & Random(0.9)
    got = backward(dout, q, *(np.where(is_late, np.nan, x) for x in (K, V)), how=NEITHER, mask=mask)
    assert_exact_gradients((got.dq, *backward(dout, q, K, V, how={}, mask=mask)[1:]), dout, q, K, V, mask=mask)


def test_in_other_processes_and_libraries(processes: Executor) -> None:
    due, how = backward(DOUT, Q, K, V, how={}).dq, NEITHER | {"workers": 3}
    np.testing.assert_allclose(backward(DOUT, Q, K, V, how=how | {"engine": processes}).dq, due, atol=1e-12)
    got = backward(*map(array_api_strict.asarray, (DOUT, Q, K, V)), how=how)
    np.testing.assert_allclose(np.from_dlpack(got.dq), due, atol=1e-12)


def test_bad_options_are_refused() -> None:
    with pytest.raises(OptionError, match="`return_dk` must be True or False"):
        backward(DOUT, Q, K, V, how={"return_dk": "no"})
    with pytest.raises(OptionError, match="`into` must be left out with `return_dv=False`"):
        backward(DOUT, Q, K, V, how={"return_dv": False, "into": [np.empty_like(x) for x in (Q, K, V)]})


def store() -> tuple[np.ndarray, np.ndarray]:
    """Return few queries, and 16 MiB of keys."""
    return RNG.random((1, 4, 64), np.float32), RNG.random((1, 1 << 16, 64), np.float32)


@pytest.mark.parametrize("how", [{"memory": 8 * MIB}, {"workers": 1}])
def test_memory_does_not_grow_with_the_keys(how: dict[str, Any]) -> None:
    q, k = store()
    backward(q, q, q, q, how={})  # loads the kernel
    with tracing():
        backward(q, q, k, k, how=how | NEITHER)
        assert get_traced_memory()[1] <= 8 * MIB


def test_heads_are_not_cut_to_save_sums_that_nobody_holds() -> None:
    q, k = (np.broadcast_to(np.float16(1), (64, n, 64)) for n in (32, 2048))
    call = partial(cqs.attention_backward, q, q, k, k, q, np.float32(q[..., 0]), check_weights=False)
    assert plan_of(call).grain.kv_heads is not None
    assert plan_of(partial(call, **NEITHER)).grain.kv_heads is None


@pytest.mark.parametrize("is_compiled", [False, True])
def test_pytorch_leaves_out_what_no_tensor_needs(is_compiled: bool) -> None:
    torch = pytest.importorskip("torch")
    q, k = map(torch.tensor, store())
    attend = partial(cqs.autograd.attention, memory=8 * MIB)
    attend = torch.compile(attend, backend="aot_eager", fullgraph=True) if is_compiled else attend
    (due,) = torch.autograd.grad(((q.requires_grad_() @ k.mT / 8).softmax(-1) @ k).sum(), q)
    torch.testing.assert_close(torch.autograd.grad(attend(q, k, k).sum(), q)[0], due)
    with pytest.raises(BudgetError, match="the gradients themselves take 32"):
        attend(q, *[k.clone().requires_grad_()] * 2).sum().backward()


@pytest.mark.parametrize("trained", [1, 2])
@pytest.mark.parametrize("way", ["eager", "compiled", "jax"])
def test_keys_or_values_are_trained_beside_wide_others(way: str, trained: int) -> None:
    D, E = (4, 1024) if trained == 1 else (1024, 4)
    qkv = [RNG.random((1, n, width), np.float32) for n, width in ((4, D), (8192, D), (8192, E))]  # 32 MiB are frozen
    due = backward(np.ones((1, 4, E), np.float32), *qkv, how={})[trained]
    if way == "jax":
        jax = pytest.importorskip("jax")
        got = jax.grad(lambda *x: cqs.jax.attention(*x, memory=24 * MIB).sum(), trained)(*map(jax.numpy.asarray, qkv))
    else:
        torch, attend = pytest.importorskip("torch"), partial(cqs.autograd.attention, memory=24 * MIB)
        attend = torch.compile(attend, backend="aot_eager", fullgraph=True) if way == "compiled" else attend
        tensors = [torch.tensor(x, requires_grad=n == trained) for n, x in enumerate(qkv)]
        (got,) = torch.autograd.grad(attend(*tensors).sum(), tensors[trained])
    np.testing.assert_allclose(got, due, atol=1e-5 * abs(due).max())


@pytest.mark.parametrize("trained", [0, 1, 2])
@pytest.mark.parametrize("is_forward", [False, True])
def test_second_derivatives_leave_out_the_same(is_forward: bool, trained: int) -> None:
    torch, (D, E) = pytest.importorskip("torch"), ((512, 512), (4, 512), (512, 4))[trained]
    qkv = [torch.tensor(RNG.random((1, n, width))) for n, width in ((4, D), (8192, D), (8192, E))]  # 32 MiB are frozen

    def product(attend: Any) -> Any:
        gradient = torch.func.grad(lambda x: attend(*qkv[:trained], x, *qkv[trained + 1 :]).square().sum())
        x = qkv[trained]
        return torch.func.jvp(gradient, (x,), (x,))[1] if is_forward else torch.func.vjp(gradient, x)[1](x)

    due = product(lambda q, k, v: (q @ k.mT / D**0.5).softmax(-1) @ v)
    torch.testing.assert_close(product(partial(cqs.autograd.attention, memory=30 * MIB)), due)


@pytest.mark.parametrize("asked", [(0,), (1,), (2,), (3,), (0, 3)])
def test_second_derivatives_by_all_of_gradients_by_some(asked: tuple[int, ...]) -> None:
    torch = pytest.importorskip("torch")
    inputs = tuple(torch.tensor(RNG.standard_normal((2, 5, 5))) for _ in range(4))

    def by_cqs(q: Any, k: Any, v: Any, bias: Any) -> Any:
        return cqs.autograd.attention(q, k, v, bias=bias, scale=1).square().sum()

    def by_formula(q: Any, k: Any, v: Any, bias: Any) -> Any:
        return ((q @ k.mT + bias).softmax(-1) @ v).square().sum()

    def both_modes(loss: Any) -> Any:
        gradients = torch.func.grad(loss, asked)
        found, pull_back = torch.func.vjp(gradients, *inputs)
        return pull_back(found), torch.func.jvp(gradients, inputs, inputs[::-1])

    torch.testing.assert_close(both_modes(by_cqs), both_modes(by_formula))


def test_jax_leaves_out_what_is_not_differentiated() -> None:
    jax = pytest.importorskip("jax")
    q, k = map(jax.numpy.asarray, store())
    due = jax.grad(lambda q: (jax.nn.softmax(q @ k.mT / 8) @ k).sum())(q)
    got = jax.jit(jax.grad(lambda q, k: cqs.jax.attention(q, k, k, memory=8 * MIB).sum()))(q, k)
    np.testing.assert_allclose(got, due, atol=1e-5)
    dv = jax.grad(lambda v: cqs.jax.attention(q, q, v).sum())(q)
    np.testing.assert_allclose(dv.sum(axis=1), 4, rtol=1e-5)
