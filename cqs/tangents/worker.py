"""The worker of tangents: it computes the contribution of a task's pairs to those of the output or of the gradients."""

from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Self

from cqs.backend.arrays import concat_rows, dtype_of, namespace_of, plain_arithmetic
from cqs.backend.threads import Workspace
from cqs.backward import BiasShape, GradientResult
from cqs.backward.per_head import for_each_head
from cqs.events import Emit
from cqs.feeds import Feed
from cqs.kernels import KeyChunk, Region
from cqs.masks import NoMask
from cqs.one_task import for_one_task, refuse_other_tasks
from cqs.problem import AttentionProblem
from cqs.schedule import Bundle, Grain, Group, Task
from cqs.schedule.task import head_in_problem
from cqs.scores import Scores
from cqs.sources import Input, InputSource
from cqs.sources.excerpts import rows_of_task, source_of_task
from cqs.tangents.kernel import Head, Rows, add_gradient_tangents, add_output_tangents
from cqs.types import Array

__all__ = ["TangentWorker"]


@dataclass(frozen=True, slots=True, eq=False)
class TangentWorker:
    """Runs the tasks of a plan for tangents. It is stateless and does not communicate.

    Parameters
    ----------
    problem : AttentionProblem
        Problem of the forward pass, which gives scale and mask.
    source, source_dot : InputSource
        Queries, keys and values in memory, and their tangents.
    of_rows : tuple of Input
        The fields of `Rows` after the queries and their tangents: one for tangents of the output, or all six for those
        of the gradients.
    scores, scores_dot : Scores, optional
        Changes of scores, without a `score_mod`, and the tangent of their bias.
    grain, bias, only
        See `cqs.backward.GradientWorker`.
    """

    problem: AttentionProblem
    source: InputSource
    source_dot: InputSource
    of_rows: tuple[Input, ...]
    scores: Scores | None
    scores_dot: Scores | None
    grain: Grain
    bias: BiasShape | None = None
    only: Task | None = None
    emit: Emit = None  # which engines ask for; tangents have no events

    @property
    def is_of_gradients(self) -> bool:
        """Whether it computes tangents of the gradients, and not of the output."""
        return len(self.of_rows) > 1

    def run(self, task: Task, threads: int = 1, feed: Feed | None = None) -> GradientResult:
        """Compute the contribution of the tiles that the task owns; see `cqs.backward.GradientWorker.run`.

        For tangents of the output, the result only has `queries`, with the sums of `add_output_tangents`.
        """
        refuse_other_tasks(self.only, task)
        p, lead = self.problem, self.problem.lse_shape[:-1] if task.heads is None else task.heads.shape
        width = p.width if self.is_of_gradients else 2 * p.value_width + 2
        queries: list[Array] = []
        of_bias: list[Array] = []
        with plain_arithmetic():
            keys = {group: self.source.keys(group, task.heads) for group in task.key_groups if self.is_of_gradients}
            of_keys = {group: KeyChunk(*(self._zeros(x.shape, x) for x in chunk)) for group, chunk in keys.items()}
            for bundle in task.bundles:
                like = self.source.queries(bundle.strips[0].query, task.heads)
                if self.bias is not None and not (self.bias.is_relative and of_bias):
                    of_bias.append(self._zeros(self.bias.part(bundle, task.heads), like))
                sums = self._zeros((*lead, bundle.shape[0], width), like)
                self._bundle(task, bundle, sums, of_keys, of_bias[-1] if of_bias else None, threads)
                ends = accumulate((len(strip.query) for strip in bundle.strips), initial=0)
                queries += (sums[..., start:stop, :] for start, stop in pairwise(ends))
        return GradientResult(task, tuple(queries), tuple(of_keys.values()), bias=tuple(of_bias))

    def for_task(self, task: Task) -> Self:
        """Return a worker that has only the inputs of one task; see `cqs.Worker.for_task`."""
        return for_one_task(
            self, task, source=source_of_task(self.source, task), source_dot=source_of_task(self.source_dot, task),
            of_rows=tuple(rows_of_task(x, task) for x in self.of_rows),
            scores_dot=for_one_task(replace(self, scores=self.scores_dot), task).scores,
        )  # fmt: skip

    def _bundle(
        self, task: Task, bundle: Bundle, sums: Array, of_keys: dict[Group, KeyChunk], of_bias: Array | None,
        threads: int,
    ) -> None:  # fmt: skip
        """Add the contribution of a bundle to the sums of its queries, of its keys, and of the bias."""
        xp, heads = namespace_of(sums=sums), task.heads
        lead, groups = None if heads is None else heads.of_queries, [strip.query for strip in bundle.strips]
        inputs = self.source.q, self.source_dot.q, *self.of_rows
        strips = [[x.read(lead, group.start, group.stop) for group in groups] for x in inputs]
        keys = [[source.keys(group, heads) for group in bundle.keys] for source in (self.source, self.source_dot)]
        keys.append([of_keys[group] for group in bundle.keys if of_keys])
        regions = Region.of(bundle, self.problem.mask, self.scores), Region.of(bundle, NoMask(), self.scores_dot)

        def add(b: tuple[int, ...], g: int, h: int, bias_sums: Array | None, space: Workspace) -> None:
            parts = ([strip[(*b, h, ...)] for strip in x] for x in strips)
            rows = Rows(*(x[0] if len(x) == 1 else concat_rows(xp, x) for x in parts))
            chunks, chunks_dot, gradients = ([KeyChunk(*(x[(*b, g, ...)] for x in c)) for c in some] for some in keys)
            region, region_dot = (x.at(head_in_problem(heads, b, h)) for x in regions)
            head = Head(
                rows, chunks, chunks_dot, region, region_dot, self.problem.scale, sums.dtype, self.grain.block_bytes,
                space,
            )  # fmt: skip
            if self.is_of_gradients:
                add_gradient_tangents(head, sums[(*b, h, ...)], gradients, bias_sums)
            else:
                add_output_tangents(head, sums[(*b, h, ...)])

        for_each_head(add, tuple(sums.shape[:-2]), keys[0][0].k.shape[-3], of_bias, threads)

    def _zeros(self, shape: tuple[int, ...], like: Array) -> Array:
        xp = namespace_of(like=like)
        return xp.zeros(shape, dtype=dtype_of(xp, self.problem.accumulator_dtype), device=like.device)
