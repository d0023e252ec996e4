"""Sets of keys as runs: disjoint ranges in increasing order."""

from collections.abc import Iterable, Sequence
from itertools import pairwise

import numpy as np

from cqs.types import Booleans, Integers

__all__ = [
    "MOST_GAP", "at_most", "gap_of_scattered", "gap_to_close", "hull_of", "in_both", "merged", "runs_around",
    "union_of",
]  # fmt: skip

MOST_GAP = 64  # keys; to compute or evaluate so few in vain takes less time than another call
_FEW_PAIRS = 1024  # the same in pairs, for few rows
_FEW_RUNS = 1024  # that take too little memory to count
_FEW_GAPS = 64  # between runs that take as long to make as to find
_ROWS_A_KEY = 8  # of a gap between the scattered keys of many rows that is closed
_AT_ONCE = 1 << 13  # keys, in a few arrays of 64 KiB


def merged(parts: list[range], most_gap: int = 0) -> tuple[range, ...]:
    """Return the union of ranges as disjoint ranges in increasing order, more than `most_gap` apart."""
    union: list[range] = []
    for part in sorted(parts, key=lambda part: part.start):
        if not part:
            continue
        if union and part.start <= union[-1].stop + most_gap:
            union[-1] = range(union[-1].start, max(union[-1].stop, part.stop))
        else:
            union.append(part)
    return tuple(union)


def hull_of(parts: Sequence[range]) -> range:
    """Return the range from the first start to the last stop."""
    return range(min([part.start for part in parts], default=0), max([part.stop for part in parts], default=0))


def at_most(n_runs: int, parts: Iterable[range], most_gap: int) -> tuple[range, ...]:
    """Return at most `n_runs` runs around some ranges. Gaps up to `most_gap` are closed, and then the smallest others.

    >>> at_most(2, [range(0, 1), range(50, 51), range(55, 56)], most_gap=0)
    (range(0, 1), range(50, 56))
    """
    runs = merged(list(parts), most_gap)
    if len(runs) <= n_runs:
        return runs
    after_gaps = sorted(range(1, len(runs)), key=lambda n: runs[n - 1].stop - runs[n].start)  # the widest first
    cuts = 0, *sorted(after_gaps[: n_runs - 1]), len(runs)
    return tuple(range(runs[first].start, runs[end - 1].stop) for first, end in pairwise(cuts))


def union_of(starts: Integers, stops: Integers, most_gap: int = MOST_GAP) -> tuple[range, ...]:
    """Return the union of ranges, some of them empty, as runs. If these are many, gaps to `most_gap` are closed."""
    is_run = starts < stops
    starts, stops = np.sort(starts[is_run]), np.sort(stops[is_run])
    is_gap = np.ones(len(starts) + 1, bool)  # before each range, and after the last
    is_gap[1:-1] = starts[1:] > stops[:-1]  # as many ranges have ended as have begun
    if np.count_nonzero(is_gap) > _FEW_GAPS:
        is_gap[1:-1] = starts[1:] > stops[:-1] + most_gap
    return tuple(map(range, starts[is_gap[:-1]].tolist(), stops[is_gap[1:]].tolist(), strict=True))


def in_both(left: Sequence[range], right: Sequence[range]) -> tuple[range, ...]:
    """Return the intersection of two sets of disjoint ranges, each in increasing order."""
    common, i, j = [], 0, 0
    while i < len(left) and j < len(right):
        a, b = left[i], right[j]
        common.append(range(max(a.start, b.start), min(a.stop, b.stop)))
        if a.stop < b.stop:
            i += 1
        else:
            j += 1
    return merged(common)


def gap_to_close(n_rows: int) -> int:
    """Return the widest gap between many runs that takes less time to compute for some rows than to skip."""
    return max(_FEW_PAIRS // max(n_rows, 1), MOST_GAP)


def gap_of_scattered(n_rows: int) -> int:
    """Return the widest gap that is closed if each row has its own keys. Plans have no use for thousands of runs."""
    return max(n_rows // _ROWS_A_KEY, MOST_GAP)


def runs_around(parts: Iterable[tuple[int, Booleans]], most_gap: int, few: int = _FEW_RUNS) -> tuple[range, ...]:
    """Return runs that contain the keys which are seen. Unless they are `few`, gaps up to `most_gap` are closed.

    `parts` are the number of a key and whether it and the next keys are seen, in increasing order.

    >>> runs_around([(10, np.array([1, 0, 1, 1], bool)), (14, np.array([1, 0, 0, 1], bool))], most_gap=1, few=2)
    (range(10, 15), range(17, 18))
    """
    found, n_cuts = [np.empty(0, np.int64)], 0  # start and stop of each run
    for first, seen in ((first + n, x[n : n + _AT_ONCE]) for first, x in parts for n in range(0, len(x), _AT_ONCE)):
        padded = np.zeros(len(seen) + 2, bool)  # `np.diff` takes ten times as long to pad a short array
        padded[1:-1] = seen
        cuts = np.flatnonzero(padded[1:] != padded[:-1]) + first
        n_cuts += len(cuts)
        if len(cuts):
            found.append(cuts if n_cuts <= 2 * few else _closed(cuts, most_gap))
    cuts = _closed(np.concatenate(found), 0 if n_cuts <= 2 * few else most_gap)
    return tuple(map(range, cuts[::2].tolist(), cuts[1::2].tolist(), strict=True))


def _closed(cuts: Integers, most_gap: int) -> Integers:
    """Return the starts and stops of runs without those around small gaps."""
    gaps = cuts[1:-1].reshape(-1, 2)
    return np.concatenate([cuts[:1], gaps[gaps[:, 1] - gaps[:, 0] > most_gap].ravel(), cuts[-1:]])
