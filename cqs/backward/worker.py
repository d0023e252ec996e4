"""The worker of the backward pass: it computes the contribution of a task's pairs to the gradients."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Self

from cqs.backend.arrays import concat_rows, namespace_of, plain_arithmetic, row_dots
from cqs.backward.bias import BiasShape
from cqs.backward.deltas import compiled_row_dots
from cqs.backward.gradients import BOTH, Wanted
from cqs.backward.heads import Differentiate
from cqs.backward.kernel import QueryRows
from cqs.backward.numba import differentiate_compiled
from cqs.backward.per_head import differentiate_per_head
from cqs.backward.source import GradientSource
from cqs.backward.task_sums import TaskSums
from cqs.errors import OptionError
from cqs.events import Emit, Event, task_events
from cqs.feeds import Feed
from cqs.kernel_events import kernel_events
from cqs.kernels import KeyChunk, Region
from cqs.one_task import for_one_task, refuse_other_tasks
from cqs.problem import AttentionProblem
from cqs.schedule import Bundle, Grain, Task
from cqs.scores import Scores
from cqs.scores.score_mod_gradients import Terms
from cqs.types import Array

__all__ = ["GradientResult", "GradientWorker"]


@dataclass(frozen=True, slots=True, eq=False)
class GradientResult:
    """Contribution of a task's pairs to the gradients.

    Parameters
    ----------
    task : Task
        Task of the plan.
    queries : tuple of array
        Gradients of the queries of each strip, `(*B, H, t, D)`, or `(*h, t, D)` if the task has only a block of
        heads of the shape h.
    keys : tuple of KeyChunk
        Gradients of each group of keys and values, `(*B, G, s, D)` and `(*B, G, s, E)`, or those of the block.
    events : tuple of Event
        Events of the task, if the worker records them.
    bias : tuple of array
        Contribution of each bundle to the gradient of the bias, if that is requested: `(*B, H, t, s)` or `(*h, t, s)`,
        with size 1 along the axes where the bias has size 1. For a `Relative` bias, one contribution of all bundles to
        the whole table, `(*B, H, 1, T + S - 1)` or `(*h, 1, T + S - 1)`.
    captured : list or None
        Contribution to the gradients of tensors that a `score_mod` captures; see `CapturedSums.take`.
    changes_scores, signature : optional
        As in `cqs.TaskResult`. They must match the plan, if they are given.
    """

    task: Task
    queries: tuple[Array, ...]
    keys: tuple[KeyChunk, ...]
    events: tuple[Event, ...] = ()
    bias: tuple[Array, ...] = ()
    captured: Terms | None = None
    changes_scores: bool | None = None
    signature: str | None = None


@dataclass(frozen=True, slots=True, eq=False)
class GradientWorker:
    """Runs the tasks of a plan backwards. It is stateless and does not communicate.

    Parameters
    ----------
    problem : AttentionProblem
        Problem of the forward pass, which gives scale and mask.
    source : GradientSource
        Source that the groups of a task are read from.
    differentiate : function
        Function that computes the gradients of all heads.
    scores : Scores, optional
        Changes of scores before the mask. A `score_mod` must take tensors of PyTorch, which differentiates it.
    grain : Grain
        Size of blocks of scores, as in the plan.
    emit : function, optional
        Function that is called with every `cqs.events.Event`, from any thread.
    records : bool
        Whether events are returned with the result, for example from another process.
    bias : BiasShape, optional
        Shape of the bias, if its gradient is requested.
    wanted : Wanted
        Whether the gradients of keys and of values are computed.
    only : Task, optional
        The task whose inputs it has, if it does not have all; see `for_task`.
    """

    problem: AttentionProblem
    source: GradientSource
    differentiate: Differentiate
    scores: Scores | None = None
    grain: Grain = Grain()  # noqa: RUF009  # frozen
    emit: Emit = None
    records: bool = False
    bias: BiasShape | None = None
    wanted: Wanted = BOTH
    only: Task | None = None
    _signature: str = field(init=False, repr=False)  # long masks take too long to describe for each task

    def __post_init__(self) -> None:
        if not isinstance(self.problem, AttentionProblem):
            raise OptionError.of("problem", "be an `AttentionProblem`", type(self.problem).__name__, "as a plan has")
        if not isinstance(self.source, GradientSource):
            remedy = "beside q, k and v, gradients need `out`, `dout` and `lse`"
            raise OptionError.of("source", "be a `GradientSource`", type(self.source).__name__, remedy)
        self.source.inputs.check_fits(self.problem)
        object.__setattr__(self, "_signature", self.problem.signature)

    def run(self, task: Task, threads: int = 1, feed: Feed | None = None) -> GradientResult:
        """Compute the contribution of the tiles that the task owns.

        Parameters
        ----------
        task : Task
            Task to compute.
        threads : int
            Number of threads that share the heads, or the rows. The result does not depend on it.
        feed : Feed, optional
            Not used: inputs are read when they are needed.

        Returns
        -------
        GradientResult
            Bitwise identical for the same task. It takes about 2.5 times the operations of attention.
        """
        refuse_other_tasks(self.only, task)
        with task_events(task.index, self.emit, self.records) as (emit, events), plain_arithmetic():
            keys = {group: self.source.keys(group, task.heads) for group in task.key_groups}
            sums = TaskSums(task, keys, self.bias, self.problem.accumulator_dtype, self.wanted)
            scores = None if self.scores is None else self.scores.of_task()
            for bundle in task.bundles:
                self._add(task, bundle, [keys[group] for group in bundle.keys], scores, sums, threads, emit)
        captured = None if scores is None or scores.captured is None else scores.captured.take()
        return GradientResult(
            task, tuple(sums.queries), tuple(sums.keys.values()), tuple(events), tuple(sums.bias), captured,
            changes_scores=scores is not None, signature=self._signature,
        )  # fmt: skip

    def for_task(self, task: Task) -> Self:
        """Return a worker that has only the inputs of one task; see `cqs.Worker.for_task`."""
        return for_one_task(self, task, source=self.source.for_task(task))

    def rows_of(self, task: Task, bundle: Bundle, threads: int = 1) -> QueryRows:
        """Read the rows of all strips of a bundle."""
        is_compiled = self.differentiate is differentiate_compiled and not (self.scores and self.scores.score_mod)
        dots: Callable[..., Array] = partial(compiled_row_dots, threads=threads) if is_compiled else row_dots
        return _joined([self.source.rows(strip.query, task.heads, dots) for strip in bundle.strips])

    def _add(
        self, task: Task, bundle: Bundle, chunks: list[KeyChunk], scores: Scores | None, sums: TaskSums, threads: int,
        emit: Emit,
    ) -> None:  # fmt: skip
        """Add the contribution of a bundle to the sums of its task."""
        of_keys, of_bias = [sums.keys[group] for group in bundle.keys], sums.next_of_bias(bundle, chunks[0].k)
        region = Region.of(bundle, self.problem, scores)
        rows = self.rows_of(task, bundle, threads)
        with kernel_events(emit, task, bundle, rows.q.shape[:-2]):
            dq = differentiate_per_head(
                self.differentiate, rows, chunks, of_keys, scale=self.problem.scale, region=region, threads=threads,
                grain=self.grain, heads=task.heads, bias_sums=of_bias,
            )  # fmt: skip
        sums.add_queries(bundle, dq)


def _joined(parts: Sequence[QueryRows]) -> QueryRows:
    """Concatenate the rows of several strips."""
    if len(parts) == 1:
        return parts[0]
    xp = namespace_of(q=parts[0].q)
    q, dout, lse, delta = zip(*parts, strict=True)
    return QueryRows(concat_rows(xp, q), concat_rows(xp, dout), xp.concat(lse, axis=-1), xp.concat(delta, axis=-1))
