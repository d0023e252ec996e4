"""The kernel for CuPy arrays under masks that rules describe: on tensor cores, and for any lengths.

`cuda/attend_tiles.cu` is told which spans of keys each query sees. It computes only tiles of keys that a block of
queries reaches, and scores never leave its registers. It is compiled once for each dtype and width.
"""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import pairwise, product
from math import prod

import numpy as np

from cqs.backend import CudaDevice
from cqs.backend.arrays import is_cupy, namespace_of
from cqs.backend.cuda_libraries import import_cupy
from cqs.backend.threads import raise_if_stopped
from cqs.cuda import TileShape, attend_tiles, merge_rows, n_tile_blocks, repair_rows, tile_shape
from cqs.kernels import gemm
from cqs.kernels.by_coverage import part_of
from cqs.kernels.column_spans import column_spans, most_column_spans
from cqs.kernels.contract import KeyChunk, Request
from cqs.kernels.region import Region
from cqs.kernels.tensor_cores import ALIGNED, flat, joined_chunks, readable, refusal_of_device, refusal_of_scale
from cqs.masks import Mask
from cqs.partial import Partial
from cqs.problem import DTYPES, dtype_name
from cqs.schedule.block_sizes import FUSED_BLOCK_BYTES, FUSED_PARTS, FUSED_SPANS
from cqs.schedule.call_shape import may_scatter
from cqs.schedule.plan_cache import is_cacheable
from cqs.schedule.settings import BLOCK_BYTES
from cqs.schedule.task import even_cuts
from cqs.types import Array

__all__ = ["attend", "refusal", "refusal_of_inputs"]

_MOST_SCATTERED = 2  # spans of a query; a block passes over all keys between the n-th spans of its queries
_MOST_TOKENS = 1 << 30  # rows over all heads, and columns; the kernel counts them in 32 bits
_BUSY_BLOCKS = 512  # of threads, that keep a large GPU busy; with fewer, keys are cut into parts
_LEAST_KEYS = 2048  # of a part
_LONGEST_SUM = 1 << 14  # keys of a part in float32; tiles are added one after the other, so more would lose digits

_recent_spans = lru_cache(maxsize=4)(column_spans)  # for further layers; to find them may take longer than the kernel


def refusal(request: Request) -> str | None:
    """Return why this kernel cannot compute a request; None if it can."""
    p = request.problem
    if not is_cupy(request.xp):
        return "takes CuPy arrays"
    if request.changes_scores:
        return "scores are changed before the mask"
    numbers: list[int | None] = [device.index for device in request.devices if isinstance(device, CudaDevice)]
    return _unsupported(p.dtype, (p.width, p.value_width), p.scale, p.mask, numbers or [None])


def _unsupported(
    dtype: str, widths: tuple[int, int], scale: float, mask: Mask, devices: Sequence[int | None]
) -> str | None:
    capability = min(int(import_cupy().cuda.Device(number).compute_capability) for number in devices)
    return refusal_of_inputs(dtype, widths, mask) or refusal_of_scale(scale) or refusal_of_device(capability)


def refusal_of_inputs(dtype: str, widths: tuple[int, int], mask: Mask) -> str | None:
    """Return why this kernel cannot take a dtype, widths of keys and of values, or a mask; None if it can."""
    if tile_shape(dtype, 1) is None:
        return f"takes float16, bfloat16 and float32, not {dtype}"
    step = ALIGNED // DTYPES[dtype].itemsize
    if tile_shape(dtype, max(widths)) is None or any(width % step or not width for width in widths):
        return f"takes head widths to 128 in multiples of {step}, not {widths[0]} and {widths[1]}"
    if not (mask.hides_nothing or 0 < mask.most_spans <= (_MOST_SCATTERED if may_scatter(mask) else FUSED_SPANS)):
        return "takes masks that give a query few spans of keys"
    return None


def attend(
    q: Array,
    chunks: Sequence[KeyChunk],
    *,
    scale: float,
    region: Region | None = None,
    threads: int = 1,
    block_bytes: int = BLOCK_BYTES,
) -> Partial:
    """Compute attention on tensor cores. What `refusal` refuses is passed on to the gemm kernel.

    See `cqs.kernels.Attend` for the arguments; `threads` has no effect. The call is asynchronous: the work is queued on
    CuPy's current stream of q's device.

    Notes
    -----
    *Memory.* Beyond its arguments and its result, a call holds concatenated chunks as `cqs.kernels.cudnn.attend` does,
    copies of arrays whose rows are not aligned, a second result if it takes several launches, and twice
    ``min(block_bytes, 8 MiB)`` for spans and for parts of the keys.

    *Precision.* For 16-bit inputs, weights are rounded to 16 bits; sums and the result are float32. A float32 is split
    into three bfloat16 numbers, and six of their nine products are added. That is about as accurate as float32,
    except that inputs and weights below about 1e-33 lose digits.
    """
    xp, rows, E = namespace_of(q=q), q.shape[:-1], chunks[0].v.shape[-1]
    T, S = q.shape[-2], sum(chunk.k.shape[-2] for chunk in chunks)
    region = region or Region.whole(T, S)
    shape = tile_shape(dtype_name(q), max(q.shape[-1], E))
    is_refused = region.scores or _unsupported(dtype_name(q), (q.shape[-1], E), scale, region.mask, [q.device.id])
    has_sizes = 0 < prod(rows) < _MOST_TOKENS and 0 < S < _MOST_TOKENS
    if is_refused or shape is None or not has_sizes or any(a.stop > b.start for a, b in pairwise(region.keys)):
        return gemm.attend(q, chunks, scale=scale, region=region, block_bytes=block_bytes)
    with q.device:
        q, chunks, room = flat(q), joined_chunks(xp, chunks, block_bytes), min(block_bytes, FUSED_BLOCK_BYTES)
        slabs = even_cuts(T, T if region.is_full else max(room // (8 * most_column_spans(region)), 1))
        most_parts = _most_parts(q, chunks[0], shape, room)
        has_long_sums = q.itemsize == 4 and region.mask.most_seen > _LONGEST_SUM
        steps = list(_steps(chunks, most_parts * _LONGEST_SUM if has_long_sums else S))
        total = Partial.empty(xp, (*q.shape[:-1], E), xp.float32, q.device) if len(slabs) > 1 else None
        for slab, (columns, chunk) in product(slabs, steps):
            raise_if_stopped()
            own = slice(slab.start, slab.stop)
            some = region if len(slabs) == len(steps) == 1 else part_of(region, slab, [columns])
            out, lse = _attend_chunk(q[:, :, own], chunk, scale, some, shape, most_parts)
            if total is None:
                total = Partial(out, lse)
            else:
                merge_rows(total.out[:, :, own], total.lse[:, :, own], out, lse)
            del out, lse  # free them before the next are computed
        assert total is not None
        return Partial(total.out.reshape(*rows, E), total.lse.reshape(rows))


def _most_parts(q: Array, chunk: KeyChunk, shape: TileShape, room: int) -> int:
    """Return into how many parts keys are cut at most, so that few queries keep the GPU busy: a power of 2."""
    result_bytes = 4 * prod(q.shape[:-1]) * (chunk.v.shape[-1] + 1)
    return _power_of_2(min(_BUSY_BLOCKS // n_tile_blocks(q, chunk.k, shape), room // result_bytes, FUSED_PARTS))


def _steps(chunks: Sequence[KeyChunk], most_keys: int) -> Iterator[tuple[range, KeyChunk]]:
    """Yield the columns of each launch, and their keys and values."""
    first = 0
    for chunk in chunks:
        for cut in even_cuts(chunk.k.shape[-2], most_keys):
            yield range(first, first + len(cut)), KeyChunk(*(x[:, :, cut.start : cut.stop] for x in chunk))
            first += len(cut)


def _attend_chunk(
    q: Array, chunk: KeyChunk, scale: float, region: Region, shape: TileShape, most_parts: int
) -> tuple[Array, Array]:
    """Return output and log-sum-exp for one array of keys."""
    q, k, v = (readable(x, may_repeat=True) for x in (q, *chunk))
    cupy, rows, E = import_cupy(), q.shape[:-1], v.shape[-1]
    spans_of = _recent_spans if is_cacheable(region.mask) else column_spans
    spans = None if region.is_full else cupy.asarray(spans_of(region))
    n_parts = n = min(_power_of_2(k.shape[-2] // _LEAST_KEYS), most_parts)
    outs, lses = cupy.empty((n_parts, *rows, E), np.float32), cupy.empty((n_parts, *rows), np.float32)
    attend_tiles(q, k, v, outs, lses, scale=scale, spans=spans, shape=shape)
    while n := n // 2:
        merge_rows(outs[:n], lses[:n], outs[n : 2 * n], lses[n : 2 * n])
    out, lse = (x[0].copy() if n_parts > 1 else x[0] for x in (outs, lses))
    repair_rows(q, k, v, out, lse, scale=scale, spans=spans)
    return out, lse


def _power_of_2(most: int) -> int:
    """Return the largest power of 2 up to a number, and 1 for 0."""
    return 1 << max(most.bit_length() - 1, 0)
