"""Attention and its gradients as `torch.autograd.Function`s. Imported on first use, since it needs PyTorch.

Only `forward` reads numbers: PyTorch calls it with plain tensors, also inside the transforms of `torch.func`.
"""

from dataclasses import dataclass, field
from typing import Any, Never

import torch

from cqs.autograd.passes import Changing, answers_of_some, backward, forward, refuse_derivative
from cqs.backend.arrays import is_tensor
from cqs.errors import BackendError, OptionError
from cqs.types import Array

__all__ = ["Attention", "Options"]

Results = tuple[Array | None, ...]


@dataclass(frozen=True, slots=True, eq=False)
class Options:
    """What both passes of a call get beside tensors. PyTorch passes it on as it is.

    Parameters
    ----------
    keywords : dict
        Options of `cqs.attention`, except for those of `Changing`.
    is_relative : bool
        Whether the bias is the table of a `Relative`.
    answers : dict
        What the caller's functions answered in the forward pass, which fills it; see `answers_of_some`.
    """

    keywords: dict[str, Any]
    is_relative: bool
    answers: dict[str, str] = field(default_factory=dict)


class Attention(torch.autograd.Function):
    """Attention with its own backward pass."""

    @staticmethod
    def forward(options: Options, q: Array, k: Array, v: Array, mask: Any, sinks: Any, bias: Any, *_: Array) -> Results:
        """Compute output and log-sum-exp, in the dtype of sums. Further tensors are those that a `score_mod` uses."""
        results = forward(q, k, v, Changing(mask, sinks, bias, options.is_relative), options.keywords)
        options.answers.update(answers_of_some(mask, options.keywords["score_mod"], q, k, v))
        return results

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[Any, ...], output: Results) -> None:
        """Keep what the backward pass needs. PyTorch raises an error if a saved tensor is changed before that."""
        ctx.options, arguments, captured = inputs[0], (*output, *inputs[1:7]), inputs[7:]
        ctx.save_for_backward(*(x if is_tensor(x) else None for x in arguments))
        ctx.others = [None if is_tensor(x) else x for x in arguments]
        ctx.versions = [(x, x._version) for x in captured]  # which count changes in place
        ctx.set_materialize_grads(False)  # so that the gradient of an unused log-sum-exp is None

    @staticmethod
    def backward(ctx: Any, dout: Array | None, dlse: Array | None) -> Results:
        """Return the gradients of all arguments."""
        if any(x._version != version for x, version in ctx.versions):
            _refuse_changed("score_mod")
        if any(x is not None and torch._C._functorch.is_legacy_batchedtensor(x) for x in (dout, dlse)):
            rule, got = "be one gradient", "several, as with `vectorize=True` or `is_grads_batched=True`"
            raise BackendError.of("dout", rule, got, "leave that out, or use `torch.func.jacrev` or `torch.vmap`")
        saved = (other if x is None else x for x, other in zip(ctx.saved_tensors, ctx.others, strict=True))
        gradients: Any = Gradients
        dq, dk, dv, *of_others = gradients.apply(ctx.options, *ctx.needs_input_grad[5:7], dout, dlse, *saved)
        return None, dq, dk, dv, None, *of_others

    @staticmethod
    def jvp(ctx: Any, *tangents: Array | None) -> Never:
        """Raise an error: there is no forward mode."""
        rule, got = "be differentiated in reverse mode", "a tangent, as in `jvp`, `jacfwd` or `hessian`"
        raise BackendError.of("q", rule, got, "use `torch.func.jacrev`, or compute attention by PyTorch")

    @staticmethod
    def vmap(info: Any, axes: tuple[Any, ...], *arguments: Any) -> tuple[Results, int]:
        """Compute attention for each entry of a mapped axis."""
        return _mapped(Attention, info.batch_size, axes, arguments), 0


class Gradients(torch.autograd.Function):
    """The backward pass of `Attention`, which raises an error if it is differentiated itself."""

    @staticmethod
    def forward(
        options: Options, asks_sinks: bool, asks_bias: bool, dout: Array | None, dlse: Array | None, out: Array,
        lse: Array, q: Array, k: Array, v: Array, mask: Any, sinks: Any, bias: Any,
    ) -> Results:  # fmt: skip
        """Compute the gradients that `cqs.autograd.passes.backward` returns."""
        for name, answer in answers_of_some(mask, options.keywords["score_mod"], q, k, v).items():
            if answer != options.answers[name]:
                _refuse_changed(name)
        changing, saved = Changing(mask, sinks, bias, options.is_relative), (q, k, v, out, lse)
        return backward(dout, dlse, saved, changing, options.keywords, asks_sinks=asks_sinks, asks_bias=asks_bias)

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[Any, ...], output: Results) -> None:
        """Keep nothing."""

    backward = jvp = staticmethod(refuse_derivative)

    @staticmethod
    def vmap(info: Any, axes: tuple[Any, ...], *arguments: Any) -> tuple[Results, int]:
        """Compute gradients for each entry of a mapped axis."""
        return _mapped(Gradients, info.batch_size, axes, arguments), 0


def _mapped(function: Any, n_entries: int, axes: tuple[Any, ...], arguments: tuple[Any, ...]) -> Results:
    """Apply a function to each entry along the mapped axes of its tensors, and stack the results.

    One more batch axis would save calls, but change which entry a mask such as `KeyLengths` or `Predicate` refers to.
    """
    pairs = list(zip(arguments, axes, strict=True))
    if n_entries == 0:  # one entry of zeros shows the shapes
        zeros = (x.sum(axis, dtype=x.dtype) if isinstance(axis, int) else x for x, axis in pairs)
        return tuple(None if x is None else x[None][:0] for x in function.apply(*zeros))
    entries = (x.unbind(axis) if isinstance(axis, int) else [x] * n_entries for x, axis in pairs)
    results = zip(*map(function.apply, *entries), strict=True)
    return tuple(None if of_all[0] is None else torch.stack(of_all) for of_all in results)


def _refuse_changed(name: str) -> Never:
    rule, got = "not change before gradients are computed", "a function that now has other results"
    remedy = "keep what it uses: a copy of a tensor, or a variable as a default value, `width=width`"
    raise OptionError.of(name, rule, got, remedy)
