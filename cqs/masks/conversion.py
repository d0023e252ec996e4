"""Conversion of what callers give as masks: arrays, and the mask objects of PyTorch."""

import os
import sys
from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np

from cqs.broadcasting import broadcasts, repeats_along
from cqs.errors import OptionError, ShapeError
from cqs.masks.arbitrary import Dense, Predicate
from cqs.masks.bands import Causal
from cqs.masks.blocks import Blocks
from cqs.masks.mask import Mask
from cqs.masks.reading import read_tensor
from cqs.types import Booleans

__all__ = ["LowerRight", "as_mask", "is_causal_bias"]

_EXAMPLES = {
    "Blocks": "Blocks(layout, size=128)",
    "Dense": "Dense(array)",
    "Documents": "Documents([700, 300])",
    "KeyLengths": "KeyLengths([400, 250])",
    "KeyLists": "KeyLists(indices)",
    "Neighborhood": "Neighborhood((height, width), kernel_size=7)",
    "Predicate": "Predicate(lambda b, h, q_idx, k_idx: k_idx <= q_idx)",
    "PrefixLM": "PrefixLM(100)",
    "Random": "Random(0.1)",
    "Ranges": "Ranges(starts, stops)",
    "Sinks": "Sinks(4)",
    "SlidingWindow": "SlidingWindow(1024)",
}


def as_mask(name: str, value: Any) -> Mask:
    """Return a mask as it is, a boolean array as `Dense`, and masks of PyTorch as the corresponding rules.

    Raise an `OptionError` for any other value.
    """
    if isinstance(value, Mask):
        return value
    if is_causal_bias(value):
        T, S = value.seq_len_q, value.seq_len_kv
        return LowerRight(S - T, T) if value.variant.name == "LOWER_RIGHT" else Causal()
    if callable(getattr(value, "mask_mod", None)):
        return _of_block_mask(value)
    if isinstance(value, type) and issubclass(value, Mask):
        got, remedy = f"the class {value.__name__}", f"call it, as in `{_EXAMPLES.get(value.__name__, 'Causal()')}`"
    elif hasattr(value, "dtype") and hasattr(value, "shape") and not isinstance(value, type):
        return Dense(value)  # validates the array
    elif callable(value):
        got, remedy = repr(value), "wrap a function of (b, h, q_idx, k_idx) as `cqs.masks.Predicate(f)`"
    elif isinstance(value, (str, os.PathLike)):
        got, remedy = type(value).__name__, "for an array of bool on disk give `np.load(path, mmap_mode='r')`"
    else:
        got, remedy = type(value).__name__, "as in `Causal(offset)` or `SlidingWindow(left)`, or give an array of bool"
    raise OptionError.of(name, "be a mask from `cqs.masks`", got, remedy)


def is_causal_bias(value: Any) -> bool:
    """Return whether a value is a `CausalBias` of PyTorch: a mask that looks like a tensor, but has no numbers."""
    return type(value).__module__ == "torch.nn.attention.bias"


@dataclass(frozen=True, slots=True)
class LowerRight(Causal):
    """PyTorch's `causal_lower_right` for `n_queries` queries and `n_queries + offset` keys."""

    n_queries: int = 0

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Return plain `Causal`, or raise a `ShapeError` if these lengths have another diagonal."""
        if self.offset != n_keys - n_queries:
            rule = f"be made for {n_queries} queries and {n_keys} keys"
            got = f"one for {self.n_queries} and {self.n_queries + self.single_offset}"
            raise ShapeError.of("mask", rule, got, "make it again, or give `cqs.masks.Causal(offset)`")
        return Causal(self.offset)


def _of_block_mask(mask: Any) -> Mask:
    """Return the rule of a `BlockMask` of PyTorch's FlexAttention.

    It lists the blocks of keys that each block of queries sees, and those in which its function decides about pairs.
    """
    flex, size = sys.modules.get("torch.nn.attention.flex_attention"), mask.BLOCK_SIZE
    n_blocks = -(-mask.seq_lengths[1] // size[1])

    def listed(counts: Any, indices: Any) -> Mask:
        return _BlocksOfLength(_layout(counts, indices, n_blocks), size, mask.seq_lengths)

    if mask.mask_mod is getattr(flex, "_sliced_mask_mod_error", None):
        remedy = "give it that of the whole mask, as in `part.mask_mod = whole.mask_mod`"
        raise OptionError.of("mask", "have a function", "a part of a `BlockMask`, which has lost it", remedy)
    rule = listed(mask.kv_num_blocks, mask.kv_indices)
    if mask.mask_mod is not getattr(flex, "noop_mask", None):
        rule = rule & Predicate(mask.mask_mod)
    return rule if mask.full_kv_num_blocks is None else rule | listed(mask.full_kv_num_blocks, mask.full_kv_indices)


def _layout(counts: Any, indices: Any, n_blocks: int) -> Booleans:
    """Return the `Blocks.layout` of tensors with the number of blocks that each row sees, and their indices."""
    counts, indices = read_tensor(counts), read_tensor(indices)
    while len(counts) == 1 and counts.ndim > 1:  # the same for all batch entries
        counts, indices = counts[0], indices[0]
    is_listed = (np.arange(indices.shape[-1]) < counts[..., None]) & (indices < n_blocks)
    layout = np.zeros((*counts.shape, n_blocks + 1), bool)
    np.put_along_axis(layout, np.where(is_listed, indices, n_blocks), True, axis=-1)
    return layout[..., :-1]


@dataclass(frozen=True, slots=True, eq=False)
class _BlocksOfLength(Blocks):
    """`Blocks` for a number of queries and of keys. One block would stand for all of a longer sequence."""

    lengths: tuple[int, int]

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Return plain `Blocks`, or raise a `ShapeError` if the mask was made for other lengths."""
        rule = f"be made for {n_queries} queries and {n_keys} keys"
        if self.lengths != (n_queries, n_keys):
            remedy = (
                f"create it for these lengths, or set `block_mask.seq_lengths = {n_queries, n_keys}` after slicing it"
            )
            raise ShapeError.of("mask", rule, "one for {} and {}".format(*self.lengths), remedy)
        n_rows = self.layout.shape[-2]
        if n_rows != -(-n_queries // self._sizes[0]):
            remedy = "slice the queries, too, and set `block_mask.seq_lengths`"
            raise ShapeError.of(
                "mask", rule, f"a part of one, with {n_rows} blocks of {self._sizes[0]} queries", remedy
            )
        layout = self.layout
        if layout.ndim == 4 and len(batch) > 1:  # FlexAttention has one batch dimension
            if len(layout) != prod(batch):
                rule, remedy = f"be made for the {prod(batch)} entries of a batch {batch}", "create it with that `B`"
                raise ShapeError.of("mask", rule, f"one for {len(layout)}", remedy)
            layout = layout.reshape(*batch, *layout.shape[1:])
        if broadcasts(layout.shape[:-2], (*batch, n_heads)):  # `create_block_mask` repeats it for the B and H it gets
            layout = layout[tuple(slice(None if repeats_along(layout, n) else 1) for n in range(-layout.ndim, -2))]
        return Blocks(layout, self.size).bind(batch, n_heads, n_queries, n_keys)
