"""Exercises of notebook 03: the Scheduler."""

from collections.abc import Callable, Iterable

import numpy as np

from checks.forms import function, whole_number
from checks.verdict import exercise
from cqs import CyclicQuorumSet

__all__ = ["check_causal_load", "check_tiles"]

_QUORUMS = CyclicQuorumSet(7, (0, 1, 3))


@exercise(
    hint="{i, i + 1, i + 3} has three pairs, with two tiles each. One more tile for each worker makes 7 x 7.",
    right="Each of the 49 tiles has one owner, who holds both groups. Nobody had to ask anybody.",
    form=function("a function of the number of a worker, 0 to 6, that returns pairs of groups"),
)
def check_tiles(tiles: Callable[[int], Iterable[tuple[int, int]]]) -> str | None:
    """Check who owns which tile, for W = 7 and the quorums {0, 1, 3} + i: any complete and even assignment is right."""
    owners: dict[tuple[int, int], int] = {}
    for i in range(7):
        owned, groups = tiles(i), _QUORUMS.quorum(i)
        if owned is None:
            return "Your function returns nothing: end it with `return`."
        for g, h in (np.asarray([*tile]).tolist() for tile in owned):  # equal tensors would be different keys
            if not (0 <= g < 7 and 0 <= h < 7):
                return f"Worker {i} gets the tile ({g}, {h}). Groups are numbered 0 to 6: go on at 0 after 6."
            if g not in groups or h not in groups:
                return f"Worker {i} gets the tile ({g}, {h}), but holds the groups {groups} only."
            if (g, h) in owners:
                twice = f"by worker {i}" if owners[g, h] == i else f"by the workers {owners[g, h]} and {i}"
                return f"The tile ({g}, {h}) is computed twice, {twice}."
            owners[g, h] = i
    missing = [(g, h) for g in range(7) for h in range(7) if (g, h) not in owners]
    if missing:
        g, h = missing[0]
        return f"{len(missing)} of the 49 tiles are computed by nobody: the queries of {g} also need the keys of {h}."
    loads = [list(owners.values()).count(i) for i in range(7)]
    return None if set(loads) == {7} else f"The workers have {loads} tiles. All should have seven."


@exercise(
    hint="a worker owns three pairs of groups and one diagonal tile. Of a pair, the causal mask leaves one tile.",
    right="3 tiles of 10 x 10, and a triangle of 10 x 11 / 2 = 55. All have this, and 7 x 355 = 70 x 71 / 2.",
    form=whole_number(),
)
def check_causal_load(n_pairs: int) -> str | None:
    """Check the number of visible pairs of one worker for W = 7, 70 tokens and a causal mask."""
    mistakes = {
        700: "That is all 7 tiles in full. Of the two tiles of a pair, one lies above the diagonal and is not visible.",
        400: "The diagonal tile is visible in part only: its query i sees i + 1 of its keys, not all ten.",
        350: "Nearly: a query also sees its own key. So a diagonal tile has 1 + 2 + ... + 10 pairs, not 100 / 2.",
        345: "The diagonal tile counts a query's own key, too: 1 + 2 + ... + 10, not 0 + 1 + ... + 9.",
        300: "Those are the three full tiles. The worker also owns a tile on the diagonal.",
        655: "That is both tiles of each pair. One of the two lies above the diagonal, and is empty.",
    }
    if n_pairs in mistakes:
        return mistakes[n_pairs]
    if n_pairs * 7 == 70 * 71 // 2:
        return None
    return f"Seven workers with {n_pairs} pairs make {7 * n_pairs}. Over 70 tokens there are 1 + 2 + ... + 70 = 2485."
