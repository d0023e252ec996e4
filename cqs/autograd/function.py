"""Attention and its gradients as `torch.autograd.Function`s. Imported on first use, since it needs PyTorch.

Only `forward` reads numbers: PyTorch calls it with plain tensors, also inside the transforms of `torch.func`.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Never, cast

import torch

from cqs.autograd.captured import Uses
from cqs.autograd.passes import Changing, answers_of_some, backward, forward, refuse_derivative, rest_of
from cqs.backend.arrays import is_tensor
from cqs.backend.graphs import hidden_from_checkpoints
from cqs.broadcasting import unexpanded
from cqs.errors import BackendError, OptionError
from cqs.masks import Mask
from cqs.problem import AttentionProblem
from cqs.scores.score_mod import leaves_of
from cqs.second_pass.lse_rounding import is_coarse
from cqs.types import Array

__all__ = ["Inputs", "Options", "attend", "rounding_errors"]

Results = tuple[Array | None, ...]


@dataclass(frozen=True, slots=True, eq=False)
class Options:
    """What all passes of a call get beside tensors. PyTorch passes it on as it is.

    Parameters
    ----------
    keywords : dict
        Options of `cqs.attention`, except for those of `Changing`.
    is_relative : bool
        Whether the bias is the table of a `Relative`.
    uses : Uses or None
        The tensors that a `score_mod` uses.
    dropout : function or None
        Function of a seed that returns a further mask: the pairs that dropout keeps, or the others.
    answers : dict
        What the caller's functions answered in the forward pass, which fills it; see `answers_of_some`.
    """

    keywords: dict[str, Any]
    is_relative: bool
    uses: Uses | None
    dropout: Callable[[int], Mask] | None = None
    answers: dict[str, str] = field(default_factory=dict)

    def of_pass(self, x: "Inputs") -> tuple[Changing, dict[str, Any]]:
        """Return the arguments of a pass beside q, k and v."""
        if self.dropout is None:
            return Changing(x.mask, x.sink_logits, x.bias, self.is_relative), self.keywords
        own = AttentionProblem.of(x.q, x.k, x.v, mask=x.mask, is_causal=self.keywords["is_causal"]).mask
        random = self.dropout(int(x.seed))
        mask = random if own.hides_nothing else own & random
        return Changing(mask, x.sink_logits, x.bias, self.is_relative), self.keywords | {"is_causal": False}


class Inputs(NamedTuple):
    """What may be a tensor, which `torch.vmap` may map over. Functions get these one by one, as PyTorch requires."""

    q: Array
    k: Array
    v: Array
    sink_logits: Array | None
    bias: Any
    mask: Any
    seed: Any


_N_INPUTS = len(Inputs._fields)


def attend(options: Options, inputs: Inputs) -> tuple[Array, Array]:
    """Return output and log-sum-exp, with gradients."""
    score_mod = options.keywords["score_mod"]
    captured = score_mod.function.tensors if leaves_of(score_mod) else ()
    with hidden_from_checkpoints():
        out, lse, _ = cast(Any, Attention).apply(options, *inputs, *captured)
    return out, lse


def rounding_errors(options: Options, inputs: Inputs, lse: Array) -> Array:
    """Return the rounding errors of the log-sum-exps that `attend` returned for these arguments, without gradients."""
    with torch.no_grad(), hidden_from_checkpoints():
        return cast(Any, RoundingErrors).apply(options, lse, *inputs)[0]


class _Function(torch.autograd.Function):
    """A function that saves nothing, and is applied to one entry after the other under `torch.vmap`."""

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[Any, ...], output: Results) -> None:
        """Save nothing."""

    @classmethod
    def vmap(cls, info: Any, axes: tuple[Any, ...], *arguments: Any) -> tuple[Results, int]:
        """Apply the function to each entry along the mapped axes of its tensors, and stack the results.

        One more batch axis would save calls, but change which entry a mask such as `KeyLengths` refers to.
        """
        apply, pairs = cast(Any, cls).apply, list(zip(arguments, axes, strict=True))
        if info.batch_size == 0:  # one entry of zeros shows the shapes
            zeros = (x.sum(axis, dtype=x.dtype) if isinstance(axis, int) else x for x, axis in pairs)
            return tuple(None if x is None else x[None][:0] for x in apply(*zeros)), 0
        entries = (x.unbind(axis) if isinstance(axis, int) else [x] * info.batch_size for x, axis in pairs)
        results = zip(*map(apply, *entries), strict=True)
        return tuple(None if of_all[0] is None else torch.stack(of_all) for of_all in results), 0


class Attention(_Function):
    """Attention with its own backward pass."""

    @staticmethod
    def forward(options: Options, *arguments: Any) -> Results:
        """Compute output and log-sum-exp from `Inputs` and the tensors of a `score_mod`.

        The third result is the output before it was rounded to 16 bits, or None. Only results can be saved.
        """
        x = Inputs(*arguments[:_N_INPUTS])
        out, lse = forward(x.q, x.k, x.v, *options.of_pass(x))
        options.answers.update(answers_of_some(x.mask, options.keywords["score_mod"], x.q, x.k, x.v))
        if options.uses is not None:
            options.uses.settle()
        return (out, lse, None) if out.dtype == x.q.dtype else (out.to(x.q.dtype), lse, out)

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[Any, ...], output: Results) -> None:
        """Keep what the backward pass needs. PyTorch raises an error if a saved tensor is changed before that."""
        ctx.options, *arguments = inputs
        (out, lse, wide), x = output, Inputs(*arguments[:_N_INPUTS])
        if wide is not None:
            ctx.mark_non_differentiable(wide)
        if is_tensor(x.mask) and x.mask.is_inference() and any(ctx.needs_input_grad):  # which cannot be saved
            x = x._replace(mask=unexpanded(x.mask).clone().expand(x.mask.shape))
        kept = (out if wide is None else wide, lse, *x)
        ctx.save_for_backward(*(x if is_tensor(x) else None for x in kept))
        ctx.others = [None if is_tensor(x) else x for x in kept]
        ctx.set_materialize_grads(False)  # so that the gradient of an unused log-sum-exp is None

    @staticmethod
    def backward(ctx: Any, dout: Array | None, dlse: Array | None, _: None) -> Results:
        """Return the gradients of all arguments."""
        if any(x is not None and torch._C._functorch.is_legacy_batchedtensor(x) for x in (dout, dlse)):
            rule, got = "be one gradient", "several, as with `vectorize=True` or `is_grads_batched=True`"
            raise BackendError.of("dout", rule, got, "leave that out, or use `torch.func.jacrev` or `torch.vmap`")
        kept = (other if x is None else x for x, other in zip(ctx.saved_tensors, ctx.others, strict=True))
        asked = Inputs(*ctx.needs_input_grad[1 : 1 + _N_INPUTS])
        gradients = cast(Any, Gradients).apply(ctx.options, asked.sink_logits, asked.bias, dout, dlse, *kept)
        dq, dk, dv, of_sinks, of_bias, *of_captured = gradients
        return None, *Inputs(dq, dk, dv, of_sinks, of_bias, mask=None, seed=None), *of_captured

    @staticmethod
    def jvp(ctx: Any, *tangents: Array | None) -> Never:
        """Raise an error: there is no forward mode."""
        rule, got = "be differentiated in reverse mode", "a tangent, as in `jvp`, `jacfwd` or `hessian`"
        raise BackendError.of("q", rule, got, "use `torch.func.jacrev`, or compute attention by PyTorch")


class Gradients(_Function):
    """The backward pass of `Attention`, which raises an error if it is differentiated itself."""

    @staticmethod
    def forward(
        options: Options, asks_sinks: bool, asks_bias: bool, dout: Array | None, dlse: Array | None, out: Array,
        lse: Array, *inputs: Any,
    ) -> Results:  # fmt: skip
        """Compute the gradients that `cqs.autograd.passes.backward` returns."""
        x = Inputs(*inputs)
        if options.uses is not None and options.uses.have_changed():
            _refuse_changed("score_mod")
        for name, answer in answers_of_some(x.mask, options.keywords["score_mod"], x.q, x.k, x.v).items():
            if answer != options.answers[name]:
                _refuse_changed(name)
        saved = x.q, x.k, x.v, out, lse
        return backward(dout, dlse, saved, *options.of_pass(x), asks_sinks=asks_sinks, asks_bias=asks_bias)

    backward = jvp = staticmethod(refuse_derivative)


class RoundingErrors(_Function):
    """The rounding errors of log-sum-exps that `Attention` returned."""

    @staticmethod
    def forward(options: Options, lse: Array, *inputs: Any) -> Results:
        """Compute them; see `cqs.second_pass.lse_rounding`."""
        x, lse = Inputs(*inputs), lse.detach()
        return (rest_of(lse, x.q, x.k, *options.of_pass(x)) if is_coarse(lse) else torch.zeros_like(lse),)


def _refuse_changed(name: str) -> Never:
    rule, got = (
        "not change before gradients are computed",
        "a function that now has other results, or uses other tensors",
    )
    remedy = "keep what it uses: a copy of a tensor, or a variable as a default value, `width=width` or `w=self.w`"
    raise OptionError.of(name, rule, got, remedy)
