"""Sums over the recomputed weights of each row, which show how these differ from the weights of the forward pass."""

from collections.abc import Sequence
from contextlib import nullcontext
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
from cqs.feeds import Feed
from cqs.in_order import InOrder
from cqs.kernels import KeyChunk, Region, attend_per_head
from cqs.kernels.blocks import column_blocks, in_chunks, split_scale
from cqs.kernels.numba.kernel import attend
from cqs.kernels.recomputed_weights import Blocks, large_rows, unseeing
from cqs.kernels.stacked_on_gpu import regions_beside
from cqs.schedule import Bundle, Plan, Task
from cqs.schedule.block_sizes import blockwise_block, second_pass_careful_bytes
from cqs.types import Array

__all__ = ["CompiledSummingWorker", "Remainders", "SummingWorker", "row_sums", "sensitive_rows"]


def sensitive_rows(lse: Array) -> Array:
    """Return the `large_rows` below 2^23 in float32. Beyond that, another rounding of scores gives other weights."""
    xp = namespace_of(lse=lse)
    return large_rows(lse) & (xp.abs(lse) < 1 / xp.finfo(lse.dtype).eps)


class Remainders(NamedTuple):
    """By how much the log-sum-exp and delta of recomputed weights exceed the given ones, `(*B, H, T)` each."""

    of_lse: Array
    of_delta: Array

    @classmethod
    def of(cls, sums: Array) -> Remainders:
        """Return the remainders that `row_sums` show."""
        with plain_arithmetic():
            return cls(namespace_of(sums=sums).log(sums[..., 0]), sums[..., 1] / sums[..., 0])


def row_sums(engine: Any, plan: Plan, worker: GradientWorker, lse: Array, kind: type[SummingWorker]) -> Array:
    """Return the sums that a kind of worker computes, over all tasks, `(*B, H, T, kind.n_sums)`."""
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
    return sums


class SummingWorker(GradientWorker):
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


class CompiledSummingWorker(SummingWorker):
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
