"""The kernel for CuPy arrays of any dtype, mask and change of scores: cuBLAS products with a softmax kernel in between.

For each block of rows, and each block of columns that they see, a matrix product gives the scores, which are then
changed if requested. `cuda/softmax_block.cu` hides scores, turns the others into weights relative to a running maximum,
and sums them. A second matrix product adds the weighted values to the result. Everything is queued on the current
stream, without synchronisation.

float32 is multiplied in full precision, whatever CuPy or the environment is set to; 16-bit blocks are cast to float32.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import prod
from typing import Any, NamedTuple

import numpy as np

from cqs.backend.arrays import dtype_of, is_cupy, namespace_of, plain_arithmetic
from cqs.backend.cuda_libraries import import_cupy
from cqs.backend.threads import raise_if_stopped
from cqs.caching import lazy_property
from cqs.cuda import launch, scan_values, stacks, step_of
from cqs.kernels.blocks import column_blocks, in_chunks, sparse_rows
from cqs.kernels.contract import KeyChunk, Request
from cqs.kernels.gemm_products import Products, is_ready
from cqs.kernels.hidden import is_scattered
from cqs.kernels.region import Region
from cqs.masks import Coverage
from cqs.partial import Partial
from cqs.problem import DTYPES, dtype_name
from cqs.schedule.call_shape import CallShape
from cqs.schedule.gemm_blocks import GemmBlock, Heads, buffer_sizes, gemm_block, head_groups, row_pitch
from cqs.schedule.settings import BLOCK_BYTES, DEVICE_BLOCK_BYTES
from cqs.schedule.task import even_cuts
from cqs.types import Array, DType, Namespace

__all__ = ["attend", "refusal"]

_THREADS = 256  # maximum number of threads in a thread block
_MOST_BLOCKS = 2048  # maximum number of thread blocks, for kernels whose blocks loop over the work


def refusal(request: Request) -> str | None:
    """Return why the kernel cannot compute a request; None if it can, which is the case for all CuPy arrays."""
    return None if is_cupy(request.xp) else "takes CuPy arrays"


def attend(
    q: Array,
    chunks: Sequence[KeyChunk],
    *,
    scale: float,
    region: Region | None = None,
    threads: int = 1,
    block_bytes: int = BLOCK_BYTES,
) -> Partial:
    """Compute attention over CuPy arrays of any strides; those whose last axis is contiguous are not copied.

    The call is asynchronous: the result is ready for later work on the current stream. `block_bytes` is the size of the
    scores of all heads together. 256 MiB suit a GPU, and `cqs.schedule.gemm_blocks.gemm_bytes` returns what a call
    allocates. If memory runs out, it tries 64 MiB. See `cqs.kernels.Attend` for the arguments; `threads` has no
    effect.
    """
    xp = namespace_of(q=q)
    dtype = np.dtype(dtype_of(xp, DTYPES[dtype_name(q)].accumulator))
    *batch, H, T, D = q.shape
    (*_, G, _, E), S = chunks[0].v.shape, sum(chunk.k.shape[-2] for chunk in chunks)
    if 0 in (*batch, T, S):
        return Partial.empty(xp, (*batch, H, T, E), dtype, q.device)
    region = region or Region.whole(T, S)
    is_masked, is_evaluated = region.is_masked or bool(region.foreign), not region.mask.has_edges
    shape = CallShape(prod(batch), G, H // G, T, S, D, E, dtype.itemsize, True, is_masked, is_evaluated=is_evaluated)
    block, smaller = (gemm_block(shape, n) for n in (block_bytes, min(block_bytes, DEVICE_BLOCK_BYTES)))
    if block != smaller:
        with suppress(MemoryError):  # to divide the task would not make its blocks smaller
            return _computed(q, chunks, scale, region, shape, block, dtype)
    return _computed(q, chunks, scale, region, shape, smaller, dtype)


def _computed(
    q: Array, chunks: Sequence[KeyChunk], scale: float, region: Region, shape: CallShape, block: GemmBlock, dtype: DType
) -> Partial:
    cupy, rows = import_cupy(), q.shape[:-1]
    with q.device, plain_arithmetic():
        products = Products(cupy, dtype)
        # allocate the largest first: it reuses the last call's memory, which CuPy's pool might otherwise split
        buffers = {"scores": cupy.empty(buffer_sizes(shape, block)["scores"], dtype)}
        result = Partial(cupy.empty((*rows, shape.value_width), dtype), cupy.empty(rows, dtype))
        call = _Call(namespace_of(q=q), cupy, q, chunks, scale, region, result, shape, block, products, buffers)
        with products.in_own_precision():
            call.run()
    return result


class _Hidden(NamedTuple):
    """What is hidden from the rows of a block, on the device; see `softmax_block.cu`. Nothing if all are None."""

    bounds: Array | None = None  # (2, rows) int32
    bits: Array | None = None  # (rows, columns / 8) uint8

    @property
    def is_any(self) -> bool:
        """Whether something is hidden."""
        return self.bounds is not None or self.bits is not None

    @property
    def arguments(self) -> tuple[Any, ...]:
        """Arguments for the CUDA kernels."""
        return self.bounds, self.bits, 0 if self.bits is None else self.bits.shape[1]


@dataclass(frozen=True, eq=False)
class _Call:
    """The arguments of one call, and its buffers on the device."""

    xp: Namespace
    cupy: Any
    q: Array
    chunks: Sequence[KeyChunk]
    scale: float
    region: Region
    result: Partial
    shape: CallShape
    block: GemmBlock
    products: Products
    buffers: dict[str, Array]

    def run(self) -> None:
        """Compute the result, one block of rows after the other, and for each the blocks of columns that it sees."""
        batch = self.q.shape[:-3]
        groups = list(head_groups(batch, self.shape.kv_heads, self.shape.shared, self.block))
        self._look_at_values()
        for rows in self._row_blocks():
            blocks = list(column_blocks(self.region, rows, self.block.columns))
            for n, pieces in enumerate(blocks):
                raise_if_stopped()
                hidden = self._hidden(rows, pieces)
                for heads in groups:
                    self._attend(heads, rows, pieces, hidden, n == 0)
            if blocks:
                self._finish(rows)
            else:  # no row sees any column
                self.result.out[..., rows.start : rows.stop, :] = 0
                self.result.lse[..., rows.start : rows.stop] = -np.inf

    def _row_blocks(self) -> Iterator[range]:
        """Yield blocks of rows, cut by those of a scattered layout. For a narrow band, launches would cost more."""
        for rows in even_cuts(self.shape.n_queries, self.block.rows):
            seen = self.region.seen(rows, may_evaluate=False) if self.region.mask.query_step else ()
            yield from sparse_rows(self.region, rows) if sum(map(len, seen)) > 2 * len(rows) else [rows]

    @property
    def dtype(self) -> DType:
        """The dtype of scores and sums."""
        return self.products.dtype

    @lazy_property
    def facts(self) -> Array:
        """Flags that stay on the device: whether any value is infinite or NaN, and whether any is large."""
        return self.cupy.zeros(2, np.int32)

    @lazy_property
    def factor(self) -> Any:
        """Factor for the weights if values are large, so that a sum over all keys cannot overflow."""
        return self.dtype.type(2.0 ** -(self.shape.n_keys.bit_length() + 1))

    @lazy_property
    def by_group(self) -> tuple[Array, Array]:
        """Queries and output as views `(*B, G, H/G, T, width)`."""
        heads = self.shape.kv_heads, self.shape.shared
        return tuple(x.reshape(*x.shape[:-3], *heads, *x.shape[-2:]) for x in (self.q, self.result.out))

    def _look_at_values(self) -> None:
        """Set `facts` on the device; reads all values once."""
        for chunk in self.chunks:
            scan_values(chunk.v, self.shape.n_keys, self.facts)

    def _hidden(self, rows: range, pieces: Sequence[range]) -> _Hidden:
        """Upload what is hidden in a block, from pinned memory that CuPy keeps until the copy is done."""
        region, mask = self.region, self.region.mask
        if region.is_full or (mask.has_edges and all(region.coverage(rows, x) is Coverage.FULL for x in pieces)):
            return _Hidden()
        bounds = None if is_scattered(mask, len(rows)) else region.bounds(rows, pieces)
        if bounds is not None:
            is_full = not bounds[0].any() and bool(np.all(bounds[1] == sum(map(len, pieces))))
            return _Hidden() if is_full else _Hidden(bounds=self.cupy.asarray(bounds.astype(np.int32)))
        visible = region.visible(rows, pieces)
        bits = np.packbits(visible, axis=-1, bitorder="little")
        return _Hidden() if visible.all() else _Hidden(bits=self.cupy.asarray(bits))

    def _attend(self, heads: Heads, rows: range, pieces: Sequence[range], hidden: _Hidden, is_first: bool) -> None:
        """Add a block of columns to the sums of its rows, for some heads."""
        q, out = (x[heads.of_queries][..., rows.start : rows.stop, :] for x in self.by_group)
        q = self._ready("q", [q])
        n_columns = sum(map(len, pieces))
        lead, pitch = q.shape[:-1], row_pitch(n_columns)
        weights = self._buffer("scores", (*lead, pitch))[..., :n_columns]
        k = self._columns("k", heads, pieces)
        self.products.add(q, k, weights, factor=self.scale or 1, transposes=True)
        if self.scale == 0:  # with a factor of 0, cuBLAS would not read q and k, which may be infinite
            weights *= 0
        self.region.change(self.xp, weights, rows, pieces)
        hold = self._buffer("hold", out.shape) if hidden.is_any else None
        top, total = (self._sums(name, rows)[heads.first : heads.first + prod(lead[:-1])] for name in ("top", "total"))
        self._launch(
            *("softmax_block", prod(lead), _threads(-(-n_columns * self.dtype.itemsize // 32))),
            *(weights, pitch, len(rows), n_columns, top, total),
            *(out, step_of(self.result.out, -3), out.shape[-1], hold, *hidden.arguments),
            *(self.facts, self.factor, int(is_first)),
        )
        v = self._columns("v", heads, pieces)
        self.products.add(weights, v, out, keeps=not is_first)
        if hidden.is_any:
            self._repair(weights, v, out, hold, hidden)

    def _repair(self, weights: Array, v: Array, out: Array, hold: Array, hidden: _Hidden) -> None:
        """Correct rows that infinite or NaN values of hidden keys have reached."""
        v = self.cupy.broadcast_to(v[..., None, :, :], (*weights.shape[:-2], *v.shape[-2:]))
        for w, values, sums, sums_before in stacks(weights, v, out, hold):
            n, n_rows, n_columns = w.shape
            self._launch(
                *("repair_values", min(n * n_rows, _MOST_BLOCKS), _threads(sums.shape[-1])),
                *(w, step_of(w, 0), step_of(w, 1), n, n_rows, n_columns),
                *(values, step_of(values, 0), step_of(values, 1)),
                *(sums, step_of(sums, 0), sums.shape[-1], sums_before, step_of(sums_before, 0)),
                *(*hidden.arguments, self.facts),
            )

    def _finish(self, rows: range) -> None:
        """Divide the sums of some rows by their total weight, for all heads, and write their log-sum-exps."""
        E, out, lse = self.shape.value_width, self.result.out, self.result.lse
        self._launch(
            *("finish_rows", self.shape.n_heads * len(rows), _threads(E)),
            *(out[..., rows.start : rows.stop, :], self.shape.n_queries * E, E),
            *(self._sums("top", rows), self._sums("total", rows)),
            *(lse[..., rows.start : rows.stop], self.shape.n_queries, len(rows), self.facts, self.factor),
        )

    def _launch(self, name: str, n_blocks: int, threads: int, *arguments: Any) -> None:
        """Launch a kernel of `softmax_block.cu`."""
        option = "-DREAL=float" if self.dtype.itemsize == 4 else "-DREAL=double"
        launch("softmax_block.cu", option, name, n_blocks, threads, *arguments)

    def _columns(self, name: str, heads: Heads, pieces: Sequence[range]) -> Array:
        """Return the keys or values of a block, `(*B, G, columns, width)`."""
        places = in_chunks(pieces, [chunk.k.shape[-2] for chunk in self.chunks])
        arrays = [getattr(self.chunks[n], name)[heads.of_keys] for n, _ in places]
        parts = [array[..., part.start : part.stop, :] for array, (_, part) in zip(arrays, places, strict=True)]
        return self._ready(name, parts)

    def _ready(self, name: str, parts: Sequence[Array]) -> Array:
        """Return matrices side by side in the dtype of the scores, copied only if cuBLAS cannot read them in place."""
        if len(parts) == 1 and parts[0].dtype == self.dtype and is_ready(parts[0]):
            return parts[0]
        *lead, _, width = parts[0].shape
        copy = self._buffer(name, (*lead, sum(part.shape[-2] for part in parts), width))
        first = 0
        for part in parts:
            copy[..., first : first + part.shape[-2], :] = part
            first += part.shape[-2]
        return copy

    def _sums(self, name: str, rows: range) -> Array:
        """Return the running maxima or sums of some rows, `(heads, rows)`."""
        return self._buffer(name, (self.shape.n_heads, len(rows)))

    def _buffer(self, name: str, shape: Sequence[int]) -> Array:
        """Return an array of this shape, in memory that is allocated once per call."""
        if name not in self.buffers:
            self.buffers[name] = self.cupy.empty(buffer_sizes(self.shape, self.block)[name], self.dtype)
        return self.buffers[name][: prod(shape)].reshape(*shape)


def _threads(n: int) -> int:
    """Return the number of threads in a block for n elements: a multiple of the warp size."""
    return min(max(-(-n // 32) * 32, 32), _THREADS)
