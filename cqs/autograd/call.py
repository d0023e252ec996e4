"""The function `cqs.autograd.attention`: it checks the arguments, and passes them to PyTorch's autograd."""

from collections.abc import Callable
from concurrent.futures import Executor
from copy import deepcopy
from functools import partial
from importlib import import_module
from inspect import unwrap
from typing import TYPE_CHECKING, Any, Literal, Never, Unpack, overload

import cqs.api
from cqs.autograd.layout import is_better_by_tokens, write_by_tokens
from cqs.autograd.mask_copies import unchanging
from cqs.backend.arrays import is_dual, is_tensor, may_have_derivative
from cqs.backend.cuda_libraries import import_cupy
from cqs.backend.dlpack import in_autocast
from cqs.backend.interrupts import restoring_settings
from cqs.checks import LSE_ALONE, check_inputs, fraction, true_or_false, whole_number
from cqs.engines import Engine, as_engine
from cqs.errors import BackendError, OptionError, refuse_unknown
from cqs.graphs import hidden_from_checkpoints, is_traced_by_torch, is_transformed_by_torch, untraced
from cqs.masks import Mask
from cqs.masks.conversion import as_mask, is_causal_bias
from cqs.masks.samples import parts_of_caller
from cqs.options import SharedOptions
from cqs.problem import AttentionProblem
from cqs.scores import ALiBi, Relative, numbers_of
from cqs.types import Array

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["attention", "attention_by_tokens", "check_backend", "is_differentiated"]

_NO_OPERATOR = (
    "The operator of cqs does not take these arguments, so the call runs between two graphs. Make masks inside the "
    "compiled function, of at most eight tensors; give `scale` and `softcap` as floats; and leave out `score_mod`, "
    "`Predicate` and `engine`. Or compile without `fullgraph=True`: an invalid argument then gets its own error."
)


class _Options(SharedOptions, total=False):
    score_mod: Callable[..., Array] | None
    sink_logits: Array | None
    backend: Literal["cupy"] | None
    dropout_p: float
    seed: int | None


def _in_graph(*args: Any, **options: Any) -> Any:
    from cqs.autograd import operators  # needs PyTorch

    return operators.attend(*args, **options)


@overload
def attention(
    q: Array, k: Array, v: Array, *, return_lse: Literal[False] = ..., **options: Unpack[_Options]
) -> "Tensor": ...
@overload
def attention(
    q: Array, k: Array, v: Array, *, return_lse: Literal[True], **options: Unpack[_Options]
) -> "tuple[Tensor, Tensor]": ...
@overload
def attention(
    q: Array, k: Array, v: Array, *, return_lse: bool, **options: Unpack[_Options]
) -> "Tensor | tuple[Tensor, Tensor]": ...
@partial(untraced, instead=_in_graph, declined=_NO_OPERATOR)
def attention(
    q: Array,
    k: Array,
    v: Array,
    *,
    workers: int | None = None,
    memory: int | str | None = None,
    mask: Mask | Array | None = None,
    is_causal: bool = False,
    scale: float | None = None,
    softcap: float | None = None,
    bias: Array | ALiBi | Relative | None = None,
    score_mod: Callable[..., Array] | None = None,
    sink_logits: Array | None = None,
    backend: Literal["cupy"] | None = None,
    engine: Engine | Executor | None = None,
    strategy: str = "auto",
    dropout_p: float = 0.0,
    seed: int | None = None,
    return_lse: bool = False,
    **unknown: Never,
) -> Array | tuple[Array, Array]:
    """Compute attention as `cqs.attention` does, with support for PyTorch's automatic differentiation.

    Parameters
    ----------
    q, k, v : tensor, `(*B, H, T, D)`, `(*B, G, S, D)` and `(*B, G, S, E)`
        Queries, keys and values, each of which may require gradients. Under `torch.autocast` they are converted to its
        dtype, as in PyTorch. On the device "meta", results have only shapes: masks and options are not checked, and a
        `score_mod` is refused.
    workers, memory, mask, is_causal, scale, softcap, bias, sink_logits, engine, strategy
        As in `cqs.attention`. `memory` is the limit for each pass, without what is saved between them. It does not
        count the output of 16-bit tensors and its copy in float32, nor what dropout adds: up to three arrays like the
        output and ten like the log-sum-exp, a second gradient of q, k and a trained bias, and copies of 16-bit q, k, v
        and a trained bias in float32.
        `sink_logits` and `bias`, or the table of a `cqs.scores.Relative`, may require gradients. The gradient of a bias
        has the shape of the bias or table.
    score_mod : function, optional
        As in `cqs.attention`. Gradients pass through it to q and k, and to tensors that it uses, if they require
        gradients. `engine` must then be left out or be a `LocalEngine`. `memory` does not count the gradients of these
        tensors. Each thread holds them for the query heads of two key heads; if `bias` is trained too, a task holds
        them for all its heads.
    backend : {None, "cupy"}
        With "cupy", tensors on a GPU are computed by cuDNN and cuBLAS through CuPy, unless the call is differentiated,
        or has dropout or a `score_mod`. Otherwise they are computed by operations of PyTorch, in at least float32.
    dropout_p : float
        Probability that a weight is dropped, at least 0 and less than 1. The other weights are divided by
        `1 - dropout_p`, as in PyTorch.
    seed : int, optional
        Seed of the dropout: the same weights are dropped for any number of workers. By default it is drawn from
        PyTorch's generator, so `torch.manual_seed` and checkpoints reproduce it, and `torch.vmap` follows its
        `randomness`.
    return_lse : bool
        Whether to return the log-sum-exp as well, which is also differentiable.

    Returns
    -------
    out : tensor, `(*B, H, T, E)`
        Output in the dtype of q. The tensors saved for the backward pass are q, k, v, the output in float32 (or
        float64), and the log-sum-exp. This takes O(T) memory, instead of O(T S) for the attention weights. A boolean
        array that may be written to is saved as a copy, unless `mask` is a bare tensor; layers share that copy.
    lse : tensor, `(*B, H, T)`
        Log-sum-exp before dropout, only with `return_lse=True`. It is float32, or float64 for float64 inputs.

    Raises
    ------
    ShapeError, DTypeError, OptionError, BackendError, QuorumError, BudgetError
        In the cases in which `cqs.attention` raises them, or if q, k, v or `sink_logits` are not tensors.

    Notes
    -----
    Gradients are computed by `cqs.attention_backward`; see there for their cost. Without a `score_mod`, forward mode,
    second derivatives and the transforms of `torch.func` work too, in O(T) memory; `vmap` computes small entries
    together. Forward mode cannot be applied twice. `torch.compile` and `torch.export` get an operator, which has only
    gradients, except with CuPy, an `engine`, a `score_mod`, or a mask of NumPy arrays or functions.

    Dropout is attention under a random mask, `cqs.masks.Random`. It takes a second pass, forward and backward, for the
    log-sum-exp of the dropped keys, and computes 16-bit tensors in float32.
    """
    refuse_unknown(attention, unknown, "cqs.autograd.")
    return _attention(
        q, k, v, workers=workers, memory=memory, mask=mask, is_causal=is_causal, scale=scale, softcap=softcap,
        bias=bias, score_mod=score_mod, sink_logits=sink_logits, engine=engine, strategy=strategy, dropout_p=dropout_p,
        seed=seed, return_lse=return_lse, backend=backend,
    )  # fmt: skip


_DEFAULTS: dict[str, Any] = unwrap(attention).__kwdefaults__


@partial(untraced, instead=_in_graph, declined=_NO_OPERATOR)
def attention_by_tokens(q: Array, k: Array, v: Array, **options: Any) -> Any:
    """Compute `attention` for a caller who then transposes heads and tokens. The output may have either layout."""
    return _attention(q, k, v, by_tokens=True, **_DEFAULTS | options)


@restoring_settings
def _attention(
    q: Array, k: Array, v: Array, *, mask: Mask | Array | None, bias: Array | ALiBi | Relative | None,
    sink_logits: Array | None, dropout_p: float, seed: int | None, return_lse: bool, by_tokens: bool = False,
    backend: str | None, **keywords: Any,
) -> Array | tuple[Array, Array]:  # fmt: skip
    scale, softcap, score_mod, memory = (keywords[name] for name in ("scale", "softcap", "score_mod", "memory"))
    _check_differentiable(q, k, v, sink_logits, scale, softcap, score_mod)
    true_or_false("return_lse", return_lse, "True returns `(out, lse)`")
    check_backend(backend)
    from cqs.autograd.arguments import Inputs, Options  # these need PyTorch
    from cqs.autograd.captured import Constants, prepared
    from cqs.autograd.dropout import with_dropout
    from cqs.autograd.function import attend
    from cqs.autograd.vmap import batchable

    q, k, v = in_autocast(q, k, v, is_eager=True)
    seed = _checked_seed(dropout_p, seed)
    if q.is_meta and k.is_meta and v.is_meta:  # only shapes matter, which the operator knows
        AttentionProblem.of(q, k, v)
        shaped = _in_graph(q, k, v, bias=bias, sink_logits=sink_logits, return_lse=return_lse)
        if shaped is not None:
            return shaped
    scale, softcap = (x if isinstance(x, float | None) else deepcopy(x) for x in (scale, softcap))  # arrays may change
    keywords |= {"scale": scale, "softcap": softcap}
    by_tokens = by_tokens and is_better_by_tokens(q, v, memory)
    is_trained = _may_be_differentiated(q, k, v, sink_logits, numbers_of(bias), None if is_causal_bias(mask) else mask)
    is_plain = dropout_p == 0 and score_mod is None
    if backend is not None and is_plain and q.is_cuda and not is_differentiated(q, k, v, sink_logits, numbers_of(bias)):
        keywords["backend"] = backend
    # autograd takes a third of a short call; but only with it does `memory` leave out the output of 16-bit tensors
    if is_plain and memory is None and not is_trained:
        plain: Callable[..., Any] = partial(write_by_tokens, dtype=q.dtype) if by_tokens else cqs.api.attention
        return plain(q, k, v, mask=mask, bias=bias, sink_logits=sink_logits, return_lse=return_lse, **keywords)
    problem, uses = AttentionProblem.of(q, k, v), None  # checks the arguments before anything is allocated
    if score_mod is not None:  # here, where gradients are on
        with hidden_from_checkpoints():
            keywords["score_mod"], uses = prepared(score_mod, q, problem, as_engine(keywords["engine"], q), is_trained)
    mask = mask if mask is None or (is_tensor(mask) and not is_causal_bias(mask)) else as_mask("mask", mask)
    has_graph = import_module("torch").is_grad_enabled() and (is_trained or (uses is not None and uses.trained))
    if has_graph and isinstance(mask, Mask):  # PyTorch itself watches a tensor
        mask = unchanging(mask)
    of_mask = Constants() if has_graph and parts_of_caller(mask) else None
    options = Options(keywords, isinstance(bias, Relative), uses, of_mask=of_mask, by_tokens=by_tokens)
    inputs = Inputs(q, k, v, sink_logits, numbers_of(bias), mask, seed)
    if memory is None and is_transformed_by_torch():  # a budget is for each entry of `vmap`
        options, inputs = batchable(options, inputs, problem)
    out, lse = with_dropout(options, inputs, float(dropout_p)) if dropout_p > 0 else attend(options, inputs)
    return (out.to(q.dtype), lse) if return_lse else out.to(q.dtype)


def check_backend(backend: object) -> None:
    """Raise a `BackendError` unless this is None, or "cupy" and CuPy can be used."""
    if backend is None:
        return
    if not isinstance(backend, str) or backend != "cupy":
        raise BackendError.of("backend", "be 'cupy' or None", repr(backend), "leave it out")
    import_cupy()


def _check_differentiable(q: Any, k: Any, v: Any, sink_logits: Any, scale: Any, softcap: Any, score_mod: Any) -> None:
    """Refuse arrays that are not tensors, and options whose derivatives would be lost."""
    for name, x in (("q", q), ("k", k), ("v", v), ("sink_logits", q if sink_logits is None else sink_logits)):
        if not is_tensor(x):
            remedy = "for other libraries there is `cqs.attention_backward`"
            remedy = LSE_ALONE if name == "v" and x is None else remedy
            raise BackendError.of(name, "be a torch tensor", type(x).__name__, remedy)
    check_inputs(has_numbers=score_mod is not None, q=q, k=k, v=v)
    for name, x in (("scale", scale), ("softcap", softcap)):
        if may_have_derivative(x):
            got = "a tensor that requires one, or is transformed"
            remedy = "to learn a scale, multiply q by it and give `scale=1`; to learn a cap, write it as `score_mod`"
            raise OptionError.of(name, "be a number, which has no gradient", got, remedy)
        if is_tensor(x) and is_traced_by_torch():
            remedy = "give a `float`; for a scale that changes, multiply q by it and give `scale=1`"
            raise OptionError.of(name, "be a number of Python in a trace or an export", "a tensor", remedy)
    if score_mod is not None and is_transformed_by_torch():
        rule, remedy = "be left out inside a transform of `torch.func`", "use `torch.autograd.grad`, and batch axes"
        raise BackendError.of("score_mod", rule, "a function", remedy)


def is_differentiated(*arguments: Any) -> bool:
    """Whether a call with these arguments may be asked for derivatives. Under `no_grad`, parameters do not count."""
    has_graph, tensors = import_module("torch").is_grad_enabled(), filter(is_tensor, arguments)
    return is_transformed_by_torch() or any(is_dual(x) or (x.requires_grad and has_graph) for x in tensors)


def _may_be_differentiated(*arguments: Any) -> bool:
    return is_transformed_by_torch() or any(map(may_have_derivative, arguments))


def _checked_seed(p: float, seed: int | None) -> int | None:
    """Check the options of dropout. Return the seed as an int, which cannot change before the backward pass."""
    if fraction("dropout_p", p, "as in `dropout_p=0.1`") == 1:
        raise OptionError.of("dropout_p", "be less than 1, which would drop everything", p, "as in `dropout_p=0.1`")
    return None if seed is None else whole_number("seed", seed, 0, "as in `seed=1`, or leave it out")
