"""Outputs in the layout that layers of models need: `(B, H, T, E)`, but with the heads of each token side by side."""

from math import prod
from typing import Any

import cqs.api
from cqs.call import budget_beside
from cqs.problem import AttentionProblem
from cqs.schedule.lean import SMALL_BYTES
from cqs.types import Array
from cqs.units import parse_bytes

__all__ = ["OUTPUTS_HELD", "is_better_by_tokens", "write_by_tokens"]

OUTPUTS_HELD = 4  # at most, while the copy is made: both layouts, and the log-sum-exps with their rounding errors
_MOST_COPIED = 256 << 20  # bytes, beyond which memory matters more than time
_KEYS_A_THREAD = 256  # from which a row takes much longer to compute on all threads than to copy on one


def is_better_by_tokens(q: Array, v: Array, memory: int | str | None) -> bool:
    """Whether to write the output in that layout at once, which saves a copy of it.

    Short calls are faster with the copy, but a budget may have no room for it.
    """
    import torch

    if not q.ndim == v.ndim == 4 or not q.is_cpu:
        return False
    n_bytes = max(q.itemsize, 4) * prod(q.shape[:-1]) * v.shape[-1]
    if memory is not None and OUTPUTS_HELD * n_bytes > parse_bytes("memory", memory):
        return bool(min(q.shape[1:3]) > 1)  # else both layouts are the same
    if n_bytes <= SMALL_BYTES:
        return False
    is_narrow = q.dtype in (torch.float16, torch.bfloat16)
    return bool(is_narrow or n_bytes > _MOST_COPIED or v.shape[-2] >= _KEYS_A_THREAD * torch.get_num_threads())


def write_by_tokens(
    q: Array, k: Array, v: Array, dtype: Any, *, memory: int | str | None = None, **options: Any
) -> Any:
    """Call `cqs.attention` with a new output in that layout, which counts towards `memory` if it has the dtype of q.

    The output is not a view, which an autograd function should not return.
    """
    import torch

    B, H, T, E = AttentionProblem.of(q, k, v).out_shape  # checks them before anything is allocated
    is_counted = memory is not None and dtype == q.dtype
    if is_counted:
        cqs.api.plan(q, k, v, memory=memory, **options)  # refuses a budget that is too small for any layout
    out = torch.empty_strided((B, H, T, E), (T * H * E, E, H * E, 1), dtype=dtype, device=q.device)
    if not is_counted:
        return cqs.api.attention(q, k, v, out=out, memory=memory, **options)
    with budget_beside(memory, out.nbytes, "to write a transposed output") as left:
        return cqs.api.attention(q, k, v, out=out, memory=left, **options)
