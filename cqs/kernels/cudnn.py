"""The fast kernel for 16-bit CuPy arrays: NVIDIA's cuDNN for masks that it supports, another kernel for the rest."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from math import prod

from cqs.backend import CudaDevice
from cqs.backend.arrays import dtype_of, is_cupy, namespace_of
from cqs.backend.threads import raise_if_stopped
from cqs.cuda import repair_rows
from cqs.kernels import blockwise, cudnn_graphs, fused
from cqs.kernels.band_parts import Part, Shape
from cqs.kernels.blocks import in_chunks
from cqs.kernels.by_coverage import cut_by_coverage, part_of
from cqs.kernels.contract import Attend, KeyChunk, Request
from cqs.kernels.region import Region
from cqs.kernels.tensor_cores import flat, joined_chunks, readable, refusal_of_scale, side_by_side
from cqs.masks import Mask
from cqs.masks.runs import merged
from cqs.partial import Partial, merge_into
from cqs.problem import dtype_name
from cqs.schedule.call_shape import effort
from cqs.schedule.plan_cache import is_cacheable
from cqs.schedule.settings import BLOCK_BYTES
from cqs.types import Array, Namespace

__all__ = ["attend", "attend_shape", "drawback", "only_shape", "refusal"]

_WIDEST = 256  # largest head width
_FEW_QUERIES = 8  # of a step of decoding, also with drafted tokens
_CALL_FLOPS = 10**10  # that the gemm kernel computes in the time that Python takes for a call
_GRAPH_FLOPS = 5 * 10**11  # the same for a graph of 0.1 s, if a few calls use it
_OF_FUSED = 16  # times as many if the fused kernel is the alternative: cuDNN then saves 2 ms a TFLOP, and not 31

_recent_cut = lru_cache(maxsize=256)(cut_by_coverage)  # for further heads and layers; a GPU waits while it is found


def refusal(request: Request) -> str | None:
    """Return why this kernel cannot compute a request, with a remedy; None if it can.

    cuDNN is only loaded if everything else fits.
    """
    p = request.problem
    if not is_cupy(request.xp):
        return "takes arrays of CuPy"
    if p.dtype not in cudnn_graphs.DTYPES:
        return f"takes float16 and bfloat16, not {p.dtype}"
    if any(width % 8 or width > _WIDEST for width in (p.width, p.value_width)):
        return f"takes head widths to {_WIDEST} in multiples of 8, not {p.width} and {p.value_width}"
    if request.changes_scores:
        return "scores are changed before the mask"
    if (reason := refusal_of_scale(p.scale)) is not None:
        return reason
    numbers: list[int | None] = [device.index for device in request.devices if isinstance(device, CudaDevice)]
    widths = p.width, p.value_width
    reasons = (cudnn_graphs.missing(n, widths) for n in numbers or [None])  # all devices use the same kernel
    return next((reason for reason in reasons if reason is not None), None)


def drawback(request: Request) -> str | None:
    """Return a reason to avoid cuDNN if calls are short and differ in length, as in decoding and in padded batches."""
    p = request.problem
    n_calls = prod(p.mask.lead)
    n_rows, width = p.n_heads // p.n_kv_heads * p.n_queries, p.width + p.value_width
    least_flops = n_calls * _worth(_CALL_FLOPS, p.dtype, (p.width, p.value_width), p.mask)
    is_short = effort(prod(p.batch) * p.n_kv_heads, n_rows, p.n_keys, width) <= least_flops
    lengths_vary = n_calls > 1 or p.n_queries <= _FEW_QUERIES < p.n_keys
    return "would build a graph for each length" if is_short and lengths_vary else None


def _worth(flops: int, dtype: str, widths: tuple[int, int], mask: Mask) -> int:
    """Return the work on which cuDNN saves as much time as on `flops` of the gemm kernel."""
    return flops if fused.refusal_of_inputs(dtype, widths, mask) else _OF_FUSED * flops


def attend(
    q: Array,
    chunks: Sequence[KeyChunk],
    *,
    scale: float,
    region: Region | None = None,
    threads: int = 1,
    block_bytes: int = BLOCK_BYTES,
    other: Attend = blockwise.attend,
) -> Partial:
    r"""Compute attention with cuDNN, one rectangle at a time, and merge the results on the device.

    See `cqs.kernels.Attend` for the arguments, and `refusal` for the inputs that are supported. The call is
    asynchronous: the work is queued on CuPy's current stream of q's device.

    Parameters
    ----------
    other : Attend
        Kernel for the parts whose mask cuDNN does not support, see `cqs.kernels.by_coverage.Rest`, and for whole calls
        whose scores are changed.

    Notes
    -----
    *Memory.* Beyond its arguments and its result, a call holds at most the first two of these plus the larger of the
    others:

    - queries of several strips: a copy, ``2 * H * T * D``;
    - concatenated chunks: ``min(32 * block_bytes, bytes of all chunks)``, or 0 if no two neighbours have at most
      ``4 * block_bytes`` each;
    - while a part is computed: its result, ``4 * H * T * (E + 1)``, which is merged in place; cuDNN's results,
      ``2 * H * T * (E + 2)``; copies of arrays that cuDNN cannot read in place,
      ``2 * H * T * D + 2 * G * S * (D + E)``, or 0 for contiguous arrays; and cuDNN's workspace, which is assumed to be
      1 MiB. On Hopper it is 256 bytes, but 4 MiB were seen for a single query, and 17 MB on Blackwell. The room for
      copies mostly covers that;
    - while the rest is computed: the same for the T of the largest rest, with the memory of `other` in place of copies
      and workspace.

    H and G count the heads of all batch entries. cuDNN's graphs, which are code on the device, are kept for later
    calls.

    *Precision.* cuDNN rounds the output of each part to 16 bits, as it does the weights. Parts are merged in float32.

    *Values that are not finite.* cuDNN gives keys that a diagonal hides the weight 0 if they are in a visible tile. If
    such a key or value is infinite or NaN, rows that do not see it can become NaN. So the result of each part is
    checked, and `cqs.cuda.repair_rows` recomputes the rows that are not finite. cuDNN never reads keys that no query of
    a part sees, such as padding.
    """
    xp = namespace_of(q=q)
    *batch, H, T, D = q.shape
    E = chunks[0].v.shape[-1]
    region = region or Region.whole(T, sum(chunk.k.shape[-2] for chunk in chunks))
    if region.scores is not None:
        return other(q, chunks, scale=scale, region=region, threads=threads, block_bytes=block_bytes)
    with q.device:
        q, chunks = flat(q), joined_chunks(xp, chunks, block_bytes)
        is_bundled = len(region.queries) > 1  # then the number of rows varies between calls, see `side_by_side`
        q = side_by_side(xp, [q]) if is_bundled else q
        total = _Total.of(xp, q, E)
        graph_flops = _worth(_GRAPH_FLOPS, dtype_name(q), (D, E), region.mask)
        graph_pairs = graph_flops / max(2 * prod(batch) * H * (D + E), 1)
        cut_of = _recent_cut if is_cacheable(region.mask) else cut_by_coverage
        cut = cut_of(region, tuple(chunk.k.shape[-2] for chunk in chunks), graph_pairs)
        for part in cut.parts if total.out.size else ():
            raise_if_stopped()
            total.add_part(q, chunks, part, scale)
        for rest in cut.rest if total.out.size else ():
            rest_region = part_of(region, rest.rows, rest.pieces)
            partial = other(
                q[:, :, rest.rows.start : rest.rows.stop, :],
                _columns(chunks, rest.pieces),
                scale=scale,
                region=rest_region,
                threads=threads,
                block_bytes=block_bytes,
            )
            total.merge(rest.rows, partial)
        total.fill(range(T))
        return Partial(xp.reshape(total.out, (*batch, H, T, E)), xp.reshape(total.lse, (*batch, H, T)))


def only_shape(region: Region) -> Shape | None:
    """Return the shape of a region's visible pairs, if `attend` computes them all as one part; else None."""
    if region.lead or not region.n_columns:
        return None
    cut = cut_by_coverage(region, (region.n_columns,))
    is_whole = [part[:2] for part in cut.parts] == [(range(region.n_rows), range(region.n_columns))]
    return cut.parts[0].shape if is_whole and not cut.rest else None


def attend_shape(q: Array, k: Array, v: Array, *, scale: float, shape: Shape) -> tuple[Array, Array]:
    """Return output and log-sum-exp of a part, on the current device. The output has the dtype of the inputs."""
    if q.ndim != 4:
        out, lse = attend_shape(flat(q), flat(k), flat(v), scale=scale, shape=shape)
        return out.reshape(*q.shape[:-1], v.shape[-1]), lse.reshape(q.shape[:-1])
    q, k, v = readable(q), readable(k), readable(v)
    out, lse = cudnn_graphs.sdpa(q, k, v, scale=scale, shape=shape)
    repair_rows(q, k, v, out, lse, scale=scale, band=shape.diagonals(q.shape[2], k.shape[2]))
    return out, lse


@dataclass(slots=True)
class _Total:
    """The result so far, `(B, H, T, E)` and `(B, H, T)`. Rows outside `written` are uninitialised."""

    xp: Namespace
    out: Array
    lse: Array
    written: list[range] = field(default_factory=list)

    @classmethod
    def of(cls, xp: Namespace, q: Array, E: int) -> _Total:
        """Allocate the result."""
        dtype, rows = dtype_of(xp, "float32"), q.shape[:-1]
        return cls(xp, *(xp.empty(shape, dtype=dtype, device=q.device) for shape in ((*rows, E), rows)))

    def at(self, rows: range) -> Partial:
        """Return a view of some rows."""
        return Partial(self.out[:, :, rows.start : rows.stop, :], self.lse[:, :, rows.start : rows.stop])

    def add_part(self, q: Array, chunks: Sequence[KeyChunk], part: Part, scale: float) -> None:
        """Compute a part: in place if none of its rows is written yet, else in a new array that is merged."""
        [(number, columns)] = in_chunks([part.columns], [chunk.k.shape[-2] for chunk in chunks])
        is_new = not any(part.rows.start < rows.stop and rows.start < part.rows.stop for rows in self.written)
        partial = view = self.at(part.rows)
        if not is_new:
            partial = Partial(*(self.xp.empty(x.shape, dtype=x.dtype, device=x.device) for x in (view.out, view.lse)))
        queries = q[:, :, part.rows.start : part.rows.stop, :]
        keys = KeyChunk(*(array[:, :, columns.start : columns.stop, :] for array in chunks[number]))
        partial.out[...], partial.lse[...] = attend_shape(queries, *keys, scale=scale, shape=part.shape)
        if is_new:
            self.written = list(merged([*self.written, part.rows]))
        else:
            self.merge(part.rows, partial)

    def merge(self, rows: range, partial: Partial) -> None:
        """Merge a result into some rows."""
        self.fill(rows)
        merge_into(self.xp, [self.at(rows)], [partial])

    def fill(self, rows: range) -> None:
        """Write the identity of `merge` to the rows that are not written yet."""
        start = rows.start
        for written in [*self.written, range(rows.stop, rows.stop)]:
            if start < (stop := min(written.start, rows.stop)):
                view = self.at(range(start, stop))
                view.out[...], view.lse[...] = 0, -self.xp.inf
            start = max(start, written.stop)
        self.written = list(merged([*self.written, rows]))


def _columns(chunks: Sequence[KeyChunk], pieces: Sequence[range]) -> list[KeyChunk]:
    """Return views of the keys and values of some columns."""
    return [
        KeyChunk(*(array[:, :, part.start : part.stop, :] for array in chunks[number]))
        for number, part in in_chunks(pieces, [chunk.k.shape[-2] for chunk in chunks])
    ]
