"""Global queries: those that see many keys while their neighbours see few, as in Longformer.

A block of rows computes all keys that any of them sees. So kernels give such queries blocks of their own.
"""

from itertools import pairwise

import numpy as np

from cqs.broadcasting import unexpanded
from cqs.masks.algebra import And, Or, cases_of, operands_of, outline_of
from cqs.masks.arbitrary import Dense
from cqs.masks.blocks import blocks_of_keys
from cqs.masks.chosen_queries import MANY_KEYS, ChosenQueries
from cqs.masks.mask import MOST_SEGMENTS, Mask
from cqs.masks.ranges import Ranges
from cqs.masks.runs import merged, runs_around
from cqs.masks.spans import FEW_SPANS

__all__ = ["ROWS_APART", "global_parts", "global_queries", "most_global", "with_global_keys"]

ROWS_APART = 16  # queries between two global ones, which take as long to compute as to read all keys again
_KEYS_APART = 100  # on average, from which global keys take less time as a rule than as an array
_TIMES_USUAL = 4  # the keys of a usual query, which a global one sees beyond `MANY_KEYS`


def global_parts(mask: Mask, is_in_union: bool = False) -> list[Mask]:
    """Return the parts of a mask that may make some queries global."""
    if isinstance(mask, And | Or):
        return [x for part in mask.parts() for x in global_parts(part, is_in_union or isinstance(mask, Or))]
    is_wide = type(mask) is ChosenQueries or (type(mask) is Ranges and mask.longest >= MANY_KEYS)
    return [mask] if is_in_union and is_wide else []


def with_global_keys(mask: Mask) -> Mask:
    """Return a bound mask with rules for arrays of few keys in unions that have global queries.

    All pairs of such a union would be evaluated. Without global queries, or beside many spans or other blocks, the
    array is faster.
    """
    if mask.has_edges or mask.query_step or not global_parts(mask):
        return mask
    cases = cases_of(outline_of(rules := _as_rules(mask, is_in_union=False)))
    return rules if cases and all(0 < case.most_spans <= FEW_SPANS for case in cases.shown) else mask


def _as_rules(mask: Mask, is_in_union: bool) -> Mask:
    if isinstance(mask, And | Or):
        return type(mask)(*(_as_rules(part, is_in_union or isinstance(mask, Or)) for part in operands_of(mask)))
    if type(mask) is not Dense or not is_in_union:
        return mask
    seen, (n_queries, n_keys) = np.asarray(unexpanded(mask.array)), mask.array.shape[-2:]
    if seen.shape[-2:] != (1, n_keys) or min(n_queries, n_keys) < MANY_KEYS or not seen.size:
        return mask
    return blocks_of_keys(seen) if _KEYS_APART * seen.sum(axis=-1).max() <= n_keys else mask


def most_global(mask: Mask, n_rows: int) -> int:
    """Bound the runs of `global_queries` among so many rows of a head."""
    n_queries = sum(part.n_chosen if isinstance(part, ChosenQueries) else n_rows for part in global_parts(mask))
    return min(n_queries, -(-n_rows // ROWS_APART))


def global_queries(parts: list[Mask], rows: range, cols: range) -> tuple[range, ...]:
    """Return runs around the queries that see unusually many of `cols` by some part. Small gaps are closed.

    >>> part = Ranges(0, 5000 * np.isin(np.arange(100), [3, 5, 70]))
    >>> global_queries([part], range(100), range(5000))
    (range(3, 6), range(70, 71))
    """
    runs: list[range] = []
    for part in parts:
        for first, stop in pairwise([*rows[::MOST_SEGMENTS], rows.stop]):
            starts, stops = part.all_spans(np.arange(first, stop), cols)[:, 0]
            if (n_seen := stops - starts).max() >= MANY_KEYS:
                is_global = n_seen >= MANY_KEYS + _TIMES_USUAL * np.sort(n_seen)[len(n_seen) // 2]
                runs += runs_around([(first, is_global)], ROWS_APART, few=0)
    return merged(runs, ROWS_APART)
