"""Workers for one task, so that of a mask or bias of T x S numbers only the task's share is pickled."""

from collections.abc import Iterable
from copy import copy
from dataclasses import replace
from typing import Any, Protocol

import numpy as np

from cqs.errors import OptionError
from cqs.masks import Dense, Mask
from cqs.masks.algebra import operands_of
from cqs.masks.runs import in_both, merged
from cqs.pickling import needed_at
from cqs.problem import AttentionProblem
from cqs.schedule import Group, HeadBlock, Task
from cqs.scores import Scores

__all__ = ["for_one_task", "refuse_other_tasks", "scores_of_task"]

_BYTES_OF_A_PART = 4096  # that are sent in less time than it takes to cut a part out of an array


class _Worker(Protocol):
    @property
    def problem(self) -> AttentionProblem:
        """The problem, which has the mask."""

    @property
    def scores(self) -> Scores | None:
        """The changes of scores, which have the bias."""


def for_one_task[W: _Worker](worker: W, task: Task, **inputs: Any) -> W:
    """Return a copy of a worker whose field `only` is the task, and which has other `inputs`, by field names."""
    problem = worker.problem
    if any(map(_is_of_pairs, problem.mask.arrays)):
        problem = _changed(problem, mask=_of_mask(problem.mask, task))
    return _changed(worker, problem=problem, scores=scores_of_task(worker.scores, task), only=task, **inputs)


def scores_of_task(scores: Scores | None, task: Task) -> Scores | None:
    """Return changes of scores that have only the task's share of a bias."""
    if scores is None or not _is_of_pairs(scores.bias):
        return scores
    return replace(scores, bias=_of_array(scores.bias, task, task.heads))


def refuse_other_tasks(only: Task | None, task: Task) -> None:
    """Raise an `OptionError` if a worker for one task gets another, which is not a part of it."""
    if only is None or task is only:
        return
    axes = (only.query_groups, task.query_groups), (only.key_groups, task.key_groups)
    if task.heads != only.heads or any(in_both(_runs(held), _runs(asked)) != _runs(asked) for held, asked in axes):
        rule, remedy = "be the one that `for_task` has made this worker for", "call `for_task` of the first worker"
        raise OptionError.of("task", rule, "one with other heads or tokens", f"{remedy} for each task")


def _is_of_pairs(x: object) -> bool:
    """Whether this is a NumPy array with a number of its own for each query and key."""
    return isinstance(x, np.ndarray) and x.ndim >= 2 and min(x.shape[-2:]) > 1 and all(x.strides[-2:])


def _of_mask(mask: Mask, task: Task) -> Mask:
    if parts := operands_of(mask):
        return type(mask)(*(_of_mask(part, task) for part in parts))
    if type(mask) is Dense and _is_of_pairs(mask.array):
        return _changed(mask, array=_of_array(mask.array, task, None))  # kernels classify all heads together
    return mask


def _of_array(array: Any, task: Task, heads: HeadBlock | None) -> Any:
    index = () if heads is None else tuple(i if isinstance(i, slice) else slice(i, i + 1) for i in heads.of_queries)
    lead = ((slice(None),) * array.ndim + index)[len(index) + 2 :]  # as they broadcast
    rows, columns = ([slice(x.start, x.stop) for x in _runs(of)] for of in (task.query_groups, task.key_groups))
    if array.nbytes < _BYTES_OF_A_PART * len(rows) * len(columns):
        return array
    return needed_at(array, [(*lead, row, column) for row in rows for column in columns])


def _runs(groups: Iterable[Group]) -> tuple[range, ...]:
    return merged([group.tokens for group in groups])


def _changed[V](value: V, **changes: Any) -> V:
    """Do what `dataclasses.replace` does, without checking and describing the mask again, which may take long."""
    value = copy(value)
    for name, x in changes.items():
        object.__setattr__(value, name, x)
    return value
