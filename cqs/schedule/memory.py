"""Peak memory of a plan beyond the caller's arrays, computed in integers before anything is allocated."""

from dataclasses import dataclass, fields, replace
from math import prod
from typing import NamedTuple

from cqs.masks.algebra import are_heads_alike
from cqs.problem import DTYPES, AttentionProblem
from cqs.schedule.block_sizes import MERGE_BLOCK
from cqs.schedule.call_shape import CallShape
from cqs.schedule.scratch import helper_bytes, scratch_bytes
from cqs.schedule.settings import Grain, Setting, n_head_blocks
from cqs.schedule.sizes import TaskSizes
from cqs.units import format_bytes

__all__ = [
    "MERGE_ROWS",
    "SINK_ROWS",
    "UNSEEN_BYTES",
    "WRITE_BYTES",
    "Footprint",
    "OpenRows",
    "SlotBytes",
    "cached_tasks",
    "footprint",
    "objects_bytes",
    "slot_bytes",
]

_CACHED_TASKS = 4  # recently created tasks that a plan keeps in its cache
_KEPT_TILES, _TILE_BYTES = 4096, 100  # tiles in the cached tasks of a plan without a memory budget, and bytes of each
WRITE_BYTES = 1 << 20  # part of the output that is converted and written at a time
UNSEEN_BYTES = 128 << 10  # block of rows that see no key; small enough to be covered by _BASE_BYTES
SINK_ROWS = 1 << 14  # rows, over all heads, that sink logits are added to at a time on a CPU
MERGE_ROWS = 1 << 16  # the same for merging
_MERGE_VECTORS = 15  # temporary numbers per row of a merge on a CPU
_DEVICE_BASE_BYTES = 2 << 20  # alignment of arrays to 512 bytes, and fragmentation of the memory pool
_SHARE_FOR_SLOTS = 0.9  # share of the unplanned memory that slots may use; their sizes are rounded up
_MOST_PARTS = 16  # of streamed keys on a device; under a causal mask, the last few of a task are little work
_CHUNK_BYTES = 2000  # of the objects for a run of keys in a step: arrays, their views for a head, and their places
_BASE_BYTES = 1_000_000  # threads, events, mask classification, and everything else of constant size


@dataclass(frozen=True, slots=True)
class Footprint:
    """Peak memory of a call in bytes, by purpose.

    Parameters
    ----------
    output : int
        Output, if the call allocates it, and log-sum-exp, if it is returned.
    sums : int
        Accumulators of incomplete rows.
    inputs : int
        Queries, keys and values that are read into memory, including those that are read ahead.
    results : int
        Results of tasks, including those waiting to be merged, and temporary arrays of the merge.
    kernel : int
        Blocks of scores and other work arrays of the kernels, for all threads, and small groups that are joined.
    objects : int
        Tasks and other Python objects.
    """

    output: int
    sums: int
    inputs: int
    results: int
    kernel: int
    objects: int

    @property
    def total(self) -> int:
        """Sum of all parts."""
        return self.output + self.sums + self.inputs + self.results + self.kernel + self.objects

    def __str__(self) -> str:
        parts = ((field.name, getattr(self, field.name)) for field in fields(self))
        return ", ".join(f"{name} {format_bytes(size)}" for name, size in parts if size)


@dataclass(frozen=True, slots=True)
class SlotBytes:
    """Most bytes of the slots on a device that inputs are copied to.

    Parameters
    ----------
    keys, queries : int
        Bytes for keys with their values, and for queries. Both include the current task and what is copied ahead.
    """

    keys: int
    queries: int

    @property
    def total(self) -> int:
        """Sum of both."""
        return self.keys + self.queries


class OpenRows(NamedTuple):
    """The queries whose sums are incomplete between tasks.

    Parameters
    ----------
    most : int
        Most of them at a time; 0 if every task completes its own queries.
    are_in_runs : bool
        Whether those of the current task have second sums; see `Plan.merges_in_runs`.
    """

    most: int
    are_in_runs: bool


def cached_tasks(workers: int, setting: Setting) -> int:
    """Return the number of tasks that a plan of W workers caches, assuming W tiles per task."""
    return _CACHED_TASKS if setting.memory is not None else max(_KEPT_TILES // workers, _CACHED_TASKS)


def objects_bytes(setting: Setting, in_flight: int, sizes: TaskSizes) -> int:
    """Return the bytes of Python objects of tasks that are cached, that run, and whose results wait to be merged."""
    tile_bytes = 0 if setting.memory is not None else _KEPT_TILES * _TILE_BYTES
    return (_CACHED_TASKS + 2 * in_flight) * sizes.object_bytes + tile_bytes


def footprint(
    problem: AttentionProblem, sizes: TaskSizes, grain: Grain, setting: Setting, pending: OpenRows
) -> Footprint:
    """Return the peak memory of a call. With devices, it is the peak memory of each device.

    Parameters
    ----------
    problem : AttentionProblem
        Problem to compute.
    sizes : TaskSizes
        Largest sizes of the plan's tasks.
    grain, setting : Grain, Setting
        See `Plan`.
    pending : OpenRows
        Queries with incomplete sums.
    """
    call = _Call.of(problem, sizes, grain, setting)
    if setting.devices:
        slots = slot_bytes(problem, sizes, grain, setting, pending)
        return _on_device(problem, call, sizes, grain, setting, pending, slots)
    in_flight = setting.in_flight
    joined = sizes.bundle_rows * call.query_bytes if sizes.is_bundled else 0  # small strips that share a call
    result_bytes = sizes.query_rows * call.row_bytes
    unseen = 0 if problem.mask.hides_nothing else 2 * call.row_bytes  # a row for queries that see no key
    gathered = 0 if grain.gap is None else in_flight * sizes.key_groups * _CHUNK_BYTES
    all_inputs = problem.input_bytes(problem.n_queries, problem.n_keys)  # upper limit of what is read at a time
    held = Footprint(
        output=_output_bytes(problem, setting),
        sums=_sums_bytes(problem, setting, call, sizes, pending.most) + result_bytes * pending.are_in_runs,
        inputs=in_flight * min(_inputs_bytes(setting, call, sizes, grain), all_inputs),
        results=result_bytes * ((1 if in_flight == 1 else 2 * in_flight) + setting.keeps_results)
        + _merging_bytes(setting, call, sizes, grain, pending.most)
        + in_flight * _run_bytes(problem, call, sizes, grain)
        + _sinks_bytes(problem, setting, call)
        + unseen,
        kernel=_threads_bytes(call.shape, grain, setting)
        + setting.cached_bytes
        + in_flight * (setting.read_bytes + joined + call.part_bytes(problem, setting)),
        objects=_BASE_BYTES + objects_bytes(setting, in_flight, sizes) + gathered,
    )
    return replace(held, inputs=0, kernel=setting.cached_bytes + setting.read_bytes) if setting.only_merges else held


def _threads_bytes(call: CallShape, grain: Grain, setting: Setting) -> int:
    """Return the working memory of all threads. They do not share small calls, but several may run at once."""
    kernels, sizes = {setting.kernel, setting.computing_kernel}, (call, grain.block_bytes, setting.changes_scores)
    n_bytes = setting.in_flight * max(scratch_bytes(name, *sizes) for name in kernels)
    if setting.threads > setting.in_flight and setting.has_own_threads and call.is_shared:
        n_bytes += (setting.threads - setting.in_flight) * max(helper_bytes(name, *sizes) for name in kernels)
    return n_bytes


def slot_bytes(
    problem: AttentionProblem, sizes: TaskSizes, grain: Grain, setting: Setting, pending: OpenRows
) -> SlotBytes:
    """Return how `Footprint.inputs` of a device is split between keys and queries; see `footprint` for the parameters.

    The minimum is what a task needs, plus two groups of keys and one bundle of queries. If there is enough memory, the
    slots hold the keys of two tasks and all queries of one, so that copies wait only for the task before the last. In
    between, keys and queries get the same fraction of what they lack. Streamed keys get more slots if the device needs
    queued work while its thread copies the result of the task before.
    """
    call = _Call.of(problem, sizes, grain, setting)
    least, most = _fewest_slots(call, sizes, grain), _most_slots(problem, call, sizes, grain)
    missing = most.total - least.total
    if setting.memory is None or missing == 0:
        return least
    free_bytes = setting.memory - _on_device(problem, call, sizes, grain, setting, pending, least).total
    extra = min(max(int(free_bytes * _SHARE_FOR_SLOTS), 0), missing)
    keys = (most.keys - least.keys) * extra // missing
    return SlotBytes(least.keys + keys, least.queries + extra - keys)


def _fewest_slots(call: _Call, sizes: TaskSizes, grain: Grain) -> SlotBytes:
    keys = sizes.key_tokens + (1 if grain.is_streamed else 2) * sizes.ahead_keys
    return SlotBytes(keys * call.key_bytes, 2 * sizes.bundle_rows * call.query_bytes)


def _most_slots(p: AttentionProblem, call: _Call, sizes: TaskSizes, grain: Grain) -> SlotBytes:
    least = _fewest_slots(call, sizes, grain)
    if grain.is_streamed:
        returns_between = sizes.query_rows < p.n_queries or n_head_blocks(p, grain) > 1
        n_keys = min(_MOST_PARTS * sizes.ahead_keys, p.n_keys) if returns_between else 0
        return replace(least, keys=max(n_keys * call.key_bytes, least.keys))
    keys, queries = 2 * sizes.key_tokens * call.key_bytes, sizes.query_rows * call.query_bytes
    return SlotBytes(max(keys, least.keys), max(queries, least.queries))


def _on_device(
    problem: AttentionProblem,
    call: _Call,
    sizes: TaskSizes,
    grain: Grain,
    setting: Setting,
    pending: OpenRows,
    slots: SlotBytes,
) -> Footprint:
    """Return the peak memory on each device: copies of inputs, the computation, and a result being copied back."""
    result_bytes, is_summed = sizes.query_rows * call.row_bytes, setting.sums_on_device and pending.most > 0
    joined = sizes.bundle_rows * call.query_bytes if sizes.is_bundled else 0
    return Footprint(
        output=0,
        sums=(pending.most * call.row_bytes + result_bytes * pending.are_in_runs) if is_summed else 0,
        inputs=slots.total,
        results=(1 if is_summed else 2) * result_bytes
        + _merging_bytes(setting, call, sizes, grain, pending.most if is_summed else 0)
        + _run_bytes(problem, call, sizes, grain),
        kernel=scratch_bytes(setting.kernel, call.shape, grain.block_bytes, setting.changes_scores)
        + joined
        + call.part_bytes(problem, setting),
        objects=_DEVICE_BASE_BYTES,
    )


@dataclass(frozen=True, slots=True)
class _Call:
    """Shape of the largest kernel call, with the item size of sums and the bytes per row of inputs and results."""

    shape: CallShape
    wide: int
    query_bytes: int
    key_bytes: int  # of a key and its value
    row_bytes: int  # of a result: output, log-sum-exp and its rounding error

    @classmethod
    def of(cls, p: AttentionProblem, sizes: TaskSizes, grain: Grain, setting: Setting) -> _Call:
        shape = CallShape.of(p, grain, sizes)
        shape = replace(shape, is_gathered=True, is_strided=True) if setting.has_strided_keys else shape
        wide, n_kv = DTYPES[p.accumulator_dtype].itemsize, shape.batch * shape.kv_heads
        query, key = shape.n_heads * p.width * p.itemsize, n_kv * (p.width + p.value_width) * p.itemsize
        return cls(shape, wide, query, key, shape.n_heads * (p.value_width + setting.n_sums) * wide)

    def part_bytes(self, p: AttentionProblem, setting: Setting) -> int:
        """Return the bytes of the result of one batch entry, key head or head, if a call computes these apart."""
        if p.mask.is_shared and not setting.changes_scores:
            return 0
        shape, differ = self.shape, prod(p.mask.lead[-1:]) > 1
        n_heads = shape.shared if differ and are_heads_alike(p.mask, shape.shared) else 1
        n_heads = shape.kv_heads * shape.shared if shape.batch > 1 else n_heads
        return shape.n_queries * n_heads * (p.value_width + setting.n_sums) * self.wide


def _output_bytes(p: AttentionProblem, setting: Setting) -> int:
    rows, wide = prod(p.lse_shape), DTYPES[p.accumulator_dtype].itemsize
    output = rows * p.value_width * DTYPES[setting.output_dtype or p.dtype].itemsize if setting.output == "new" else 0
    return output + rows * wide * setting.keeps_lse


def _sums_bytes(p: AttentionProblem, setting: Setting, call: _Call, sizes: TaskSizes, rows_pending: int) -> int:
    if setting.is_in_place(p):  # only the log-sum-exps and their rounding errors need extra memory
        n_sums = setting.n_sums - setting.keeps_lse if rows_pending else 0
        return n_sums * prod(p.lse_shape) * call.wide
    # rows are converted before they are written, unless the output has the accumulator dtype
    converted = DTYPES[setting.output_dtype or p.dtype].itemsize != call.wide
    converted |= setting.output == "written"  # rows that are not contiguous are copied
    written = min(max(WRITE_BYTES, call.row_bytes), prod(p.out_shape) * call.wide) * converted
    if setting.is_spilled and rows_pending:  # each group is read, merged and written back
        return written + sizes.bundle_rows * call.row_bytes
    return written + rows_pending * call.row_bytes


def _merging_bytes(setting: Setting, call: _Call, sizes: TaskSizes, grain: Grain, rows_pending: int) -> int:
    """Return the temporary memory of a merge: weights of some of its rows and products of one block. On a GPU, none."""
    merged = sizes.bundle_rows if setting.is_spilled else sizes.query_rows  # sums in a file are merged group by group
    rows = sizes.call_rows if grain.is_streamed else merged if rows_pending else 0
    step = sizes.call_rows * call.row_bytes if grain.is_streamed else 0  # result for one part of the keys
    if setting.is_for_gpu:
        return step
    products = min(max(2 * MERGE_BLOCK * call.wide, call.row_bytes), 2 * rows * call.row_bytes)  # at least one query
    n_heads = call.shape.n_heads
    return products + step + _MERGE_VECTORS * min(rows * n_heads, max(MERGE_ROWS, n_heads)) * call.wide


def _run_bytes(p: AttentionProblem, call: _Call, sizes: TaskSizes, grain: Grain) -> int:
    """Return the bytes of the second sums of a strip, if streamed keys have several runs."""
    return sizes.bundle_rows * call.row_bytes if grain.has_runs(p) else 0


def _sinks_bytes(p: AttentionProblem, setting: Setting, call: _Call) -> int:
    """Return the temporary memory for adding sink logits to complete rows."""
    n_heads = call.shape.n_heads
    n_rows = n_heads * p.n_queries if setting.is_for_gpu else min(max(SINK_ROWS, n_heads), n_heads * p.n_queries)
    return _MERGE_VECTORS * n_rows * call.wide * setting.has_sink_logits


def _inputs_bytes(setting: Setting, call: _Call, sizes: TaskSizes, grain: Grain) -> int:
    """Return the bytes of the inputs that are read for a task, and of those read ahead while it is computed."""
    if not setting.is_staged:
        return 0
    queries = sizes.bundle_rows * call.query_bytes
    if grain.keys is not None:
        at_once = sizes.key_tokens if setting.is_one_by_one else sizes.ahead_keys
        return queries + at_once * call.key_bytes
    ahead = max(queries, sizes.ahead_keys * call.key_bytes) if setting.is_one_by_one else 0
    return sizes.key_tokens * call.key_bytes + queries + ahead
