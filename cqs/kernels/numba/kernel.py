"""The fast kernel for NumPy arrays where Numba is installed: compiled loops on a thread pool.

Rows are cut into blocks by the shapes alone, and each block of each head is computed by one thread, so the result is
bitwise the same on any number of threads. `cqs.kernels.compiled.loops` computes a block: scores never leave the core's
caches, keys and values are prefetched, and the GIL is released. On processors with Intel's AMX, matrix products use
AMX, which is as exact and takes at most half of the time.
"""

import threading
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import cache, lru_cache
from math import prod
from typing import Self

import numpy as np

from cqs.backend.allocation import empty
from cqs.backend.amx import MAY_USE_AMX
from cqs.backend.blas import single_threaded_blas
from cqs.backend.threads import advance, compute_threads, most_borrowed, raise_if_stopped
from cqs.backend.workspace import Workspace
from cqs.caching import lazy_property
from cqs.kernels import numpy_threads
from cqs.kernels.contract import KeyChunk, Request, check_chunks, gathered
from cqs.kernels.numba.cut import CallCut, cut_of, last_cut_of, worth_remembering
from cqs.kernels.numba.heads import Index
from cqs.kernels.numba.loop import NO_SHIFTS, Loop, Places, can_scale
from cqs.kernels.numba.modules import compiled, missing
from cqs.kernels.numba.rounds import Alone, Round, Rounds, rounds_of
from cqs.kernels.numba.scores import is_compiled
from cqs.kernels.numba.tables import KINDS, places, places_of_keys, places_of_runs
from cqs.kernels.numpy_threads import Unit
from cqs.kernels.region import Region
from cqs.locks import new_lock
from cqs.partial import Partial
from cqs.problem import DTYPES, dtype_name
from cqs.schedule.block_sizes import careful_bytes
from cqs.schedule.settings import BLOCK_BYTES
from cqs.schedule.task import even_cuts
from cqs.types import Floats

__all__ = [
    "MOST_WORK",
    "attend",
    "attend_entries",
    "cut_of_call",
    "is_computed",
    "missing",
    "new_result",
    "refusal",
    "try_in_place",
    "uses_amx",
]

MOST_WORK = 1 << 33  # multiplications between two checks for cancellation; about 0.1 s
_FEW_PAIRS = 1 << 16  # of a block that the NumPy kernel spends more time on in Python than in NumPy
_MENDED_ROWS = 256  # single rows that the NumPy kernel computes together; alone, each would take as long
_PIECES = {"float32": 3, "float16": 2, "bfloat16": 1}  # 16-bit pieces that AMX needs for a number


def refusal(request: Request) -> str | None:
    """Return why this kernel cannot be used for NumPy arrays, with a remedy; None if it can."""
    return missing()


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

    The NumPy kernel computes calls with a `score_mod`. In smaller blocks, it also computes other changes that
    `is_compiled` rejects, heads of width 0, scales that `can_scale` rejects, and single blocks whose results are not
    finite, or all too small for AMX.
    """
    if is_computed(q, chunks, scale, region):
        return _Call.of(q, chunks, scale, region, block_bytes).computed(threads)
    if region is None or not region.has_score_mod:
        block_bytes = careful_bytes(block_bytes)
    return numpy_threads.attend(q, chunks, scale=scale, region=region, threads=threads, block_bytes=block_bytes)


def attend_entries(
    q: Floats,
    chunks: Sequence[KeyChunk],
    *,
    scale: float,
    region: Region,
    entries: tuple[Index, ...],
    threads: int = 1,
    block_bytes: int = BLOCK_BYTES,
) -> Partial | None:
    """Compute what `attend` computes, for batch entries and heads with masks and biases of their own.

    `entries` are the indices into `(*B, H)` of the first head of each entry. Returns None if there is no gain over one
    call for each entry or head, or if the compiled loops do not support the call.
    """
    if not is_computed(q, chunks, scale, region.at(entries[0])):
        return None
    call = _Call.of(q, chunks, scale, region, block_bytes, entries)
    return call.computed(threads) if call.cut.can_share else None


def try_in_place(
    q: Floats, keys: KeyChunk, *, scale: float, region: Region, threads: int, block_bytes: int
) -> Partial | None:
    """Compute what `attend` computes for the `gathered` tokens of a region, but read them from where they are.

    Returns None if the compiled loops do not support the call.
    """
    if not region.is_within(q.shape[-2], keys.k.shape[-2]) or not is_compiled(region):
        return None
    if not _can_read(q, [keys], scale, None):
        return None
    return _Call.of(q, [keys], scale, region, block_bytes, is_in_place=True).computed(threads)


def is_computed(q: Floats, chunks: Sequence[KeyChunk], scale: float, region: Region | None) -> bool:
    """Whether the compiled loops support a call."""
    return is_compiled(region) and _can_read(q, chunks, scale, region)


def _can_read(q: Floats, chunks: Sequence[KeyChunk], scale: float, region: Region | None) -> bool:
    """Whether the compiled loops support these arrays and this scale."""
    dtype = DTYPES[dtype_name(q)].accumulator
    check_chunks(q, chunks, region)  # the loops read by address
    return q.shape[-1] > 0 and can_scale(scale, dtype) and compiled("loops", dtype) is not None


def uses_amx(dtype: str) -> bool:
    """Whether scores of this dtype are computed by AMX in large blocks, which rounds them in its own way."""
    return _pieces(dtype) > 0


@cache
def _pieces(dtype: str) -> int:
    """Return how many 16-bit pieces AMX needs for a number of this dtype; 0 without AMX, and for float64."""
    loops = compiled("loops", "float32") if dtype in _PIECES else None
    return _PIECES[dtype] if loops is not None and loops.has_amx() else 0


def cut_of_call(
    q_shape: tuple[int, ...], kv_shape: tuple[int, ...], sizes: tuple[int, ...], dtype: str, region: Region,
    block_bytes: int, entries: tuple[Index, ...] = (),
) -> CallCut:  # fmt: skip
    """Return how a call with inputs of this dtype is cut; see `cut_of`."""
    make_cut = last_cut_of if worth_remembering(region, q_shape[-2]) else cut_of
    itemsize, pieces = DTYPES[DTYPES[dtype].accumulator].itemsize, _pieces(dtype) if MAY_USE_AMX.get() else 0
    return make_cut(region, q_shape, kv_shape, sizes, itemsize, block_bytes, pieces, MOST_WORK, entries)


def new_result(shape: tuple[int, ...], dtype: str) -> Partial:
    """Return an unwritten result with an output of this shape."""
    sums = np.empty((2, *shape[:-1]), dtype)
    return Partial(empty(np, shape, dtype), sums[0], sums[1])


@dataclass(frozen=True, eq=False)
class _Call:
    """The arguments of one `attend`, how the call is cut, and where its result goes.

    If it `is_in_place`, `q` and the only chunk have all tokens, of which the region says which take part.
    """

    q: Floats
    chunks: Sequence[KeyChunk]
    scale: float
    cut: CallCut
    result: Partial
    is_in_place: bool
    left: set[tuple[int, ...]] = field(default_factory=set)  # for `_mend`

    @classmethod
    def of(
        cls,
        q: Floats,
        chunks: Sequence[KeyChunk],
        scale: float,
        region: Region | None,
        block_bytes: int,
        entries: tuple[Index, ...] = (),
        is_in_place: bool = False,
    ) -> Self:
        """Allocate the result."""
        kv_shape, sizes, name = chunks[0].v.shape, tuple([chunk.k.shape[-2] for chunk in chunks]), dtype_name(q)
        region = region or Region.whole(q.shape[-2], sum(sizes))
        *heads, n_rows, width = q.shape
        if is_in_place:
            n_rows, sizes = sum(map(len, region.queries)), tuple(map(len, region.keys))
        cut = cut_of_call((*heads, n_rows, width), kv_shape, sizes, name, region, block_bytes, entries)
        result = new_result((*heads, n_rows, kv_shape[-1]), DTYPES[name].accumulator)
        return cls(q, chunks, scale, cut, result, is_in_place)

    @lazy_property
    def _gathered(self) -> tuple[Floats, Sequence[KeyChunk]]:
        """The queries and keys of the region alone."""
        region = self.cut.variation.region
        return gathered(self.q, self.chunks[0], region) if self.is_in_place else (self.q, self.chunks)

    def plain(self, entry: int = 0, head: int = 0) -> numpy_threads.Call:
        """Return the same call for the NumPy kernel, in smaller blocks, with mask and scores of one entry and head."""
        cut, region = self.cut, self.cut.variation.at(entry, head)
        block_bytes = careful_bytes(cut.block_bytes)
        return numpy_threads.Call(*self._gathered, cut.sizes, self.scale, region, self.result, block_bytes)

    @lazy_property
    def _last_plain(self) -> dict[int, tuple[tuple[int, int], numpy_threads.Call]]:
        """Holds the last call of `plain` with its batch entry and head, for each thread."""
        return {}

    @lazy_property
    def _one_at_a_time(self) -> threading.RLock:
        """Lock for small blocks of the NumPy kernel. Two threads would take twice as long, waiting for the GIL."""
        return new_lock()

    @lazy_property
    def _are_zero(self) -> Callable[[Index], bool]:
        """Tells whether all values of a key head are 0. To look for each block would take quadratic time."""
        chunks = self._gathered[1]
        return lru_cache(lambda head: not any(chunk.v[head].any() for chunk in chunks))

    def _plain_of(self, entry: int, head: int) -> numpy_threads.Call:
        """Return `plain`, and keep it for the next blocks with the same mask and scores."""
        variation, thread = self.cut.variation, threading.get_ident()
        place = entry if variation.entries else 0, head if prod(variation.region.lead[-1:]) > 1 else 0
        if thread not in self._last_plain or self._last_plain[thread][0] != place:
            self._last_plain[thread] = place, self.plain(*place)
        return self._last_plain[thread][1]

    def computed(self, threads: int) -> Partial:
        """Compute the result."""
        cut = self.cut
        if cut.shape.n_keys == 0:
            return Partial.empty(np, self.result.out.shape, self.result.out.dtype)
        if self.result.lse.size > 0:
            with compute_threads(uses_blas=False) as pool:  # limiting it takes a tenth of a short call
                most = min(cut.shape.worth(threads + most_borrowed()), len(cut.heads) * len(cut.blocks))
                _ = self.arrays, self.loop  # or else several threads might make them, which plans do not count
                rounds = Rounds(cut.rounds(most))
                pool.share(range(most), lambda _, work: self.run(rounds, work), min(threads, most), most)
                if self.left:
                    pool.share(sorted(self.left), self._mend, min(threads, most))
        return self.result

    @lazy_property
    def loop(self) -> Loop:
        """The compiled loop."""
        return Loop.of(self.cut, self.scale, DTYPES[dtype_name(self.q)].accumulator)

    @lazy_property
    def arrays(self) -> Places:
        """The `places` of the queries, the shifts of their rows, and the `places` of the keys and values."""
        kind, region = KINDS[dtype_name(self.q)], self.cut.variation.region
        queries, keys = places([self.q], kind)[:, 0], places_of_keys(self.chunks, kind)
        if self.is_in_place:
            return queries, region.query_shifts, places_of_runs(keys, region.key_starts[0])
        return queries, NO_SHIFTS, keys

    def run(self, rounds: Rounds, work: Workspace) -> None:
        """Compute items that no other thread has taken, in the buffers of one thread."""
        last = None
        try:
            while (last := rounds.after(last)) is not None:
                if isinstance(last, Alone):  # the thread's buffer keeps the sums between tables
                    for step in self.cut.tables.steps(last.rows):
                        if rounds.is_closed:
                            return
                        self._attend(next(rounds_of(last.heads, step)), rounds, work)
                else:
                    self._attend(last, rounds, work)
        except BaseException:
            rounds.close()
            raise

    def _attend(self, round_: Round, rounds: Rounds, work: Workspace) -> None:
        """Compute items of a round until all are taken, then compute those again whose result is unusable."""
        n, table = len(round_.items), round_.table
        is_left = np.zeros(n, bool)
        while round_.turn[0] < n:
            raise_if_stopped()
            self.loop.run(self.arrays, round_, self.result, is_left, work)
            advance(rounds.newly_taken() * self.result.lse.size / (len(self.cut.heads) * len(self.cut.blocks)))
        if not np.count_nonzero(is_left):  # faster than `any`
            return
        items = round_.items[is_left]
        if self.cut.variation.has_single_rows:  # other threads may have their neighbours
            items[:, 4] = table.blocks[items[:, 4], 0] // _MENDED_ROWS * _MENDED_ROWS
            self.left.update(map(tuple, np.unique(items, axis=0).tolist()))
        else:
            self._attend_again([(x[:4], range(*table.blocks[x[4], :2].tolist())) for x in sorted(items.tolist())], work)

    def _mend(self, item: tuple[int, ...], work: Workspace) -> None:
        """Compute single rows again, as a block. The item has their heads and their first row."""
        *heads, first = item
        self._attend_again([(heads, range(first, min(first + _MENDED_ROWS, self.cut.shape.n_queries)))], work)

    def _attend_again(self, blocks: Sequence[tuple[Sequence[int], range]], work: Workspace) -> None:
        """Compute blocks carefully, given their heads and rows. The buffers of the loops are freed meanwhile."""
        work.clear()
        with self._one_at_a_time if self.is_in_place else nullcontext():  # so that the queries are copied once
            _ = self._gathered
        for (entry, kv_head, head, n_heads), rows in blocks:
            is_small = len(rows) * self.cut.shape.n_keys <= _FEW_PAIRS
            with self._one_at_a_time if is_small else nullcontext(), single_threaded_blas():
                self._attend_carefully(entry, kv_head, head, n_heads, rows, work)
        work.clear()

    def _attend_carefully(
        self, entry: int, kv_head: int, head: int, n_heads: int, rows: range, work: Workspace
    ) -> None:
        """Compute a block with the NumPy kernel, because results are not finite, or all too small for AMX.

        That kernel leaves hidden keys out where values are not finite, instead of giving them weight 0. It computes one
        head at a time, to keep its blocks small. Nothing is left to do if all values of the head are zero.
        """
        batch = tuple(map(int, np.unravel_index(entry, self.q.shape[:-3]))) if self.q.ndim > 3 else ()
        out = self.result.out[(*batch, slice(head, head + n_heads), slice(rows.start, rows.stop))]
        if not out.any() and self._are_zero((*batch, kv_head)):
            return  # means of zeros are exactly zero
        first = head - kv_head * self.cut.shape.shared
        for r in range(n_heads):
            plain = self._plain_of(entry, head + r)
            for cut in even_cuts(len(rows), plain.largest.rows):
                blocks = [rows[cut.start : cut.stop]]
                plain.run(Unit(batch, slice(kv_head, kv_head + 1), slice(first + r, first + r + 1), blocks), work)
