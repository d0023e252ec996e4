"""The Tiler: merges partial results into the output, with every tile exactly once."""

from math import prod
from pathlib import Path
from time import perf_counter

import numpy as np
from array_api_compat import is_array_api_obj

from cqs.backend.arrays import dtype_of, is_cupy, is_numpy, is_of_jax, namespace_of, plain_arithmetic
from cqs.checks import check_listener
from cqs.errors import BackendError, DTypeError, OptionError, ShapeError, TileError
from cqs.events import BytesWritten, Emit, ResultMerged
from cqs.in_order import InOrder
from cqs.kernels import KERNELS
from cqs.partial import LogSum, Partial, RowRuns, merge_weights, two_sum
from cqs.problem import DTYPES, bytes_of, dtype_name
from cqs.schedule import HeadBlock, Plan, Strip, Task
from cqs.schedule.memory import SINK_ROWS, UNSEEN_BYTES
from cqs.schedule.task import even_cuts
from cqs.sources import ArrayOutput, Output, check_out
from cqs.sources.output import check_output
from cqs.sums import FileSums, MemorySums, OutputSums, Sums, SumsInRuns
from cqs.types import Array, HeadIndex, Namespace
from cqs.worker import TaskResult

__all__ = ["Tiler", "add_sinks"]

_BROUGHT_BYTES = 64 << 20  # most bytes of complete rows copied back from a device at a time
_LEAST_BROUGHT_BYTES = 1 << 20  # small enough to be covered by `Footprint.objects`


class Tiler:
    """Accumulator that merges the results of a plan's tasks into the output, and rejects invalid ones.

    Parameters
    ----------
    plan : Plan
        Plan whose tasks are merged.
    out : array `(*B, H, T, E)`, or Output
        Destination of the output, in the dtype of the inputs or of the accumulators. An array in the accumulators'
        dtype is used as the accumulator itself. It is overwritten at once, so it must not be an input of the workers.
        An `Output` gets each row once, when it is complete.
    sink_logits : array, `(*B, H, 1)`, optional
        Attention-sink logits, which take part in every softmax and have no value: of the library of `out`, or of JAX
        for NumPy. Required if the plan was made with them.
    emit : function, optional
        Function that is called with every `cqs.events.Event`.
    keeps_rest : bool
        Whether to keep the rounding errors of the log-sum-exp, for a later `merge`. They take as much memory as it
        does, which the plan does not count. Otherwise, the `rest` of the result may be a broadcast 0.

    Notes
    -----
    Results are merged in the order of their tasks. A result that arrives early has to wait, so the output is bitwise
    the same for any engine. Besides the output, the Tiler holds the log-sum-exp, the waiting results, and the
    incomplete sums of one block of heads. These sums may also be kept in the output itself or in a scratch file, see
    `Plan`. If `plan.merges_in_runs`, there are second sums of the size of one result. Results must not be changed
    after they were added. With sink logits, merging may overwrite them, so they cannot be added to another Tiler.
    """

    def __init__(
        self,
        plan: Plan,
        out: Array | Output,
        sink_logits: Array | None = None,
        emit: Emit = None,
        keeps_rest: bool = True,
    ) -> None:
        if not isinstance(plan, Plan):
            raise OptionError.of("plan", "be a `Plan`", type(plan).__name__, "make one by `cqs.plan` or `Scheduler`")
        check_listener("emit", emit)
        if plan.setting.has_sink_logits is not (sink_logits is not None):
            rule = "be given" if sink_logits is None else "be left out"
            remedy = "the plan was made with them" if sink_logits is None else "the plan was made without them"
            raise OptionError.of("sink_logits", rule, "none" if sink_logits is None else "some", remedy)
        problem = plan.problem
        self._output, self._finished = _as_output(out), None
        if isinstance(self._output, ArrayOutput):
            if not self._output.is_new:
                check_out(self._output.array, problem)
            like = self._output.array
        else:
            check_output(self._output, problem)
            like = np.empty(0)
        xp = namespace_of(out=like)
        if sink_logits is not None:
            sink_logits = _checked_sink_logits(sink_logits, (*problem.lse_shape[:-1], 1), like)
        dtype = dtype_of(xp, problem.accumulator_dtype)
        self._plan = plan
        self._xp = xp
        self._dtype = dtype
        wide = problem.accumulator_dtype
        self._result_dtypes = {"out": (wide, plan.result_dtype), "lse": (wide,), "rest": (wide,)}
        self._device = like.device
        self._emit = emit
        is_in_place = isinstance(self._output, ArrayOutput) and like.dtype == dtype and not plan.keeps_sums_on_device
        sums_in_place = is_in_place and not plan.completes_each
        keeps_lse = plan.setting.keeps_lse or sums_in_place
        lse = xp.full(problem.lse_shape, -xp.inf, dtype=dtype, device=like.device) if keeps_lse else None
        has_rest = keeps_lse and (keeps_rest or sums_in_place) and not is_cupy(xp)
        self._log_sums = LogSum(lse, xp.zeros_like(lse) if has_rest else None)
        self._sums = None if plan.completes_each else self._new_sums(is_in_place)
        if self._sums is not None and plan.merges_in_runs:
            self._sums = SumsInRuns(KERNELS[plan.setting.kernel].merge, self._sums)
        self._are_sums_in_place = sums_in_place
        self._sink_logits = sink_logits
        self._results = InOrder[TaskResult](plan)

    def add(self, result: TaskResult) -> None:
        """Take the result of one task. O(T E / sqrt(W)) per head.

        Raises
        ------
        TileError
            If this is not a `TaskResult`, the task does not belong to the plan, its tiles are not those of the plan, it
            was added before, its result has the wrong shape, or it was computed with another scale or mask, or without
            the changes of scores (softcap, bias, `score_mod`) that the plan was made with. Also if merging an earlier
            result failed, or after `close`. See `AttentionProblem.signature` for which masks are told apart.
        DTypeError
            If a partial result is not in the accumulators' dtype, and would lose digits unnoticed.
        BackendError
            If the results are NumPy arrays, and `out` is of another library. Also if they have to be merged with sums
            of another library; since that fails while merging, no more results are accepted then.
        OutputError
            If rows cannot be written.
        """
        if not isinstance(result, TaskResult):
            remedy = "give what `Worker.run` returns for a task of the plan"
            raise TileError.of("result", "be a `TaskResult`", type(result).__name__, remedy)
        if not isinstance(result.task, Task):
            raise TileError.of("result.task", "be a `Task`", type(result.task).__name__, "as in `plan.task(index)`")
        with plain_arithmetic():
            self._results.add(result, self._merge, self._check)

    def close(self) -> None:
        """Accept no more results, so that a late one cannot change the output."""
        self._results.close()

    @property
    def n_added(self) -> int:
        """Number of results that have been added."""
        return self._results.n_added

    def result(self) -> Partial:
        """Return the output, and its log-sum-exp, which is None if the plan does not keep it.

        Raises
        ------
        TileError
            If a task is missing. The message names its first tile.
        """
        self._results.check_complete()
        xp, (lse, rest) = self._xp, self._log_sums
        if rest is None and lse is not None and not is_cupy(xp):  # `Partial` would allocate these zeros
            rest = xp.broadcast_to(xp.zeros((), dtype=self._dtype, device=self._device), lse.shape)
        if self._finished is None:  # a file can be finished only once
            self._finished = self._output.finish()
        return Partial(self._finished, lse, rest)

    def _new_sums(self, is_in_place: bool) -> Sums:
        problem, merge = self._plan.problem, KERNELS[self._plan.setting.kernel].merge
        if is_in_place:
            assert isinstance(self._output, ArrayOutput)
            return OutputSums(merge, self._xp, Partial(self._output.array, *self._log_sums))
        if self._plan.setting.is_spilled and not self._plan.setting.devices:
            path = getattr(self._output, "path", None)  # in an output of the caller, it may be a URL or a name
            folder = str(path.parent) if isinstance(path, Path) and path.parent.is_dir() else None
            return FileSums(merge, problem.out_shape, np.dtype(problem.accumulator_dtype), folder)
        return MemorySums(merge, self._xp, problem.out_shape, self._dtype, self._device)

    def _merge(self, result: TaskResult) -> None:
        task, start = result.task, perf_counter()
        complete = self._plan.completed_rows(task.index)
        spilled = 0 if self._sums is None else self._sums.add(task.heads, task.strips, result.partials)
        if self._emit is not None:
            arrays = (x for p in result.partials for x in (p.out, p.lse, p.rest))
            n_bytes = sum(bytes_of(x) for x in arrays if x is not None)
            self._emit(ResultMerged(task=task.index, start=start, n_bytes=n_bytes, spilled_bytes=spilled))
        if self._sums is None:
            self._pass_on(result, complete)
        elif complete:
            for rows, partial, n_bytes in self._sums.take(task.heads, complete):
                self._bring(task, rows, partial, n_bytes)
                del partial  # free it before the next one is read

    def _pass_on(self, result: TaskResult, complete: range) -> None:
        """Write the rows of a task that completes its own rows, including those that see no key."""
        first = complete.start
        for strip, partial in zip(result.task.strips, result.partials, strict=True):
            self._finish_unseen(result.task, range(first, strip.query.start))
            self._bring(result.task, strip.query.tokens, partial)
            first = strip.query.stop
        self._finish_unseen(result.task, range(first, complete.stop))

    def _finish_unseen(self, task: Task, rows: range) -> None:
        for cut in even_cuts(len(rows), self._rows_at_once(task.heads)) if rows else ():
            part = rows[cut.start : cut.stop]
            shape = (*self._leading(task.heads), len(part), self._plan.problem.value_width)
            self._finish(task, part, Partial.empty(self._xp, shape, self._dtype, self._device))

    def _bring(self, task: Task, rows: range, partial: Partial, spilled: int = 0) -> None:
        """Finish complete rows. If they are on a device and the output is not, copy them from there part by part."""
        if not is_numpy(self._xp) or is_numpy(namespace_of(lse=partial.lse)):
            self._finish(task, rows, partial, spilled)
            return
        step = max(_brought_bytes(self._plan) // max(prod(partial.out.shape) // max(len(rows), 1) * 8, 1), 1)
        for first in range(0, len(rows), step):
            part = slice(first, min(first + step, len(rows)))
            piece = partial.at(..., part)
            piece = Partial(self._rounded(piece.out), piece.lse, piece.rest).on_host()
            self._finish(task, rows[part], piece)

    def _rounded(self, out: Array) -> Array:
        """Round complete rows to the output's dtype on their device, unless sink logits are still added on the host."""
        dtype = dtype_name(self._output)
        if self._sink_logits is not None or dtype != self._plan.problem.dtype:
            return out
        xp = namespace_of(out=out)
        rounded: Array = xp.astype(out, dtype_of(xp, dtype), copy=False)
        return rounded

    def _finish(self, task: Task, rows: range, partial: Partial, spilled: int = 0) -> None:
        """Write complete rows to the output, and their log-sum-exp."""
        start, heads = perf_counter(), task.heads
        lead = None if heads is None else heads.of_queries
        if self._sink_logits is not None:
            if isinstance(partial.out, np.ndarray):
                partial = partial.on_host()  # some engines return read-only arrays
            add_sinks(self._xp, partial, self._sink_logits[(*((...,) if lead is None else lead), slice(None))])
        if not self._are_sums_in_place:
            place = (*((...,) if lead is None else lead), slice(rows.start, rows.stop))
            for kept, numbers in zip(self._log_sums, (partial.lse, partial.rest), strict=True):
                if kept is not None and numbers is not None:
                    kept[place] = numbers
            if not self._round_into_output(lead, rows, partial.out):
                self._output.write(lead, rows.start, rows.stop, partial.out)
        if self._emit is not None:
            n_rows = len(rows) * prod(self._leading(heads))
            n_bytes = n_rows * self._plan.problem.value_width * _itemsize(self._output)
            self._emit(BytesWritten(task=task.index, start=start, n_bytes=n_bytes, spilled_bytes=spilled))

    def _round_into_output(self, lead: HeadIndex, rows: range, out: Array) -> bool:
        """Let the kernel round rows into a NumPy array of fewer bits. Return False if they are yet to be written."""
        array = self._output.array if isinstance(self._output, ArrayOutput) else None
        if not isinstance(array, np.ndarray) or array.dtype == out.dtype:
            return False
        part = array[(*((...,) if lead is None else lead), slice(rows.start, rows.stop), slice(None))]
        return KERNELS[self._plan.setting.kernel].round_into(part, out)

    def _leading(self, heads: HeadBlock | None) -> tuple[int, ...]:
        return self._plan.problem.lse_shape[:-1] if heads is None else heads.shape

    def _rows_at_once(self, heads: HeadBlock | None) -> int:
        row_bytes = prod(self._leading(heads)) * self._plan.problem.value_width * 8
        return max(UNSEEN_BYTES // max(row_bytes, 1), 1)

    def _check(self, result: TaskResult) -> None:
        """Reject results that were computed in another way than planned, or have the wrong shapes or dtypes."""
        task = result.task
        self._results.check_as_planned(task, result.signature, result.changes_scores, "Worker")
        strips, leading, partials = task.strips, self._leading(task.heads), result.partials
        if isinstance(partials, RowRuns) and len(task.bundles) == 1 and partials.runs == task.bundles[0].rows:
            rows = *leading, partials.runs[-1].stop
            if partials.whole.out.shape == (*rows, self._plan.problem.value_width):  # else name the strip that is wrong
                self._check_partial(strips[0], partials.whole, rows)
                return
        for strip, partial in zip(strips, partials, strict=False):
            self._check_partial(strip, partial, (*leading, len(strip.query)))
        if len(result.partials) < len(strips):
            tile = strips[len(result.partials)].tiles[0]
            raise TileError(f"{tile} is missing from the result of task {task.index}")
        if len(result.partials) > len(strips):
            raise TileError(f"task {task.index} has {len(strips)} strips, but {len(result.partials)} results came")

    def _check_partial(self, strip: Strip, partial: Partial, rows: tuple[int, ...]) -> None:
        if not isinstance(partial, Partial):
            remedy = "as in `Partial(out, lse)`"
            raise TileError.of("result.partials", "each be a `Partial`", type(partial).__name__, remedy)
        if partial.lse is None:
            raise TileError.of("result.partials", "each have an `lse`", None, "without it, they cannot be merged")
        if isinstance(partial.out, np.ndarray) and not (is_numpy(self._xp) or is_cupy(self._xp)):
            remedy = "give the Tiler a view of it, as in `out.numpy()`, or plan with `kernel='blockwise'`"
            raise BackendError.of("out", "be a NumPy array, as the results are", "one of another library", remedy)
        expected = (*rows, self._plan.problem.value_width)
        sums = partial.lse if partial.rest is None else partial.rest  # None for CuPy
        if partial.out.shape != expected or not partial.lse.shape == sums.shape == expected[:-1]:
            shapes = ", ".join(f"{tuple(x.shape)}" for x in (partial.out, partial.lse, sums))
            rule = f"have an output of shape {expected} and log-sum-exps of shape {expected[:-1]}"
            raise TileError(f"the result for {strip.tiles[0]} must {rule}, got {shapes}")
        for name, array in (("out", partial.out), ("lse", partial.lse), ("rest", sums)):
            if dtype_name(array) not in self._result_dtypes[name]:
                dtype = self._plan.problem.accumulator_dtype
                rule = f"have the accumulator's type, {dtype}, in the result for {strip.tiles[0]}"
                remedy = "partial results are kept in `problem.accumulator_dtype`, whatever the inputs' type"
                raise DTypeError.of(name, rule, dtype_name(array), remedy)


def _as_output(out: Array | Output) -> Output:
    """Wrap an array. Refuse a place on disk: converted to an array, it would never get the result."""
    if isinstance(out, (ArrayOutput, Output)):
        return out
    if not is_array_api_obj(out):
        remedy = "for a file give `cqs.sources.NpyOutput.create(path, shape, dtype)`, or `ZarrOutput.of(array).begin()`"
        raise BackendError.of("out", "be an array in memory, or an `Output`", type(out).__name__, remedy)
    return ArrayOutput(out)


def _checked_sink_logits(logits: Array, shape: tuple[int, ...], like: Array) -> Array:
    logits = np.asarray(logits) if is_of_jax(logits) else logits  # as a `Worker` views its inputs
    namespace_of(out=like, sink_logits=logits)  # raises unless they are an array of the same library
    if tuple(logits.shape) != shape:
        got, remedy = f"shape {tuple(logits.shape)}", "broadcast `logits[..., None]` to that shape"
        raise ShapeError.of("sink_logits", f"be (*B, H, 1) = {shape}", got, remedy)
    return logits


def _brought_bytes(plan: Plan) -> int:
    """Return the bytes to copy back at a time. They are first copied on the device, where no kernel runs meanwhile."""
    if plan.setting.memory is None:
        return _BROUGHT_BYTES
    footprint = plan.footprint
    return min(max(plan.setting.memory - footprint.total + footprint.kernel, _LEAST_BROUGHT_BYTES), _BROUGHT_BYTES)


def add_sinks(xp: Namespace, partial: Partial, logits: Array) -> None:
    """Add the sink logits to each softmax, in place; on a CPU to some rows at a time, which saves memory."""
    for rows in [slice(None)] if is_cupy(xp) else partial.row_cuts(SINK_ROWS):
        _add_sinks_at_once(xp, partial.at(..., rows), logits)


def _add_sinks_at_once(xp: Namespace, partial: Partial, logits: Array) -> None:
    weight, _, merged = merge_weights(xp, LogSum(partial.lse, partial.rest), LogSum(logits, None))
    out, lse = partial.out, partial.lse
    # the weight is the exponential of a difference, whose rounding error matters if the logit is large
    above, error = two_sum(lse, -xp.maximum(lse, logits))
    if partial.rest is not None:
        error = error + two_sum(above, partial.rest)[1]
    out *= (weight + weight * xp.where(xp.isfinite(error), error, xp.zeros_like(error)))[..., None]
    lse[...] = merged.lse
    if partial.rest is not None:
        partial.rest[...] = merged.rest


def _itemsize(output: Output) -> int:
    return DTYPES[dtype_name(output)].itemsize
