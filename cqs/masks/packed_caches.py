"""Packed caches: texts with few queries and many keys each, which lie one after the other, as in continuous batching.

A block of rows computes all keys that any of them sees. So kernels give the queries of each text a block of their own.
"""

from itertools import pairwise

import numpy as np

from cqs.masks.algebra import And
from cqs.masks.documents import Documents
from cqs.masks.mask import MOST_SEGMENTS, Mask
from cqs.masks.ranges import Ranges
from cqs.types import Integers

__all__ = ["LEAST_CACHE", "borders_of_caches", "packed_part"]

LEAST_CACHE = 64  # keys that a block computes in more time than another block takes
_MOST_READS = 2  # of a key, on average
_KEYS_A_QUERY = 8  # from which a text counts as a cache


def packed_part(mask: Mask) -> Mask | None:
    """Return the part of an intersection that may describe packed caches, if there is one."""
    parts = list(mask.parts()) if isinstance(mask, And) else [mask]
    caches: list[Mask] = [x for x in parts if type(x) is Documents and x.key_lengths not in (None, x.lengths)]
    return next(iter(caches or [x for x in parts if type(x) is Ranges]), None)


def borders_of_caches(part: Mask, rows: range, cols: range, least_keys: int, most: int, with_gaps: bool) -> list[int]:
    """Return the queries that begin or end a cache of at least `least_keys` keys; none if there are more than `most`.

    `with_gaps` says whether the keys between two caches count: compiled loops compute them, and array code does not.

    >>> texts = Documents([1, 2, 90, 90], [500, 500, 90, 90])
    >>> borders_of_caches(texts, range(183), range(1180), 64, most=9, with_gaps=True)
    [1, 3]
    """
    borders: list[int] = []
    for first, stop in pairwise([*rows[::MOST_SEGMENTS], rows.stop]):
        starts, stops = part.all_spans(np.arange(first, stop), cols)[:, 0]
        seeing = np.flatnonzero(starts < stops)
        found = seeing[_borders(starts[seeing], stops[seeing], least_keys, with_gaps)]
        if len(borders) + len(found) > most:
            return []
        borders += (first + found).tolist()
    return borders


def _borders(starts: Integers, stops: Integers, least_keys: int, with_gaps: bool) -> Integers:
    """Return the places among spans that are worth a cut; none if rows that share keys would read them again."""
    firsts = 1 + np.flatnonzero((starts[1:] >= stops[:-1]) | (stops[1:] <= starts[:-1]))  # of texts
    heights = np.diff(np.concatenate([[0], firsts, [len(starts)]]))
    if with_gaps:
        n_keys = np.maximum(*(abs(x[firsts] - x[firsts - 1]) for x in (starts, stops)))
    else:
        n_keys = np.maximum(*(stops[i] - starts[i] for i in (firsts, firsts - 1)))
    cuts: Integers = firsts[n_keys >= np.maximum(_KEYS_A_QUERY * np.minimum(heights[1:], heights[:-1]), least_keys)]
    if not len(cuts):
        return cuts
    blocks = np.concatenate([[0], cuts])
    n_read = (np.maximum.reduceat(stops, blocks) - np.minimum.reduceat(starts, blocks)).sum()
    return cuts if n_read <= _MOST_READS * (stops.max() - starts.min()) else cuts[:0]
