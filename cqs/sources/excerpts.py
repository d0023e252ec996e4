"""The part of an input that one task reads. Only this is sent to the process that computes the task."""

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass
from operator import attrgetter

import numpy as np

from cqs.masks.runs import merged
from cqs.schedule import Group, Task
from cqs.sources.arrays import ArrayInput
from cqs.sources.source import Input, InputSource
from cqs.types import Array, DType, HeadIndex

__all__ = ["Excerpt", "keys_of_task", "rows_of_task", "source_of_task"]


@dataclass(frozen=True, slots=True, eq=False)
class Excerpt:
    """An input in memory that has only some tokens of some heads.

    Parameters
    ----------
    shape, dtype
        Those of the whole input.
    lead : tuple of int or slice, or None
        The heads, as for `Input.read`.
    runs : tuple of range
        The tokens, in increasing order.
    parts : tuple of ArrayInput
        The numbers of each run.
    """

    shape: tuple[int, ...]
    dtype: DType
    lead: HeadIndex
    runs: tuple[range, ...]
    parts: tuple[ArrayInput, ...]
    is_staged: bool = False
    read_bytes: int = 0

    def read(self, lead: HeadIndex, start: int, stop: int) -> Array:
        """Return a view of some tokens, which must be here."""
        n = bisect_right(self.runs, start, key=attrgetter("start")) - 1
        assert lead == self.lead and n >= 0 and stop <= self.runs[n].stop, "workers refuse other tasks"  # noqa: PT018
        return self.parts[n].read(None, start - self.runs[n].start, stop - self.runs[n].start)


def rows_of_task(x: Input, task: Task) -> Input:
    """Return an input with one row for each query, with only what a task reads of it."""
    return _excerpt(x, None if task.heads is None else task.heads.of_queries, task.query_groups)


def keys_of_task(x: Input, task: Task) -> Input:
    """Return keys or values, with only what a task reads of them."""
    return _excerpt(x, None if task.heads is None else task.heads.of_keys, task.key_groups)


def source_of_task(source: InputSource, task: Task) -> InputSource:
    """Return a source with only what a task reads."""
    return InputSource(rows_of_task(source.q, task), keys_of_task(source.k, task), keys_of_task(source.v, task))


def _excerpt(x: Input, lead: HeadIndex, groups: Iterable[Group]) -> Input:
    """Return views of a NumPy array. Files are sent by name anyway, and PyTorch would pickle all memory of a view."""
    if type(x) is not ArrayInput or not isinstance(x.array, np.ndarray):
        return x
    runs = merged([group.tokens for group in groups])
    return Excerpt(x.shape, x.dtype, lead, runs, tuple(ArrayInput(x.read(lead, run.start, run.stop)) for run in runs))
