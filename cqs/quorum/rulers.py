"""The rulers used for lifts, and estimates of the size of a lift before it is constructed."""

from functools import cache
from math import ceil, lgamma, log, sqrt

import numpy as np
import numpy.typing as npt

from cqs.quorum.constructions import RULERS, cells_measured, wichmann_ruler
from cqs.quorum.tables import listed_rulers

__all__ = ["MOST_DROPPED", "likely_added", "likely_left", "likely_size", "rulers"]

MOST_DROPPED = 2  # largest number of redundant elements that a lift is assumed to have

_MOST_MARKS = 24  # of a ruler
_POINTS = 8  # samples per interval of length v, for the integral over x
_SHARED = 0.5  # elements to add, as a fraction of the estimate for unstructured missing residues
_LUCK = 3  # standard deviations by which the best of many moves is better than the average


@cache
def rulers() -> dict[int, tuple[tuple[int, ...], ...]]:
    """Return the rulers used for lifts, by number of marks.

    For each number of marks there is a long ruler that measures every length up to its own. Other rulers have gaps, but
    measure more around a circle. They are those with the fewest gaps among the rulers equivalent to a cover of some
    Z_k.
    """
    by_marks: dict[int, list[tuple[int, ...]]] = {}
    for ruler in [*listed_rulers(), *RULERS]:
        if ruler not in by_marks.setdefault(len(ruler), []):
            by_marks[len(ruler)].append(ruler)
    for n_marks in range(max(by_marks) + 1, _MOST_MARKS + 1):
        r = max(range(1, (n_marks - 3) // 4 + 1), key=lambda r: wichmann_ruler(r, n_marks - 4 * r - 3)[-1])
        by_marks[n_marks] = [wichmann_ruler(r, n_marks - 4 * r - 3)]
    return {n_marks: tuple(alternatives) for n_marks, alternatives in by_marks.items()}


def likely_size(W: int, q: int, ruler: tuple[int, ...], most: int) -> float:
    """Estimate the fewest elements of a repaired lift of `singer(q)` to Z_W; inf if that is over `most`."""
    v, size = q * q + q + 1, len(ruler) * (q + 1)
    n_unreached = v * likely_left(ruler, W / v)
    if n_unreached < 1:
        return size - MOST_DROPPED
    n_at_best = max(n_unreached - _LUCK * sqrt(n_unreached), 0)
    return size + _SHARED * likely_added(W, size, n_at_best, (most - size) / _SHARED)


def likely_left(ruler: tuple[int, ...], ratio: float) -> float:
    r"""Estimate how many of the residues 1..W/2 a lift of a perfect cover of Z_v to Z_W does not reach, divided by v.

    `ratio` is W / v.

    Notes
    -----
    If the circle Z_v is cut open at random, two elements of D that differ by :math:`\sigma` modulo v also differ by
    :math:`\sigma` as integers with probability :math:`1 - \sigma / v`. The estimate integrates over all x and treats x
    and W - x as independent. `best_moves` finds cuts that leave fewer residues unreached.
    """
    x = (np.arange(ceil(ratio / 2 * _POINTS)) + 0.5) / _POINTS
    x = x[x < ratio / 2]
    kinds = cells_measured(ruler, int(ratio) + 1)
    return float(_chances(kinds, x) @ _chances(kinds, ratio - x)) / _POINTS


def _chances(kinds: npt.NDArray[np.int64], x: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
    """Return the probability that each x, in units of v, is not reached.

    `kinds` are the `cells_measured` of the ruler: whether it measures floor(x), and floor(x) + 1.
    """
    cells = x.astype(np.int64)
    part = x - cells
    none = np.ones_like(part)
    chances: npt.NDArray[np.float64] = np.choose(kinds[cells].astype(np.intp), [none, part, 1 - part, 0 * none])
    return chances


def likely_added(W: int, size: int, n_unreached: float, most: float) -> float:
    """Estimate how many elements a greedy repair adds to reach `n_unreached` more residues of Z_W; inf if over `most`.

    The number of missing residues that a candidate reaches is modelled as Poisson distributed, and each step takes the
    best of W candidates.
    """
    added = 0
    while n_unreached >= 1:
        highest = _highest_of(W, 2 * size * n_unreached / W)
        if n_unreached > highest * (most - added):  # later elements reach no more than this one
            return float("inf")
        n_unreached -= highest
        added += 1
    return float(added)


def _highest_of(W: int, mean: float) -> int:
    """Estimate the maximum of W independent Poisson variables with the given mean; at least 1."""
    n = max(int(mean), 1)
    while log(W) + n * log(mean) - mean - lgamma(n + 1) > 0:
        n += 1
    return max(n - 1, 1)
