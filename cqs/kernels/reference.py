"""Attention computed directly from its formula, as a readable reference for other kernels. Any array-API library."""

from collections.abc import Sequence

from cqs.backend.arrays import concat_rows, dtype_of, namespace_of
from cqs.kernels.contiguous import converted
from cqs.kernels.contract import KeyChunk
from cqs.kernels.region import Region
from cqs.kernels.weighted_sum import weighted_sum
from cqs.partial import LogSum, Partial, log_sum
from cqs.problem import DTYPES, dtype_name
from cqs.schedule.settings import BLOCK_BYTES
from cqs.types import Array, Namespace

__all__ = ["attend", "softmax_parts"]


def attend(
    q: Array,
    chunks: Sequence[KeyChunk],
    *,
    scale: float,
    region: Region | None = None,
    threads: int = 1,
    block_bytes: int = BLOCK_BYTES,
) -> Partial:
    r"""Compute :math:`o = \mathrm{softmax}(\mathrm{scale} \cdot q k^\top)\, v` and its log-sum-exp in one piece.

    Holds the whole T x S array of scores: O(H T S) memory. See `cqs.kernels.Attend` for the arguments.
    """
    xp = namespace_of(q=q)
    dtype = dtype_of(xp, DTYPES[dtype_name(q)].accumulator)
    q = converted(xp, q, dtype, copy=True)
    k = converted(xp, concat_rows(xp, [chunk.k for chunk in chunks]), dtype, copy=True)
    v = converted(xp, concat_rows(xp, [chunk.v for chunk in chunks]), dtype, copy=True)
    *batch, H, T, D = q.shape
    *_, G, S, E = v.shape

    if S == 0:
        return Partial.empty(xp, (*batch, H, T, E), dtype, q.device)
    q = xp.reshape(q, (*batch, G, H // G, T, D))  # H / G query heads share a key head
    scores = scale * (q @ xp.matrix_transpose(k)[..., None, :, :])  # (*B, G, H/G, T, S)
    region = region or Region.whole(T, S)
    region.change(xp, scores, range(T), [range(S)])
    region.hide(xp, scores, range(T), [range(S)])
    weights, sums = softmax_parts(xp, scores)
    out = weighted_sum(xp, weights, v[..., None, :, :], lambda: region.visible(range(T), [range(S)]))
    lse, rest = (x if x is None else xp.reshape(x, (*batch, H, T)) for x in sums)
    return Partial(xp.reshape(out, (*batch, H, T, E)), lse, rest)


def softmax_parts(xp: Namespace, scores: Array) -> tuple[Array, LogSum]:
    """Return the softmax over the last axis and its log-sum-exp. A row of -inf has weights 0 and lse -inf."""
    top = xp.max(scores, axis=-1, keepdims=True)
    shift = xp.where(top == -xp.inf, xp.zeros_like(top), top)  # avoids -inf - -inf = NaN in rows that see nothing
    weights = xp.exp(scores - shift)
    total = xp.sum(weights, axis=-1, keepdims=True)
    divisor = xp.where(total == 0, xp.ones_like(total), total)
    return weights / divisor, log_sum(xp, *(x[..., 0] for x in (top, shift, xp.log(divisor))))
