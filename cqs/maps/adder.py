"""The `Tiler` of a map: it adds up the sums of tasks, each task exactly once."""

import numpy as np

from cqs.in_order import InOrder
from cqs.maps.bins import Bins, block_index
from cqs.maps.kernel import Sums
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
        self._sizes = bins[0].sizes
        self._sums = np.zeros((*p.batch, p.n_heads, *map(len, bins)))
        self._results = InOrder[MapResult](plan)

    def add(self, result: MapResult) -> None:
        """Add the result of one task.

        Raises
        ------
        TileError
            If the task is not part of this plan, or was added before.
        """
        self._results.add(result, self._sum)

    def result(self) -> Sums:
        """Return the map, `(*B, H, rows, columns)`, once all tasks have been added.

        Raises
        ------
        TileError
            If a task is missing. The message names it.
        """
        self._results.check_complete()
        return self._sums / self._sizes[:, None]

    def _sum(self, result: MapResult) -> None:
        heads = (...,) if result.task.heads is None else result.task.heads.of_queries
        self._sums[heads][(..., *block_index(result.rows, result.columns))] += result.sums
