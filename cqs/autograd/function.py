"""Attention and its derivatives as `torch.autograd.Function`s. Imported on first use, since it needs PyTorch.

Only `forward` reads numbers: PyTorch calls it with plain tensors, also inside the transforms of `torch.func`.

Three products serve all first and second derivatives. With the Jacobian J of attention, `Tangents` computes J u and
`Gradients` computes w J. The derivative of w J u with respect to the inputs is computed by `Curvature`.
"""

from collections.abc import Sequence
from itertools import islice
from typing import Any, NamedTuple, Never

import torch

from cqs.autograd.arguments import Inputs, Options
from cqs.autograd.passes import (
    answers_of_some,
    backward,
    forward,
    gradient_tangents,
    output_tangents,
    rest_of,
)
from cqs.autograd.vmap import BatchingFunction, Results
from cqs.backend.arrays import is_tensor
from cqs.backward.gradients import Wanted
from cqs.broadcasting import unexpanded
from cqs.errors import BackendError, OptionError
from cqs.graphs import hidden_from_checkpoints
from cqs.problem import AttentionProblem
from cqs.scores.score_mod import leaves_of
from cqs.tangents import Direction, OutputTangents
from cqs.types import Array

__all__ = ["attend", "rounding_errors"]


class Cotangents(NamedTuple):
    """Gradients of output and log-sum-exp, or None for 0."""

    dout: Array | None
    dlse: Array | None


class Forward(NamedTuple):
    """Results of the forward pass. For 16-bit tensors, the output is not rounded yet."""

    out: Array
    lse: Array


def _grouped(flat: Sequence[Any], *groups: Any) -> list[Any]:
    """Cut the first of some arguments into named tuples of these types. `Array` stands for a single argument."""
    rest = iter(flat)
    return [next(rest) if group is Array else group(*islice(rest, len(group._fields))) for group in groups]


def attend(options: Options, inputs: Inputs) -> tuple[Array, Array]:
    """Return output and log-sum-exp, with gradients."""
    score_mod = options.keywords["score_mod"]
    captured = score_mod.function.tensors if leaves_of(score_mod) else ()
    with hidden_from_checkpoints():
        out, lse, _ = Attention.of(options, *inputs, *captured)
    return out, lse


def rounding_errors(options: Options, inputs: Inputs, lse: Array) -> Array:
    """Return the rounding errors of the log-sum-exps that `attend` returned for these arguments, without gradients."""
    with hidden_from_checkpoints():
        arguments: tuple[Any, ...] = lse, *inputs
        return RoundingErrors.of(options, *(x.detach() if is_tensor(x) else x for x in arguments))[0]


class Attention(BatchingFunction):
    """Attention with its own derivatives."""

    @staticmethod
    def forward(options: Options, *arguments: Any) -> Results:
        """Compute output and log-sum-exp from `Inputs` and the tensors of a `score_mod`.

        The third result is the output before it was rounded to 16 bits, or None. Only results can be saved.
        """
        (x,) = _grouped(arguments, Inputs)
        out, lse = forward(x.q, x.k, x.v, *options.of_pass(x), by_tokens=options.by_tokens)
        options.answers.update(answers_of_some(x.mask, options.keywords["score_mod"], x.q, x.k, x.v))
        if options.of_mask is not None:
            options.of_mask.note_mask(AttentionProblem.of(x.q, x.k, x.v, mask=x.mask))
        if options.uses is not None:
            options.uses.settle()
        return (out, lse, None) if out.dtype == x.q.dtype else (out.to(x.q.dtype), lse, out)

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[Any, ...], output: Results) -> None:
        """Keep what the backward pass needs. PyTorch raises an error if a saved tensor is changed before that."""
        ctx.options, *arguments = inputs
        (out, lse, wide), (x,) = output, _grouped(arguments, Inputs)
        if wide is not None:
            ctx.mark_non_differentiable(wide)
        if ctx.next_functions:  # else no graph is recorded, even if `needs_input_grad` says so of a parameter
            x = x._replace(mask=_savable(x.mask), bias=_savable(x.bias), sink_logits=_savable(x.sink_logits))
        _keep(ctx, x, results=Forward(out if wide is None else wide, lse))

    @staticmethod
    def backward(ctx: Any, dout: Array | None, dlse: Array | None, _: None) -> Results:
        """Return the gradients of all arguments."""
        if _are_zero(dout, dlse):  # as from `Gradients`, whose own derivative includes that through the output
            return (None,) * len(ctx.needs_input_grad)
        (asked,) = _grouped(ctx.needs_input_grad[1:], Inputs)
        dq, dk, dv, of_sinks, of_bias, *of_captured = Gradients.of(ctx.options.asking(asked), dout, dlse, *_kept(ctx))
        return None, *Inputs(dq, dk, dv, of_sinks, of_bias, mask=None, seed=None), *of_captured

    @staticmethod
    def jvp(ctx: Any, _: None, *dots: Array | None) -> Results:
        """Return the tangents of the results."""
        (direction,), (results, x) = _grouped(dots, Direction), _grouped(_kept(ctx), Forward, Inputs)
        known = _tangents(ctx.options, direction, results.lse, x)
        return known.out_dot.to(x.q.dtype), known.lse_dot, None


class Gradients(BatchingFunction):
    """The backward pass of `Attention`."""

    @staticmethod
    def forward(options: Options, *arguments: Any) -> Results:
        """Compute the gradients that `cqs.autograd.passes.backward` returns."""
        d, results, x = _grouped(arguments, Cotangents, Forward, Inputs)
        _check_unchanged(options, x)
        return backward(
            d.dout, d.dlse, (x.q, x.k, x.v, *results), *options.of_pass(x), asks_dk=options.asks_dk,
            asks_dv=options.asks_dv, asks_sinks=options.asks_sinks, asks_bias=options.asks_bias,
        )  # fmt: skip

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[Any, ...], output: Results) -> None:
        """Keep all arguments, in case the gradients are differentiated."""
        ctx.options, *arguments = inputs
        _keep(ctx, arguments)

    @staticmethod
    def backward(ctx: Any, *direction: Array | None) -> Results:
        """Return the gradients of all arguments. Those through `Forward` are part of those of the inputs."""
        if _are_zero(*direction):
            return (None,) * len(ctx.needs_input_grad)
        d, results, x = _grouped(_kept(ctx), Cotangents, Forward, Inputs)
        known = _tangents(ctx.options, direction, results.lse, x)
        of_dout = None if d.dout is None else known.out_dot.to(d.dout.dtype)
        of_dlse = None if d.dlse is None else known.lse_dot
        return None, of_dout, of_dlse, *Forward(None, None), *_of_inputs(ctx, *d, *known, *direction, results.lse, *x)

    @staticmethod
    def jvp(ctx: Any, _: None, *dots: Array | None) -> Results:
        """Return the tangents of the gradients: for those of the inputs, plus for those of `dout` and `dlse`."""
        d, results, x = _grouped(_kept(ctx), Cotangents, Forward, Inputs)
        d_dot, _, direction = _grouped(dots, Cotangents, Forward, Direction)
        parts = [] if _are_zero(*d_dot) else [Gradients.of(ctx.options, *d_dot, *results, *x)]
        if not (parts and _are_zero(*direction)):
            known = _tangents(ctx.options, direction, results.lse, x)
            parts.append(Curvature.of(ctx.options, *d, *known, *direction, results.lse, *x))
        with torch.autograd.forward_ad._set_fwd_grad_enabled(True):  # else the sum loses the tangent of an outer `jvp`
            return tuple(None if terms[0] is None else sum(terms) for terms in zip(*parts, strict=True))


class Tangents(BatchingFunction):
    """The forward mode of `Attention`."""

    @staticmethod
    def forward(options: Options, *arguments: Any) -> Results:
        """Compute `OutputTangents` from a `Direction`, the log-sum-exp, and `Inputs`."""
        direction, lse, x = _grouped(arguments, Direction, Array, Inputs)
        _check_unchanged(options, x)
        return output_tangents((x.q, x.k, x.v, lse), direction, *options.of_pass(x))

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[Any, ...], output: Results) -> None:
        """Keep results and arguments."""
        (ctx.options, *arguments), known = inputs, OutputTangents(*output)
        ctx.mark_non_differentiable(known.out, known.total)
        _keep(ctx, arguments, results=known)

    @staticmethod
    def backward(ctx: Any, dout: Array | None, dlse: Array | None, *_: None) -> Results:
        """Return the gradients of all arguments. That through `lse` is part of those of the inputs."""
        if _are_zero(dout, dlse):
            return (None,) * len(ctx.needs_input_grad)
        known, direction, lse, x = _grouped(_kept(ctx), OutputTangents, Direction, Array, Inputs)
        (asked,) = _grouped(ctx.needs_input_grad[1:], Direction)
        of_direction: Results = (None,) * len(asked)
        if any(asked):
            found = Gradients.of(ctx.options.asking(asked), dout, dlse, known.out, lse, *x)
            of_direction = tuple(y if is_asked else None for y, is_asked in zip(found, asked, strict=True))
        return None, *of_direction, None, *_of_inputs(ctx, dout, dlse, *known, *direction, lse, *x)

    @staticmethod
    def jvp(ctx: Any, *dots: Array | None) -> Never:
        """Raise an error."""
        rule, got = "be differentiated in forward mode only once", "a tangent of a tangent, as in `jacfwd(jacfwd(f))`"
        raise BackendError.of("q", rule, got, "take one of them in reverse mode, as `torch.func.hessian` does")


class Curvature(BatchingFunction):
    """The product of a Hessian with a direction, which raises an error if it is differentiated itself."""

    @staticmethod
    def forward(options: Options, *arguments: Any) -> Results:
        """Compute it from `Cotangents`, and the results and arguments of `Tangents`."""
        d, known, direction, lse, x = _grouped(arguments, Cotangents, OutputTangents, Direction, Array, Inputs)
        _check_unchanged(options, x)
        return gradient_tangents(
            (x.q, x.k, x.v, lse), direction, known, d.dout, d.dlse, *options.of_pass(x),
            asks_sinks=options.asks_sinks, asks_bias=options.asks_bias, wanted=Wanted(options.asks_dk, options.asks_dv),
        )  # fmt: skip

    @staticmethod
    def backward(ctx: Any, *gradients: Array | None) -> Never:
        """Raise an error."""
        rule, got = "be differentiated at most twice", "a derivative of a second derivative"
        remedy = "compute attention by PyTorch; in place of `torch.autograd.functional.hvp`, call `vhp`"
        raise BackendError.of("q", rule, got, remedy)

    jvp = backward


class RoundingErrors(BatchingFunction):
    """The rounding errors of log-sum-exps that `Attention` returned."""

    @staticmethod
    def forward(options: Options, lse: Array, *inputs: Any) -> Results:
        """Compute them; see `cqs.second_pass.lse_rounding`."""
        x = Inputs(*inputs)
        return (rest_of(lse, x.q, x.k, *options.of_pass(x)),)


def _savable(x: Any) -> Any:
    """Copy a tensor that was made in inference mode, which cannot be saved. Return anything else as it is."""
    return unexpanded(x).clone().expand(x.shape) if is_tensor(x) and x.is_inference() else x


def _keep(ctx: Any, arguments: Sequence[Any], results: Sequence[Array] = ()) -> None:
    """Save results and arguments for both modes. PyTorch raises an error if a tensor is changed meanwhile."""
    tensors = [x if is_tensor(x) else None for x in arguments]
    ctx.save_for_backward(*results, *tensors)
    # results refer to `ctx`, and PyTorch never clears these if a checkpoint stops recomputing here
    ctx.save_for_forward(*(x.detach() for x in results), *tensors)
    ctx.others = [None if is_tensor(x) else x for x in (*results, *arguments)]
    ctx.set_materialize_grads(False)  # so that the gradient of an unused result is None


def _kept(ctx: Any) -> list[Any]:
    return [other if x is None else x for x, other in zip(ctx.saved_tensors, ctx.others, strict=True)]


def _are_zero(*derivatives: Array | None) -> bool:
    """Whether all gradients or tangents are None; see also `_refuse_batched`."""
    _refuse_batched(*derivatives)
    return all(x is None for x in derivatives)


def _refuse_batched(*derivatives: Array | None) -> None:
    """Raise an error for several gradients or tangents at once, outside of `torch.func`."""
    if any(x is not None and torch._C._functorch.is_legacy_batchedtensor(x) for x in derivatives):
        rule, got = "be one gradient", "several, as with `vectorize=True` or `is_grads_batched=True`"
        raise BackendError.of("dout", rule, got, "leave that out, or use `torch.func.jacrev` or `torch.vmap`")


def _tangents(options: Options, direction: Sequence[Array | None], lse: Array, x: Inputs) -> OutputTangents:
    """Apply `Tangents`, if there is no `score_mod`."""
    if options.keywords["score_mod"] is not None:
        rule, got = "be differentiated once, in reverse mode", "a tangent, or a derivative of a gradient"
        raise OptionError.of("score_mod", rule, got, "express it by `softcap` and `bias`, or use PyTorch's attention")
    _refuse_batched(*direction)
    return OutputTangents(*Tangents.of(options, *direction, lse, *x))


def _of_inputs(ctx: Any, *arguments: Any) -> Results:
    """Return the gradients of the `Inputs` that a function has as its last arguments, by `Curvature`."""
    asked = Inputs(*ctx.needs_input_grad[-len(Inputs._fields) :])
    if not any(asked):
        return (None,) * len(asked)
    return *Curvature.of(ctx.options.asking(asked), *arguments), None, None


def _check_unchanged(options: Options, x: Inputs) -> None:
    """Raise an error if the caller's functions no longer do what they did in the forward pass."""
    if options.uses is not None and options.uses.have_changed():
        _refuse_changed("score_mod")
    if options.of_mask is not None and options.of_mask.have_changed():
        _refuse_changed("mask")
    for name, answer in answers_of_some(x.mask, options.keywords["score_mod"], x.q, x.k, x.v).items():
        if answer != options.answers[name]:
            _refuse_changed(name)


def _refuse_changed(name: str) -> Never:
    rule, got = (
        "not change before gradients are computed",
        "a function that now has other results, or uses other tensors, or one that was written to",
    )
    remedy = "keep what it uses: a copy of a tensor, or a variable as a default value, `width=width` or `w=self.w`"
    raise OptionError.of(name, rule, got, remedy)
