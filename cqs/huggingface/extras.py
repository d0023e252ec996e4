"""Further tensors that layers pass to attention: some change it, most do not, and unknown ones are refused."""

from collections.abc import Collection
from typing import Any

from cqs.backend.arrays import is_tensor
from cqs.errors import OptionError
from cqs.types import Array

__all__ = ["check_extras", "checked_names", "selection_of", "with_sinks"]

# Names of tensors that do not affect attention. Many models pass on whatever they are called with, so these include
# what tokenizers and processors return.
_HARMLESS = (
    "position_ids", "cache_position", "cu_seq_lens_q", "cu_seq_lens_k", "num_items_in_batch", "labels",
    "token_type_ids", "special_tokens_mask", "offset_mapping", "length", "overflow_to_sample_mapping", "seq_idx",
    "shift_labels", "assistant_masks", "input_ids", "mm_token_type_ids", "logits_to_keep", "image_sizes",
    "max_length_q", "max_length_k",
)  # fmt: skip


def checked_names(ignore: Any) -> frozenset[str]:
    """Return the names of tensors that the caller wants to be ignored."""
    if isinstance(ignore, str) or not isinstance(ignore, Collection) or not all(isinstance(x, str) for x in ignore):
        raise OptionError.of("ignore", "be a list of names", repr(ignore), "as in `ignore=['num_crops']`")
    return frozenset(ignore)


def check_extras(module: Any, query: Array, extras: dict[str, Any]) -> None:
    """Refuse tensors that may change attention in a way that cqs does not know, given the queries `(B, H, T, D)`."""
    for name, x in extras.items():
        if is_tensor(x) and name not in _HARMLESS and not _is_known(name, x, query):
            rule = "be left out, since it may change attention in a way that cqs does not know"
            remedy = f"if it does not, `register(ignore=[{name!r}])`; else the model needs another implementation"
            raise OptionError.of(name, rule, f"one of {type(module).__name__}", remedy)


def _is_known(name: str, x: Array, query: Array) -> bool:
    """Whether a tensor has a known name, and also the shape that goes with it: other models may use the same name."""
    B, H, T, _ = query.shape
    if name == "indices":
        return tuple(x.shape[:-1]) == (B, T) and not x.is_floating_point()
    return name == "sinks" and tuple(x.shape) == (B, H, T, 1)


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
