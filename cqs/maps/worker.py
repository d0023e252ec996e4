"""The worker of a map: it sums the weights of a task's tiles over the bins of their tokens."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import prod
from typing import Self

import numpy as np

from cqs.backend.arrays import concat_rows, dtype_of, namespace_of, plain_arithmetic
from cqs.backend.threads import compute_threads
from cqs.backend.workspace import Workspace
from cqs.events import Emit, Event, task_events
from cqs.feeds import Feed
from cqs.kernel_events import kernel_events
from cqs.kernels import Region
from cqs.kernels.stacked import StackRegions
from cqs.maps.bins import Bins, distinct
from cqs.maps.kernel import Sums, map_block, most_together, sum_weights
from cqs.one_task import for_one_task, refuse_other_tasks
from cqs.problem import AttentionProblem
from cqs.schedule import Bundle, Grain, Group, HeadBlock, Task
from cqs.schedule.call_shape import SHARED_FLOPS, effort, heads_for_threads
from cqs.schedule.stacks import Stack, grouped_stacks, is_short
from cqs.scores import Scores
from cqs.sources import Input
from cqs.sources.excerpts import keys_of_task, rows_of_task
from cqs.sources.source import read_group
from cqs.types import Array, Integers

__all__ = ["MapResult", "MapWorker"]


@dataclass(frozen=True, slots=True, eq=False)
class MapResult:
    """Contribution of a task's tiles to a map.

    Parameters
    ----------
    task : Task
        Task of the plan.
    rows, columns : int64, `(r,)` and `(c,)`
        Bins of the task's queries and keys, in increasing order.
    sums : float64, `(*B, H, r, c)`
        Sums of weights, or `(*task.heads.shape, r, c)` if the task has only some heads.
    events : tuple of Event
        Events of the task, if the worker records them.
    """

    task: Task
    rows: Integers
    columns: Integers
    sums: Sums
    events: tuple[Event, ...] = ()


@dataclass(frozen=True, slots=True, eq=False)
class MapWorker:
    """Runs the tasks of a plan for a map. It is stateless and does not communicate.

    Parameters
    ----------
    problem : AttentionProblem
        Problem that gives scale and mask. Values are not used.
    q, k, lse : Input, `(*B, H, T, D)`, `(*B, G, S, D)`, `(*B, H, T, 1)`
        Queries, keys, log-sum-exps.
    bins : two of Bins
        Bins of the queries and of the keys.
    scores : Scores, optional
        Changes of scores before the mask.
    grain : Grain
        Size of blocks of scores, as in the plan.
    emit, records
        See `cqs.Worker`.
    rest : Input, `(*B, H, T, 1)`, optional
        Rounding errors of the log-sum-exps, if they matter.
    only : Task, optional
        The task whose inputs it has, if it does not have all; see `for_task`.
    """

    problem: AttentionProblem
    q: Input
    k: Input
    lse: Input
    bins: tuple[Bins, Bins]
    scores: Scores | None = None
    grain: Grain = Grain()  # noqa: RUF009  # frozen
    emit: Emit = None
    records: bool = False
    rest: Input | None = None
    only: Task | None = None

    def run(self, task: Task, threads: int = 1, feed: Feed | None = None) -> MapResult:
        """Sum the weights of the tiles that the task owns.

        Parameters
        ----------
        task : Task
            Task to compute.
        threads : int
            Number of threads that share the heads. The result does not depend on it.
        feed : Feed, optional
            Not used: inputs are read when they are needed.

        Returns
        -------
        MapResult
            Bitwise identical for the same task.
        """
        refuse_other_tasks(self.only, task)
        with task_events(task.index, self.emit, self.records) as (emit, events), plain_arithmetic():
            bins = self.bins[0].numbers(_tokens(task.query_groups)), self.bins[1].numbers(_tokens(task.key_groups))
            rows, columns = (distinct(numbers)[0] for numbers in bins)
            p, heads = self.problem, task.heads
            sums = np.zeros((*(p.lse_shape[:-1] if heads is None else heads.shape), len(rows), len(columns)))
            lead = None if heads is None else heads.of_keys
            keys = {group: read_group("k", self.k, lead, group) for group in task.key_groups}
            for bundle in task.bundles:
                with kernel_events(emit, task, bundle, sums.shape[:-2]):
                    self._bundle(bundle, heads, [keys[group] for group in bundle.keys], (rows, columns), sums, threads)
        return MapResult(task, rows, columns, sums, tuple(events))

    def for_task(self, task: Task) -> Self:
        """Return a worker that has only the inputs of one task; see `cqs.Worker.for_task`."""
        q, lse = (rows_of_task(x, task) for x in (self.q, self.lse))
        rest = None if self.rest is None else rows_of_task(self.rest, task)
        return for_one_task(self, task, q=q, k=keys_of_task(self.k, task), lse=lse, rest=rest)

    def _bundle(
        self,
        bundle: Bundle,
        block: HeadBlock | None,
        keys: list[Array],
        task_bins: tuple[Integers, Integers],
        sums: Sums,
        threads: int,
    ) -> None:
        """Add the weights of a bundle's tiles to `sums`, for all heads of a block."""
        p, groups = self.problem, [strip.query for strip in bundle.strips]
        region = Region.of(bundle, p.mask, self.scores)
        q, lse = _rows("q", self.q, block, groups), _rows("lse", self.lse, block, groups)
        rest = None if self.rest is None else _rows("rest", self.rest, block, groups)
        of_tokens = tuple(
            np.searchsorted(numbers, bins.numbers(_tokens(of)))
            for numbers, bins, of in zip(task_bins, self.bins, (groups, bundle.keys), strict=True)
        )
        dtype, shared = dtype_of(namespace_of(q=q), p.accumulator_dtype), p.n_heads // p.n_kv_heads
        regions = StackRegions(region, block)

        def work(stacks: tuple[Stack, Stack], space: Workspace) -> None:
            stack, index, of_keys = stacks[0], (*stacks[0], ...), (*stacks[1], ...)
            with plain_arithmetic():  # applies to the current thread only
                sum_weights(
                    q[index], lse[index][..., 0], [x[of_keys] for x in keys],
                    (of_tokens[0], of_tokens[1]), sums[index], scale=p.scale, region=regions.at(stack),
                    dtype=dtype, block_bytes=self.grain.block_bytes, space=space,
                    rest=None if rest is None else rest[index],
                )  # fmt: skip

        with compute_threads() as pool:
            pool.share(_stacks(sums.shape[:-2], shared, p.width, region, self.grain.block_bytes), work, threads)


def _stacks(
    shape: tuple[int, ...], shared: int, width: int, region: Region, block_bytes: int
) -> list[tuple[Stack, Stack]]:
    """Cut the heads `(*B, H)` into `grouped_stacks`."""
    (*batch, H), T, S = shape, max(region.n_rows, 1), max(region.n_columns, 1)
    numbers, columns = most_together(block_bytes), min(map_block(T, width, block_bytes)[1], S)
    most = min(numbers // (T * max(columns, width)), max(numbers // (columns * max(width, 1)), 1) * shared)
    worth_a_thread = SHARED_FLOPS // max(effort(1, T, S, width), 1)
    most = min(most, max(heads_for_threads(prod(shape), T, shared), worth_a_thread))
    if prod(lead := region.mask.lead) > 1 and not is_short(T, S, block_bytes):
        most = min(most, H if lead[-1] == 1 else 1)  # only heads with the same mask
    return list(grouped_stacks((*batch, H // shared, shared), max(most, 1)))


def _tokens(groups: Sequence[Group]) -> Integers:
    return np.concatenate([np.empty(0, np.int64), *(np.arange(group.start, group.stop) for group in groups)])


def _rows(name: str, source: Input, heads: HeadBlock | None, groups: Sequence[Group]) -> Array:
    parts = [read_group(name, source, None if heads is None else heads.of_queries, group) for group in groups]
    return parts[0] if len(parts) == 1 else concat_rows(namespace_of(q=parts[0]), parts)
