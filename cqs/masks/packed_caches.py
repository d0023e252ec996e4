"""Packed caches: texts with few queries and many keys each, which lie one after the other, as in continuous batching.

A block of rows computes all keys that any of them sees. So kernels give the queries of each text a block of their own.
"""

from itertools import pairwise

import numpy as np

from cqs.masks.algebra import And
from cqs.masks.documents import Documents
from cqs.masks.mask import MOST_SEGMENTS, Mask
from cqs.masks.ranges import Ranges

__all__ = ["LEAST_CACHE", "borders_of_caches", "packed_part"]

LEAST_CACHE = 64  # keys that a block computes in more time than another block takes
_KEYS_A_QUERY = 8  # from which a text counts as a cache


def packed_part(mask: Mask) -> Mask | None:
    """Return the part of an intersection that may describe packed caches, if there is one."""
    for part in mask.parts() if isinstance(mask, And) else [mask]:
        if type(part) is Ranges or (type(part) is Documents and part.key_lengths not in (None, part.lengths)):
            return part
    return None


def borders_of_caches(part: Mask, rows: range, cols: range, least_keys: int, most: int) -> list[int]:
    """Return the queries that begin or end a cache of at least `least_keys` keys; none if there are more than `most`.

    >>> borders_of_caches(Documents([1, 2, 90, 90], [500, 500, 90, 90]), range(183), range(1180), 64, most=9)
    [1, 3]
    """
    borders: list[int] = []
    for first, stop in pairwise([*rows[::MOST_SEGMENTS], rows.stop]):
        starts, stops = part.all_spans(np.arange(first, stop), cols)[:, 0]
        seeing = np.flatnonzero(starts < stops)
        starts, stops = starts[seeing], stops[seeing]
        n_apart = np.maximum(abs(np.diff(starts)), abs(np.diff(stops)))
        firsts = 1 + np.flatnonzero((starts[1:] >= stops[:-1]) | (stops[1:] <= starts[:-1]))  # of texts
        heights = np.diff(np.concatenate([[0], firsts, [len(seeing)]]))
        is_border = n_apart[firsts - 1] >= np.maximum(_KEYS_A_QUERY * np.minimum(heights[1:], heights[:-1]), least_keys)
        if len(borders) + np.count_nonzero(is_border) > most:
            return []
        borders += (first + seeing[firsts[is_border]]).tolist()
    return borders
