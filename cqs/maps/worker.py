"""The worker of a map: it sums the weights of a task's tiles over the bins of their tokens."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Self

import numpy as np

from cqs.backend.arrays import concat_rows, namespace_of, plain_arithmetic
from cqs.errors import ShapeError
from cqs.events import Emit, Event, task_events
from cqs.feeds import Feed
from cqs.kernel_events import kernel_events
from cqs.kernels import Region
from cqs.maps.bins import Bins
from cqs.maps.kernel import MapArrays, Sums, sum_stacks
from cqs.maps.numba import sum_compiled
from cqs.one_task import for_one_task, refuse_other_tasks
from cqs.problem import AttentionProblem, dtype_name
from cqs.schedule import Bundle, Grain, Group, HeadBlock, Task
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
    kernel : {"blockwise", "numba"}
        Array code for any library, or compiled loops for NumPy arrays.

    Raises
    ------
    ShapeError
        If an input has another shape or dtype than the problem says.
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
    kernel: str = "blockwise"

    def __post_init__(self) -> None:
        p, remedy = self.problem, "give the inputs of this problem, or call `cqs.attention_map`"
        due = {name: (p.input_shapes[name], p.dtype) for name in "qk"}
        due["lse"] = due["rest"] = (*p.lse_shape, 1), p.accumulator_dtype
        for name, (shape, dtype) in due.items():  # compiled loops read by address
            if (x := getattr(self, name)) is not None and (tuple(x.shape), dtype_name(x)) != (shape, dtype):
                raise ShapeError.of(name, f"be {shape} of {dtype}", f"{tuple(x.shape)} of {dtype_name(x)}", remedy)

    def run(self, task: Task, threads: int = 1, feed: Feed | None = None) -> MapResult:
        """Sum the weights of the tiles that the task owns.

        Parameters
        ----------
        task : Task
            Task to compute.
        threads : int
            Number of threads that share the task. The result does not depend on it.
        feed : Feed, optional
            Not used: inputs are read when they are needed.

        Returns
        -------
        MapResult
            Bitwise identical for the same task.
        """
        refuse_other_tasks(self.only, task)
        with task_events(task.index, self.emit, self.records) as (emit, events), plain_arithmetic():
            rows, columns = self.bins[0].of_runs(_runs(task.query_groups)), self.bins[1].of_runs(_runs(task.key_groups))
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
        region = Region.of(bundle, p, self.scores)
        q, lse = _rows("q", self.q, block, groups), _rows("lse", self.lse, block, groups)
        rest = None if self.rest is None else _rows("rest", self.rest, block, groups)
        rows, columns = map(Bins.numbers, self.bins, (_runs(groups), _runs(bundle.keys)), task_bins, strict=True)
        arrays = MapArrays(q, lse, rest, keys, rows, columns, sums)
        add = sum_compiled if self.kernel == "numba" else partial(sum_stacks, stack=self.grain.stack)
        add(arrays, scale=p.scale, region=region, heads=block, threads=threads, block_bytes=self.grain.block_bytes)


def _runs(groups: Sequence[Group]) -> list[range]:
    return [group.tokens for group in groups]


def _rows(name: str, source: Input, heads: HeadBlock | None, groups: Sequence[Group]) -> Array:
    parts = [read_group(name, source, None if heads is None else heads.of_queries, group) for group in groups]
    return parts[0] if len(parts) == 1 else concat_rows(namespace_of(q=parts[0]), parts)
