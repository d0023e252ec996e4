"""Batches in `cqs.autograd.scaled_dot_product_attention`: those that share trained keys, and empty ones."""

from typing import Any
from unittest.mock import patch

import pytest
from test_sdpa import numbers, ours, theirs, torch, with_gradients

import cqs.autograd.sdpa


@pytest.mark.parametrize("is_transposed", [False, True])
@pytest.mark.parametrize("lead", [(), (1, 1), (2,)])
def test_a_batch_that_shares_keys_shares_their_gradients(lead: tuple[int, ...], is_transposed: bool) -> None:
    q, k = numbers(64, 3, 2, 16).transpose(1, 2) if is_transposed else numbers(64, 2, 3, 16), numbers(*lead, 2000, 16)
    bias = numbers(64, 1, 1, 2000).detach()
    got = ours(q, k, k, bias, memory="16 MiB")  # dk and dv for each entry would take 31 MiB or more
    due = theirs(q, k, k, bias)
    torch.testing.assert_close(with_gradients(got, [q, k]), with_gradients(due, [q, k]))
    assert got.stride() == q.stride()


@pytest.mark.parametrize(
    ("T", "S", "is_trained", "options"),
    [
        (3, 2000, False, {}),
        (3, 20, True, {}),
        (1500, 2000, True, {}),
        (3, 2000, True, {"dropout_p": 0.1}),
        (300, 2000, True, {"memory": "16 MiB"}),
    ],
)
def test_axes_stay_where_little_would_be_saved(T: int, S: int, is_trained: bool, options: dict[str, Any]) -> None:
    q, k = numbers(64, 2, T, 16), numbers(1, 2, S, 16).requires_grad_(is_trained)
    with patch.object(cqs.autograd.sdpa, "attention") as attention:
        ours(q, k, k, **options)
    assert attention.call_args.args[0].shape == q.shape


@pytest.mark.parametrize("kind", ["boolean", "causal", "grouped"])
def test_shared_keys_with_masks_and_grouped_heads(kind: str) -> None:
    from torch.nn.attention.bias import causal_lower_right

    q, k = numbers(32, 4, 3, 16), numbers(1, 2 if kind == "grouped" else 4, 3000, 16)
    mask = causal_lower_right(3, 3000) if kind == "causal" else numbers(32, 1, 3, 3000) > 0
    got, due = (f(q, k, k, mask, enable_gqa=kind == "grouped") for f in (ours, theirs))
    torch.testing.assert_close(with_gradients(got, [q, k]), with_gradients(due, [q, k]))


def test_an_export_with_shared_keys_serves_any_batch() -> None:
    class Layer(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.k = torch.nn.Parameter(numbers(1, 2, 2000, 16))

        def forward(self, q: Any) -> Any:
            return ours(q, self.k, self.k)

    layer, q = Layer(), numbers(2, 2, 3, 16)
    program = torch.export.export(layer, (numbers(64, 2, 3, 16),), dynamic_shapes=[{0: torch.export.Dim("B")}])
    torch.testing.assert_close(program.module()(q), theirs(q, layer.k, layer.k))


@pytest.mark.parametrize("dropout_p", [0.0, 0.1])
@pytest.mark.parametrize("mask", [None, numbers(0, 5, 7) > 0, numbers(5, 7)], ids=["none", "boolean", "trained"])
@pytest.mark.parametrize("lead", [(0,), ()])
def test_a_batch_of_three_axes_may_be_empty(lead: tuple[int, ...], mask: Any, dropout_p: float) -> None:
    inputs = [numbers(0, 5, 4), numbers(*lead, 7, 4), numbers(*lead, 7, 3), mask]
    out, *gradients = with_gradients(ours(*inputs, dropout_p), inputs)
    assert out.shape == (0, 5, 3)
    torch.testing.assert_close(gradients, [torch.zeros_like(x) for x in inputs[: len(gradients)]])
