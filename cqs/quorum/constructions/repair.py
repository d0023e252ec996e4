"""Completion of a set to a difference cover by adding few elements."""

import numpy as np

from cqs.types import Integers

__all__ = ["difference_counts", "repair"]


_MOST_TRIES, _EFFORT = 100, 500_000  # repetitions at most; residues processed in all of them


def difference_counts(W: int, base: Integers) -> Integers:
    """Return the number of ordered pairs of elements with each difference d. O(W + m^2)."""
    counts: Integers = np.bincount(((base[:, None] - base) % W).ravel(), minlength=W)
    return counts


def repair(W: int, elements: tuple[int, ...], most: int | None = None) -> tuple[int, ...] | None:
    """Return elements that complete a set to a cover of Z_W, or None if that seems to need more than `most`.

    Greedy: each new element reaches as many missing residues as possible. Ties are broken at random with a fixed seed,
    and the shortest result of several tries is returned. O(m u + W) for each element, with u missing residues.
    """
    base = np.asarray(elements, dtype=np.int64)
    counts = difference_counts(W, base)
    missing = np.flatnonzero(counts[: W // 2 + 1] == 0)  # d is reached exactly if -d is
    rng = np.random.default_rng(0)
    best: tuple[int, ...] | None = None
    for _ in range(1 + min(_MOST_TRIES, _EFFORT // W)):
        added = _repair_once(base, counts.copy(), missing, most, rng)
        if added is not None:
            best, most = added, len(added) - 1
        elif best is None:
            break  # further tries are unlikely to succeed
    return best


def _repair_once(
    base: Integers, counts: Integers, missing: Integers, most: int | None, rng: np.random.Generator
) -> tuple[int, ...] | None:
    W = len(counts)
    added: list[int] = []
    while len(missing):
        # a candidate has one vote for each pair that it would form at a missing difference
        sums = (base[:, None] + missing) % W, (base[:, None] - missing) % W
        votes = np.bincount(np.concatenate([part.ravel() for part in sums]), minlength=W)
        highest = votes.max()
        # later elements will hardly have more votes than the best one has now
        if most is not None and len(missing) > highest * (most - len(added)):
            return None
        element = int(rng.choice(np.flatnonzero(votes == highest)))
        for differences in ((element - base) % W, (base - element) % W):
            counts[differences] += 1
        base = np.append(base, element)
        added.append(element)
        missing = missing[counts[missing] == 0]
    return tuple(added)
