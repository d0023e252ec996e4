"""Masks that list the keys of each query, such as its nearest neighbours, or the top k of an indexer."""

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import chain
from operator import length_hint
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.broadcasting import broadcasts, index_before_broadcast, repeats_along, unexpanded
from cqs.checks import has_own_mask
from cqs.errors import OptionError, ShapeError
from cqs.graphs import untraced
from cqs.masks.bands import FARTHEST
from cqs.masks.deferred import Deferrable
from cqs.masks.mask import MOST_PAIRS, MOST_SEGMENTS, Coverage, Mask
from cqs.masks.reading import read_array
from cqs.masks.runs import gap_of_scattered, runs_around, union_of
from cqs.masks.spans import clipped
from cqs.masks.unbound import check_within, of_one_head
from cqs.pickling import reduce_compactly
from cqs.types import Array, Booleans, Integers

__all__ = ["KeyLists"]

_NO_KEY = FARTHEST - 1  # beyond any token; in fewer bits, as JAX would make of it, it is -1
_LONG, _ROWS_OF_A_FRONT = 128, 512  # shorter lists, or fewer rows, are read faster than they are bisected


@dataclass(frozen=True, slots=True, eq=False)
class KeyLists(Deferrable):
    """Query i sees the keys indices[i, 0], ..., indices[i, K - 1].

    Parameters
    ----------
    indices : array of int
        Keys of each query, in any order, of a shape that broadcasts to `(*B, H, T, K)`. A key that is listed twice
        counts once. Negative numbers and those from S on stand for no key, so shorter lists are filled with -1.
        A sorted copy is kept, which takes 8 bytes for each number. In it, 2^60 - 1 is no key, and K is at least 2.

    Raises
    ------
    OptionError, ShapeError
        If they are not whole numbers, have fewer than two axes, are masked arrays, or are lists of unequal lengths.

    Notes
    -----
    Classifying a rectangle takes O(rows K). For long runs of consecutive keys, `Ranges` and `Blocks` are faster.

    Examples
    --------
    >>> mask = KeyLists([[3, 0], [1, 1], [-1, -1]])
    >>> mask.visible(np.arange(3)[:, None], np.arange(4)).astype(int)
    array([[1, 0, 0, 1],
           [0, 1, 0, 0],
           [0, 0, 0, 0]])
    """

    indices: npt.NDArray[Any] | Array  # after initialisation, each list has increasing keys, and then `_NO_KEY`
    _head_step: int = field(init=False, repr=False)

    __reduce__ = reduce_compactly

    @untraced
    def __post_init__(self) -> None:
        given = _checked(self.indices)
        lists = _in_order(unexpanded(given))
        self._set(np.broadcast_to(lists, (*given.shape[:-1], lists.shape[-1])), repeats_along(lists, -3))

    def _set(self, lists: Integers, head_step: int) -> None:
        object.__setattr__(self, "indices", lists)
        object.__setattr__(self, "_head_step", head_step)

    def _with(self, lists: Integers) -> KeyLists:
        """Return a mask with another view of the array."""
        mask = object.__new__(KeyLists)
        mask._set(lists, self._head_step)
        return mask

    @property
    def _of_one_head(self) -> Integers:
        return of_one_head(self, self.indices)

    @property
    def arrays(self) -> tuple[Integers, ...]:
        """The lists."""
        return (self.indices,)

    @property
    def lead(self) -> tuple[int, ...]:
        """Shape of the axes before queries."""
        return self.indices.shape[:-2]

    @property
    def head_step(self) -> int:
        """Number of consecutive heads that have the same lists, from each multiple of it on; 0 if all do."""
        return self._head_step if self.lead else 0

    @property
    def most_spans(self) -> int:
        """K: each key is a span."""
        return int(self.indices.shape[-1])

    @property
    def n_edges(self) -> int:
        """Two for each key."""
        return 2 * self.most_spans

    def at(self, index: tuple[int, ...]) -> Mask:
        """Return the mask of one batch entry and head, as a view."""
        return self._with(self.indices[index_before_broadcast(index, self.lead)])

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Expand the axis of queries to T, without a copy. Raise a `ShapeError` if the shape does not broadcast."""
        full = *batch, n_heads, n_queries
        if not broadcasts(self.indices.shape[:-1], full):
            rule = f"have lists for axes that broadcast to (*B, H, T) = {full}"
            remedy = "for (B, T, K) add an axis of heads, `x[:, None]`; repeat lists of key heads for their query heads"
            if self.indices.shape[-2] not in (1, n_queries):
                remedy = f"give a row of keys for each of the {n_queries} queries, whose axis in q is the last but one"
                if self.indices.shape[:-1] == (2,):
                    remedy += "; of an `edge_index`, put the sources of each target in a row, and fill it up with -1"
            raise ShapeError.of("indices", rule, f"lists for {self.indices.shape[:-1]}", remedy)
        lead = unexpanded(self.indices).shape[:-2]
        lists = self.indices[tuple(map(slice, lead))]
        return self._with(np.broadcast_to(lists, (*lead, n_queries, self.most_spans)))

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Return whether k is in the list of q. Only for arrays without batch entries and heads."""
        lists, seen = self._of_one_head, np.zeros(np.broadcast_shapes(np.shape(q_idx), np.shape(k_idx)), bool)
        is_matrix = seen.size > 0 and np.shape(q_idx)[1:] == (1,) and np.ndim(k_idx) == 1
        if is_matrix and (k_idx[1:] > k_idx[:-1]).all():
            for rows in self._in_steps(len(q_idx)):
                keys = lists[q_idx[rows, 0]]
                columns = np.searchsorted(k_idx[:-1], keys)
                _mark(seen[rows], columns, k_idx[columns] == keys)
            return seen
        for keys in lists.T:
            seen |= keys[q_idx] == k_idx
        return seen

    def block(self, rows: range, cols: range) -> Booleans:
        """Return `visible` for a rectangle, by marking the keys of its rows."""
        check_within("rows", rows, self.indices.shape[-2])
        lists, seen = self._of_one_head[rows.start : rows.stop], np.zeros((len(rows), len(cols)), bool)
        for some in self._in_steps(len(rows)):
            _mark(seen[some], lists[some] - cols.start, _are_in(lists[some], cols))
        return seen

    def _in_steps(self, n_rows: int) -> Iterator[slice]:
        """Yield as many rows at a time as any budget has the memory for."""
        step = max(MOST_SEGMENTS // self.most_spans, 1)
        return (slice(first, first + step) for first in range(0, n_rows, step))

    def edges(self, queries: Integers) -> Integers:
        """Return each key, and the one after it."""
        keys = self._of_one_head[queries]
        return np.concatenate([keys, keys + 1], axis=1)

    def all_spans(self, queries: Integers, cols: range) -> Integers:
        """Return a span for each number of the lists, which is empty unless that is in `cols`."""
        keys = self._of_one_head[queries].T
        return clipped(keys, keys + 1, cols)

    def classify(self, rows: range, cols: range) -> Coverage:
        """Look for any key in `cols`, and count them only if a list is long enough to have all."""
        if not any(keys.size for keys in self._seen(rows, cols)):
            return Coverage.EMPTY
        return Coverage.PARTIAL if len(cols) > self.most_spans else Mask.classify(self, rows, cols)

    def count(self, rows: range, cols: range) -> int:
        """Count the listed keys that are in `cols`. O(rows K) for each head."""
        return sum(keys.size for keys in self._seen(rows, cols))

    def runs_seen(self, rows: range, cols: range) -> Iterator[tuple[Integers, Integers]]:
        """Yield the keys that each row of each head sees, and the ones after them."""
        return ((keys, keys + 1) for keys in self._seen(rows, cols))

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return runs around the keys of all heads. Many keys are marked in a bounded number of equal cells."""
        check_within("rows", rows, self.indices.shape[-2])
        lists, gap = self.indices[..., rows.start : rows.stop, :], gap_of_scattered(len(rows))
        if lists.size <= MOST_SEGMENTS:
            keys = lists[_are_in(lists, cols)]
            return union_of(keys, keys + 1, gap)
        size = len(cols) // MOST_PAIRS + 1
        cells = np.zeros(-(-len(cols) // size), bool)
        for keys in self._seen(rows, cols):
            cells[(keys - cols.start) // size] = True
            if cells.all():
                break
        return tuple(cols[size * run.start : size * run.stop] for run in runs_around([(0, cells)], gap // size, few=0))

    def _seen(self, rows: range, cols: range) -> Iterator[Integers]:
        """Yield the keys of `cols` that are in the lists of some rows of all heads, some thousand at a time."""
        check_within("rows", rows, self.indices.shape[-2])
        flags: Any = ["external_loop", "buffered", "zerosize_ok"]
        fronts = _fronts(self.indices[..., rows.start : rows.stop, :], cols.stop)
        parts: Any = chain.from_iterable(np.nditer(x, flags, order="C", buffersize=MOST_SEGMENTS) for x in fronts)
        return (keys[_are_in(keys, cols)] for keys in parts)

    def __repr__(self) -> str:
        return f"KeyLists(<of shape {self.indices.shape}>)"


def _fronts(lists: Integers, stop: int) -> Iterator[Integers]:
    """Yield some rows at a time, without the last columns, in which no key is before `stop`. Many may be filling."""
    if lists.shape[-1] < _LONG or lists.size <= MOST_SEGMENTS:
        yield lists
        return
    for first in range(0, lists.shape[-2], _ROWS_OF_A_FRONT):
        some = lists[..., first : first + _ROWS_OF_A_FRONT, :]
        yield some[..., : bisect_left(np.moveaxis(some, -1, 0), stop, key=np.min)]


def _are_in(keys: Integers, cols: range) -> Booleans:
    return (cols.start <= keys) & (keys < cols.stop)


def _mark(seen: Booleans, columns: Integers, are_valid: Booleans) -> None:
    """Set some columns of each row of a contiguous matrix. The array `columns` is overwritten."""
    columns += np.arange(len(seen))[:, None] * seen.shape[1]
    seen.reshape(-1)[columns[are_valid]] = True


def _checked(given: Any) -> npt.NDArray[Any]:
    _check_rows(given)
    indices = read_array("indices", given)
    if indices.dtype.kind not in "iu" and indices.size:
        remedy = "as in `scores.topk(K).indices`; an array of bool is a `mask` itself"
        raise OptionError.of("indices", "be whole numbers", f"{indices.dtype}", remedy)
    if indices.ndim < 2:
        remedy = "`x[None]` is one list for all queries, and `x[:, None]` one key for each"
        raise ShapeError.of("indices", "have the form (..., queries, K)", f"shape {indices.shape}", remedy)
    return indices


def _check_rows(given: Any) -> None:
    """Refuse nested lists of unequal lengths, and masked arrays, whose masks NumPy would drop."""
    level = [given]
    while level:
        if any(map(has_own_mask, level)):
            raise OptionError.of("indices", "be a plain array", "MaskedArray", "give `x.astype(int).filled(-1)`")
        lengths = set(map(length_hint, level)) if len(level) > 1 else {0}
        if len(lengths) > 1 or getattr(level[0], "is_nested", False):
            got = f"lengths from {min(lengths)} to {max(lengths)}" if len(lengths) > 1 else "a nested tensor"
            raise ShapeError.of("indices", "have lists of one length", got, "fill shorter ones with -1")
        level = [row for x in level if isinstance(x, list | tuple) and x and not np.isscalar(x[0]) for row in x]


def _in_order(indices: npt.NDArray[Any]) -> Integers:
    """Return lists of increasing keys that are filled with `_NO_KEY`, to a length of at least 2.

    Kernels expect more of a mask with a single span, such as `spans_of`.
    """
    lists = np.full((*indices.shape[:-1], max(indices.shape[-1], 2)), _NO_KEY, np.int64)
    lists[..., : indices.shape[-1]] = indices
    lists[(lists < 0) | (lists > _NO_KEY)] = _NO_KEY
    lists.sort()
    lists[..., 1:][lists[..., 1:] == lists[..., :-1]] = _NO_KEY
    lists.sort()
    lists.flags.writeable = False
    return lists
