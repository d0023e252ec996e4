"""Masks of the caller's own, in the form in which models of `transformers` take them."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from cqs.broadcasting import broadcasts
from cqs.checks import as_index
from cqs.errors import DTypeError, OptionError, ShapeError
from cqs.graphs import is_traced_by_torch, is_transformed_by_torch, untraced
from cqs.masks import Mask
from cqs.masks.conversion import as_mask
from cqs.types import Array

__all__ = ["as_attention_mask", "check_given"]


@untraced
def as_attention_mask(mask: Mask | Array, shape: Sequence[int], *, dtype: Any = None, device: Any = None) -> Array:
    """Return a mask of `cqs.masks` as a tensor without data, which a model takes as its `attention_mask`.

    Layers that use cqs get the rule itself, and no T x S array is made. For any other code, the tensor has the numbers
    that "eager" adds to its scores: 0 where a key is visible, and `finfo(dtype).min` elsewhere.

    Parameters
    ----------
    mask : Mask or array of bool
        Which keys each query sees, as for `cqs.attention`. Like any `attention_mask` with four axes, it replaces all
        that the model would hide: later tokens, padding, and keys beyond its sliding window.
    shape : sequence of int, `(B, H, T, S)`
        Shape of the tensor. B and H may be 1 if all texts or heads have the same mask. S includes cached keys.
    dtype : torch.dtype, optional
        Type of the numbers; PyTorch's default if left out. Give `model.dtype` if other code than cqs may read them.
    device : torch.device or str, optional
        Device of the model; the CPU if left out. `tensor.to(device)` keeps the rule, too.

    Returns
    -------
    tensor, `(B, H, T, S)`
        The mask for `model(..., attention_mask=...)`.

    Raises
    ------
    OptionError, ShapeError, DTypeError
        If `mask` is no mask or does not fit `shape`, if `dtype` is not one of floating-point numbers, and
        inside `torch.export` or `torch.jit.trace`, which need a plain tensor.

    Notes
    -----
    An array of that shape is made if the tensor is copied, pickled, cast to another dtype, cut, or computed with;
    also if this function is called in `torch.func`. Under such numbers, a query that sees no key may get the mean of
    all values, as with "eager", and not 0. Arrays of the mask must not change until the backward pass has ended.

    Examples
    --------
    >>> mask = cqs.huggingface.as_attention_mask(cqs.masks.PrefixLM(100), (1, 1, T, T))  # doctest: +SKIP
    >>> model(input_ids, attention_mask=mask)  # doctest: +SKIP
    """
    import torch

    from cqs.huggingface.carrier import Contents, carrier_of

    if is_traced_by_torch():
        need, remedy = "not be converted in a trace, which would keep its numbers", "give the model a plain tensor"
        raise OptionError.of("mask", need, type(mask).__name__, remedy)
    rule, (B, H, T, S) = as_mask("mask", mask), _checked_shape(shape)
    dtype = torch.get_default_dtype() if dtype is None else dtype
    device = torch.device("cpu" if device is None else device)
    if not (isinstance(dtype, torch.dtype) and dtype.is_floating_point):
        raise DTypeError.of("dtype", "be a floating-point dtype of PyTorch", repr(dtype), "give `model.dtype`")
    bound = _bound(rule, B, H, T, S)

    def booleans(queries: range, keys: range) -> Array:
        seen = np.empty((*(1, 1, *bound.lead)[-2:], len(queries), len(keys)), bool)
        for head in np.ndindex(seen.shape[:2]):
            seen[head] = bound.at(head).block(queries, keys)
        return torch.from_numpy(seen)

    def of_part(queries: range, keys: range) -> Mask | Array:
        is_whole = (len(queries), len(keys)) == (T, S)
        return rule if is_whole else booleans(queries, keys).expand(B, H, -1, -1)

    def numbers(queries: range, keys: range) -> Array:
        hidden = torch.full((B, H, len(queries), len(keys)), torch.finfo(dtype).min, dtype=dtype, device=device)
        return hidden.masked_fill_(booleans(queries, keys).to(device), 0)

    if is_transformed_by_torch():  # as in `mask_of`
        tensor = numbers(range(T), range(S))
        tensor.cqs_is_additive = True
        return tensor
    contents = Contents(mask=of_part, numbers=numbers, lead=(B, H), dtype=dtype, device=device, is_given=True)
    return carrier_of(contents, range(T), range(S))


def check_given(tensor: Any, mask: Mask | Array | None, query: Array) -> None:
    """Raise a `ShapeError` unless a tensor of `as_attention_mask` has the texts and heads that its rule needs."""
    if not (getattr(tensor, "cqs_is_given", False) and isinstance(mask, Mask)):
        return
    (B, H, T, _), (*lead, _, S) = query.shape, tensor.shape
    if not broadcasts(lead, (B, H)) or (lead[0] < B and not broadcasts(mask.bind((B,), H, T, S).lead, lead)):
        rule, remedy = (
            f"be made for the {B} texts and {H} heads of the model",
            "1 stands only for those that share a mask",
        )
        raise ShapeError.of("attention_mask", rule, f"shape {tuple(tensor.shape)}", remedy)


def _checked_shape(shape: Any) -> list[int]:
    sizes = [as_index(n) for n in shape] if isinstance(shape, Sequence) else []
    if len(sizes) != 4 or any(n is None or n < 1 for n in sizes):
        remedy = "for `input_ids` of shape (B, T) and no cache, give `(B, 1, T, T)`"
        raise ShapeError.of("shape", "be four positive whole numbers, (B, H, T, S)", repr(shape), remedy)
    return [n for n in sizes if n is not None]


def _bound(rule: Mask, B: int, H: int, T: int, S: int) -> Mask:
    """Return the rule for these sizes. A function must not tell apart the heads that one row stands for."""
    bound = rule.bind((B,), H, T, S)
    if H == 1 and rule.bind((B,), 2, T, S).lead[-1:] == (2,):
        need, remedy = "have the heads of the model if the mask may use `h`", "H is `config.num_attention_heads`"
        raise ShapeError.of("shape", need, (B, H, T, S), remedy)
    return bound
