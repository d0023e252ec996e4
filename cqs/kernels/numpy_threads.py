"""The fast kernel for NumPy arrays: a pool of threads, each with single-threaded BLAS and buffers that it reuses.

The work is cut into *blocks* of rows, of one or several heads. For each block, a thread walks over the columns that it
sees, and writes its rows of the result. Where blocks are cut depends on the shapes alone, and each is computed by one
thread, so the result is bitwise the same on any number of threads. A thread takes one *unit* at a time: a block, or
several blocks that share one copy of the keys.
"""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import prod
from typing import Self

import numpy as np

from cqs.backend.allocation import empty
from cqs.backend.threads import advance, compute_threads, most_borrowed, raise_if_stopped
from cqs.backend.workspace import Workspace
from cqs.caching import BoundedCache, lazy_property
from cqs.kernels.blocks import column_blocks, in_chunks, row_blocks, shape_of_call, split_scale
from cqs.kernels.contiguous import concatenated, is_blasable
from cqs.kernels.contract import KeyChunk
from cqs.kernels.hidden import hide
from cqs.kernels.numpy_unit import UnitBuffers, attend_unit
from cqs.kernels.region import Region
from cqs.kernels.stacked import StackRegions
from cqs.kernels.unlike_rows import may_have_unlike_rows
from cqs.partial import Partial
from cqs.problem import DTYPES, dtype_name
from cqs.schedule import HeadBlock
from cqs.schedule.block_sizes import LEAST_MASKED_ROWS, LEAST_STEP, UnitShape, joined_keys, numpy_rows, numpy_unit
from cqs.schedule.call_shape import LEAST_UNITS, CallShape
from cqs.schedule.settings import BLOCK_BYTES
from cqs.schedule.stacks import Stack, is_short, matrices_of, query_heads, stack_cuts
from cqs.schedule.task import even_cuts, head_in_problem
from cqs.types import Booleans, Floats

__all__ = ["Call", "Unit", "attend", "attend_stacks", "can_stack"]

_MOST_KEPT = 512  # blocks of columns that are cached


def attend(
    q: Floats,
    chunks: Sequence[KeyChunk],
    *,
    scale: float,
    region: Region | None = None,
    threads: int = 1,
    block_bytes: int = BLOCK_BYTES,
) -> Partial:
    """Compute attention over NumPy arrays of any strides, read-only or not, on `threads` threads.

    See `cqs.kernels.Attend` for the arguments. Beyond the result, each thread holds at most 16 MiB with the default
    `block_bytes`, and less with smaller blocks.
    """
    return Call.of(q, chunks, scale, region, block_bytes).computed(threads)


def attend_stacks(
    q: Floats, chunks: Sequence[KeyChunk], *, scale: float, region: Region, heads: HeadBlock | None, threads: int,
    block_bytes: int,
) -> Partial:  # fmt: skip
    """Compute what `cqs.kernels.attend_per_head` computes, in one call. See `can_stack`."""
    regions = StackRegions(region, heads)
    if prod(region.mask.lead) == 1:
        region = regions.without_scores(head_in_problem(heads, (0,) * (q.ndim - 3)))
    return replace(Call.of(q, chunks, scale, region, block_bytes), regions=regions).computed(threads)


def can_stack(region: Region, block_bytes: int) -> bool:
    """Whether `attend_stacks` suits a region.

    Unless they are short, heads with masks of their own gain nothing from one call. Neither do batch entries with
    masks of their own and many rows, whose blocks have to fit these masks.
    """
    if is_short(region.n_rows, region.n_columns, block_bytes):
        return True
    lead = region.mask.lead
    return region.n_columns > 0 and prod(lead[-1:] if region.n_rows <= LEAST_MASKED_ROWS else lead) == 1


@dataclass(frozen=True, slots=True)
class Unit:
    """Blocks of rows, for whole batch entries, or whole key heads of one, or some query heads of a single key head."""

    batch: Stack
    kv_heads: slice
    heads_per_kv: slice
    blocks: Sequence[range]


@dataclass(frozen=True, eq=False)
class Call:
    """The arguments of one `attend`, and where its result goes."""

    q: Floats
    chunks: Sequence[KeyChunk]
    sizes: tuple[int, ...]  # keys in each chunk
    scale: float
    region: Region
    result: Partial
    block_bytes: int
    regions: StackRegions | None = None  # of the units, if mask or scores differ between heads

    @classmethod
    def of(cls, q: Floats, chunks: Sequence[KeyChunk], scale: float, region: Region | None, block_bytes: int) -> Self:
        """Allocate the result."""
        dtype = np.dtype(DTYPES[dtype_name(q)].accumulator)
        shape = (*q.shape[:-1], chunks[0].v.shape[-1])
        sizes = tuple(chunk.k.shape[-2] for chunk in chunks)
        result = Partial(*(empty(np, dims, dtype) for dims in (shape, shape[:-1], shape[:-1])))
        return cls(q, chunks, sizes, scale, region or Region.whole(q.shape[-2], sum(sizes)), result, block_bytes)

    def computed(self, threads: int) -> Partial:
        """Compute the result."""
        if sum(self.sizes) == 0:
            return Partial.empty(np, self.result.out.shape, self.dtype)
        with compute_threads() as pool:
            most = self.shape.worth(threads + most_borrowed())
            pool.share(self.units(most), self.run, min(threads, most), most)
        return self.result

    @property
    def heads(self) -> tuple[int, int]:
        """Number of key heads, and of query heads for each key head."""
        G = self.chunks[0].k.shape[-3]
        return G, self.q.shape[-3] // G

    @property
    def dtype(self) -> np.dtype[np.floating]:
        """The dtype of scores and sums."""
        dtype: np.dtype[np.floating] = self.result.out.dtype
        return dtype

    @lazy_property
    def masks_differ(self) -> bool:
        """Whether batch entries or heads have masks of their own."""
        return prod(self.region.mask.lead) > 1

    @lazy_property
    def shape(self) -> CallShape:
        """The sizes of the call."""
        return shape_of_call(self.q.shape, self.chunks[0].v.shape, self.sizes, self.dtype.itemsize, self.region)

    @lazy_property
    def blocks(self) -> list[range]:
        """The blocks that the rows are cut into."""
        T = self.q.shape[-2]
        rows = masked_rows = numpy_rows(T, self.shape.widest_bytes, self.block_bytes)
        if self.region.is_masked and self.masks_differ:  # to ask the masks of all heads would take long
            masked_rows = numpy_rows(T, self.shape.widest_bytes, self.block_bytes, 0)
        elif self.region.is_masked:
            middle = range((T - rows) // 2, (T + rows) // 2)
            n_seen = sum(map(len, self.region.seen(middle)))
            masked_rows = numpy_rows(T, self.shape.widest_bytes, self.block_bytes, n_seen)
        return row_blocks(self.region, rows, masked_rows, least=LEAST_STEP)

    @lazy_property
    def largest(self) -> UnitShape:
        """Sizes of the largest unit, which determine the sizes of the buffers, and the most columns of a block."""
        rows = max(map(len, self.blocks))
        if self.region.mask.query_step or may_have_unlike_rows(self.region.mask):  # blocks may be lower than planned
            rows = max(rows, numpy_rows(self.q.shape[-2], self.shape.widest_bytes, self.block_bytes, 0))
        unit = numpy_unit(self.shape, self.block_bytes, rows)
        if self.masks_differ and not is_short(self.shape.n_queries, self.shape.n_keys, self.block_bytes):
            return unit._replace(entries=1)  # each skips the keys that it does not see
        return unit

    def columns(self, unit: Unit, region: Region, rows: range) -> list[list[range]]:
        """Return the blocks of columns that a block of rows sees; cached for all heads if they are few and alike."""

        def find() -> list[list[range]]:
            return list(column_blocks(region, rows, self.largest.columns))

        if not self.masks_differ:
            return self._columns.get(rows, find)
        is_of_entry = self.largest.entries == self.region.mask.lead[-1] == 1
        return self._columns.get((str(unit.batch), rows), find) if is_of_entry else find()  # slices have no hash

    @lazy_property
    def _columns(self) -> BoundedCache[list[range]]:
        return BoundedCache(_MOST_KEPT)

    @lazy_property
    def are_keys_joined(self) -> bool:
        """Whether the keys and values of a unit are concatenated once, for all its blocks of rows."""
        n_keys = self.largest.entries * self.largest.kv_heads * sum(self.sizes)
        fits = n_keys <= joined_keys(self.shape.widest_bytes, self.block_bytes)
        return fits and len(self.blocks) > 1 and bool(self.region.foreign)

    def units(self, n_threads: int) -> list[Unit]:
        """Cut the work into units, by heads and by rows. Units with small blocks have several heads."""
        *batch, _, _, _ = self.q.shape
        if self.q.size == 0:
            return []
        cuts = even_cuts(self.heads[0], self.largest.kv_heads), even_cuts(self.heads[1], self.largest.shared)
        heads = [(slice(g.start, g.stop), slice(r.start, r.stop)) for g, r in itertools.product(*cuts)]
        entries = list(itertools.product(*stack_cuts(batch, self.largest.entries)))
        n_blocks = n_parts = len(self.blocks)
        if self.are_keys_joined:  # once per unit, so units are as large as possible with enough of them for all threads
            n_parts = 1 if n_threads == 1 else -(-LEAST_UNITS // (len(heads) * len(entries)))
        parts = [self.blocks[cut.start : cut.stop] for cut in even_cuts(n_blocks, max(n_blocks // n_parts, 1))]
        parts.reverse()  # later queries usually see more, and at the end threads wait for the last unit
        return [Unit(b, g, r, part) for b, (g, r), part in itertools.product(entries, heads, parts)]

    @property
    def most_rows(self) -> int:
        """Largest number of rows in a unit's block, summed over its heads."""
        return self.largest.entries * self.largest.kv_heads * self.largest.shared * self.largest.rows

    def run(self, unit: Unit, work: Workspace) -> None:
        """Compute one unit in the buffers of one thread."""
        keys, region = _UnitKeys.of(self, unit, work), self._region_of(unit)
        of_rows = (x[..., None] for x in (self.result.lse, self.result.rest))
        arrays = [self._heads_of(unit, x) for x in (self.q, self.result.out, *of_rows)]
        with np.errstate(all="ignore"):  # overflow is expected, and detected in the sums
            for rows in unit.blocks:
                q, out, lse, rest = (x[..., rows.start : rows.stop, :] for x in arrays)
                if blocks := self.columns(unit, region, rows):
                    load = _BlockLoader(self, region, rows, keys, self._scaled(q, work), blocks, work)
                    self._attend(load, out, lse, rest)
                else:  # no row sees any column
                    out[...], lse[...], rest[...] = 0, -np.inf, 0
                advance(lse.size)

    def _region_of(self, unit: Unit) -> Region:
        if self.regions is None:
            return self.region
        return self.regions.at((*unit.batch, query_heads(unit.kv_heads, unit.heads_per_kv, self.heads[1])))

    def _attend(self, load: _BlockLoader, out: Floats, lse: Floats, rest: Floats) -> None:
        """Compute the output of a block of rows, its log-sum-exp and the rounding error of that, `(*, g, r, t, _)`."""
        *lead, r, t, E = out.shape
        shape = *lead, r * t, E
        buffers = [load.work.buffer(name, shape, out.dtype, self.most_rows * E) for name in ("out", "product")]
        sums, divisor, *logs = attend_unit(load, len(load.blocks), UnitBuffers(*buffers), load.region.is_masked)
        np.divide(sums.reshape(out.shape), divisor.reshape(lse.shape), out=out)
        lse[...], rest[...] = (x.reshape(lse.shape) for x in logs)

    def _scaled(self, q: Floats, work: Workspace) -> Floats:
        dtype, for_q = self.dtype, split_scale(self.scale)[0]
        scaled: Floats = work.buffer("q", q.shape, dtype, self.most_rows * q.shape[-1])
        if q.dtype == dtype:
            np.multiply(q, dtype.type(for_q), out=scaled)
            return scaled
        np.copyto(scaled, q, casting="unsafe")
        scaled *= dtype.type(for_q)
        return scaled

    def _heads_of(self, unit: Unit, array: Floats) -> Floats:
        """View a unit's part of an array `(*B, H, T, width)` as `(*, g, r, T, width)`."""
        split: Floats = array.reshape(*array.shape[:-3], *self.heads, *array.shape[-2:])  # always a view
        return split[(*unit.batch, unit.kv_heads, unit.heads_per_kv)]


@dataclass(frozen=True, slots=True, eq=False)
class _UnitKeys:
    """The keys and values of a unit's heads, concatenated once, or else gathered block by block."""

    call: Call
    unit: Unit
    work: Workspace
    joined: dict[str, Floats]  # keys "k" and values "v" of all columns; empty if gathered by block

    @classmethod
    def of(cls, call: Call, unit: Unit, work: Workspace) -> Self:
        """Return the keys and values of a unit, and concatenate them if that is worthwhile."""
        keys = cls(call, unit, work, {})
        if not call.are_keys_joined:
            return keys
        everything = [range(sum(call.sizes))]
        return replace(keys, joined={name: keys._gathered(name, keys._parts(name, everything)) for name in ("k", "v")})

    def take(self, name: str, pieces: Sequence[range]) -> list[Floats]:
        """Return the keys or values of some columns as arrays `(*, g, columns, width)`; views where possible."""
        if self.joined:
            return [self.joined[name][..., piece.start : piece.stop, :] for piece in pieces]
        parts = self._parts(name, pieces)
        if len(parts) == 1 and parts[0].dtype == self.call.dtype and is_blasable(parts[0]):
            return parts
        return [self._gathered(name, parts)]

    def _parts(self, name: str, pieces: Sequence[range]) -> list[Floats]:
        heads = (*self.unit.batch, self.unit.kv_heads)
        places = in_chunks(pieces, self.call.sizes)
        return [getattr(self.call.chunks[n], name)[(*heads, slice(part.start, part.stop))] for n, part in places]

    def _gathered(self, name: str, parts: Sequence[Floats]) -> Floats:
        """Concatenate matrices in the dtype of the scores."""
        *lead, _, width = parts[0].shape
        n_columns = sum(part.shape[-2] for part in parts)
        largest = self.call.largest
        most = largest.entries * largest.kv_heads * max(largest.columns, n_columns) * width
        return concatenated(parts, self.work.buffer(name, (*lead, n_columns, width), self.call.dtype, most))


@dataclass(frozen=True, slots=True, eq=False)
class _BlockLoader:
    """Loads the n-th block of some rows: scores `(*, g, r t, columns)` in a buffer, and their values."""

    call: Call
    region: Region
    rows: range
    keys: _UnitKeys
    q: Floats  # scaled, (*, g, r, t, D): batch entries, g key heads, r query heads of each, t rows
    blocks: list[list[range]]
    work: Workspace

    def __call__(self, n: int) -> tuple[Floats, list[Floats]]:
        raise_if_stopped()  # a unit may take a minute
        pieces, (*batch, g, r, t, D), call = self.blocks[n], self.q.shape, self.call
        shape = *batch, g, r * t, sum(map(len, pieces))
        scores = self.work.buffer("scores", shape, self.q.dtype, call.most_rows * call.largest.columns)
        rows = (*batch, g, *matrices_of(r, t, self.region.n_columns))
        q, products, first = self.q.reshape(*rows, D), scores.reshape(*rows, -1), 0
        for k in self.keys.take("k", pieces):
            np.matmul(q, k.mT[..., None, :, :], out=products[..., first : first + k.shape[-2]])
            first += k.shape[-2]
        for_scores = split_scale(call.scale)[1]
        if for_scores != 1:
            scores *= self.q.dtype.type(for_scores)
        by_head = scores.reshape(*batch, g * r, t, -1)
        self.region.change(np, by_head, self.rows, pieces)
        if not self.region.is_full:
            for window, hidden in self.region.hidden(self.rows, pieces):
                hide(by_head[window], hidden)
        return scores, self.keys.take("v", pieces)

    def visible(self, n: int) -> Booleans:
        """Return which scores of the n-th block are visible, `(*, g, r t, columns)`."""
        block, (*batch, g, r, t, _) = self.region.visible(self.rows, self.blocks[n]), self.q.shape
        return np.broadcast_to(block, (*batch, g * r, t, block.shape[-1])).reshape(*batch, g, r * t, -1)
