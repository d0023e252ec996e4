"""Gradients are the same inside PyTorch's checkpoints, which compute a part of the model again."""

from contextlib import nullcontext
from functools import partial
from typing import Any

import pytest

import cqs
from cqs.autograd import attention

torch = pytest.importorskip("torch")

from torch.utils import checkpoint  # noqa: E402
from torch.utils.flop_counter import FlopCounterMode  # noqa: E402


@pytest.mark.lengthy
@pytest.mark.skipif(not hasattr(checkpoint, "create_selective_checkpoint_contexts"), reason="an old PyTorch")
@pytest.mark.parametrize("dropout_p", [0.0, 0.3])
@pytest.mark.parametrize("workers", [1, 16])
def test_a_selective_checkpoint_keeps_no_results_of_a_score_mod(workers: int, dropout_p: float) -> None:
    torch.manual_seed(0)
    x, places = torch.randn(3, 2, 2, 256, 8, requires_grad=True), torch.randn(256, 3)
    weights, projection = torch.randn(3, 1, requires_grad=True), torch.randn(8, 8)

    def score_mod(score: Any, b: int, h: int, i: Any, j: Any) -> Any:
        return score + ((places[i] - places[j]) @ weights)[..., 0] * (workers + dropout_p) / 16

    def layer(x: Any) -> Any:
        options: dict[str, Any] = {"workers": workers, "strategy": "tiles", "dropout_p": dropout_p}
        return (attention(*x, score_mod=score_mod, **options) @ projection).sin()

    def gradients(function: Any) -> Any:
        torch.manual_seed(1)
        return torch.autograd.grad(function(x).sum(), (x, weights))

    keeping_products = partial(checkpoint.create_selective_checkpoint_contexts, [torch.ops.aten.mm.default])
    found = gradients(partial(checkpoint.checkpoint, layer, use_reentrant=False, context_fn=keeping_products))
    torch.testing.assert_close(found, gradients(layer))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("counted", ["forward", "backward"])
def test_operations_may_be_counted_in_one_pass_only(counted: str, dtype: Any) -> None:
    shapes = [(2, 30, 8)] * 3 + [(2,), (30, 30)]
    inputs, mask = [torch.randn(shape, dtype=dtype, requires_grad=True) for shape in shapes], torch.rand(30, 30) < 0.5

    def layer(q: Any, k: Any, v: Any, sinks: Any, bias: Any) -> Any:
        return attention(q, k, v, mask=mask, sink_logits=sinks, bias=bias).square().sum()

    with FlopCounterMode(display=False) if counted == "forward" else nullcontext():
        loss = checkpoint.checkpoint(layer, *inputs, use_reentrant=False)
    with FlopCounterMode(display=False) if counted == "backward" else nullcontext():
        found = torch.autograd.grad(loss, inputs)
    torch.testing.assert_close(found, torch.autograd.grad(layer(*inputs), inputs))


@pytest.mark.skipif(not hasattr(checkpoint, "create_selective_checkpoint_contexts"), reason="an old PyTorch")
@pytest.mark.parametrize("name", ["attention", "attention_map", "attention_backward"])
def test_calls_without_gradients_are_hidden_from_a_selective_checkpoint(name: str) -> None:
    x, places, asked = torch.randn(2, 64, 8), torch.randn(64, 3), []
    arguments = {"attention": [x] * 3, "attention_map": [x] * 2, "attention_backward": [x] * 5 + [x[..., 0] + 9]}

    def score_mod(score: Any, b: int, h: int, i: Any, j: Any) -> Any:
        return score + (places[i] - places[j]) @ places[0]

    def policy(context: Any, operator: Any, *args: Any, **kwargs: Any) -> bool:
        asked.append(operator)
        return False

    keeping, _ = checkpoint.create_selective_checkpoint_contexts(policy)
    with keeping:
        getattr(cqs, name)(*arguments[name], score_mod=score_mod)
    assert torch.ops.aten.mv.default not in asked
