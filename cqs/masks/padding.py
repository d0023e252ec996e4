"""Masks for padded batches, whose entries have fewer tokens than the arrays have room for."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from cqs.caching import lazy_property
from cqs.checks import whole_number
from cqs.errors import ShapeError
from cqs.masks.bands import FARTHEST, Sinks
from cqs.masks.deferred import Deferrable
from cqs.masks.entries import Entries, check_broadcast, check_together, entries, entry, most, shape_of
from cqs.masks.mask import MOST_PAIRS, Coverage, Mask
from cqs.masks.spans import clipped
from cqs.masks.unbound import unselected_error
from cqs.types import Booleans, Integers

__all__ = ["Corner", "KeyLengths", "padding_of"]

_UNLIMITED = 2**62


@dataclass(frozen=True)
class KeyLengths(Deferrable):
    """Padding mask: the queries of each batch entry see only its first keys, up to its length.

    Parameters
    ----------
    lengths : int, or nested sequence or array of int
        Number of keys of each batch entry, at most S. The shape must broadcast to the batch dimensions `*B`.
    query_lengths : int, or nested sequence or array of int, optional
        Number of queries of each batch entry, at most T. Later queries see no keys. By default there is no limit.

    Examples
    --------
    >>> KeyLengths([[3, 0], [2, 5]]).at((1, 0, 0))
    Sinks(n=2)
    """

    lengths: Entries
    query_lengths: Entries | None = None

    def __post_init__(self) -> None:
        for name in ("lengths", "query_lengths"):
            if getattr(self, name) is not None or name == "lengths":
                object.__setattr__(self, name, entries(name, getattr(self, name), _length))
        if self.query_lengths is not None:
            check_together("query_lengths", self.query_lengths, self.lengths)

    def __reduce__(self) -> tuple[Any, ...]:  # leaves out cached values
        return KeyLengths, (self.lengths, self.query_lengths)

    @property
    def _batch(self) -> tuple[int, ...]:
        queries = () if self.query_lengths is None else shape_of(self.query_lengths)
        return np.broadcast_shapes(shape_of(self.lengths), queries)

    @property
    def lead(self) -> tuple[int, ...]:
        """Shape of the batch entries with their own lengths, and an axis of length 1 for heads."""
        return (*self._batch, 1)

    @property
    def is_shared(self) -> bool:
        """False, because batch entries may have different lengths."""
        return False

    @property
    def has_spans(self) -> bool:
        """True: they are the first keys."""
        return True

    def spans_of(self, entries: Sequence[tuple[int, ...]], queries: Integers, cols: range) -> Integers:
        """Return the `spans` of all entries at once."""
        n_keys = np.array([entry(self.lengths, index[:-1]) for index in entries], np.int64)
        stops = np.repeat(np.clip(n_keys, cols.start, cols.stop)[:, None], len(queries), axis=1)
        if self.query_lengths is not None:
            n_queries = np.array([entry(self.query_lengths, index[:-1]) for index in entries], np.int64)
            stops[queries >= n_queries[:, None]] = cols.start
        return np.stack([np.full_like(stops, cols.start), stops])

    def at(self, index: tuple[int, ...]) -> Mask:
        """Return the mask of one batch entry."""
        n_keys = entry(self.lengths, index[:-1])
        return Sinks(n_keys) if self.query_lengths is None else Corner(entry(self.query_lengths, index[:-1]), n_keys)

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Raise a `ShapeError` if lengths do not broadcast to the batch dimensions, or exceed the number of tokens."""
        of_both = ("lengths", self.lengths, n_keys, "keys"), ("query_lengths", self.query_lengths, n_queries, "queries")
        for name, lengths, n, noun in of_both:
            if lengths is None:
                continue
            check_broadcast(name, lengths, batch)
            if (longest := most(lengths)) > n:
                rule, remedy = f"be at most {n}, the number of {noun}", "lengths count the tokens without padding"
                raise ShapeError.of(name, rule, longest, remedy)
        return self

    def classify(self, rows: range, cols: range) -> Coverage:
        """Classify by the number of visible pairs."""
        return Coverage.of(self.count(rows, cols), len(self._seen[0]) * len(rows) * len(cols))

    def count(self, rows: range, cols: range) -> int:
        """Sum the areas that the batch entries see, all at once."""
        n_queries, n_keys = (
            np.clip(ends, part.start, part.stop) - part.start
            for ends, part in zip(self._seen, (rows, cols), strict=True)
        )
        may_overflow = len(n_queries) * len(rows) * len(cols) >= 2**63
        return int((n_queries.astype(object) if may_overflow else n_queries) @ n_keys)

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return the keys up to the longest length of the entries that have any of the queries."""
        n_queries, n_keys = self._seen
        longest = int(n_keys[n_queries > rows.start].max(initial=0))
        part = cols[: max(longest - cols.start, 0)]
        return (part,) if rows and part else ()

    def seen_by_all(self, rows: range) -> int:
        """Return the number of keys that all of the queries see in every batch entry."""
        n_queries, n_keys = self._seen
        return int(np.where(n_queries >= rows.stop, n_keys, 0).min(initial=_UNLIMITED))

    @lazy_property
    def _seen(self) -> tuple[Integers, Integers]:
        """Number of queries that see keys, and number of keys that they see, for each batch entry."""
        queries = _UNLIMITED if self.query_lengths is None else self.query_lengths
        n_queries, n_keys = np.broadcast_arrays(np.array(queries, np.int64), np.array(self.lengths, np.int64))
        return n_queries.ravel(), n_keys.ravel()

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Raise an error, because the answer depends on the batch entry; see `at`."""
        raise unselected_error(self)

    def edges(self, queries: Integers) -> Integers:
        """Raise an error, because the answer depends on the batch entry; see `at`."""
        raise unselected_error(self)


def padding_of(seen: Booleans) -> Mask | None:
    """Return the padding mask of batch entries whose visible keys are `seen`, `(*B, S)`.

    Returns None if the visible keys of some entries are neither the first nor the last ones.

    >>> import numpy as np
    >>> padding_of(np.array([[True, True, False], [True, False, False]]))
    KeyLengths(lengths=(2, 1), query_lengths=None)
    """
    n_seen = np.asarray(np.count_nonzero(seen, axis=-1))
    if _begins_with(seen, True, n_seen):
        return KeyLengths(n_seen)
    n_hidden = np.asarray(seen.shape[-1] - n_seen)
    return ~KeyLengths(n_hidden) if _begins_with(seen, False, n_hidden) else None


def _begins_with(seen: Booleans, value: bool, counts: Integers) -> bool:
    """Whether the first `counts` keys of each entry have a value, and no others. Compares a few keys at a time."""
    keys, step = range(seen.shape[-1]), max(MOST_PAIRS // max(counts.size, 1), 1)
    return all(
        np.array_equal(seen[..., part.start : part.stop] == value, np.arange(part.start, part.stop) < counts[..., None])
        for part in (keys[n : n + step] for n in keys[::step])
    )


@dataclass(frozen=True, slots=True)
class Corner(Mask):
    """The first queries see the first keys, and the others see none: a batch entry in which both are padded."""

    n_queries: int
    n_keys: int

    @property
    def has_spans(self) -> bool:
        """True: they are the first keys."""
        return True

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Return whether neither query nor key is padding."""
        return (q_idx < self.n_queries) & (k_idx < self.n_keys)

    def edges(self, queries: Integers) -> Integers:
        """Return the number of keys that each query sees."""
        return np.where(queries < self.n_queries, min(self.n_keys, FARTHEST), 0)[:, None]

    def spans(self, queries: Integers, cols: range) -> Integers:
        """Return the keys from the start of `cols` to the edge."""
        return clipped(cols.start, self.edges(queries)[:, 0], cols)

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return the keys that the first of the rows sees."""
        return Sinks(self.n_keys).reach(rows, cols) if rows.start < self.n_queries else ()

    def count(self, rows: range, cols: range) -> int:
        """Return the area of the part in the corner."""
        return Sinks(self.n_keys).count(range(rows.start, min(rows.stop, self.n_queries)), cols)


def _length(name: str, value: object) -> int:
    return whole_number(name, value, 0, "lengths count tokens")
