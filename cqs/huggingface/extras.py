"""Further tensors that layers pass to attention: some change it, most do not, and unknown ones are refused."""

from bisect import bisect_right
from collections.abc import Collection
from itertools import pairwise
from typing import Any

import numpy as np

from cqs.backend.arrays import is_tensor
from cqs.broadcasting import broadcasts
from cqs.checks import as_index
from cqs.errors import OptionError
from cqs.graphs import is_traced_by_torch, is_transformed_by_torch
from cqs.masks import Documents, Mask
from cqs.types import Array

__all__ = ["check_extras", "checked_names", "mixes_texts", "selection_of", "texts_of", "with_sinks"]

# Names of tensors that do not affect attention. Many models pass on whatever they are called with, so these include
# what tokenizers and processors return.
_HARMLESS = (
    "position_ids", "cache_position", "max_length_q", "max_length_k", "num_items_in_batch", "labels",
    "token_type_ids", "special_tokens_mask", "offset_mapping", "length", "overflow_to_sample_mapping", "seq_idx",
    "shift_labels", "assistant_masks", "input_ids", "mm_token_type_ids", "logits_to_keep", "image_sizes",
)  # fmt: skip
_BOUNDS = ("cu_seq_lens_q", "cu_seq_lens_k")  # where packed texts begin, and where the last one ends
_VIRTUAL = "do not pack texts for prompt or prefix tuning"  # whose virtual tokens all texts would have to see


def checked_names(ignore: Any) -> frozenset[str]:
    """Return the names of tensors that the caller wants to be ignored."""
    if isinstance(ignore, str) or not isinstance(ignore, Collection) or not all(isinstance(x, str) for x in ignore):
        raise OptionError.of("ignore", "be a list of names", repr(ignore), "as in `ignore=['num_crops']`")
    return frozenset(ignore)


def check_extras(module: Any, query: Array, extras: dict[str, Any]) -> None:
    """Refuse rules, and tensors that may change attention in an unknown way, given the queries `(B, H, T, D)`."""
    for name, x in extras.items():
        if isinstance(x, Mask) or hasattr(x, "mask_mod") or (name == "mask" and isinstance(x, np.ndarray)):
            remedy = f"give `attention_mask=cqs.huggingface.as_attention_mask({name}, (B, 1, T, S))`"
            raise OptionError.of(name, "be left out, since models have no such argument", type(x).__name__, remedy)
        if is_tensor(x) and name in _BOUNDS and (is_traced_by_torch() or is_transformed_by_torch()):
            rule = "be left out in a trace, which would keep its numbers, and in `torch.func`"
            remedy = "separate packed texts by an `attention_mask` of shape (B, 1, T, S)"
            raise OptionError.of(name, rule, f"one of {type(module).__name__}", remedy)
        if is_tensor(x) and name not in _HARMLESS and not _is_known(name, x, module, query):
            rule = "be left out, since it may change attention in a way that cqs does not know"
            remedy = f"if it does not, `register(ignore=[{name!r}])`; else the model needs another implementation"
            raise OptionError.of(name, rule, f"one of {type(module).__name__}", remedy)


def _is_known(name: str, x: Array, module: Any, query: Array) -> bool:
    """Whether a tensor has a known name, and also the shape that goes with it: other models may use the same name."""
    B, H, T, _ = query.shape
    if name in _BOUNDS:
        return x.ndim == 1 and not x.is_floating_point()
    if name == "indices":  # in other layers they are a part of the batch, such as the likeliest tokens of a teacher
        return hasattr(module, "indexer") and tuple(x.shape[:-1]) == (B, T) and not x.is_floating_point()
    return name == "sinks" and tuple(x.shape) == (B, H, T, 1)


def texts_of(module: Any, extras: dict[str, Any], query: Array, key: Array) -> Documents | None:
    """Return the mask of packed texts whose bounds are given as for FlashAttention: counted through all rows.

    A model may pass them on to its encoder of images, too. So a layer without a vocabulary ignores them.
    """
    if all(extras.get(name) is None for name in _BOUNDS) or not _has_vocabulary(module):
        return None
    (B, _, T, _), S = query.shape, key.shape[-2]
    of_queries, of_keys = (_bounds(name, extras.get(name)) for name in _BOUNDS)
    if not _covers(of_queries, B, T):
        raise _refusal("cu_seq_lens_q", of_queries, B, T, f"count padding as a text; {_VIRTUAL}")
    of_rows = [0, *(bisect_right(of_queries, (b + 1) * T) - 1 for b in range(B))]  # which bounds are those of rows
    is_in_step = len(of_keys) == len(of_queries) and all(of_keys[i] == b * S for b, i in enumerate(of_rows))
    if not (is_in_step and _covers(of_keys, B, S)):
        remedy = f"give one for each of `cu_seq_lens_q`, and leave out the cache; {_VIRTUAL}"
        raise _refusal("cu_seq_lens_k", of_keys, B, S, remedy)
    lengths = ([np.diff(x[i : j + 1]) for i, j in pairwise(of_rows)] for x in (of_queries, of_keys))
    return Documents(*(x[0] if B == 1 else x for x in lengths))


def mixes_texts(module: Any, positions: Any, mask: Mask | Array | None, query: Array, key: Array) -> bool:
    """Whether `position_ids` begin again within a row, as for packed texts, at a token that sees the one before it.

    FlashAttention would keep such texts apart. Only the first such token is looked at, and none beside a cache.
    """
    (B, H, T, _), S = query.shape, key.shape[-2]
    fits = T == S > 2 and is_tensor(positions) and tuple(positions.shape) in ((1, T), (B, T)) and B > 0
    if not (fits and _has_vocabulary(module)) or positions.is_meta or is_traced_by_torch() or is_transformed_by_torch():
        return False
    is_start = (positions[:, :-2] > 0) & (positions[:, 1:-1] == 0) & (positions[:, 2:] == 1)  # unlike padding
    starts = is_start.nonzero()
    if len(starts) == 0 or mask is None:
        return len(starts) > 0
    b, before = starts[0].tolist()
    if isinstance(mask, Mask):
        return bool(mask.bind((B,), H, T, S).at((b, 0)).visible(np.array([before + 1]), np.array([before])).all())
    is_usual = is_tensor(mask) and broadcasts(mask.shape, (B, H, T, S))  # attention explains what is wrong
    return is_usual and bool(mask.expand(B, H, T, S)[b, 0, before + 1, before])


def _has_vocabulary(module: Any) -> bool:
    return hasattr(getattr(module, "config", None), "vocab_size")


def _covers(bounds: list[int], n_rows: int, n_tokens: int) -> bool:
    """Whether bounds are in order, and cut all rows of a batch into texts, none of which is in two rows."""
    ends = range(0, n_rows * n_tokens + 1, n_tokens)
    return bounds == sorted(bounds) and set(ends) <= set(bounds) and (bounds[0], bounds[-1]) == (0, ends[-1])


def _refusal(name: str, bounds: list[int], n_rows: int, n_tokens: int, remedy: str) -> Exception:
    rule = f"rise from 0 to {n_rows * n_tokens}, with a bound at the end of each row of {n_tokens} tokens"
    otherwise = f"if texts may see each other, `register(ignore={list(_BOUNDS)})`"
    return OptionError.of(name, rule, np.array(bounds), f"{remedy}; or {otherwise}")


def _bounds(name: str, given: Any) -> list[int]:
    """Return the bounds of texts as a list, from a tensor, an array or a sequence."""
    bounds = given.tolist() if hasattr(given, "tolist") else given
    if not isinstance(bounds, list | tuple) or any(as_index(x) is None for x in bounds):
        remedy = f"give both {' and '.join(_BOUNDS)}, as in `[0, 3, 8]` for texts of 3 and 5 tokens"
        raise OptionError.of(name, "be whole numbers along one axis if texts are packed", repr(given), remedy)
    return list(bounds)


def selection_of(indices: Array, n_keys: int) -> Array:
    """Return which keys each query may see, `(B, 1, T, S)`, given their positions, `(B, T, K)`.

    An indexer selects them in DeepSeek's sparse attention. Numbers that are no position, such as -1, select nothing.
    """
    import torch

    positions = torch.where((indices >= 0) & (indices < n_keys), indices, n_keys).long()
    selected = positions.new_zeros((*positions.shape[:-1], n_keys + 1), dtype=torch.bool).scatter(-1, positions, True)
    return selected[:, None, :, :n_keys]


def with_sinks(out: Array, lse: Array, sinks: Array) -> tuple[Array, Array]:
    """Return output and log-sum-exp with one more logit for each query, `(B, H, T, 1)`, whose value is 0."""
    logits = sinks[..., 0].to(lse.dtype)
    return (out * (lse - logits).sigmoid()[..., None]).to(out.dtype), lse.logaddexp(logits)
