"""Parts of a mask that the compiled kernel applies by itself: keys hidden from all queries, and random pairs.

The rest of the mask, such as a window, then has simple tables. Otherwise each pair would have a flag of its own.
"""

from dataclasses import replace

import numpy as np

from cqs.kernels.region import Region
from cqs.masks import And, Coverage
from cqs.masks.algebra import intersection, parts_of
from cqs.masks.of_keys import split_off_keys
from cqs.masks.random_pairs import RandomPairs
from cqs.scores import Scores
from cqs.types import Booleans

__all__ = ["without_hidden_keys", "without_idle_rules", "without_random_pairs"]

_NO_KEYS = np.empty(0, bool)


def without_hidden_keys(region: Region) -> tuple[Region, Booleans]:
    """Return a region without the parts of its mask that hide the same keys from all queries, and which keys these are.

    The flags, one for each column, are empty if there are no such parts.
    """
    arrays, rest = split_off_keys(region.mask)
    if not arrays:
        return region, _NO_KEYS
    seen = np.ones(region.n_columns, bool)
    for of_keys in arrays:
        seen &= np.concatenate([of_keys[keys.start : keys.stop] for keys in region.keys])
    return replace(region, mask=rest), np.logical_not(seen, out=seen)


def without_idle_rules(region: Region) -> Region:
    """Return a region without rules beside blocks that hide nothing of it, as `Causal()` below the diagonal."""
    if not region.mask.query_step or not isinstance(region.mask, And) or len(region.queries) != 1:
        return region
    rows, keys, parts = region.queries[0], region.key_hull, parts_of(region.mask)
    rest = [x for x in parts if x.arrays or x.lead or not x.has_edges or x.classify(rows, keys) is not Coverage.FULL]
    return region if len(rest) == len(parts) else replace(region, mask=intersection(rest))


def without_random_pairs(region: Region) -> tuple[Region, RandomPairs | None]:
    """Return a region without the first part of its mask that is random, and that part; None if there is no such part.

    The loops apply it as a change of scores, which knows the token numbers. So the region then has `scores`.
    """
    parts = [] if region.mask.has_edges else parts_of(region.mask)
    for n, part in enumerate(parts):
        if isinstance(part, RandomPairs):
            rest = intersection(parts[:n] + parts[n + 1 :])
            return replace(region, mask=rest, scores=region.scores or Scores()), part
    return region, None
