"""A pass before the backward pass, which makes recomputed weights sum to 1 where scores are large.

BLAS rounds a score in different ways in different places of a block, and only the forward pass uses AMX. With either,
the weights are not quite those of the forward pass. The gradients of a row's scores then do not sum to 0, and dq gets
the remainder times what all keys have in common. In trained models that may be far more than their differences. So the
weights are first computed as the backward pass will round them, and both their sum and delta are taken from them.
"""

from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from cqs.backend.allocation import zeros
from cqs.backend.amx import without_amx
from cqs.backend.arrays import namespace_of, plain_arithmetic, row_dots
from cqs.backend.threads import raise_if_stopped
from cqs.backend.workspace import Workspace
from cqs.backward.heads import keys_of_head, rows_of_head
from cqs.backward.kernel import QueryRows, score_gradients
from cqs.backward.stacks import for_each_stack
from cqs.backward.worker import GradientResult, GradientWorker
from cqs.engines import Engine
from cqs.feeds import Feed
from cqs.in_order import InOrder
from cqs.kernels import KeyChunk, Region, attend_per_head
from cqs.kernels.blocks import column_blocks, in_chunks, split_scale
from cqs.kernels.numba.kernel import attend
from cqs.kernels.recomputed_weights import Blocks, large_rows, unseeing
from cqs.kernels.stacked_on_gpu import regions_beside
from cqs.schedule import Bundle, Plan, Task
from cqs.schedule.block_sizes import blockwise_block, second_pass_careful_bytes
from cqs.second_pass.lse_rounding import is_lost_in_rounding
from cqs.sources.source import read_group
from cqs.types import Array

__all__ = ["is_compiled", "normalised", "sensitive_rows"]

_COLUMNS = 4  # of the output that are compared; a single one would often fit by chance
_CLOSER = 8  # how many times closer than vectors AMX has to come to them


def sensitive_rows(lse: Array) -> Array:
    """Return the `large_rows` below 2^23 in float32. Beyond that, another rounding of scores gives other weights."""
    xp = namespace_of(lse=lse)
    return large_rows(lse) & (xp.abs(lse) < 1 / xp.finfo(lse.dtype).eps)


def is_compiled(plan: Plan) -> bool:
    """Whether a plan for gradients is for compiled loops rather than array code."""
    return plan.setting.kernel == "numba" and not plan.setting.differentiates_scores


def normalised(
    engine: Engine, plan: Plan, worker: GradientWorker, lse: Array, dlse: Array | None, rest: Array | None,
    *, is_complete: bool,
) -> tuple[Array, Array]:  # fmt: skip
    """Return `dlse` and `rest` of a `GradientSource`, corrected in `sensitive_rows`. The worker's source has neither.

    It takes 2 T S (D + E) operations for each head, if all rows are sensitive. Unless the log-sum-exps are known to be
    those of the worker's keys alone, the plan must be for compiled loops, and a second pass follows: `_due_to_amx`.
    """
    xp, by = namespace_of(lse=lse), partial(_remainders, engine, plan, worker, lse)
    if is_complete:
        found = by(_CompiledSummingWorker if is_compiled(plan) else _SummingWorker)
    else:
        assert is_compiled(plan)
        found = _due_to_amx(lse, by(_ComparingWorker), by(_AmxComparingWorker))
    with plain_arithmetic():
        (of_lse, of_delta, *_), nothing = found, xp.zeros_like(lse)
        is_mended = sensitive_rows(lse) & xp.isfinite(of_lse)
        of_delta = xp.where(is_mended & xp.isfinite(of_delta), of_delta, nothing)
        dlse = -of_delta if dlse is None else dlse - of_delta  # the source subtracts it from delta
        return dlse, xp.where(is_mended, of_lse, nothing if rest is None else rest)


class _Remainders(NamedTuple):
    """How the results of recomputed weights differ from the given ones, `(*B, H, T)` each."""

    of_lse: Array
    of_delta: Array
    stretch: Array  # of the first `_COLUMNS` numbers of the output along the given ones, relative to them
    turn: Array  # the same across the given ones. Both are 0 unless the worker compares outputs


def _due_to_amx(lse: Array, by_vectors: _Remainders, by_amx: _Remainders) -> _Remainders:
    """Return the part of the remainders by vectors that is rounding, and not due to a sink or to other keys.

    The size of a remainder does not tell: a sink with a weight of 0.1 % looks like rounding. So the forward pass is
    repeated. Even its log-sum-exp may fit by chance, if other keys weigh as much as AMX rounds. But then the direction
    of its output, which no sink changes, is no closer to the given one than that of vectors.
    """
    with plain_arithmetic():
        fit_vectors, fit_amx = (is_lost_in_rounding(x.of_lse, lse) for x in (by_vectors, by_amx))
        was_amx = fit_amx & (_CLOSER * np.maximum(by_amx.turn, np.finfo(lse.dtype).eps) < by_vectors.turn)
        of_delta = np.where(was_amx, by_vectors.of_delta - by_amx.of_delta, 0)
        # if a single key has all weight, both outputs are the same; other keys would have moved it by their weight
        is_alone = fit_amx & (_CLOSER * (by_amx.stretch + by_amx.turn) < np.abs(by_vectors.of_lse))
        is_rounding = fit_vectors | was_amx | is_alone
        of_lse = np.where(is_rounding, by_vectors.of_lse, np.where(fit_amx, by_amx.of_lse, 0))
        return by_vectors._replace(of_lse=of_lse, of_delta=of_delta)


def _remainders(engine: Any, plan: Plan, worker: GradientWorker, lse: Array, kind: type[_SummingWorker]) -> _Remainders:
    """Return the remainders of the weights that a kind of worker computes."""
    xp, results = namespace_of(lse=lse), InOrder[GradientResult](plan)
    sums = zeros(xp, (*lse.shape, kind.n_sums), lse.dtype, lse.device)

    def add(result: GradientResult) -> None:
        heads = () if result.task.heads is None else result.task.heads.of_queries
        with plain_arithmetic():
            for group, part in zip(result.task.query_groups, result.queries, strict=True):
                sums[(*heads, ..., slice(group.start, group.stop), slice(None))] += part

    summing = kind(worker.problem, worker.source, worker.differentiate, worker.scores, plan.grain)
    engine.run(plan, summing, lambda result: results.add(result, add))
    results.check_complete()
    with plain_arithmetic():
        end = min(3, sums.shape[-1])
        stretch, turn = (xp.sum(xp.abs(x), axis=-1) for x in (sums[..., 2:end], sums[..., end:]))
        return _Remainders(xp.log(sums[..., 0]), sums[..., 1] / sums[..., 0], stretch, turn)


class _SummingWorker(GradientWorker):
    """A worker whose results have two sums for each row in place of dq: of weights, and of gradients of scores."""

    n_sums = 2

    def run(self, task: Task, threads: int = 1, feed: Feed | None = None) -> GradientResult:
        """See `GradientWorker.run`."""
        keys, parts = {group: self.source.keys(group, task.heads) for group in task.key_groups}, []
        for bundle in task.bundles:
            with plain_arithmetic():
                sums = self._of_bundle(task, bundle, [keys[group] for group in bundle.keys], threads)
            parts += [sums[..., rows.start : rows.stop, :] for rows in bundle.rows]
        return GradientResult(task, tuple(parts), ())

    def _of_bundle(self, task: Task, bundle: Bundle, chunks: list[KeyChunk], threads: int) -> Array:
        rows, region = self.rows_of(task, bundle), Region.of(bundle, self.problem, self.scores)
        xp, regions = namespace_of(q=rows.q), regions_beside(rows.q, region, task.heads)
        sums = zeros(xp, (*rows.lse.shape, 2), rows.lse.dtype, rows.lse.device)

        def add(stack: Any, of_keys: Any, _: None, space: Workspace) -> None:
            some_rows, some_keys = rows_of_head(rows, stack), keys_of_head(chunks, of_keys)
            sums[(*stack, ...)] = self._of_stack(some_rows, some_keys, regions.at(stack), space)

        for_each_stack(add, rows.q, chunks, region, self.grain, None, threads)
        return sums

    def _of_stack(self, rows: QueryRows, chunks: Sequence[KeyChunk], region: Region, space: Workspace) -> Array:
        """Return the sums of some heads. Blocks and products must be those of `differentiate`."""
        xp, dtype = namespace_of(q=rows.q), rows.lse.dtype
        arrays, sums = Blocks(xp, space), zeros(xp, (*rows.lse.shape, 2), dtype, rows.lse.device)
        for_q, for_scores = split_scale(self.problem.scale)
        most_rows, most_columns = blockwise_block(self.grain.block_bytes)
        for block in arrays.rows(region, range(rows.q.shape[-2]), most_rows):
            raise_if_stopped()
            window = slice(block.start, block.stop)
            lse = unseeing(xp, rows.lse[..., window, None])
            if not xp.any(sensitive_rows(lse)):
                continue
            q, dout = (arrays.converted(x[..., window, :], dtype) for x in (rows.q, rows.dout))
            for pieces in column_blocks(region, block, most_columns):
                raise_if_stopped()
                k, v = arrays.keys(chunks, in_chunks(pieces, [chunk.k.shape[-2] for chunk in chunks]), q)
                scores = arrays.scores(q * for_q, k, for_scores, region)
                region.change(xp, scores, block, pieces)
                weights, hidden = arrays.weights(scores, lse, region, block, pieces)
                dscores = score_gradients(arrays, weights, dout, v, rows.delta[..., window, None])
                arrays.clear(dscores, hidden)
                sums[..., window, :] += xp.stack([xp.sum(x, axis=-1) for x in (weights, dscores)], axis=-1)
        return sums


class _CompiledSummingWorker(_SummingWorker):
    """The same by the compiled forward pass, which rounds as the backward pass does if it does not use AMX."""

    may_use_amx = False

    def _of_bundle(self, task: Task, bundle: Bundle, chunks: list[KeyChunk], threads: int) -> Array:
        rows, p = self.rows_of(task, bundle), self.problem
        sums = np.zeros((*rows.lse.shape, self.n_sums), rows.lse.dtype)
        if not sensitive_rows(rows.lse).any():
            return sums
        with nullcontext() if self.may_use_amx else without_amx():
            part = attend_per_head(
                attend, rows.q, chunks, scale=p.scale, region=Region.of(bundle, p, self.scores), threads=threads,
                block_bytes=second_pass_careful_bytes(self.grain.block_bytes), heads=task.heads,
            )  # fmt: skip
        sums[..., 0], sums[..., 1] = 1, row_dots(rows.dout, part.out, sums.dtype) - rows.delta
        self._compare(task, bundle, part.out, sums[..., 2:])
        sums *= np.exp(part.lse - rows.lse + part.rest)[..., None]
        return sums

    def _compare(self, task: Task, bundle: Bundle, out: Array, into: Array) -> None:
        """Write the terms of further sums, given the output of a bundle."""


class _ComparingWorker(_CompiledSummingWorker):
    """The same, with sums of how the output deviates from the given one: one along that, and then what is left."""

    n_sums = 3 + _COLUMNS

    def _compare(self, task: Task, bundle: Bundle, out: Array, into: Array) -> None:
        heads, n = None if task.heads is None else task.heads.of_queries, min(_COLUMNS, out.shape[-1])
        for strip, rows in zip(bundle.strips, bundle.rows, strict=True):
            given = read_group("out", self.source.out, heads, strip.query)[..., :n].astype(out.dtype)
            along, left = into[..., rows.start : rows.stop, :1], into[..., rows.start : rows.stop, 1 : 1 + n]
            length = np.maximum(np.hypot.reduce(given, axis=-1, keepdims=True), np.finfo(out.dtype).tiny)
            np.subtract(out[..., rows.start : rows.stop, :n], given, out=left)
            left /= length
            given /= length
            along[..., 0] = np.vecdot(left, given)
            given *= along
            left -= given


class _AmxComparingWorker(_ComparingWorker):
    """The same with AMX, as in the forward pass."""

    may_use_amx = True
