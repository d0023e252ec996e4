"""Attention as operators of PyTorch, which `torch.compile` and `torch.export` put into their graphs as they are.

The arguments of an operator are tensors, numbers and text. So other options are written as JSON without its numbers
and tensors, which may change from call to call. Imported on first use, since it needs PyTorch.
"""

import json
from collections.abc import Callable
from functools import partial
from typing import Any, Never

import numpy as np
import torch
from torch.fx.experimental.symbolic_shapes import guard_scalar

from cqs.autograd.arguments import Inputs
from cqs.autograd.dropout import by_two_calls
from cqs.autograd.mask_operands import as_operands, from_operands, n_tensors
from cqs.autograd.passes import Changing, Dropout, backward, forward, rest_of
from cqs.autograd.vmap import MappableFunction, entry_by_entry
from cqs.backend.arrays import may_have_derivative
from cqs.backend.dlpack import in_autocast
from cqs.checks import is_distributed
from cqs.errors import BackendError
from cqs.graphs import is_traced_by_jit, is_traced_by_torch, is_transformed_by_torch
from cqs.masks import Mask
from cqs.masks.conversion import as_mask, is_causal_bias
from cqs.masks.reading import read_tensor
from cqs.scores import ALiBi, Relative
from cqs.types import Array

__all__ = ["attend"]

_MOST_TENSORS = 8  # in a `Mask`; each is an argument, since `torch.vmap` cannot map an operator that takes a list
_ARGUMENTS = "Tensor? mask, Tensor? sink_logits, Tensor? bias, Tensor? seed, SymInt[] whole, float[] real, str options"
_ARGUMENTS += "".join(f", Tensor? in_mask_{n}" for n in range(_MOST_TENSORS))
# A CUDA graph cannot hold what the host does during a call: it reads masks, and uploads parts of them
_TAGS = (torch.Tag.cudagraph_unsafe,)


@torch.library.custom_op(
    "cqs::attention",
    mutates_args=(),
    schema=f"(Tensor q, Tensor k, Tensor v, {_ARGUMENTS}) -> (Tensor, Tensor)",
    tags=_TAGS,
)
def attention(q: Array, k: Array, v: Array, *arguments: Any) -> tuple[Array, Array]:
    """Compute output and log-sum-exp, in the dtype of sums."""
    _refuse_forward_mode()
    return forward(q, k, v, *_read(q, k, *arguments))


@torch.library.custom_op(
    "cqs::attention_backward",
    mutates_args=(),
    schema=f"(Tensor dout, Tensor dlse, Tensor q, Tensor k, Tensor v, Tensor out, Tensor lse, {_ARGUMENTS}, "
    "bool asks_dk, bool asks_dv, bool asks_sinks, bool asks_bias) -> Tensor[]",
    tags=_TAGS,
)
def attention_backward(dout: Array, dlse: Array, *arguments: Any) -> list[Array]:
    """Compute the gradients of q, and those of k and v, sink logits and bias that are asked for."""
    _refuse_forward_mode()
    *inputs, dk, dv, sinks, bias = arguments
    saved, changing, options = inputs[:5], *_read(*inputs[:2], *inputs[5:])
    asks = {"asks_dk": dk, "asks_dv": dv, "asks_sinks": sinks, "asks_bias": bias}
    gradients = backward(dout, dlse, tuple(saved), changing, options, **asks)
    return [x.contiguous() for x in gradients if x is not None]  # as its fake says


@torch.library.custom_op(
    "cqs::rounding_errors",
    mutates_args=(),
    schema=f"(Tensor lse, Tensor q, Tensor k, {_ARGUMENTS}) -> Tensor",
    tags=_TAGS,
)
def rounding_errors(lse: Array, q: Array, k: Array, *arguments: Any) -> Array:
    """Compute the rounding errors of a log-sum-exp, which have no gradient."""
    return rest_of(lse, q, k, *_read(q, k, *arguments)).contiguous()


def _refuse_forward_mode() -> None:
    """Raise an error where PyTorch would give an operator the tangent 0. It cannot tell if its arguments have any."""
    if getattr(torch.autograd.forward_ad, "_current_level", -1) >= 0:
        rule, got = "be differentiated in reverse mode", "a call that is traced inside `jvp` or `dual_level`"
        remedy = "use `torch.autograd.grad`, or call the model without compiling it, and without `linearize`"
        raise BackendError.of("q", rule, got, remedy)


@attention.register_fake
def _(q: Array, k: Array, v: Array, *arguments: Any) -> tuple[Array, Array]:
    _refuse_forward_mode()  # which the graph that is being made would not show
    dtype = torch.float64 if q.dtype == torch.float64 else torch.float32
    return q.new_empty((*q.shape[:-1], v.shape[-1]), dtype=dtype), q.new_empty(q.shape[:-1], dtype=dtype)


@attention_backward.register_fake
def _(dout: Array, dlse: Array, q: Array, k: Array, v: Array, *arguments: Any) -> list[Array]:
    _, _, _, sinks, bias, *_, asks_dk, asks_dv, asks_sinks, asks_bias = arguments
    differentiated = [q, *[k] * asks_dk, *[v] * asks_dv, *[sinks] * asks_sinks, *[bias] * asks_bias]
    return [x.new_empty(x.shape) for x in differentiated]


@rounding_errors.register_fake
def _(lse: Array, *arguments: Any) -> Array:
    return lse.new_empty(lse.shape)


def _save(ctx: Any, inputs: tuple[Any, ...], output: tuple[Array | None, ...]) -> None:
    q, k, v, mask, sinks, bias, seed, whole, real, text, *in_mask = inputs
    ctx.options = whole, real, text
    # in the order of `Attention`, since a checkpoint may compute again by one what it first computed by the other
    ctx.save_for_backward(*output, q, k, v, sinks, bias, mask, seed, *in_mask)


def _gradients(operator: Callable[..., Any], ctx: Any, dout: Array, dlse: Array) -> tuple[Array | None, ...]:
    _, asks_dk, asks_dv, _, asks_sinks, asks_bias = ctx.needs_input_grad[:6]
    out, lse, q, k, v, sinks, bias, mask, seed, *in_mask = ctx.saved_tensors
    saved = q, k, v, out, lse, mask, sinks, bias, seed
    gradients = iter(operator(dout, dlse, *saved, *ctx.options, *in_mask, asks_dk, asks_dv, asks_sinks, asks_bias))
    are_asked = True, asks_dk, asks_dv, False, asks_sinks, asks_bias
    return *(next(gradients) if is_asked else None for is_asked in are_asked), *[None] * (4 + len(in_mask))


def _refuse_derivative(ctx: Any, *gradients: Array | None) -> Never:
    rule = "be differentiated once in a compiled or exported model, and under a mode such as `FlopCounterMode`"
    remedy = "call the model itself, outside of such a mode; for `torch.func.grad`, `detach` the parameters"
    raise BackendError.of("q", rule, "a derivative of a gradient", remedy)


def _make_constant(ctx: Any, inputs: tuple[Any, ...], output: Array) -> None:
    """Let a result have no gradient even in graphs from which `make_fx` or `run_decompositions` removed `detach`."""
    ctx.mark_non_differentiable(output)


attention.register_autograd(partial(_gradients, attention_backward), setup_context=_save)
attention_backward.register_autograd(_refuse_derivative)
rounding_errors.register_autograd(_refuse_derivative, setup_context=_make_constant)
attention.register_vmap(partial(entry_by_entry, attention))  # PyTorch would do the same, but warn that it is slow


@rounding_errors.register_vmap
def _(info: Any, axes: tuple[Any, ...], *arguments: Any) -> tuple[Array, int]:
    (errors,), axis = entry_by_entry(lambda *entry: (rounding_errors(*entry),), info, axes, *arguments)
    return errors, axis


class _Backward(MappableFunction):
    """The operator `attention_backward`, for `torch.func`."""

    backward = staticmethod(_refuse_derivative)

    @staticmethod
    def forward(*arguments: Any) -> tuple[Array, ...]:
        """Call the operator."""
        return tuple(attention_backward(*arguments))


class _Attention(MappableFunction):
    """The operator `attention`, for `torch.func`, which cannot use the derivatives that an operator has itself."""

    setup_context = staticmethod(_save)
    backward = staticmethod(partial(_gradients, _Backward.of))

    @staticmethod
    def forward(*arguments: Any) -> tuple[Array, ...]:
        """Call the operator."""
        return tuple(attention(*arguments))


def attend(
    q: Array,
    k: Array,
    v: Array,
    *,
    workers: int | None = None,
    memory: int | str | None = None,
    mask: Any = None,
    is_causal: bool = False,
    scale: float | None = None,
    softcap: float | None = None,
    bias: Any = None,
    score_mod: Any = None,
    sink_logits: Array | None = None,
    strategy: str = "auto",
    dropout_p: float = 0.0,
    seed: int | None = None,
    return_lse: bool = False,
    backend: Any = None,
    engine: Any = None,
    **unknown: Any,
) -> Array | tuple[Array, Array] | None:
    """Compute `cqs.autograd.attention` by an operator. None if that does not support the arguments.

    In that case `cqs.autograd.attention` itself computes it, or says what is wrong with them. This function is traced,
    so invalid numbers raise their errors when the graph runs. `seed` is only for dropout.
    """
    scale, softcap, dropout_p = _as_float(scale), _as_float(softcap), _as_float(dropout_p)
    is_causal = _as_bool(is_causal)
    are_tensors = all(isinstance(x, torch.Tensor) for x in (q, k, v))
    if are_tensors and is_causal_bias(mask):
        mask = as_mask("mask", mask).bind((), 1, q.shape[-2], k.shape[-2])
    options: dict[str, Any] = {
        "workers": workers, "memory": memory, "is_causal": is_causal, "scale": scale, "softcap": softcap,
        "strategy": strategy,
    }  # fmt: skip
    is_known = n_tensors(options) == 0 and not unknown and isinstance(return_lse, bool) and _is_valid(dropout_p, seed)
    makes_graph = torch.compiler.is_compiling() or is_traced_by_torch()  # other modes only watch operations
    if isinstance(mask, Mask) and n_tensors(rule := as_operands(mask)) <= (_MOST_TENSORS if makes_graph else 0):
        options["rule"], mask = rule, None
    if isinstance(bias, ALiBi):
        options["slopes"], options["offset"], bias = bias.slopes, bias.offset, None
    elif isinstance(bias, Relative):
        options["is_relative"], bias = True, bias.table
    are_tensors &= all(
        isinstance(x, (torch.Tensor, type(None))) and not is_causal_bias(x) for x in (mask, bias, sink_logits)
    )
    are_tensors &= not any(map(is_distributed, (q, k, v, mask, bias, sink_logits)))
    if not (is_known and engine is None and score_mod is None and are_tensors):
        return None
    if backend is not None and not _is_ignored(backend, dropout_p, q, k, v, bias, sink_logits):
        return None
    if (operator := _operator_for(q, k, v, bias, sink_logits, makes_graph=makes_graph)) is None:
        return None
    q, k, v = in_autocast(q, k, v)
    if dropout_p and not (makes_graph and q.dtype == k.dtype == v.dtype):
        return None
    x = Inputs(q, k, v, sink_logits, bias, mask, seed if dropout_p else None)
    out, lse = _with_dropout(operator, options, x, dropout_p) if dropout_p else operator(q, k, v, *_written(options, x))
    return (out.to(q.dtype), lse) if return_lse else out.to(q.dtype)


def _operator_for(*tensors: Array | None, makes_graph: bool) -> Callable[..., Any] | None:
    """Return the operator in a form that a transform of `torch.func` can differentiate, if one does so.

    None if the compiler can end its graph instead, since a plain call has all derivatives. Inside PyTorch's own layers
    it cannot.
    """
    if not (is_transformed_by_torch() and any(map(_is_differentiated, tensors))):
        return attention
    return _Attention.of if makes_graph and not torch.compiler.is_dynamo_compiling() else None


def _is_ignored(backend: Any, dropout_p: float, q: Array, *others: Array | None) -> bool:
    """Whether a backend is valid, but would not compute this call."""
    is_trained = torch.is_grad_enabled() and any(x is not None and x.requires_grad for x in (q, *others))
    return backend == "cupy" and bool(is_trained or dropout_p or not q.is_cuda)


def _is_valid(dropout_p: Any, seed: Any) -> bool:
    is_number = isinstance(dropout_p, (int, float)) and not isinstance(dropout_p, bool)
    return is_number and 0 <= dropout_p < 1 and (seed is None or (type(seed) is int and seed >= 0))


def _with_dropout(
    operator: Callable[..., Any], options: dict[str, Any], inputs: Inputs, probability: float
) -> tuple[Array, Array]:
    """Return output and log-sum-exp with dropout, computed by operators in at least 32 bits."""

    def attend_to(pairs: Dropout, x: Inputs) -> tuple[Array, Array, Array]:
        arguments = _written(options | {"dropout": (pairs.probability, pairs.shows_kept)}, x)
        out, lse = operator(x.q, x.k, x.v, *arguments)
        constants = [y.detach() if isinstance(y, torch.Tensor) else y for y in (lse, x.q, x.k, *arguments)]
        return out, lse, rounding_errors(*constants)

    def widened(x: Any) -> Any:
        return x.float() if x is not None and x.dtype in (torch.float16, torch.bfloat16) else x

    q, k, v, sinks, bias, mask, seed = inputs
    bias = widened(bias) if bias is not None and bias.requires_grad else bias
    q, k, v, sinks = map(widened, (q, k, v, sinks))
    return by_two_calls(attend_to, Inputs(q, k, v, sinks, bias, mask, seed), probability)


def _written(options: dict[str, Any], x: Inputs) -> tuple[Any, ...]:
    """Return the `_ARGUMENTS` of an operator. A seed that the caller gave may be too large for a tensor."""
    whole = [0]  # AOTInductor would pass None for an empty list
    real: list[float] = []
    in_mask: list[Array] = []
    options, seed = (options | {"seed": x.seed}, None) if isinstance(x.seed, int) else (options, x.seed)
    text = _as_text(_without_numbers(options, whole, real, in_mask))
    return x.mask, x.sink_logits, x.bias, seed, whole, real, text, *in_mask, *[None] * (_MOST_TENSORS - len(in_mask))


def _as_bool(x: Any) -> Any:
    """Return a symbolic truth value as a constant. The compiler takes it for a bool, so `bool` would keep it."""
    return (True if x else False) if isinstance(x, (bool, torch.SymBool)) else x  # noqa: SIM210


def _as_float(x: Any) -> Any:
    """Convert a number of NumPy, as PyTorch's attention does. In a trace, `width ** -0.5` is a symbol or a tensor."""
    if isinstance(x, torch.SymFloat):
        return guard_scalar(x)
    if is_traced_by_jit() and isinstance(x, torch.Tensor) and not may_have_derivative(x):
        return float(x)
    return float(x) if isinstance(x, (np.floating, np.ndarray)) and x.ndim == 0 else x


def _is_differentiated(x: Array | None) -> bool:
    while x is not None and torch._C._functorch.is_batchedtensor(x):  # `vmap` may be inside of `grad`
        x = torch._C._functorch.get_unwrapped(x)
    return x is not None and bool(torch._C._functorch.is_gradtrackingtensor(x))


_LARGE = 1 << 63  # operators take numbers of 64 bits; larger ones, such as seeds, are split into digits
_BASE = 1 << 62
_OTHER_QUOTES = str.maketrans("'\"", "\"'")  # Inductor writes the text into C++ without escaping it


@torch.compiler.assume_constant_result  # type: ignore[untyped-decorator]
def _as_text(options: dict[str, Any]) -> str:
    return json.dumps(options).translate(_OTHER_QUOTES)


def _without_numbers(value: Any, whole: list[int], real: list[float], tensors: list[Array]) -> Any:
    """Move the numbers and tensors of nested dictionaries and tuples to lists, and put their places there."""
    if isinstance(value, dict):
        return {name: _without_numbers(part, whole, real, tensors) for name, part in value.items()}
    if isinstance(value, tuple):
        return [_without_numbers(part, whole, real, tensors) for part in value]
    if isinstance(value, torch.Tensor):
        tensors.append(value)
        return {"tensor": len(tensors) - 1}
    if isinstance(value, (bool, str, type(None))):
        return value
    if isinstance(value, int) and not -_LARGE <= value < _LARGE:
        return {"digits": _without_numbers((value // _BASE, value % _BASE), whole, real, tensors)}
    if isinstance(value, float):
        real.append(guard_scalar(value))  # the compiler makes a constant of it, which its cache would use for others
        return {"real": len(real) - 1}
    whole.append(value)
    return {"whole": len(whole) - 1}


def _read(
    q: Array, k: Array, mask: Array | None, sink_logits: Array | None, bias: Any, seed: Array | None, whole: list[int],
    real: list[float], text: str, *in_mask: Array | None,
) -> tuple[Changing, dict[str, Any]]:  # fmt: skip
    """Return the arguments of a pass beside q, k and v, from what is `_written`."""

    def restored(entry: dict[str, Any]) -> Any:
        if "kind" in entry:
            return from_operands(entry)
        if "tensor" in entry:
            return read_tensor(in_mask[entry["tensor"]])
        if "digits" in entry:
            high, low = entry["digits"]
            return high * _BASE + low
        numbers: Any = {"whole": whole, "real": real}.get(next(iter(entry), ""))
        return entry if numbers is None else numbers[entry.popitem()[1]]

    options: dict[str, Any] = {"engine": None, "score_mod": None}
    is_json = text.startswith('{"')  # a saved model may have either quotes
    options |= json.loads(text if is_json else text.translate(_OTHER_QUOTES), object_hook=restored)
    mask, is_relative = options.pop("rule", mask), options.pop("is_relative", False)
    slopes, offset = options.pop("slopes", None), options.pop("offset", 0)
    changing = Changing(mask, sink_logits, bias if slopes is None else ALiBi(slopes, offset), is_relative)
    if "dropout" not in options:
        return changing, options
    return Dropout(*options.pop("dropout")).applied(int(options.pop("seed", seed)), q, k, changing, options)
