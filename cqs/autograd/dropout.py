"""Attention with dropout, made of two calls without. Imported on first use, since it needs PyTorch."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch

from cqs.autograd.arguments import Inputs, Options
from cqs.autograd.function import attend, rounding_errors
from cqs.autograd.passes import Dropout
from cqs.backend.arrays import is_tensor, may_have_derivative
from cqs.backend.dlpack import converted
from cqs.types import Array

__all__ = ["by_two_calls", "with_dropout"]


def with_dropout(options: Options, inputs: Inputs, probability: float) -> tuple[Array, Array]:
    """Return what `attend` does, if each weight is dropped with this probability."""

    def attend_to(pairs: Dropout, x: Inputs) -> tuple[Array, Array, Array]:
        of_pairs = replace(options, dropout=pairs)
        out, lse = attend(of_pairs, x)
        return out, lse, rounding_errors(of_pairs, x, lse)

    bias = _widened(inputs.bias) if may_have_derivative(inputs.bias) else inputs.bias  # a constant needs no copy
    return by_two_calls(attend_to, Inputs(*map(_widened, inputs._replace(bias=None)))._replace(bias=bias), probability)


def by_two_calls(
    attend_to: Callable[[Dropout, Inputs], tuple[Array, Array, Array]], x: Inputs, probability: float
) -> tuple[Array, Array]:
    """Return output and log-sum-exp with dropout. Without a seed, one is drawn. PyTorch may trace this function.

    One call attends to the keys that are kept, and one to those that are dropped. The first gives weights that sum to
    1. Dropout does not normalise the weights again. So they are multiplied by the share of all weights that they had,
    which follows from the log-sum-exps of both calls, and from their rounding errors.

    `attend_to` returns output, log-sum-exp and its rounding errors. What is differentiated should have at least 32
    bits, so that the gradients of both calls are added before they are rounded.
    """
    kept = 1 - probability
    if x.seed is None:  # a tensor, of which `torch.vmap` may draw one for each entry
        x = x._replace(seed=torch.randint(2**62, (), device="cpu"))
    ones = x.v.new_ones(()).expand(*x.v.shape[:-1], 1)  # with AMX, results that are all 0 would be computed again
    out, of_kept, rest_of_kept = attend_to(Dropout(probability, True), x._replace(sink_logits=None))
    _, of_dropped, rest_of_dropped = attend_to(Dropout(probability, False), x._replace(v=ones))
    least = torch.finfo(of_dropped.dtype).min  # in place of -inf, since both may be that
    # derivatives by `top` cancel, so they stay right in graphs that lose the `detach`
    top = torch.maximum(of_kept, of_dropped).detach().clamp(min=least)
    of_kept = (of_kept - top) + rest_of_kept
    of_dropped = (of_dropped - top) + rest_of_dropped
    share = torch.sigmoid(of_kept - of_dropped.clamp(min=least))[..., None]
    # a row that sees no kept key gives 0 to `share`, even if the gradient of its output is NaN
    return torch.where(share != 0, out * (share / kept), 0), top + _log(of_kept.exp() + of_dropped.exp())


def _log(x: Array) -> Array:
    """Return the logarithm, with derivatives of 0 where it is -inf. Those of `torch.logaddexp` would be NaN."""
    return torch.where(x != 0, torch.where(x != 0, x, 1).log(), -torch.inf)


def _widened(x: Any) -> Any:
    """Convert a 16-bit tensor to float32."""
    return converted(x, torch.float32) if is_tensor(x) and x.dtype in (torch.float16, torch.bfloat16) else x
