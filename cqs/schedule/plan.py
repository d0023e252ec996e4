"""The Plan: a problem and how it is cut into tasks. It is made before anything is allocated, and is small for any W."""

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from math import prod
from typing import Any, Self

from cqs.caching import lazy_property
from cqs.checks import whole_number
from cqs.errors import CQSError, OptionError
from cqs.problem import AttentionProblem
from cqs.quorum import DifferenceCover
from cqs.schedule.bundling import bundled_rows, bundles_of
from cqs.schedule.cost import Rates
from cqs.schedule.cut import Cut
from cqs.schedule.gathering import gathering_task, masks_of
from cqs.schedule.layout import Layout, layout_of
from cqs.schedule.memory import cached_tasks
from cqs.schedule.projection import Projection
from cqs.schedule.settings import Grain, Setting, head_block, n_head_blocks
from cqs.schedule.sizes import TaskSizes, bounded_sizes, counted_sizes
from cqs.schedule.task import Bundle, PlannedRead, Task, reads
from cqs.schedule.traffic import TaskReads, counted_reads, estimated_reads
from cqs.units import format_bytes, format_count, plural, shortened

__all__ = ["Plan"]

_FORMAT = "cqs.plan/3"
PLANNED = ("cqs", "tiles", "ring", "tree")
_MOST_COUNTED = 500  # tasks that are inspected one by one, which takes less than half a second


@dataclass(frozen=True)
class Plan(Projection):
    """Assignment of tiles to tasks. Tasks are created when they are asked for, never all at once.

    Parameters
    ----------
    problem : AttentionProblem
        Problem to compute.
    strategy : {"cqs", "tiles", "ring", "tree"}
        How the score matrix is cut: by a cyclic quorum set (self-attention only), into a grid of rectangles, or, for
        comparison, as ring attention or tree attention do.
    workers : int
        Number of tasks, W. If tasks are also cut by heads, there are W tasks for each block of heads.
    base : tuple of int or None
        Difference cover, for strategy "cqs" only.
    grain : Grain
        How finely the work is cut beyond that.
    setting : Setting
        Resources and options that the plan runs with.

    Notes
    -----
    A plan fixes every tile, every block and the order of merging. Its output is therefore bitwise the same for any
    number of threads and any order in which tasks finish.
    """

    problem: AttentionProblem
    strategy: str
    workers: int
    base: tuple[int, ...] | None = None
    grain: Grain = Grain()  # noqa: RUF009  # frozen
    setting: Setting = field(default_factory=Setting)

    def __post_init__(self) -> None:
        object.__setattr__(self, "workers", whole_number("workers", self.workers, 1, "see `Scheduler`"))
        if self.strategy not in PLANNED or (self.base is None) == (self.strategy == "cqs"):
            rule = f'be "cqs" with a base, or one of {", ".join(PLANNED[1:])} without'
            got = f"{self.strategy!r} with base {self.base}"
            raise OptionError.of("strategy", rule, got, "let `Scheduler` make the plan")
        if self.grain.gap is not None and not (self.strategy == "tiles" and self.grain.is_streamed):
            rule = "be None unless the strategy 'tiles' streams keys"
            raise OptionError.of("gap", rule, self.grain.gap, "let `Scheduler` make the plan")
        if self.base is not None:
            T, S, remedy = self.problem.n_queries, self.problem.n_keys, "let `Scheduler` make the plan"
            if T != S:
                raise OptionError.of("strategy", "not be 'cqs' when q and k differ in tokens", f"{T} and {S}", remedy)
            object.__setattr__(self, "base", DifferenceCover.of(self.workers, self.base).base)

    def __reduce__(self) -> tuple[Any, ...]:  # leaves out cached values
        return type(self), (self.problem, self.strategy, self.workers, self.base, self.grain, self.setting)

    def __len__(self) -> int:
        return self.workers * n_head_blocks(self.problem, self.grain)

    def task(self, i: int) -> Task:
        """Return task i, without the tiles that the mask leaves empty. O(W)."""
        i = whole_number("i", i, 0, "tasks count from 0")
        if i >= len(self):
            raise OptionError.of("i", f"be a task in 0..{len(self) - 1}", i, "`len(plan)` is the number of tasks")
        return self._task(i)

    def tasks(self) -> Iterator[Task]:
        """Iterate over the tasks in order, creating each when it is reached."""
        return (self.task(i) for i in range(len(self)))

    def reads(self, tasks: Iterable[int] | None = None) -> Iterator[PlannedRead]:
        """Yield what a worker reads for each of these tasks, or for all tasks, in order, with the size in bytes."""
        return (read for i in (range(len(self)) if tasks is None else tasks) for read in self.reads_of(self.task(i)))

    def reads_of(self, task: Task) -> Iterator[PlannedRead]:
        """Yield what a worker reads for a task, in order, with the index of the task and the size in bytes."""
        p, n_heads = self.problem, self._n_heads(task)
        n_kv_heads = n_heads * p.n_kv_heads // p.n_heads
        token_width = {"queries": n_heads * p.width, "keys": n_kv_heads * (p.width + p.value_width)}
        for read in reads(task, self.grain.keys):
            yield PlannedRead(task.index, read, token_width[read.what] * p.itemsize * len(read.group))

    @property
    def cut(self) -> Cut:
        """How the plan cuts its problem, independent of what it runs on."""
        return Cut(self.strategy, self.workers, self.base, self.grain)

    def completed_rows(self, i: int) -> range:
        """Return the queries, of the heads of task i, that task i completes if tasks are merged in order."""
        return self._layout.completed_rows(i % self.workers)

    def load(self, task: Task) -> int:
        """Return the number of visible pairs that a task computes, for one head, or summed over its different masks."""
        if not isinstance(task, Task):
            raise OptionError.of("task", "be a `Task`", type(task).__name__, "as in `plan.load(plan.task(0))`")
        masks, tiles = masks_of(self.problem.mask, task.heads), task.tiles
        return sum(mask.count(tile.query.tokens, tile.key.tokens) for mask in masks for tile in tiles)

    def loads(self) -> list[int]:
        """Return the `load` of every task, in O(W^2). If tasks have all heads, they add up to `problem.n_pairs`."""
        return [self.load(task) for task in self.tasks()]

    def held_bytes(self, task: Task) -> int:
        """Return the size in bytes of the queries, keys and values that a task reads."""
        n_queries = sum(len(group) for group in task.query_groups)
        n_keys = sum(len(group) for group in task.key_groups)
        return self.problem.input_bytes(n_queries, n_keys) * self._n_heads(task) // max(self.problem.n_batch_heads, 1)

    def partial_bytes(self, task: Task) -> int:
        """Return the size in bytes of a task's result: output, log-sum-exp and its rounding error, for each strip."""
        n_rows = sum(len(strip.query) for strip in task.strips)
        return n_rows * self._n_heads(task) * self.problem.row_bytes(self.result_dtype, self.setting.n_sums)

    @property
    def keeps_sums_on_device(self) -> bool:
        """Whether results stay on the device that computes them, and are merged there."""
        return self.setting.sums_on_device and not self.completes_each

    @property
    def n_different(self) -> int:
        """Number of tasks after which their tiles repeat: W, unless each block of heads reads keys of its own."""
        return min(self.workers, len(self)) if self.grain.gap is None or self.problem.mask.is_shared else len(self)

    @property
    def is_counted(self) -> bool:
        """Whether `traffic` is exact. Beyond 500 different tasks it is an estimate if there is a mask, or few tokens.

        That of a quorum set then ignores the mask, so under a narrow window it is many times too large.
        """
        p = self.problem
        least = 1 if self.strategy == "tree" else self.workers  # tokens
        return self.n_different <= _MOST_COUNTED or (p.mask.hides_nothing and least <= min(p.n_queries, p.n_keys))

    def seconds(self, rates: Rates | None = None) -> float:
        """Predict the run time on a machine with these rates, by default those of a typical machine."""
        p = self.problem
        return self._seconds(rates or Rates.typical(self.setting, p.dtype), p.flops(p.n_pairs))

    def _n_heads(self, task: Task) -> int:
        return self.problem.n_batch_heads if task.heads is None else prod(task.heads.shape)

    def to_json(self) -> str:
        """Return the plan as JSON. The tasks are not stored, as they follow from the other values.

        Raises
        ------
        OptionError
            If the mask holds an array or a function, as `Dense`, `Blocks`, `Ranges` and `Predicate` do. Such a plan can
            be pickled.
        """
        values = {"format": _FORMAT} | self.cut.to_dict()
        return json.dumps(values | {"setting": self.setting.to_dict(), "problem": self.problem.to_dict()})

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Read a plan written by `to_json`. The cover is verified again."""
        try:
            values: dict[str, Any] = json.loads(text)
            if values["format"] != _FORMAT:
                raise ValueError(f"the format {values['format']!r}")
            cut, setting = Cut.from_dict(values), Setting.from_dict(values["setting"])
            for part, complete in (("grain", cut.to_dict()["grain"]), ("setting", setting.to_dict())):
                if missing := complete.keys() - values[part].keys():  # with defaults, it could be another plan
                    raise KeyError(min(missing))
            problem = AttentionProblem.from_dict(values["problem"])
            if any(len(chunk) != len(problem.lse_shape) for chunk in setting.chunks):
                raise ValueError("the axes of the chunks")
            return cls(problem, cut.strategy, cut.workers, cut.base, cut.grain, setting)
        except CQSError:
            raise
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
            rule, got = f"be a plan in the format {_FORMAT}", f"{type(error).__name__}: {error}"
            raise OptionError.of("text", rule, got, "was it written by `Plan.to_json` of another cqs?") from None

    def __str__(self) -> str:
        p, of_first = self.problem, ""
        if len(self):  # there are no tasks if the batch is empty
            first_task = self.task(0)
            inputs, partials = format_bytes(self.held_bytes(first_task)), format_bytes(self.partial_bytes(first_task))
            of_first = f"reads {inputs}, returns {partials}, {format_count(self.load(first_task))} {p.pairs_unit}"
        blocks = n_head_blocks(p, self.grain)
        mask = shortened(str(p.mask))
        of_heads = f" for each of {blocks} blocks of {self.grain.divides}" if blocks > 1 else ""
        return "\n".join(
            [
                f"Plan: {plural(self.workers, 'task')}{of_heads}, {self._cut()}",
                f"  problem   q {(*p.batch, p.n_heads, p.n_queries, p.width)}, "
                f"k {(*p.batch, p.n_kv_heads, p.n_keys, p.width)}, E = {p.value_width}, {p.dtype}, {mask}",
                f"  work      {format_count(p.flops(p.n_pairs))}FLOP over {format_count(p.n_pairs)} {p.pairs_unit}",
                *([f"  task 0    {of_first}"] if of_first else []),
                f"  memory    {format_bytes(self.projected_bytes)}: {self.footprint}",
                *([f"  kernel    {self.computed_by}"] if self.computed_by else []),
            ]
        )

    @property
    def computed_by(self) -> str:
        """Kernel and devices, and why preferred kernels cannot be used. Empty if there is nothing to report."""
        setting, kernel, passed_over = self.setting, self.setting.kernel, self.setting.passed_over
        if setting.computing_kernel != kernel and "score_mod" in setting.score_options:
            kernel, passed_over = setting.computing_kernel, (*passed_over, (kernel, "it does not compile a score_mod"))
        if not setting.devices and not passed_over:
            return ""
        devices = f" on {' and '.join(setting.devices)}" if setting.devices else ""
        reasons = "".join(f"; not {name}: {reason}" for name, reason in passed_over)
        return f"{kernel}{devices}{reasons}"

    def _repr_html_(self) -> str:
        from html import escape

        title, *lines = str(self).splitlines()
        rows = "".join(f"<tr><th>{escape(line[:12].strip())}</th><td>{escape(line[12:])}</td></tr>" for line in lines)
        return f"<b>{escape(title)}</b><table>{rows}</table>"

    @lazy_property
    def _layout(self) -> Layout:
        return layout_of(self.problem, self.strategy, self.workers, self.base, self.grain.row_groups)

    @property
    def _is_trimmed(self) -> bool:
        """Whether keys that no query of a tile sees are left out of the layout's tiles."""
        return self.base is None

    @lazy_property
    def _task(self) -> Callable[[int], Task]:
        """Function that creates the tasks, and caches the most recent ones."""
        problem, grain, W, layout = self.problem, self.grain, self.workers, self._layout
        is_trimmed, most_rows = self._is_trimmed, bundled_rows(problem, grain, self.setting)

        @lru_cache(maxsize=cached_tasks(W, self.setting))
        def bundles(worker: int) -> tuple[Bundle, ...]:  # the same for every block of heads
            return bundles_of(layout.strips(worker), problem.mask, is_trimmed=is_trimmed, most_rows=most_rows)

        @lru_cache(maxsize=cached_tasks(W, self.setting))
        def task(i: int) -> Task:
            if grain.gap is not None:
                return gathering_task(problem, layout, grain, i)
            block, worker = divmod(i, W)
            return Task(i, bundles(worker), head_block(problem, grain, block))

        return task

    @lazy_property
    def sizes(self) -> TaskSizes:
        """Largest sizes of the tasks, or upper bounds if it would take long to count them."""
        if self.n_different <= _MOST_COUNTED and self.grain.gap is None:  # to find scattered keys takes long
            return counted_sizes(map(self.task, range(self.n_different)), self.grain)
        size = len(self.base or ())
        return bounded_sizes(self.problem, self.strategy, self.workers, size, self.grain, self.setting)

    @lazy_property
    def _reads(self) -> TaskReads:
        if self.n_different <= _MOST_COUNTED:
            return counted_reads(map(self.task, range(self.n_different)), self.strategy, self.workers, self.grain)
        size = len(self.base or ())
        return estimated_reads(self.problem, self.strategy, self.workers, size, self.grain, self.setting)

    def _cut(self) -> str:
        if self.base is not None:
            return f"cyclic quorum set with base {shortened(str(self.base))}"
        return {"tiles": "grid of equal rectangles", "ring": "ring of key groups", "tree": "tree over key groups"}[
            self.strategy
        ]
