"""Outputs in the layout that layers of models need: `(B, H, T, E)`, but with the heads of each token side by side."""

from math import prod
from typing import Any

from cqs.problem import AttentionProblem
from cqs.schedule.lean import SMALL_BYTES
from cqs.types import Array

__all__ = ["empty_by_tokens", "is_better_by_tokens"]

_KEYS_A_THREAD = 256  # from which a row takes much longer to compute on all threads than to copy on one


def is_better_by_tokens(q: Array, v: Array, memory: int | str | None) -> bool:
    """Whether to write the output in that layout at once, which saves a copy of it.

    Short calls are faster with the copy, and a budget would not count an output that it is given.
    """
    import torch

    if memory is not None or not q.ndim == v.ndim == 4 or 4 * prod(q.shape[:-1]) * v.shape[-1] <= SMALL_BYTES:
        return False
    is_copied_anyway = q.dtype in (torch.float16, torch.bfloat16)
    return bool(q.is_cpu and (is_copied_anyway or v.shape[-2] >= _KEYS_A_THREAD * torch.get_num_threads()))


def empty_by_tokens(q: Array, k: Array, v: Array, dtype: Any) -> Array:
    """Allocate such an output. It is not a view, which an autograd function should not return."""
    import torch

    B, H, T, E = AttentionProblem.of(q, k, v).out_shape  # checks them before anything is allocated
    return torch.empty_strided((B, H, T, E), (T * H * E, E, H * E, 1), dtype=dtype, device=q.device)
