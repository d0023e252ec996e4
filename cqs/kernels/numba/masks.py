"""Parts of a mask that the compiled kernel applies by itself: keys hidden from all queries, arrays, random pairs.

The rest of the mask, such as a window, then has simple tables. Otherwise each pair would have a flag of its own.
"""

from dataclasses import replace
from math import prod

import numpy as np

from cqs.kernels.region import Region
from cqs.masks import And, Coverage, Dense, Mask
from cqs.masks.algebra import intersection
from cqs.masks.random_pairs import RandomPairs
from cqs.schedule.block_sizes import PANEL
from cqs.scores import Scores
from cqs.types import Booleans

__all__ = ["without_array", "without_hidden_keys", "without_idle_rules", "without_random_pairs"]

_NO_KEYS = np.empty(0, bool)
_SHORT_PAIRS = 1 << 18  # of a head; for fewer, Python takes longer than what tables or hidden keys save
_FEW_ROWS = 16  # as when several tokens are decoded at a time
_TABLE_READINGS = 2  # making tables takes as long as this many heads take to read the array
_ROW_PAIRS = 30_000  # and for each row, as long as reading this many pairs
_SAMPLES, _STEP = 34, 21  # Fibonacci numbers, whose lattice spreads samples evenly


def without_hidden_keys(region: Region) -> tuple[Region, Booleans]:
    """Return a region without the parts of its mask that hide the same keys from all queries, and which keys these are.

    The flags, one for each column, are empty if there are no such parts.
    """
    if region.mask.has_edges or prod(region.mask.lead) != 1:
        return region, _NO_KEYS
    seen, rest, parts = np.ones(region.n_columns, bool), [], _parts(region.mask)
    for part in parts:
        if type(part) is Dense and part.array.size and part.array.strides[-2] == 0:
            of_keys = part.array.reshape(part.array.shape[-2:])[0]
            seen &= np.concatenate([of_keys[keys.start : keys.stop] for keys in region.keys])
        else:
            rest.append(part)
    if len(rest) == len(parts):
        return region, _NO_KEYS
    return replace(region, mask=intersection(rest)), np.logical_not(seen, out=seen)


def without_idle_rules(region: Region) -> Region:
    """Return a region without rules beside blocks that hide nothing of it, as `Causal()` below the diagonal."""
    if not region.mask.query_step or not isinstance(region.mask, And) or len(region.queries) != 1:
        return region
    rows, keys, parts = region.queries[0], region.key_hull, _parts(region.mask)
    rest = [x for x in parts if x.arrays or x.lead or not x.has_edges or x.classify(rows, keys) is not Coverage.FULL]
    return region if len(rest) == len(parts) else replace(region, mask=intersection(rest))


def without_array(region: Region, n_heads: int) -> tuple[Region, Booleans | None]:
    """Return a region without the first array of its mask that the loops should read, and that array, or None.

    The loops find its rows and columns as they find those of a bias. So the region then has `scores`. `n_heads` are
    the query heads of all batch entries of the call.
    """
    parts = [] if region.mask.has_edges else _parts(region.mask)
    for n, part in enumerate(parts):
        if type(part) is Dense and _is_readable(part.array, region) and _is_worth_reading(part, region, n_heads):
            return _without(region, parts, n), part.array
    return region, None


def _is_readable(array: Booleans, region: Region) -> bool:
    """Return whether keys are adjacent in an array, and it has all tokens. The loops read by address."""
    T, S = array.shape[-2:]
    has_tokens = all(run.stop <= T for run in region.queries) and region.key_hull.stop <= S
    return array.strides[-1] == 1 and array.size > 0 and has_tokens


def _is_worth_reading(mask: Dense, region: Region, n_heads: int) -> bool:
    """Return whether reading an array is faster than tables.

    Each head reads all of its pairs. Tables take longer to make, but serve all heads that share the array, and cost
    nothing more where tiles are full or empty.
    """
    is_short = region.n_rows * region.n_columns <= _SHORT_PAIRS
    if mask.array.strides[-2] == 0:  # `without_hidden_keys` is better: hidden values are cleared, and NaN costs nothing
        return is_short and region.n_rows <= _FEW_ROWS and prod(mask.lead[-1:]) > 1  # but needs a call for each head
    if not region.is_masked:
        return False
    n_sharing = n_heads // prod(mask.lead)
    return is_short or (n_sharing - _TABLE_READINGS) * region.n_columns < _ROW_PAIRS or _is_irregular(mask, region)


def _is_irregular(mask: Dense, region: Region) -> bool:
    """Return whether more than a quarter of some tiles of the first head are partly visible."""
    of_head, n_partial = mask.at((0,) * len(mask.lead)), 0
    for n in range(_SAMPLES):
        row, column = region.n_rows * n // _SAMPLES, region.n_columns * (n * _STEP % _SAMPLES) // _SAMPLES
        rows, columns = (range(x - x % PANEL, x - x % PANEL + PANEL) for x in (row, column))  # aligned like blocks
        *_, queries, keys = next(region.rectangles(rows, [columns]))
        n_partial += of_head.classify(queries, keys) is Coverage.PARTIAL
    return n_partial > _SAMPLES // 4


def without_random_pairs(region: Region) -> tuple[Region, RandomPairs | None]:
    """Return a region without the first part of its mask that is random, and that part; None if there is no such part.

    The loops apply it as a change of scores, which knows the token numbers. So the region then has `scores`.
    """
    parts = [] if region.mask.has_edges else _parts(region.mask)
    for n, part in enumerate(parts):
        if isinstance(part, RandomPairs):
            return _without(region, parts, n), part
    return region, None


def _without(region: Region, parts: list[Mask], n: int) -> Region:
    return replace(region, mask=intersection(parts[:n] + parts[n + 1 :]), scores=region.scores or Scores())


def _parts(mask: Mask) -> list[Mask]:
    """Return the masks that a mask is the intersection of."""
    return [part for part in (mask.parts() if isinstance(mask, And) else [mask]) if not part.hides_nothing]
