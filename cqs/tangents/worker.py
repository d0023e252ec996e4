"""The worker of tangents: it computes the contribution of a task's pairs to those of the output or of the gradients."""

from dataclasses import dataclass, replace
from typing import Self

from cqs.backend.arrays import concat_rows, namespace_of, plain_arithmetic
from cqs.backend.workspace import Workspace
from cqs.backward import BiasShape, GradientResult
from cqs.backward.gradients import BOTH, Wanted
from cqs.backward.heads import keys_of_head
from cqs.backward.stacks import for_each_stack
from cqs.backward.task_sums import TaskSums
from cqs.events import Emit
from cqs.feeds import Feed
from cqs.kernels import Region
from cqs.kernels.stacked_on_gpu import regions_beside
from cqs.masks import NoMask
from cqs.one_task import for_one_task, refuse_other_tasks, scores_of_task
from cqs.problem import AttentionProblem
from cqs.schedule import Bundle, Grain, Task
from cqs.schedule.stacks import Stack
from cqs.scores import Scores
from cqs.sources import Input, InputSource
from cqs.sources.excerpts import rows_of_task, source_of_task
from cqs.tangents.kernel import Head, Rows, add_gradient_tangents, add_output_tangents
from cqs.tangents.passes import Pass
from cqs.types import Array

__all__ = ["TangentWorker"]


@dataclass(frozen=True, slots=True, eq=False)
class TangentWorker:
    """Runs the tasks of a plan for tangents. It is stateless and does not communicate.

    Parameters
    ----------
    kind : Pass
        Which tangents it computes.
    problem : AttentionProblem
        Problem of the forward pass, which gives scale and mask.
    source, source_dot : InputSource
        Queries, keys and values in memory, and their tangents.
    of_rows : dict of Input
        The fields of `Rows` that the pass needs beside the queries and their tangents, by name.
    scores, scores_dot : Scores, optional
        Changes of scores, without a `score_mod`, and the tangent of their bias.
    grain, bias, wanted, only
        See `cqs.backward.GradientWorker`.
    """

    kind: Pass
    problem: AttentionProblem
    source: InputSource
    source_dot: InputSource
    of_rows: dict[str, Input]
    scores: Scores | None
    scores_dot: Scores | None
    grain: Grain
    bias: BiasShape | None = None
    wanted: Wanted = BOTH
    only: Task | None = None
    emit: Emit = None  # which engines ask for; tangents have no events

    def run(self, task: Task, threads: int = 1, feed: Feed | None = None) -> GradientResult:
        """Compute the contribution of the tiles that the task owns; see `cqs.backward.GradientWorker.run`.

        For tangents of the output, the result only has `queries`, with the sums of `add_output_tangents`.
        """
        refuse_other_tasks(self.only, task)
        with plain_arithmetic():
            groups = task.key_groups if self.kind.is_of_gradients else ()
            keys = {group: self.source.keys(group, task.heads) for group in groups}
            sums = TaskSums(task, keys, self.bias, self.problem.accumulator_dtype, self.wanted)
            for bundle in task.bundles:
                self._add(task, bundle, sums, threads)
        return GradientResult(task, tuple(sums.queries), tuple(sums.keys.values()), bias=tuple(sums.bias))

    def for_task(self, task: Task) -> Self:
        """Return a worker that has only the inputs of one task; see `cqs.Worker.for_task`."""
        return for_one_task(
            self, task, source=source_of_task(self.source, task), source_dot=source_of_task(self.source_dot, task),
            of_rows={name: rows_of_task(x, task) for name, x in self.of_rows.items()},
            scores_dot=scores_of_task(self.scores_dot, task),
        )  # fmt: skip

    def _add(self, task: Task, bundle: Bundle, sums: TaskSums, threads: int) -> None:
        """Add the contribution of a bundle to the sums of its task."""
        heads, groups = task.heads, [strip.query for strip in bundle.strips]
        lead = None if heads is None else heads.of_queries
        inputs = {"q": self.source.q, "q_dot": self.source_dot.q, **self.of_rows}
        strips = {name: [x.read(lead, group.start, group.stop) for group in groups] for name, x in inputs.items()}
        keys = [[source.keys(group, heads) for group in bundle.keys] for source in (self.source, self.source_dot)]
        keys.append([sums.keys[group] for group in bundle.keys if sums.keys])
        q = strips["q"][0]
        xp, of_bias = namespace_of(q=q), sums.next_of_bias(bundle, q)
        of_queries = sums.zeros((*q.shape[:-2], bundle.shape[0], self.kind.width(self.problem)), q)
        masked = Region.of(bundle, self.problem, self.scores)
        of_bundle = masked, replace(masked, mask=NoMask(), scores=self.scores_dot)
        regions = [regions_beside(q, region, heads) for region in of_bundle]

        def add(stack: Stack, of_keys: Stack, bias_sums: Array | None, space: Workspace) -> None:
            parts = {name: [strip[(*stack, ...)] for strip in x] for name, x in strips.items()}
            rows = Rows(**{name: x[0] if len(x) == 1 else concat_rows(xp, x) for name, x in parts.items()})
            chunks, chunks_dot, gradients = (keys_of_head(some, of_keys) for some in keys)
            region, region_dot = (x.at(stack) for x in regions)
            head = Head(
                rows, chunks, chunks_dot, region, region_dot, self.problem.scale, of_queries.dtype,
                self.grain.block_bytes, space,
            )  # fmt: skip
            if self.kind.is_of_gradients:
                add_gradient_tangents(head, of_queries[(*stack, ...)], gradients, bias_sums)
            else:
                add_output_tangents(head, of_queries[(*stack, ...)])

        for_each_stack(add, q, keys[0], masked, self.grain, of_bias, threads)
        sums.add_queries(bundle, of_queries)
