"""A replacement for PyTorch's `scaled_dot_product_attention`: its arguments are translated to those of `attention`."""

from collections.abc import Callable
from concurrent.futures import Executor
from functools import partial
from math import inf, lcm, prod
from typing import Any, Literal, Never, cast

from cqs.autograd.call import attention, attention_by_tokens, is_differentiated
from cqs.autograd.layout import OUTPUTS_HELD
from cqs.autograd.mask_copies import downloaded
from cqs.broadcasting import broadcasts, unexpanded
from cqs.checks import check_inputs, true_or_false
from cqs.engines import Engine
from cqs.errors import BackendError, DTypeError, ShapeError, refuse_unknown
from cqs.graphs import is_in_graph, is_traced_by_torch, is_transformed_by_torch
from cqs.masks.conversion import is_causal_bias
from cqs.schedule.lean import SMALL_BYTES
from cqs.types import Array
from cqs.units import parse_bytes

__all__ = ["mask_or_bias", "scaled_dot_product_attention"]


def scaled_dot_product_attention(
    query: Array,
    key: Array,
    value: Array,
    attn_mask: Array | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    *,
    scale: float | None = None,
    enable_gqa: bool = False,
    workers: int | None = None,
    memory: int | str | None = None,
    backend: Literal["cupy"] | None = None,
    engine: Engine | Executor | None = None,
    strategy: str = "auto",
    **unknown: Never,
) -> Array:
    """Compute what `torch.nn.functional.scaled_dot_product_attention` computes, from the same arguments.

    `cqs.autograd.replace_sdpa` puts it in the place of that function, to run an existing model with cqs. For new code,
    `cqs.autograd.attention` has more options, and is stricter about shapes.

    Parameters
    ----------
    query, key, value : tensor, `(..., T, D)`, `(..., S, D)` and `(..., S, E)`
        Queries, keys and values. The leading axes broadcast against each other.
    attn_mask : tensor, optional
        Tensor that broadcasts to `(..., T, S)`. Booleans are True where a query sees a key. Numbers are added to the
        scores, and may require gradients. It may also be a causal mask of `torch.nn.attention.bias`.
    dropout_p : float
        Probability that a weight is dropped, at least 0 and less than 1.
    is_causal : bool
        Whether query i sees only the keys j <= i. It applies in addition to `attn_mask`.
    scale : float, optional
        Factor that scores are multiplied by; `1 / sqrt(D)` by default.
    enable_gqa : bool
        Whether consecutive query heads may share a head of keys or values. Heads are the third axis from the end.
    workers, memory, backend, engine, strategy
        As in `cqs.autograd.attention`.

    Returns
    -------
    tensor, `(..., T, E)`
        Output in the dtype of `query` or of `torch.autocast`, with gradients. A query that sees no key gets 0.

    Raises
    ------
    ShapeError, DTypeError, OptionError, BackendError, QuorumError, BudgetError
        If the leading axes or the mask do not broadcast, and in the cases in which `cqs.autograd.attention` does.

    Notes
    -----
    The cost is that of `cqs.autograd.attention`. Tensors are broadcast without a copy, but their gradients are computed
    in the broadcast shape before they are summed. A boolean mask beside `is_causal` is copied, as numbers, and so are
    keys and values with different numbers of heads. For the backward pass, each graph of `torch.compile` keeps a copy
    of a boolean mask.

    If trained keys and values have length 1 along a batch axis, its entries share their gradients, where that saves
    much memory and `memory` has room to copy the output, whatever its size. Not so after `expand`, with dropout or
    grouped heads, nor in a graph.

    If `query` is a transposed `(B, T, H, D)`, so is the output. Up to 256 MiB, it is copied for that if this is faster,
    as with few keys, and `memory` has room. On a GPU, in a graph, under `vmap` and with dropout, it is always copied,
    beyond `memory`.

    If `expand` has repeated one head of keys and values, all query heads read it together. That may change the last
    bits, and does not apply under `memory`, with gradients, or in a graph.

    Unlike PyTorch's function, it takes no nested tensors. Dropout follows `torch.manual_seed`, but drops other weights
    than PyTorch would.
    """
    if unknown:
        refuse_unknown(scaled_dot_product_attention, unknown)
    _check_tensors(attn_mask, query=query, key=key, value=value)
    true_or_false("enable_gqa", enable_gqa, "True lets query heads share keys")
    dropout_p = 0.0 if dropout_p is False else dropout_p  # as from `self.training and self.p`
    q, k, v = _broadcast(query, key, value, enable_gqa)
    if memory is None and _repeats_one_head(q, k, v) and not is_differentiated(q, k, v, attn_mask):
        k, v = k[..., :1, :, :], v[..., :1, :, :]  # not under a budget, since plans divide tasks by key heads
    by_tokens = query.ndim == q.ndim == 4 and query.stride(1) < query.stride(2)
    hiding = _hiding(attn_mask, is_causal, (*q.shape[:-1], k.shape[-2]))
    if q.requires_grad or k.requires_grad or v.requires_grad:
        hiding["mask"] = _kept(hiding["mask"])
    attend: Callable[..., Array] = attention_by_tokens if by_tokens else attention
    if (axis := _axis_to_swap(q, key, value, dropout_p, memory)) is not None:
        attend, k, v = partial(_with_axis_as_heads, axis, by_tokens), key, value
    elif q.ndim == 3 and not is_in_graph(q) and len(q) == 0:
        attend = _with_empty_batch
    out = attend(
        q, k, v, **hiding, scale=scale, dropout_p=dropout_p, workers=workers, memory=memory, engine=engine,
        strategy=strategy, backend=backend,
    )  # fmt: skip
    if by_tokens:
        return out.transpose(1, 2).contiguous().transpose(1, 2)  # as by PyTorch's kernels, so that callers may `view`
    return out if max(x.ndim for x in (query, key, value)) > 2 else out[0]


def _check_tensors(attn_mask: Any, **tensors: Any) -> None:
    import torch

    for name, x in (tensors if attn_mask is None else tensors | {"attn_mask": attn_mask}).items():
        if not isinstance(x, torch.Tensor):  # `torch.compile` warns of `is_tensor`
            remedy = "`cqs.attention` takes arrays of other libraries, and `cqs.autograd.attention` rules as `mask`"
            raise BackendError.of(name, "be a torch tensor", type(x).__name__, remedy)
    check_inputs(has_numbers=False, **tensors)
    for name, x in tensors.items():
        if x.ndim < 2:
            remedy = f"`{name}[None]` is one token"
            raise ShapeError.of(name, "have the form (..., tokens, width)", f"shape {tuple(x.shape)}", remedy)


def _broadcast(q: Array, k: Array, v: Array, enable_gqa: bool) -> tuple[Array, Array, Array]:
    """Return q, k and v with a heads axis and the same batch axes. Heads that share keys keep sharing them."""
    import torch

    given, common = (q, k, v), cast(Any, torch.broadcast_shapes)
    q, k, v = (x if x.ndim > 2 else x[None] for x in given)
    of_keys, of_values = k.shape[-3], v.shape[-3]
    if enable_gqa and of_keys != of_values and min(of_keys, of_values) > 1:
        k, v = (x.repeat_interleave(lcm(of_keys, of_values) // x.shape[-3], dim=-3) for x in (k, v))
    try:
        *batch, G = common(k.shape[:-2], v.shape[:-2])
        *batch, H = common(q.shape[:-2], (*batch, 1 if enable_gqa else G))
    except RuntimeError:
        rule, got = "have leading axes that broadcast with those of `key` and `value`", [tuple(x.shape) for x in given]
        remedy = "if query heads share keys, give `enable_gqa=True`"
        raise ShapeError.of("query", rule, f"shapes {got}", remedy) from None
    return q.expand(*batch, H, -1, -1), k.expand(*batch, G, -1, -1), v.expand(*batch, G, -1, -1)


def _repeats_one_head(q: Array, k: Array, v: Array) -> bool:
    """Whether `expand` has repeated one head of keys and values. False in a graph, which serves any strides."""
    if is_in_graph(k) or k.shape[-3] <= 1 or q.shape[-3] % k.shape[-3] != 0:  # `attention` refuses the last
        return False
    return bool(k.stride(-3) == v.stride(-3) == 0)


def _axis_to_swap(q: Array, key: Array, value: Array, dropout_p: float, memory: int | str | None) -> int | None:
    """Return a batch axis along which trained keys are shared, if gradients for each entry would be much larger.

    None with dropout, which must drop the same weights with and without gradients, and in a graph, which serves any
    sizes. Only `q` is broadcast.
    """
    if q.ndim < 4 or is_in_graph(q) or not isinstance(dropout_p, (int, float)) or dropout_p:
        return None
    *_, H, T, D = q.shape
    (S, E), heads = value.shape[-2:], {x.shape[-3] for x in (key, value) if x.ndim > 2}
    shared = [axis for axis in range(-q.ndim, -3) if all(x.ndim < -axis or x.shape[axis] == 1 for x in (key, value))]
    if not shared or not heads <= {1, H} or key.shape[-2:] != (S, D) or not is_differentiated(key, value):
        return None
    axis, of_a_number = max(shared, key=q.size), prod(q.shape[:-2]) * max(q.itemsize, 4)  # bytes, over all heads
    n_now = 1 if H in heads else H  # heads that share a key
    saved = of_a_number * S * (D + E) * (1 / max(n_now, 1) - 1 / max(q.shape[axis], 1))
    room = min(saved, inf if memory is None else parse_bytes("memory", memory))
    return axis if saved > SMALL_BYTES and OUTPUTS_HELD * of_a_number * T * E <= room else None


def _with_axis_as_heads(
    axis: int, by_tokens: bool, q: Array, key: Array, value: Array, *, mask: Any, bias: Any = None, **options: Any
) -> Array:
    """Compute with a batch axis in place of the heads, so that its entries share keys, and the gradients of those."""

    def swapped(x: Any) -> Any:
        return x if x is None or is_causal_bias(x) else x[(None,) * (q.ndim - x.ndim)].transpose(axis, -3)

    qkv = _broadcast(swapped(q), swapped(key), swapped(value), enable_gqa=False)
    out = swapped(attention(*qkv, mask=swapped(mask), bias=swapped(bias), **options))
    return out if by_tokens else out.contiguous()  # which the caller makes of the first


def _with_empty_batch(q: Array, k: Array, v: Array, *, mask: Any, bias: Any = None, **options: Any) -> Array:
    """Compute tensors `(0, T, D)` as a batch of single heads. `attention` would refuse them for having no heads."""

    def with_head(x: Any) -> Any:
        return x if x is None or is_causal_bias(x) else x.unsqueeze(-3)

    qkv = _broadcast(with_head(q), with_head(k), with_head(v), enable_gqa=False)
    return attention(*qkv, mask=with_head(mask), bias=with_head(bias), **options).squeeze(-3)


def _hiding(attn_mask: Array | None, is_causal: bool, shape: tuple[int, ...]) -> dict[str, Any]:
    """Return the options of `attention` that `attn_mask` and `is_causal` stand for, for scores of this shape."""
    import torch

    if attn_mask is None or is_causal_bias(attn_mask):
        return {"mask": attn_mask, "is_causal": is_causal}
    if not broadcasts(attn_mask.shape, shape):
        rule, got = f"broadcast to (..., T, S) = {shape}", f"shape {tuple(attn_mask.shape)}"
        raise ShapeError.of("attn_mask", rule, got, "axes of length 1 stand for all, as in `padding[:, None, None]`")
    if is_causal and attn_mask.dtype == torch.bool:  # `torch.vmap` cannot map over `Causal() & attn_mask`
        attn_mask = _of_each_once(lambda x: torch.where(x, 0.0, -torch.inf), attn_mask)
    mask, bias = mask_or_bias("attn_mask", attn_mask if attn_mask.ndim > 1 else attn_mask.reshape(1, -1))
    return {"mask": mask, "bias": bias, "is_causal": is_causal}


def _kept(mask: Array | None) -> Array | None:
    """Copy a boolean mask in a compiled call. PyTorch does too, so a model may change it before the backward pass."""
    import torch

    if mask is None or not torch.compiler.is_compiling() or is_causal_bias(mask) or is_transformed_by_torch():
        return mask
    from cqs.autograd.mask_operands import kept_for_backward  # needs PyTorch

    return kept_for_backward(mask)


def mask_or_bias(name: str, tensor: Array) -> tuple[Array, None] | tuple[None, Array]:
    """Return a mask of PyTorch as cqs takes it: booleans are a mask, in main memory, and numbers are a bias."""
    import torch

    if tensor.dtype == torch.bool:
        return _of_each_once(downloaded, tensor) if tensor.is_cuda else tensor, None
    if not tensor.dtype.is_floating_point:
        rule, remedy = "be booleans, or numbers to add to scores", "convert it first, as in `mask.bool()`"
        raise DTypeError.of(name, rule, str(tensor.dtype), remedy)
    return None, tensor


def _of_each_once(convert: Callable[[Array], Array], mask: Array) -> Array:
    """Convert a mask without writing out what `expand` has repeated. A graph must do that: it serves any strides."""
    import torch

    if torch.compiler.is_compiling() or is_traced_by_torch():
        return convert(mask)
    return convert(unexpanded(mask)).expand(mask.shape)
