"""The Worker: computes the partial results of a task from a source. It keeps no state and does not communicate."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Self

import numpy as np

from cqs.backend.arrays import is_of_jax, namespace_of, plain_arithmetic
from cqs.backend.blas import single_threaded_blas
from cqs.backend.dlpack import borrowed
from cqs.backend.interrupts import restoring_settings
from cqs.checks import check_listener, whole_number
from cqs.computation import Computation, joined
from cqs.errors import BackendError, OptionError, ShapeError, TileError
from cqs.events import Emit, Event, task_events
from cqs.feeds import Direct, Feed
from cqs.kernels import KERNELS, Attend
from cqs.one_task import for_one_task, refuse_other_tasks
from cqs.partial import Partial
from cqs.problem import AttentionProblem
from cqs.schedule import Bundle, Grain, Plan, Task, Tile
from cqs.scores import ALiBi, Scores
from cqs.scores.biases import check_bias_shape, numbers_of, with_numbers
from cqs.sources import ArraySource, InputSource, Source, like_of
from cqs.sources.excerpts import source_of_task

__all__ = ["TaskResult", "Worker"]


@dataclass(frozen=True, slots=True, eq=False)
class TaskResult:
    """Result of a task: one `Partial` for each of its strips, in the order of the strips.

    Parameters
    ----------
    task : Task
        Task that was computed.
    partials : sequence of Partial
        Output and log-sum-exp of each strip. The output is `(*B, H, t, E)` for the t queries of the strip, or
        `(*task.heads.shape, t, E)` if the task covers only some heads. They are of different queries, so they are
        merged with those of other tasks, and not with each other.
    events : tuple of Event
        Events of the task, if the worker recorded them instead of emitting them.
    changes_scores : bool
        Whether a softcap, bias or `score_mod` changed the scores. It must match the plan.
    signature : str, optional
        `AttentionProblem.signature` of the worker's problem. It must match the plan, if it is given.
    """

    task: Task
    partials: Sequence[Partial]
    events: tuple[Event, ...] = ()
    changes_scores: bool = False
    signature: str | None = None


@dataclass(frozen=True, slots=True, eq=False)
class Worker:
    """Runner of tasks: a problem, the source of its inputs, and the kernel that computes it. See `Worker.of`.

    Parameters
    ----------
    problem : AttentionProblem
        Shapes, scale and mask.
    source : Source
        Source of the queries, keys and values, whose shapes and dtype must be those of the problem.
    attend : kernel
        Kernel function with the signature of `cqs.kernels.Attend`.
    scores : Scores, optional
        Changes of the scores before the mask, made by `cqs.scores.Scores.of`.
    grain : Grain
        Sizes of kernel calls and their blocks, as in the plan.
    emit : function, optional
        Function that is called with every `cqs.events.Event`, from any thread.
    records : bool
        Whether to return events with the result instead of emitting them, for use in another process.
    only : Task, optional
        The task whose inputs it has, if it does not have all; see `for_task`.
    """

    problem: AttentionProblem
    source: Source
    attend: Attend
    scores: Scores | None = None
    grain: Grain = Grain()  # noqa: RUF009  # frozen
    emit: Emit = None
    records: bool = False
    only: Task | None = None
    _signature: str = field(init=False, repr=False)  # long masks take too long to describe for each task

    def __post_init__(self) -> None:
        if not isinstance(self.problem, AttentionProblem):
            remedy = "as in `Worker(plan.problem, source, attend)`"
            raise OptionError.of("problem", "be an `AttentionProblem`", type(self.problem).__name__, remedy)
        if not (hasattr(self.source, "queries") and hasattr(self.source, "keys")):
            rule, remedy = "have methods `queries` and `keys`", "for arrays give `cqs.ArraySource(q, k, v)`"
            raise OptionError.of("source", rule, type(self.source).__name__, remedy)
        if isinstance(self.source, InputSource):
            self.source.check_fits(self.problem)
        _check_type_of_scores(self.scores)
        if self.scores is not None and self.scores.heads and not self.scores.is_only_cap:
            self._check_scores(self.scores)
        if not callable(self.attend):
            remedy = "give the function of a kernel, as in `KERNELS['reference'].attend`"
            raise OptionError.of("attend", "be a function", type(self.attend).__name__, remedy)
        check_listener("emit", self.emit)
        object.__setattr__(self, "_signature", self.problem.signature)

    @classmethod
    def of(cls, plan: Plan, source: Source, scores: Scores | None = None, emit: Emit = None) -> Self:
        """Return a worker that runs the tasks as planned, with the plan's kernel and block sizes.

        See `Worker` for the other arguments. `scores` are needed if the plan is for changed scores. The JAX arrays of
        an `ArraySource` are viewed in place, as are its tensors if the kernel is for NumPy. Results are then NumPy
        arrays.

        Raises
        ------
        OptionError
            If `scores` have other options than the plan was made with. Their values are not compared.
        """
        if not isinstance(plan, Plan):
            raise OptionError.of("plan", "be a `Plan`", type(plan).__name__, "make one by `cqs.plan(q, k, v)`")
        _check_type_of_scores(scores)
        if scores is not None and (planned := plan.setting.score_options) not in ((), scores.options):
            rule, got = f"have {' and '.join(planned)}, as planned", " and ".join(scores.options) or "no option"
            raise OptionError.of("scores", rule, got, "give the same options to `Scores.of` and to `cqs.plan`")
        kernel = KERNELS[plan.setting.kernel]
        # a subclass may read in other ways
        if type(source) is ArraySource and (plan.setting.has_own_threads or is_of_jax(like_of(source.q))):
            arrays = {name: like_of(getattr(source, name)) for name in "qkv"}
            bias = None if scores is None else numbers_of(scores.bias)
            bias = None if isinstance(bias, np.ndarray) else bias
            q, k, v, view, _ = borrowed(by_cupy=False, by_numpy=True, out=None, **arrays, bias=bias)[0]
            source = ArraySource(q, k, v)
            if scores is not None and view is not bias:
                scores = replace(scores, bias=with_numbers(scores.bias, view))
        like = like_of(source.q) if isinstance(source, InputSource) else np.empty(0)
        if kernel.takes(np) and not kernel.takes(namespace_of(q=like)):  # plans for GPUs also read from NumPy
            rule = f"have NumPy arrays for the plan's kernel, {kernel.name!r}"
            remedy = "convert them, or plan with `kernel='blockwise'`"
            raise BackendError.of("source", rule, type(like).__name__, remedy)
        return cls(plan.problem, source, kernel.attend, scores, plan.grain, emit)

    def _check_scores(self, scores: Scores) -> None:
        heads, n_queries = (*self.problem.batch, self.problem.n_heads), self.problem.n_queries
        remedy = "make the scores by `Scores.of` for this problem"
        if (scores.heads, scores.n_queries) != (heads, n_queries):
            rule, got = f"be for {heads} heads of {n_queries} queries", f"{scores.heads} of {scores.n_queries}"
            raise ShapeError.of("scores", rule, got, remedy)
        if not isinstance(scores.bias, ALiBi | None):
            check_bias_shape(scores.bias, self.problem, remedy)

    @restoring_settings
    def run(self, task: Task, threads: int = 1, feed: Feed | None = None) -> TaskResult:
        """Compute the tiles of a task.

        Parameters
        ----------
        task : Task
            Task to compute.
        threads : int
            Number of threads that the kernel may use. The result does not depend on it.
        feed : Feed, optional
            Feed that supplies the inputs of the task. By default they are read from the source when they are needed.

        Returns
        -------
        TaskResult
            Result of the task. Running the task again gives the same result, bit for bit.

        Notes
        -----
        If a task runs out of memory, its finished part is kept, and the rest is divided by `cqs.divide` and computed
        part by part. The result may then differ in its last bits. It is reproducible if the same allocations fail.

        Raises
        ------
        OptionError
            If `task` is not a task of this problem, or `threads` is not a positive whole number.
        MemoryError
            If the task does not fit in memory even in parts. To join those takes twice the size of its result.
        """
        self._check_task(task)
        threads = whole_number("threads", threads, 1, "leave it out for one thread")
        listening = task_events(task.index, self.emit, self.records)
        with listening as (emit, events), plain_arithmetic(), single_threaded_blas():  # whatever the caller's settings
            computation = Computation(self.problem, self.attend, self.scores, self.grain, self.source, threads, emit)
            partials = computation.partials(task, feed or Direct(self.source, emit))
        return TaskResult(task, partials, tuple(events), self.scores is not None, self._signature)

    def for_task(self, task: Task) -> Self:
        """Return a worker that has only the queries, keys and values of one task, to be sent to another process.

        Its arrays are views, and a pickle of it has `Plan.held_bytes` of them. Of a mask or bias of T x S numbers, it
        has those of these queries and keys. This applies to NumPy arrays; other inputs and sources of your own stay as
        they are. The new worker also runs the parts that `cqs.divide` makes of the task, and raises an `OptionError`
        if it is asked for other tokens.

        Examples
        --------
        >>> import pickle, numpy as np, cqs
        >>> q, k, v = np.zeros((3, 8, 3100, 64), np.float32)
        >>> plan = cqs.plan(q, k, v, workers=31)  # a task has 6 of 31 groups
        >>> worker = cqs.Worker.of(plan, cqs.ArraySource(q, k, v))
        >>> round(len(pickle.dumps(worker.for_task(plan.task(0)))) / len(pickle.dumps(worker)), 2)
        0.19
        """
        self._check_task(task)
        if type(self.source) is InputSource or type(self.source) is ArraySource:  # a subclass may read in other ways
            return for_one_task(self, task, source=source_of_task(self.source, task))
        return for_one_task(self, task)

    def _check_task(self, task: Task) -> None:
        """Refuse what is not a task, and a task that needs tokens which the problem does not have."""
        if not isinstance(task, Task):
            raise OptionError.of("task", "be a `Task`", type(task).__name__, "take one of a plan, as in `plan.task(0)`")
        if not all(map(_is_well_formed, task.bundles)):
            rule = "have bundles with the tiles of their strips, in disjoint groups that ascend from token 0 or later"
            remedy = "make each by `Bundle.of(strips)`, of sorted strips that have keys"
            raise OptionError.of("task", rule, task, remedy)
        sizes = self.problem.n_queries, self.problem.n_keys
        ends = [(bundle.strips[-1].query.stop, bundle.keys[-1].stop) for bundle in task.bundles]
        if any(end[0] > sizes[0] or end[1] > sizes[1] for end in ends):
            rule, got = f"be of a plan for {sizes[0]} queries and {sizes[1]} keys", f"one for more, {task}"
            raise OptionError.of("task", rule, got, "take one of the plan whose `problem` this worker has")
        refuse_other_tasks(self.only, task)

    def join(self, task: Task, parts: Iterable[TaskResult]) -> TaskResult:
        """Merge the results of the parts that `cqs.divide` made of a task, given in their order.

        A job does not save this result, whose last bits differ from those of the whole task.

        Raises
        ------
        TileError
            If parts are missing or doubled, or belong to another task.
        """
        parts = tuple(parts)
        if others := [type(part).__name__ for part in parts if not isinstance(part, TaskResult)]:
            raise TileError.of("parts", "each be a `TaskResult`", others[0], "give what `run` returns for each part")
        tiles = [tile for part in parts for tile in part.task.tiles]
        is_ours = all((part.task.index, part.task.heads) == (task.index, task.heads) for part in parts)
        is_ours &= all(part.signature in (None, self._signature) for part in parts)
        is_ours &= all(part.changes_scores == (self.scores is not None) for part in parts)
        if not is_ours or _corners(tiles) != _corners(task.tiles):
            rule, remedy = "be all parts that `cqs.divide` made of the task, each once", "run those that are missing"
            remedy = remedy if is_ours else "some are of another task, or have another scale, mask or bias"
            raise TileError.of("parts", rule, f"{len(parts)} that do not make up task {task.index}", remedy)
        with plain_arithmetic():
            partials = joined(task, [(part.task, part.partials) for part in parts])
        return TaskResult(task, partials, changes_scores=self.scores is not None, signature=self._signature)


def _is_well_formed(bundle: Bundle) -> bool:
    """Whether the groups of a bundle are in order, and it has as many tiles as its strips. To compare each is slow."""
    for groups in ([strip.query for strip in bundle.strips], bundle.keys):
        ends = [end for group in groups for end in (group.start, group.stop)]
        if not ends or ends[0] < 0 or ends != sorted(ends):
            return False
    n_owned = sum(len(strip.keys) for strip in bundle.strips)
    return n_owned + len(bundle.foreign) == len(bundle.strips) * len(bundle.keys)


def _corners(tiles: Iterable[Tile]) -> dict[tuple[int, int], int]:
    """Return how often tiles cover each (query, key) pair, as differences at corners. Equal results: equal coverage.

    The number of tiles that cover a pair is the sum of the differences at all corners at or before it.
    """
    differences: Counter[tuple[int, int]] = Counter()
    for query, key in ((tile.query, tile.key) for tile in tiles):
        differences.update([(query.start, key.start), (query.stop, key.stop)])
        differences.subtract([(query.start, key.stop), (query.stop, key.start)])
    return {corner: n for corner, n in differences.items() if n}


def _check_type_of_scores(scores: object) -> None:
    if scores is not None and not isinstance(scores, Scores):
        remedy = "as in `cqs.scores.Scores.of(plan.problem, q, softcap, bias, score_mod)`"
        raise OptionError.of("scores", "be `Scores`", type(scores).__name__, remedy)
