"""Masks that give each query its own range of keys, such as those of the last hour."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from math import gcd, prod
from typing import Any

import numpy as np

from cqs.broadcasting import broadcasts, index_before_broadcast, indices_before_broadcast, repeats_along
from cqs.errors import OptionError, ShapeError
from cqs.graphs import untraced
from cqs.masks.bands import FARTHEST
from cqs.masks.deferred import Deferrable
from cqs.masks.mask import Mask
from cqs.masks.reading import read_array
from cqs.masks.runs import MOST_GAP, gap_of_scattered, merged, union_of
from cqs.masks.spans import clipped, pairs_of
from cqs.masks.unbound import check_within, of_one_head
from cqs.pickling import reduce_compactly
from cqs.types import Array, Booleans, Integers

__all__ = ["Ranges"]

_FEW_KEYS = 32  # that are compared in less time and memory than the runs of a row take
_AT_ONCE = 1 << 13  # ranges that are looked at together, in less memory than any budget has
_MANY_QUERIES = 1024  # fewer are likely to be a step of decoding; see `cqs.masks.packed_caches`
_NEAR = 4000  # keys, which a query computes among others in the time that it takes alone
_LEAP = 16  # times the mean step of sorted starts


@dataclass(frozen=True, slots=True, eq=False)
class Ranges(Deferrable):
    """Query i sees the keys starts[i] <= j < stops[i], whatever its neighbours see.

    Parameters
    ----------
    starts, stops : int, or array of int
        First key that each query sees, and the one after the last. Both must broadcast to `(*B, H, T)`, and are copied.
        They may lie before the first key or after the last one. A query whose range is empty has output 0 and
        log-sum-exp -inf. A range that starts after its stop is empty: for one that wraps around, join two by `|`.

    Notes
    -----
    Classifying a rectangle takes O(rows).

    Examples
    --------
    A window of one hour, for times in seconds in increasing order:

    >>> times = np.array([0, 1800, 3000, 9000, 9100])
    >>> mask = Ranges(np.searchsorted(times, times - 3600), np.arange(5) + 1)
    >>> mask.visible(np.arange(5)[:, None], np.arange(5)).astype(int)
    array([[1, 0, 0, 0, 0],
           [1, 1, 0, 0, 0],
           [1, 1, 1, 0, 0],
           [0, 0, 0, 1, 0],
           [0, 0, 0, 1, 1]])
    """

    starts: Array | int  # arrays of int64 of the same shape after initialisation
    stops: Array | int
    _head_step: int = field(init=False, repr=False)
    longest: int = field(init=False, repr=False)  # of all ranges that were given
    is_shuffled: bool = field(init=False, repr=False)  # whether most of them are far from that of the query before

    __reduce__ = reduce_compactly

    @untraced
    def __post_init__(self) -> None:
        starts, stops = _positions("starts", self.starts), _positions("stops", self.stops)
        try:
            bounds = [x.copy() for x in np.broadcast_arrays(starts, stops)]
        except ValueError:
            rule, remedy = f"broadcast with `starts`, of shape {starts.shape}", "give a start and a stop for each query"
            raise ShapeError.of("stops", rule, f"shape {stops.shape}", remedy) from None
        for x in bounds:  # not views of one array, which `torch.compile` 2.10 cannot take if it is read-only
            x.flags.writeable = False
        head_step, longest = gcd(*(repeats_along(x, -2) for x in bounds)), int((stops - starts).max(initial=0))
        self._set(bounds[0], bounds[1], head_step, longest, _are_shuffled(starts))

    def _set(self, starts: Integers, stops: Integers, head_step: int, longest: int, is_shuffled: bool) -> None:
        object.__setattr__(self, "starts", starts)
        object.__setattr__(self, "stops", stops)
        object.__setattr__(self, "_head_step", head_step)
        object.__setattr__(self, "longest", longest)
        object.__setattr__(self, "is_shuffled", is_shuffled)

    @property
    def _bounds(self) -> tuple[Integers, Integers]:
        assert not isinstance(self.starts, int)
        assert not isinstance(self.stops, int)
        return self.starts, self.stops

    @property
    def _of_one_head(self) -> list[Integers]:
        return [of_one_head(self, x) for x in self._bounds]

    @property
    def arrays(self) -> tuple[Integers, ...]:
        """The starts and stops."""
        return self._bounds

    @property
    def lead(self) -> tuple[int, ...]:
        """Shape of the axes before queries."""
        return self._bounds[0].shape[:-1]

    @property
    def head_step(self) -> int:
        """Number of consecutive heads that have the same ranges, from each multiple of it on; 0 if all do."""
        return self._head_step if self.lead else 0

    @property
    def has_spans(self) -> bool:
        """True: they are the ranges."""
        return True

    def at(self, index: tuple[int, ...]) -> Mask:
        """Return the mask of one batch entry and head, as a view."""
        place = index_before_broadcast(index, self.lead)
        return self._with(*(x[place] for x in self._bounds))

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Expand the last axis to T, without a copy. Raise a `ShapeError` if the shape does not broadcast."""
        shape, full = self._bounds[0].shape, (*batch, n_heads, n_queries)
        if not broadcasts(shape, full):
            remedy = "axes of length 1 stand for all; for batch entries with one range for all heads add one of those"
            if shape[-1:] not in ((), (1,), (n_queries,)):
                remedy = f"give a range for each of the {n_queries} queries"
            raise ShapeError.of("starts", f"broadcast to (*B, H, T) = {full}", f"shape {shape}", remedy)
        return self._with(*(np.broadcast_to(x, (*shape[:-1], n_queries)) for x in self._bounds))

    def _with(self, starts: Integers, stops: Integers) -> Ranges:
        """Return a mask with other views of the arrays."""
        mask = object.__new__(Ranges)
        mask._set(starts, stops, self._head_step, self.longest, self.is_shuffled)
        return mask

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Return whether k is in the range of q. Only for arrays without batch entries and heads."""
        starts, stops = self._of_one_head
        seen: Booleans = (starts[q_idx] <= k_idx) & (k_idx < stops[q_idx])
        return seen

    def block(self, rows: range, cols: range) -> Booleans:
        """Return `visible` for a rectangle, without comparing each pair unless it is narrow."""
        check_within("rows", rows, self._bounds[0].shape[-1])
        if len(cols) < _FEW_KEYS:
            return Mask.block(self, rows, cols)
        return pairs_of(self.all_spans(np.arange(rows.start, rows.stop), cols), cols)

    def edges(self, queries: Integers) -> Integers:
        """Return the start and stop of each query."""
        return np.stack([x[queries] for x in self._of_one_head], axis=-1)

    def spans(self, queries: Integers, cols: range) -> Integers:
        """Return the part of each range that is in `cols`."""
        starts, stops = self._of_one_head
        return clipped(starts[queries], stops[queries], cols)

    def spans_of(self, entries: Sequence[tuple[int, ...]], queries: Integers, cols: range) -> Integers:
        """Look up the ranges of all these heads at once."""
        starts, stops = (x[(*indices_before_broadcast(entries, self.lead), queries[None])] for x in self._bounds)
        return np.broadcast_to(clipped(starts, stops, cols), (2, len(entries), len(queries)))

    def count(self, rows: range, cols: range) -> int:
        """Sum the lengths of the ranges. O(rows) for each head."""
        return sum(int((stops - starts).sum()) for starts, stops in self._seen(rows, cols))

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return runs around the ranges of all heads."""
        gap = gap_of_scattered(len(rows))
        return merged([part for seen in self._seen(rows, cols) for part in union_of(seen[0], seen[1], gap)])

    def _seen(self, rows: range, cols: range) -> Iterator[Integers]:
        """Yield the parts of the ranges that are in `cols`, for some rows of all heads: the first keys and the ends."""
        check_within("rows", rows, self._bounds[0].shape[-1])
        step = max(_AT_ONCE // max(prod(self.lead), 1), 1)
        for first in range(rows.start, rows.stop, step):
            starts, stops = (x[..., first : min(first + step, rows.stop)] for x in self._bounds)
            yield clipped(starts, stops, cols)

    def __repr__(self) -> str:
        return f"Ranges(<of shape {self._bounds[0].shape}>)"


def _are_shuffled(starts: Integers) -> bool:
    """Whether there are many queries, and three in four start much farther from the one before than sorted ones would.

    >>> _are_shuffled(np.arange(5000)), _are_shuffled(np.arange(5000) * 777 % 5000)
    (False, True)
    """
    if starts.shape[-1] < _MANY_QUERIES or not starts.size or (extent := int(np.ptp(starts))) < _NEAR:
        return False
    leap = max(_LEAP * extent // starts.shape[-1], MOST_GAP)
    return bool(4 * np.count_nonzero(abs(np.diff(starts)) > leap) > 3 * starts.size)


def _positions(name: str, values: Any) -> Integers:
    """Return whole numbers as an array of int64, limited to what is farther than any token."""
    if isinstance(values, int):  # of any size
        values = max(min(values, FARTHEST), -FARTHEST)
    numbers = np.atleast_1d(read_array(name, values))
    if numbers.dtype.kind not in "iu" and numbers.size:
        remedy = "as in `np.searchsorted(times, times - 3600)`, or `array.astype(int)`"
        raise OptionError.of(name, "be whole numbers, one for each query", f"{numbers.dtype}", remedy)
    if numbers.dtype == np.uint64:
        numbers = np.minimum(numbers, np.uint64(FARTHEST))
    positions: Integers = np.clip(numbers.astype(np.int64), -FARTHEST, FARTHEST)
    return positions
