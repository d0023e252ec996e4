"""Masks and constants that change between the passes of PyTorch or JAX must not give wrong gradients silently."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.errors import OptionError
from cqs.masks import Causal, Dense, Mask, Predicate

N = 300
X = np.random.default_rng(0).standard_normal((16, 1, N, 4), np.float32)


class Window(Mask):
    def __init__(self, width: int) -> None:
        self.width = width

    def visible(self, q_idx: Any, k_idx: Any) -> Any:
        return (k_idx <= q_idx) & (k_idx >= q_idx - self.width)

    def edges(self, q_idx: Any) -> Any:
        return np.stack([q_idx - self.width, q_idx + 1], -1)


@pytest.fixture
def torch() -> Any:
    return pytest.importorskip("torch")


def torch_backward(**options: Any) -> Any:
    """Run the forward pass, and return the function that computes the gradient."""
    torch = pytest.importorskip("torch")
    x = torch.tensor(X, requires_grad=True)
    loss = cqs.autograd.attention(x, x, x, **options).sum()
    return lambda: torch.autograd.grad(loss, x)[0].numpy()


def jax_backward(**options: Any) -> Any:
    jax = pytest.importorskip("jax")
    loss, pull_back = jax.vjp(lambda x: cqs.jax.attention(x, x, x, **options).sum(), jax.numpy.asarray(X))
    loss.block_until_ready()
    return lambda: np.asarray(pull_back(np.float32(1))[0])


@pytest.mark.parametrize("dropout_p", [0, 0.1])
def test_one_changed_number_in_the_tensor_of_a_predicate_is_noticed(torch: Any, dropout_p: float) -> None:
    lengths = torch.full((len(X),), 200)
    backward = torch_backward(mask=Causal() & Predicate(lambda b, h, i, j: j < lengths[b]), dropout_p=dropout_p)
    lengths[1] = 199
    with pytest.raises(OptionError, match="`mask` must not change"):
        backward()


def test_a_predicate_may_write_to_tensors(torch: Any) -> None:
    counters = torch.zeros(()), torch.zeros(())

    def counted(b: int, h: int, i: Any, j: Any) -> Any:
        counters[0].add_(1)
        counters[1].data.add_(1)
        return j <= i

    first, second = (torch_backward(mask=Predicate(counted)) for _ in range(2))
    np.testing.assert_array_equal(first(), second())


def test_a_write_that_leaves_the_version_of_a_tensor_is_noticed(torch: Any) -> None:
    table = torch.zeros(len(X), N)
    backward = torch_backward(score_mod=lambda score, b, h, i, j: score + table[b, j])
    table.data[1, 107] = 2
    with pytest.raises(OptionError, match="`score_mod` must not change"):
        backward()


@pytest.mark.parametrize("begin", [torch_backward, jax_backward])
def test_a_change_in_a_mask_of_another_class_is_noticed(begin: Any) -> None:
    window = Window(100)
    backward = begin(mask=window)
    window.width = 99
    with pytest.raises(Exception, match="`mask` must not change"):  # JAX wraps the error
        backward()


def test_jax_tells_masks_apart_that_claim_to_be_equal() -> None:
    equal = type("Equal", (Window,), {"__eq__": lambda *_: True, "__hash__": lambda _: 0})
    jax_backward(mask=equal(50))()
    np.testing.assert_array_equal(jax_backward(mask=equal(3))(), jax_backward(mask=Window(3))())


def test_jax_notices_a_change_of_a_file_and_ignores_that_of_its_copy(tmp_path: Path) -> None:
    mapped = np.lib.format.open_memmap(tmp_path / "mask.npy", "w+", bool, (N, N))
    mapped[:] = True
    copy = mapped.copy()
    of_file, of_copy, expected = (jax_backward(mask=Causal() & x) for x in (mapped, copy, np.array(copy)))
    mapped[:] = copy[:] = False
    np.testing.assert_array_equal(of_copy(), expected())
    with pytest.raises(Exception, match="`mask` must not change"):
        of_file()


def test_jax_follows_the_tensor_of_a_mask_to_shared_memory(torch: Any) -> None:
    tensor = torch.ones(N, N).bool()
    mask = Dense(tensor)
    tensor.share_memory_().tril_()
    np.testing.assert_array_equal(jax_backward(mask=mask)(), jax_backward(mask=np.tri(N, dtype=bool))())


def test_calls_do_not_share_the_copy_of_an_array_that_changed_between_them() -> None:
    seen = np.tri(N, dtype=bool)
    first = torch_backward(mask=seen), torch_backward(mask=seen.copy())
    seen[0, -1] = True
    second = torch_backward(mask=seen), torch_backward(mask=seen.copy())
    seen[:] = False
    for found, expected in first, second:
        np.testing.assert_array_equal(found(), expected())


def forward_with_gates(torch: Any, kind: str, state: dict[str, Any]) -> Any:
    options = {
        "mask": Predicate(lambda b, h, i, j: state["gates"][b, j] > 0),
        "score_mod": lambda score, b, h, i, j: score + state["gates"].detach()[b, j],
    }
    x = torch.tensor(X[:2], requires_grad=True)
    return cqs.autograd.attention(x, x, x, **{kind: options[kind]}).sum()


@pytest.mark.parametrize("kind", ["mask", "score_mod"])
def test_a_parameter_that_is_used_without_its_gradient_must_not_change(torch: Any, kind: str) -> None:
    gates = torch.ones(2, N, requires_grad=True)
    loss = forward_with_gates(torch, kind, {"gates": gates})
    gates.data[1, 77] = -1
    with pytest.raises(OptionError, match=f"`{kind}` must not change before gradients"):
        loss.backward()


@pytest.mark.parametrize("kind", ["mask", "score_mod"])
def test_a_tensor_may_be_exchanged_only_for_its_own_numbers(torch: Any, kind: str) -> None:
    loss = forward_with_gates(torch, kind, state := {"gates": torch.ones(2, N)})
    for n_tokens in (2 * N, N):  # a cache that has grown, and a copy
        state["gates"] = torch.ones(2, n_tokens)
        loss.backward(retain_graph=True)
    state["gates"][1, 77] = -1
    with pytest.raises(OptionError, match=f"`{kind}` must not change before gradients"):
        loss.backward()


def test_a_tensor_that_only_gives_its_device_or_dtype_may_change(torch: Any) -> None:
    def sloped(score: Any, b: int, h: int, i: Any, j: Any) -> Any:
        return score - (i - j).abs().to(x.device).type_as(x) * x.new_ones(()) / x.size(-2)

    x = first = torch.tensor(X[:2], requires_grad=True)
    x = x + cqs.autograd.attention(x, x, x, score_mod=sloped)
    x.sum().backward()
    assert first.grad.isfinite().all()
