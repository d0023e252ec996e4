"""An engine that computes and saves only missing results, and loads the others."""

from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, fields, replace
from time import perf_counter
from typing import Any, Self

from cqs.engines import Accept, Engine
from cqs.errors import SourceError
from cqs.events import Emit, Event, ResultLoaded, ResultSaved
from cqs.feeds import Feed
from cqs.jobs.directory import JobDirectory
from cqs.jobs.job import Job
from cqs.jobs.manifest import Manifest
from cqs.jobs.records import OtherTilesError
from cqs.locks import new_lock
from cqs.schedule import Plan, Task
from cqs.units import plural
from cqs.worker import TaskResult, Worker

__all__ = ["ResumingEngine"]


@dataclass(frozen=True, slots=True)
class ResumingEngine:
    """Engine that runs missing tasks on another engine, and saves their results in a job.

    Parameters
    ----------
    engine : Engine
        Engine that runs the missing tasks.
    job : Job
        Job with the saved results. It must have begun.
    """

    engine: Engine
    job: Job

    def run(self, plan: Plan, worker: Worker, accept: Accept, tasks: Sequence[int] | None = None) -> None:
        """Pass on results in the plan's order, both loaded and newly computed ones."""
        assert self.job.manifest is not None
        place = _Results(self.job.directory, self.job.manifest)
        tasks = range(len(plan)) if tasks is None else tasks
        missing = self.job.missing(tasks)
        if missing and plan.setting.only_merges:  # the budget has no room to compute them
            raise SourceError(f"results were removed from {self.job.directory.path} meanwhile; run again")
        saved = _Without(tasks, missing)
        comes_from_device = bool(plan.setting.devices)  # then results are saved after their download

        def pass_on(end: int) -> None:
            for i in saved.before(end):
                accept(place.loaded(plan.task(i), plan.setting.changes_scores, worker.emit))

        taking = new_lock()  # engines may pass on results from several threads at the same time

        def take(result: TaskResult) -> None:
            with taking:
                if isinstance(result, TaskResult):  # else `accept` raises an error
                    if comes_from_device:
                        place.save(result, worker.emit)
                    pass_on(result.task.index)
                accept(result)

        if missing:
            pass_on(missing[0])
            runner = worker if comes_from_device else _KeepingWorker.saving(worker, place, plan)
            self.engine.run(plan, runner, take, missing)
        pass_on(len(plan))


class _Without:
    """The tasks of one sequence that are not in another, both in increasing order. Each is yielded once."""

    def __init__(self, tasks: Sequence[int], excluded: Sequence[int]) -> None:
        self._tasks, self._excluded = tasks, excluded
        self._n_tasks = self._n_excluded = 0  # positions in the two sequences

    def before(self, end: int) -> Iterator[int]:
        """Yield the tasks before `end` that have not been yielded yet."""
        while self._n_tasks < len(self._tasks) and self._tasks[self._n_tasks] < end:
            i = self._tasks[self._n_tasks]
            self._n_tasks += 1
            if self._n_excluded < len(self._excluded) and self._excluded[self._n_excluded] == i:
                self._n_excluded += 1
            else:
                yield i


@dataclass(frozen=True, slots=True)
class _Results:
    """The saved results of one job."""

    directory: JobDirectory
    manifest: Manifest

    def save(self, result: TaskResult, emit: Emit) -> None:
        """Save a result, and emit an event."""
        start = perf_counter()
        n_bytes = self.directory.save(self.manifest, result)
        if emit is not None:
            emit(ResultSaved(task=result.task.index, start=start, n_bytes=n_bytes))

    def found(self, task: Task, changes_scores: bool, emit: Emit) -> TaskResult | None:
        """Load the result of a task if there is one, or return None."""
        return self.loaded(task, changes_scores, emit) if self.directory.has(self.manifest, task.index) else None

    def loaded(self, task: Task, changes_scores: bool, emit: Emit) -> TaskResult:
        """Load a saved result, and emit an event."""
        start = perf_counter()
        try:
            result, n_bytes = self.directory.load(self.manifest, task, changes_scores)
        except OtherTilesError:  # nothing is damaged
            raise
        except SourceError as error:
            n_removed = len(self.directory.drop_damaged(self.manifest))
            if n_removed == 0:
                raise SourceError(f"{error}; check the disk, or delete this file and run again") from None
            damaged = plural(n_removed, "result")
            raise SourceError(f"{error}; removed {damaged}: run again, which computes what is missing") from None
        if emit is not None:
            emit(ResultLoaded(task=task.index, start=start, n_bytes=n_bytes))
        return result


@dataclass(frozen=True, slots=True, eq=False)
class _PlannedTasks:
    """The tasks of a job. Another process plans them again: once, and not for each task that it is sent."""

    key: str
    plan: Plan

    def __contains__(self, task: object) -> bool:
        return isinstance(task, Task) and 0 <= task.index < len(self.plan) and task == self.plan.task(task.index)

    def __reduce__(self) -> tuple[Any, ...]:
        return _received, (self.key, self.plan)


_last: list[_PlannedTasks] = []  # of the job whose tasks this process was sent last


def _received(key: str, plan: Plan) -> _PlannedTasks:
    known = next((tasks for tasks in _last if tasks.key == key), None)  # another thread may replace it at any time
    tasks = _PlannedTasks(key, plan) if known is None else known
    _last[:] = [tasks]
    return tasks


@dataclass(frozen=True, slots=True, eq=False)
class _KeepingWorker(Worker):
    """A worker that saves each result as soon as it is computed, in the process that computes it.

    If another run has saved the result of a task in the meantime, that result is loaded. Results of tasks that are not
    the plan's, such as the parts that `cqs.divide` makes, are not saved.
    """

    place: _Results | None = None
    tasks: Container[Task] = ()

    @classmethod
    def saving(cls, worker: Worker, place: _Results, plan: Plan) -> _KeepingWorker:
        """Return a copy of a worker that also saves its results."""
        tasks = _PlannedTasks(place.manifest.key, plan)
        arguments = {field.name: getattr(worker, field.name) for field in fields(Worker) if field.init}
        return cls(**arguments, place=place, tasks=tasks)

    def for_task(self, task: Task) -> Self:
        """Return a worker for one task, without the plan, which has all of the mask."""
        worker = Worker.for_task(self, task)
        object.__setattr__(worker, "tasks", (task,) if task in self.tasks else ())  # it is a new copy
        return worker

    def run(self, task: Task, threads: int = 1, feed: Feed | None = None) -> TaskResult:
        """Compute a task, and save its result."""
        assert self.place is not None
        if task not in self.tasks:
            return Worker.run(self, task, threads, feed)
        events: list[Event] = []
        emit = events.append if self.records else self.emit
        result = self.place.found(task, self.scores is not None, emit)
        if result is None:
            result = Worker.run(self, task, threads, feed)
            events.extend(result.events)
            self.place.save(result, emit)
        elif feed is not None:
            feed.skip(task.index)
        return replace(result, events=tuple(events)) if self.records else result
