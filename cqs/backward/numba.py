"""Gradients of NumPy arrays by compiled loops, if Numba is installed.

The order of summation depends only on shapes and mask, so the gradients are bitwise identical for any number of
threads; see `cqs.backward.units`. The work on one block is in `cqs.kernels.compiled.backward`.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from math import isqrt, prod

import numpy as np

from cqs.backend.allocation import zeros
from cqs.backend.arrays import plain_arithmetic
from cqs.backend.threads import advance, compute_threads, most_borrowed, raise_if_stopped
from cqs.backend.workspace import Workspace
from cqs.backward.heads import differentiate_heads, rows_of_head
from cqs.backward.items import BLOCKS, items_of, place_of, sums_in_reach
from cqs.backward.kernel import QueryRows, differentiate
from cqs.backward.shared_tables import SharedTables
from cqs.backward.units import MOST_SUMMED, Part, Sharing, in_turns, whole_heads
from cqs.caching import lazy_property
from cqs.kernels import KeyChunk, Region
from cqs.kernels.blocks import grouped_rows, row_blocks
from cqs.kernels.numba.heads import Variation
from cqs.kernels.numba.heights import least_rows, most_rows
from cqs.kernels.numba.kernel import MOST_WORK
from cqs.kernels.numba.loop import can_scale, natural_factors
from cqs.kernels.numba.modules import compiled
from cqs.kernels.numba.scores import REALS, Changes, is_compiled
from cqs.kernels.numba.seen import MOST_KEYS, BlockTables
from cqs.kernels.numba.tables import KINDS, Tables, heads_together, places, places_of_keys
from cqs.masks.runs import merged
from cqs.problem import DTYPES, dtype_name
from cqs.schedule.block_sizes import (
    BACKWARD_LANES,
    MOST_NUMBA_KEYS,
    PAGE_KEYS,
    PANEL,
    backward_table_bytes,
    second_pass_careful_bytes,
    shared_table_bytes,
)
from cqs.schedule.call_shape import CallShape
from cqs.schedule.settings import BLOCK_BYTES
from cqs.types import Array, Booleans, Integers

__all__ = ["Call", "differentiate_compiled", "is_supported"]

_LEAST_WORK = 1 << 27  # multiplications of a unit of work, if there are enough units, as each takes 0.8 ms of Python
_PYTHON_WORK = 1 << 22  # multiplications that take at most as long as that Python holds the GIL
_UNITS_A_THREAD = 4  # units of work that are enough for a thread
_WEIGHING = 50  # cost of turning a product into a score gradient, in multiplications
_SMALL_ROWS = 16  # strips of at most this many rows may share a block


def differentiate_compiled(
    rows: QueryRows,
    chunks: Sequence[KeyChunk],
    gradients: Sequence[KeyChunk],
    *,
    scale: float,
    region: Region,
    threads: int = 1,
    block_bytes: int = BLOCK_BYTES,
    bias_sums: Array | None = None,
) -> Array:
    """Implement `cqs.backward.heads.Differentiate` for NumPy arrays.

    Array code computes what the loops do not support: changes of scores that `is_compiled` rejects, heads of width 0,
    scales that are 0, very small or very large, and rows whose gradients are not finite. Beyond the result, each thread
    holds the gradients of the keys of one head and about 2 MiB. Heads share up to `shared_table_bytes` of tables.
    """
    if not is_supported(rows, scale, region):
        block_bytes = block_bytes if region.has_score_mod else second_pass_careful_bytes(block_bytes)
        return differentiate_heads(
            rows, chunks, gradients, scale=scale, region=region, threads=threads, block_bytes=block_bytes,
            bias_sums=bias_sums,
        )  # fmt: skip
    shared = rows.q.shape[-3] // chunks[0].k.shape[-3]
    variation = Variation(region, (), rows.q.shape[:-2], shared, shared > 1 and bias_sums is None)
    return Call(rows, chunks, gradients, scale, variation, block_bytes, bias_sums).computed(threads)


def is_supported(rows: QueryRows, scale: float, region: Region) -> bool:
    """Return whether the compiled loops support a call, given the region of one head."""
    dtype, is_empty = DTYPES[dtype_name(rows.q)].accumulator, 0 in (*rows.q.shape, *rows.dout.shape)
    return not is_empty and can_scale(scale, dtype) and is_compiled(region) and compiled("backward", dtype) is not None


@dataclass(frozen=True, eq=False)
class Call:
    """The arguments of one call."""

    rows: QueryRows
    chunks: Sequence[KeyChunk]
    gradients: Sequence[KeyChunk]
    scale: float
    variation: Variation
    block_bytes: int
    bias_sums: Array | None

    def computed(self, threads: int) -> Array:
        """Compute the result."""
        most = min(self.shape.worth(threads + most_borrowed()), len(self.heads) * self.sharing.threads)
        self.prepare()
        with compute_threads() as pool:
            pool.share(self._units(most), self._run, min(threads, most), most)
        return self.dq

    def prepare(self) -> None:
        """Make what all threads use, before they do."""
        _ = self.dq, self.places, self.arrays, self.lse_and_delta, self.changes, self.shared_tables

    @property
    def dtype(self) -> str:
        """The dtype of scores and sums."""
        return DTYPES[dtype_name(self.rows.q)].accumulator

    @lazy_property
    def dq(self) -> Array:
        """Gradients of the queries."""
        return zeros(np, self.rows.q.shape, self.dtype)

    @lazy_property
    def shape(self) -> CallShape:
        """Sizes of the call."""
        *batch, H, T, D = self.rows.q.shape
        G, E = self.chunks[0].v.shape[-3], self.chunks[0].v.shape[-1]
        return CallShape(
            batch=prod(batch), kv_heads=G, shared=H // G, n_queries=T, n_keys=self.starts[-1], width=D, value_width=E,
            itemsize=DTYPES[self.dtype].itemsize, is_gathered=True, is_masked=self.variation.region.is_masked,
        )  # fmt: skip

    @lazy_property
    def starts(self) -> list[int]:
        """Number of keys before each chunk, and in total."""
        return list(itertools.accumulate((chunk.k.shape[-2] for chunk in self.chunks), initial=0))

    @lazy_property
    def blocks(self) -> list[range]:
        """Blocks that the rows are cut into."""
        region, most = self.variation.common, self.variation.most_rows(BACKWARD_LANES)
        masked = most_rows(region, most, self.tables.most_bytes)
        return row_blocks(region, most, masked, _SMALL_ROWS, least_rows(region), is_compiled=True)

    @lazy_property
    def sharing(self) -> Sharing:
        """How threads may share the call."""
        return Sharing.of(self.shape, self.variation.region.mask)

    @lazy_property
    def heads(self) -> Integers:
        """Heads that are computed together, with their queries side by side, `(key heads of all entries, n, 4)`."""
        most = min(BACKWARD_LANES // max(map(len, self.blocks)), self.variation.n_alike)
        if self.variation.masks:  # all rows of these heads are a single part; see `cqs.backward.short_heads`
            most = min(most, MOST_SUMMED // self.shape.n_queries)
        return heads_together(self.shape, most if self.variation.may_join else 1)

    def _units(self, n_threads: int) -> list[list[Part]]:
        """Return units of work for so many threads: lists of parts that are computed one after the other."""
        heads, n = self.heads, self.sharing.shares
        height = MOST_SUMMED // int(heads[..., 3].max())
        # shares take blocks alternately, so that parts which run at the same time are about equally heavy
        step = PANEL if self.variation.has_single_rows else 1  # neighbours stay together, in case array code gets them
        shares = ([rows for i, rows in enumerate(self.blocks) if i // step % n == share] for share in range(n))
        rows = [blocks for share in shares for blocks in grouped_rows(share, height)]
        rows.sort(key=lambda blocks: blocks[0].start)
        if not self.shape.is_shared:
            return whole_heads(heads, rows, len(heads))
        most_heads = len(heads) // (_UNITS_A_THREAD * n_threads)
        if self.sharing.threads > 1 and most_heads == 0 and len(heads) % n_threads:
            return in_turns(heads, rows)
        if (n_units := self.n_units(n_threads)) < _UNITS_A_THREAD * n_threads:
            return whole_heads(heads, rows, -(-len(heads) // n_units))
        return whole_heads(heads, rows, max(min(_LEAST_WORK // self.work_of_a_key_head, most_heads), 1))

    def n_units(self, n_threads: int) -> int:
        """Return how many units of work suit so many threads.

        Their Python runs on one thread at a time. Beyond the square root of the work, it takes longer than a unit.
        """
        most = max(isqrt(len(self.heads) * self.work_of_a_key_head // _PYTHON_WORK), 2 * _UNITS_A_THREAD)
        of_each = min(most // n_threads, _UNITS_A_THREAD)
        return of_each * n_threads if of_each else most

    @property
    def work_of_a_key_head(self) -> int:
        """Multiplications for all queries that share a key head; at least 1."""
        shape = self.shape
        return max(shape.shared * shape.n_queries * self._work_of_a_pair * shape.n_keys, 1)

    @lazy_property
    def tables(self) -> BlockTables:
        """Tables of the keys that each block sees."""
        sizes = [chunk.k.shape[-2] for chunk in self.chunks]
        most_keys = min(self._keys_of_a_step, MOST_KEYS)
        region, n_pairs = self.variation.tabled, self.shape.n_queries * self.shape.n_keys
        return BlockTables(region, sizes, most_keys, backward_table_bytes(region.mask, n_pairs, self.block_bytes))

    @lazy_property
    def shared_tables(self) -> SharedTables:
        """The same tables, which are kept for other heads if there are any."""
        most_bytes = shared_table_bytes(self.tables.region.mask, self.shape, self.block_bytes)
        return SharedTables(self.tables, most_bytes if self.heads[..., 0].size > 1 else 0)

    @lazy_property
    def _keys_of_a_step(self) -> int:
        """Keys of all blocks that are computed between two checks whether to stop."""
        return self.variation.most_keys(MOST_WORK // self._work_of_a_pair, BACKWARD_LANES)

    @property
    def _work_of_a_pair(self) -> int:
        """Multiplications for a query and a key."""
        return 3 * self.shape.width + 2 * self.shape.value_width + _WEIGHING

    @lazy_property
    def arrays(self) -> tuple[Integers, Integers, Integers]:
        """Addresses and strides of queries, of output gradients, and of keys and values."""
        q, dout = (places([x], KINDS[dtype_name(x)])[:, 0] for x in (self.rows.q, self.rows.dout))
        return q, dout, places_of_keys(self.chunks, KINDS[dtype_name(self.rows.q)])

    @lazy_property
    def places(self) -> Integers:
        """Addresses and strides of the gradients of keys and values."""
        return places_of_keys(self.gradients, KINDS[self.dtype])

    @lazy_property
    def lse_and_delta(self) -> tuple[Array, Array]:
        """Log-sum-exps and deltas, `(heads, T)`."""
        T = self.rows.q.shape[-2]
        lse, delta = (np.ascontiguousarray(x, self.dtype).reshape(-1, T) for x in (self.rows.lse, self.rows.delta))
        return lse, delta

    @lazy_property
    def factors(self) -> tuple[np.floating, np.floating, np.floating]:
        """Factors of queries, then of scores, and of the gradients of queries and keys."""
        return *natural_factors(self.scale, self.dtype), REALS[self.dtype](self.scale)

    @lazy_property
    def changes(self) -> Changes:
        """How scores are changed."""
        return self.variation.changes(self.factors[1])

    def _run(self, unit: list[Part], work: Workspace) -> None:
        """Compute the parts of a unit in the buffers of one thread."""
        for part in unit:
            try:
                unfit = list(self._run_part(part, work))
                for heads in unfit if part.turn is None else part.turn.due(unfit):
                    self.differentiate_carefully(part, heads, work, self.bias_sums)
            finally:
                if part.turn is not None:
                    part.turn.end()

    def _run_part(self, part: Part, work: Workspace) -> Iterator[list[int]]:
        """Compute a part in steps between checks whether to stop. Yield the heads that are left to array code."""
        most_keys = self._keys_of_a_step
        for n in range(len(part.heads)):  # sums stay in the buffers between steps, so one head at a time
            tables = self.shared_tables.of(part.blocks)
            first = next(tables)
            is_all = first.ends and len(first.blocks) == len(part.blocks)
            if is_all and (together := most_keys // max(int(first.n_keys.sum()), 1)):  # a step has whole heads
                for start in range(n, len(part.heads), together):
                    yield from self._run_steps(part, part.heads[start : start + together], [first], work).tolist()
                return
            tables = itertools.chain(iter([first]), () if is_all else tables)
            del first  # not to be held beside later tables
            steps = (step for table in tables for step in table.split(most_keys))
            yield from self._run_steps(part, part.heads[n : n + 1], steps, work).tolist()

    def _run_steps(self, part: Part, heads: Integers, steps: Iterable[Tables], work: Workspace) -> Integers:
        """Compute some heads of a part, step by step. Return those whose gradients are not finite."""
        is_fit, (bias_sums, reached) = np.ones(len(heads), bool), self._bias_sums(part, work)
        for n, (step, is_last) in enumerate(_with_last(steps)):
            adds = is_last and (part.turn is None or part.turn.has_come)
            self.loop(items_of(heads, len(step.blocks)), step, work, bias_sums, (n == 0, adds), is_fit=is_fit)
            if is_last and not adds and part.turn is not None:
                part.turn.wait()
                self.loop(items_of(heads, 0), step, work, bias_sums, (False, True), is_fit=is_fit)  # only adds
        if self.bias_sums is not None and bias_sums is not None:
            assert len(heads) == 1
            self._keep_bias_sums(part, bias_sums, reached, bool(is_fit[0]))
        return heads[~is_fit]

    def loop(
        self,
        items: Integers,
        table: Tables,
        work: Workspace,
        bias_sums: Array | None,
        when: tuple[bool, bool] = (True, True),
        is_buffer: bool = False,
        is_fit: Booleans | None = None,
    ) -> Booleans:
        """Run `cqs.kernels.compiled.backward.differentiate`, and return which items have finite gradients.

        `when` says whether the table has the first blocks of the items, and the last. `is_buffer` says whether
        `bias_sums` is a buffer for one head, which is added to the address in column `BIAS` of each item that is fit.
        `is_fit` is the answer for earlier tables, and is changed in place: unfit items must not add to any keys.
        """
        raise_if_stopped()
        loops, shape = compiled("backward", self.dtype), self.shape
        is_fit = np.ones(len(items), bool) if is_fit is None else is_fit
        assert loops is not None  # `is_supported` has checked
        sizes = [
            *loops.room_sizes(BACKWARD_LANES, MOST_NUMBA_KEYS, shape.width, shape.value_width),
            *(shape.n_keys * loops.padded(x.shape[-1]) for x in self.gradients[0]),
            -(-shape.n_keys // PAGE_KEYS),
        ]
        *room, dk, dv, used = work.buffers("backward", sizes, self.dq.dtype)
        of_bias = (0, 0, 0) if bias_sums is None else place_of(bias_sums, self.variation.region.scores)
        loops.differentiate(
            *self.arrays, self.places, np.array(self.starts), *self.lse_and_delta, *self.factors, items,
            table.blocks, table.pieces, table.bounds, table.words, self.variation.hidden_keys, *self.changes,
            tuple(room), (dk, dv, used), MOST_NUMBA_KEYS, self.dq.reshape(-1, *self.dq.shape[-2:]),
            (table.begins, table.ends, *when), is_fit, of_bias,
            bias_sums.reshape(-1) if is_buffer and bias_sums is not None else np.empty(0, self.dtype),
            self.variation.summing,
        )  # fmt: skip
        if table.ends:
            advance(int(items[:, 3] @ table.n_rows(items[:, BLOCKS])))
        return is_fit

    def _bias_sums(self, part: Part, work: Workspace) -> tuple[Array | None, list[slice]]:
        """Return where a part adds up score gradients: its own rows, or some columns of a buffer if rows share one."""
        sums = self.bias_sums
        if sums is None or sums.shape[0] > 1:
            return sums, []
        buffer, rows = work.buffer("bias", sums.shape, sums.dtype), range(part.blocks[0].start, part.blocks[-1].stop)
        reached = sums_in_reach(self.variation.region, rows, sums.size)
        for columns in reached:
            buffer[:, columns] = 0
        return buffer, reached

    def _keep_bias_sums(self, part: Part, sums: Array, reached: list[slice], is_fit: bool) -> None:
        """Add the score gradients of a part to the total, or discard them if array code will compute the part."""
        assert self.bias_sums is not None
        if sums is not self.bias_sums:
            for columns in reached if is_fit else ():
                self.bias_sums[:, columns] += sums[:, columns]
        elif not is_fit:
            for rows in part.blocks:
                sums[rows.start : rows.stop, :] = 0

    def differentiate_carefully(self, part: Part, heads: list[int], work: Workspace, bias_sums: Array | None) -> None:
        """Compute some heads of a part by array code, which leaves hidden pairs out instead of giving them weight 0."""
        entry, kv_head, first, n_heads = heads
        batch = tuple(map(int, np.unravel_index(entry, self.dq.shape[:-3]))) if self.dq.ndim > 3 else ()
        chunks, target = (
            [KeyChunk(*(x[(*batch, kv_head, ...)] for x in c)) for c in some] for some in (self.chunks, self.gradients)
        )
        blocks = merged(list(part.blocks)) if self.variation.has_single_rows else part.blocks
        for head in range(first, first + n_heads):
            with plain_arithmetic():
                dq = differentiate(
                    rows_of_head(self.rows, (*batch, head)), chunks, target, scale=self.scale,
                    region=self.variation.at(entry, head), dtype=self.dq.dtype, blocks=blocks,
                    block_bytes=second_pass_careful_bytes(self.block_bytes), space=work, bias_sums=bias_sums,
                )  # fmt: skip
            for rows in blocks:
                block = slice(rows.start, rows.stop)
                self.dq[(*batch, head, block)] = dq[block]
            del dq  # not to be held beside that of the next head


def _with_last(steps: Iterable[Tables]) -> Iterator[tuple[Tables, bool]]:
    """Yield each step, and whether it is the last."""
    before: Tables | None = None
    for step in steps:
        if before is not None:
            yield before, False
        before = step
    if before is not None:
        yield before, True
