"""Search of a whole result for NaN and infinity, which a sample of its rows would rarely meet."""

from collections import defaultdict
from math import prod

import numpy as np

from cqs.sources.by_head import HeadReader
from cqs.types import Integers
from cqs.verify.forward_pass import Head

__all__ = ["RowsNotFinite"]

_USUALLY_READ, _MOST_READ = 1 << 18, 1 << 22  # numbers at a time; more than usual only of one chunk
_MOST_ROWS = 64  # that are returned for a head: of those with -inf, and of the others


class RowsNotFinite:
    """Finder of the rows of a result that are not finite. It reads the heads of a chunk together, and only once."""

    def __init__(self, result: HeadReader) -> None:
        self._result = result
        *self._heads, n_tokens = result.chunk
        per_token = max(prod(self._heads) * result.shape[-1], 1)
        n_chunks = max(_USUALLY_READ // (n_tokens * per_token), 1)
        self._step = min(n_chunks * n_tokens, max(_MOST_READ // per_token, 1))
        self._found: dict[Head, dict[Head, Integers]] = {}  # by the first head of a chunk, and the place in it

    def added_to(self, head: Head, rows: Integers) -> Integers:
        """Add some to the sorted rows of a head: the ends of their runs, so that a long run hides no other."""
        place = tuple(i % n for i, n in zip(head, self._heads, strict=True))
        first = tuple(i - j for i, j in zip(head, place, strict=True))
        if first not in self._found:
            self._found[first] = self._searched(head, rows)
        return np.union1d(rows, self._found[first].get(place, rows))

    def _searched(self, head: Head, wanted: Integers) -> dict[Head, Integers]:
        found: defaultdict[Head, tuple[list[Integers], ...]] = defaultdict(lambda: ([], []))
        for start, tokens in self._result.scan(head, self._step, wanted):
            is_finite = np.isfinite(tokens)
            for place in map(tuple, np.argwhere(~is_finite.all(axis=(-2, -1))).tolist()):
                is_low = tokens[place] == -np.inf  # apart, since it is the right lse of all rows that see no key
                for parts, flags in zip(found[place], (is_low, ~(is_finite[place] | is_low)), strict=True):
                    parts.append(start + _some(_ends_of_runs(flags.sum(axis=-1))))
        return {place: np.concatenate([_some(np.concatenate(x)) for x in kinds]) for place, kinds in found.items()}


def _ends_of_runs(counts: Integers) -> Integers:
    """Return the first and last index of each run of equal numbers, other than 0.

    >>> _ends_of_runs(np.array([1, 1, 1, 1, 8, 0, 1, 0]))
    array([0, 3, 4, 6])
    """
    padded = np.pad(counts, 1)
    return np.flatnonzero((counts > 0) & ((counts != padded[:-2]) | (counts != padded[2:])))


def _some(rows: Integers) -> Integers:
    return rows[:: -(-len(rows) // _MOST_ROWS) or 1].copy()
