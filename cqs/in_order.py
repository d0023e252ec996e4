"""Task results in the order of their tasks, each exactly once."""

from collections import Counter
from collections.abc import Callable
from typing import Protocol

from cqs.caching import lazy_property
from cqs.errors import TileError
from cqs.locks import new_lock
from cqs.schedule import Plan, Task

__all__ = ["InOrder"]


class _Result(Protocol):
    @property
    def task(self) -> Task:
        """The task that this is the result of."""


class InOrder[R: _Result]:
    """Queue that merges task results in the plan's order, so that sums have the same bits for any engine.

    Results may come from several threads at the same time.

    Parameters
    ----------
    plan : Plan
        Plan whose tasks are expected.
    """

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._waiting: dict[int, R] = {}
        self._next = 0  # index of the task whose turn it is
        self._refusal: str | None = None  # why no more results are accepted
        self._lock = new_lock()

    @property
    def n_added(self) -> int:
        """Number of results that have been added."""
        return self._next + len(self._waiting)

    def add(self, result: R, merge: Callable[[R], None], check: Callable[[R], None] = lambda result: None) -> None:
        """Add the result of a task, and `merge` the results whose turn it is.

        `check` raises an error if the result of a planned task is invalid. If `merge` fails, no more results are
        accepted, since a part may be merged already.

        Raises
        ------
        TileError
            If the task does not belong to the plan, its tiles are not those of the plan, or it was added before. The
            message names a tile. Also if an earlier result could not be merged, or after `close`.
        """
        with self._lock:
            self._check_open()
            task = result.task
            _check_task(self._plan, task)
            if task.index < self._next or task.index in self._waiting:
                raise TileError(f"task {task.index} with {_first_tile(task)} came twice; each task is added once")
            check(result)
            self._waiting[task.index] = result
            while self._next in self._waiting:
                ready = self._waiting.pop(self._next)
                self._next += 1
                try:
                    merge(ready)
                except BaseException as error:
                    self._refuse(f"merging task {ready.task.index} failed ({error!r}), so the output is incomplete")
                    raise

    def check_as_planned(self, task: Task, signature: str | None, changes_scores: bool | None, worker: str) -> None:
        """Raise a `TileError` if a task was computed for another problem, or other scores. None means unknown.

        `worker` names the class that computed it.
        """
        if signature not in (None, self._signature):
            fault, remedy = f"for {signature}, and planned for {self._signature}", "the `problem` of this plan"
        elif changes_scores not in (None, self._plan.setting.changes_scores):
            computed, planned = ("with", "without") if changes_scores else ("without", "with")
            fault = f"{computed} a change of scores, and planned {planned}"
            remedy = "the `scores` that the plan was made for"
        else:
            return
        raise TileError(f"task {task.index} was computed {fault}; give `{worker}` {remedy}")

    @lazy_property
    def _signature(self) -> str:
        return self._plan.problem.signature

    def close(self) -> None:
        """Accept no more results. A result that is being merged by another thread is finished first."""
        with self._lock:
            if self._next < len(self._plan):  # else all results are merged
                self._refuse("the call has ended")

    def _refuse(self, reason: str) -> None:
        self._refusal = self._refusal or reason
        self._waiting.clear()

    def _check_open(self) -> None:
        if self._refusal is not None:
            raise TileError(f"no result is accepted any more: {self._refusal}; start another call")

    def check_complete(self) -> None:
        """Check that every task was added.

        Raises
        ------
        TileError
            If a task is missing, or could not be merged. The message names the first one and its first tile.
        """
        with self._lock:  # another thread may still merge the last result
            self._check_open()
            n_tasks = len(self._plan)
            if self.n_added < n_tasks:
                first = f"task {self._next} with {_first_tile(self._plan.task(self._next))}"
                raise TileError(f"{n_tasks - self.n_added} of {n_tasks} tasks are missing, the first of them {first}")


def _check_task(plan: Plan, task: Task) -> None:
    if not 0 <= task.index < len(plan):
        raise TileError(f"task {task.index} with {_first_tile(task)} is foreign: the plan has {len(plan)} tasks")
    planned = plan.task(task.index)
    if task is planned or task == planned:
        return
    came, due = set(task.tiles), set(planned.tiles)
    remedy = "; if this is a part that `cqs.divide` made, first merge all parts by `Worker.join` (not for gradients)"
    remedy = remedy if _area(task) < _area(planned) else ""
    for tile in task.tiles:
        if tile not in due:
            raise TileError(f"{tile} is foreign: the plan does not give it to task {task.index}{remedy}")
    doubled = next((tile for tile, n in Counter(task.tiles).items() if n > 1), None)
    missing = next((tile for tile in planned.tiles if tile not in came), None)
    subject, fault = (doubled, "doubled") if doubled else (missing, "missing") if missing else ("a tile", "moved")
    raise TileError(f"{subject} of task {task.index} is {fault}: the task is not the plan's{remedy}")


def _area(task: Task) -> int:
    return sum(len(tile.query) * len(tile.key) for tile in task.tiles)


def _first_tile(task: Task) -> str:
    return str(task.tiles[0]) if task.strips else "no tile"
