"""The `Tiler` of a map: it adds up the sums of tasks, each task exactly once."""

import numpy as np
import numpy.typing as npt

from cqs.backend.allocation import empty
from cqs.backend.arrays import plain_arithmetic
from cqs.in_order import InOrder
from cqs.maps.bins import Bins, block_index
from cqs.maps.worker import MapResult
from cqs.schedule import Plan

__all__ = ["MapAdder"]


class MapAdder:
    """Adds up the results of a plan's tasks. They may arrive in any order, and are added in the order of the tasks.

    Parameters
    ----------
    plan : Plan
        Plan of the tasks.
    bins : two of Bins
        Bins of the queries and of the keys.
    """

    def __init__(self, plan: Plan, bins: tuple[Bins, Bins]) -> None:
        p = plan.problem
        self._sizes, self._dtype = bins[0].sizes, p.accumulator_dtype
        self._sums = np.zeros((*p.batch, p.n_heads, *map(len, bins)))
        self._results, self._has_one_task = InOrder[MapResult](plan), len(plan) == 1

    def add(self, result: MapResult) -> None:
        """Add the result of one task. Its sums must not be changed afterwards.

        Raises
        ------
        TileError
            If the task is not part of this plan, or was added before.
        """
        self._results.add(result, self._sum)

    def result(self) -> npt.NDArray[np.floating]:
        """Return the map, `(*B, H, rows, columns)` in the accumulator dtype, once all tasks have been added.

        Raises
        ------
        TileError
            If a task is missing. The message names it.
        """
        self._results.check_complete()
        with plain_arithmetic():  # small weights may underflow
            return np.divide(self._sums, self._sizes[:, None], out=empty(np, self._sums.shape, self._dtype))

    def _sum(self, result: MapResult) -> None:
        if self._has_one_task and result.sums.shape == self._sums.shape:  # the zeros have taken no memory yet
            self._sums = result.sums
            return
        heads = (...,) if result.task.heads is None else result.task.heads.of_queries
        self._sums[heads][(..., *block_index(result.rows, result.columns))] += result.sums
