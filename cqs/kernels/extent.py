"""What a kernel has to know about the whole problem, to round scores alike in all of its tasks and passes."""

from typing import NamedTuple, Self

from cqs.masks import Mask
from cqs.masks.algebra import are_heads_alike
from cqs.problem import AttentionProblem
from cqs.schedule.block_sizes import FEW_LANES

__all__ = ["Extent", "n_alike"]

_FEW_LANES_IN_16_BITS = 10  # more than `FEW_LANES`, since dot products read such keys in place, and tiles copy them
_LEAST_WIDTH = 64  # for that; shorter dot products spend much of their time on adding up the numbers of a vector


class Extent(NamedTuple):
    """The most queries and keys of a head, and the most heads, that any task may compute together."""

    n_queries: int
    n_keys: int
    n_heads: int
    few_lanes: int = FEW_LANES  # queries of all heads, up to which all scores of the problem are dot products

    @classmethod
    def of(cls, problem: AttentionProblem) -> Self:
        """Return the extent of a problem."""
        shared = problem.n_heads // max(problem.n_kv_heads, 1)
        few_lanes = _FEW_LANES_IN_16_BITS if problem.itemsize == 2 and problem.width >= _LEAST_WIDTH else FEW_LANES
        return cls(problem.n_queries, problem.n_keys, n_alike(problem.mask, shared), few_lanes)

    def few_rows(self, query_step: int) -> int:
        """Return up to how many rows a compiled block has dot products for scores, given a `Mask.query_step`.

        If that is neither 0 nor all, plans may still round differently, since a task may join blocks of a layout.

        >>> Extent(1, 99, 4).few_rows(0), Extent(2, 99, 4).few_rows(0), Extent(500, 99, 4).few_rows(1)
        (1, 0, 1)
        >>> Extent(2, 99, 4, few_lanes=10).few_rows(0), Extent(500, 99, 4, few_lanes=10).few_rows(2)
        (2, 0)
        """
        if self.n_queries * self.n_heads <= self.few_lanes:
            return self.n_queries
        return query_step if query_step * self.n_heads <= FEW_LANES else 0


def n_alike(mask: Mask, shared: int) -> int:
    """Return `shared`, the query heads of a key head, if these are known to have the same mask; else 1."""
    return shared if shared > 1 and are_heads_alike(mask, shared) else 1
