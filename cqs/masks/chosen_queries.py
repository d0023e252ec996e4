"""The rule that an array with one boolean for each query becomes, so that its pairs need not be evaluated."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from cqs.broadcasting import broadcasts, index_before_broadcast, indices_before_broadcast
from cqs.caching import lazy_property
from cqs.errors import ShapeError
from cqs.masks.mask import Mask
from cqs.masks.spans import clipped
from cqs.masks.unbound import check_within, of_one_head
from cqs.pickling import reduce_compactly
from cqs.types import Booleans, Integers

__all__ = ["MANY_KEYS", "ChosenQueries"]

MANY_KEYS = 2048  # from which it pays to treat the queries that see them apart from the others


@dataclass(frozen=True, slots=True, eq=False)
class ChosenQueries(Mask):
    """Queries see all keys where an array `(..., T)` is True, and else none. Unlike `Ranges`, it takes no memory."""

    are_chosen: Booleans

    __reduce__ = reduce_compactly

    @property
    def arrays(self) -> tuple[Booleans, ...]:
        """The array."""
        return (self.are_chosen,)

    @property
    def lead(self) -> tuple[int, ...]:
        """Shape of the axes before queries."""
        return self.are_chosen.shape[:-1]

    @property
    def has_spans(self) -> bool:
        """True: they are all keys, or none."""
        return True

    @lazy_property
    def n_chosen(self) -> int:
        """Most queries that are chosen in a head."""
        return int(self.are_chosen.sum(axis=-1).max(initial=0))

    @property
    def _of_one_head(self) -> Booleans:
        return of_one_head(self, self.are_chosen)

    def at(self, index: tuple[int, ...]) -> Mask:
        """Return the mask of one batch entry and head, as a view."""
        return ChosenQueries(self.are_chosen[index_before_broadcast(index, self.lead)])

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Raise a `ShapeError` if this was made for other queries."""
        shape, full = self.are_chosen.shape, (*batch, n_heads, n_queries)
        if not broadcasts(shape, full) or shape[-1] != n_queries:
            raise ShapeError.of("mask", f"be made for (*B, H, T) = {full}", f"shape {shape}", "give the array itself")
        return self

    def spans_of(self, entries: Sequence[tuple[int, ...]], queries: Integers, cols: range) -> Integers:
        """Look up the queries of all these heads at once."""
        stops = self.are_chosen[(*indices_before_broadcast(entries, self.lead), queries[None])] * np.int64(cols.stop)
        return np.broadcast_to(clipped(cols.start, stops, cols), (2, len(entries), len(queries)))

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Look up the queries. Only for an array without batch entries and heads."""
        return np.broadcast_to(self._of_one_head[q_idx], np.broadcast_shapes(q_idx.shape, k_idx.shape))

    def block(self, rows: range, cols: range) -> Booleans:
        """Return `visible` for a rectangle. NumPy combines a broadcast column far more slowly than it repeats it."""
        check_within("rows", rows, self.are_chosen.shape[-1])
        return self._of_one_head[rows.start : rows.stop, None].repeat(len(cols), axis=1)

    def edges(self, queries: Integers) -> Integers:
        """Return no edges."""
        return np.empty((len(queries), 0), np.int64)

    def spans(self, queries: Integers, cols: range) -> Integers:
        """Return all of `cols`, or nothing."""
        return clipped(cols.start, self._of_one_head[queries] * np.int64(cols.stop), cols)

    def count(self, rows: range, cols: range) -> int:
        """Count the chosen queries."""
        check_within("rows", rows, self.are_chosen.shape[-1])
        return int(np.count_nonzero(self.are_chosen[..., rows.start : rows.stop])) * len(cols)

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return all of `cols` if any of the queries is chosen."""
        return (cols,) if self.count(rows, cols) else ()

    def __repr__(self) -> str:
        return f"ChosenQueries(<bool array of shape {self.are_chosen.shape}>)"
