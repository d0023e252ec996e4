"""Masks for packed sequences, in which tokens see only the tokens of their own document."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate, product
from typing import Any, Self, cast

import numpy as np

from cqs.caching import lazy_property
from cqs.checks import true_or_false, whole_number
from cqs.errors import OptionError, ShapeError
from cqs.graphs import untraced
from cqs.masks.bands import FARTHEST, n_before
from cqs.masks.deferred import Deferrable, Deferred, must_wait
from cqs.masks.entries import check_broadcast, check_together, entry, nested, parts_of, shape_of
from cqs.masks.mask import Coverage, Mask
from cqs.masks.spans import clipped
from cqs.masks.unbound import unselected_error
from cqs.types import Array, Booleans, Integers

__all__ = ["Documents"]


@dataclass(frozen=True, slots=True)
class Documents(Deferrable):
    """A query sees only the keys of its own document, and with `is_causal=True` only those up to its own position.

    Parameters
    ----------
    lengths : sequence of int, or nested sequence or array of int
        Number of query tokens in each document, in order. They add up to T, or less if padding follows. If batch
        entries are packed differently, give one list for each: nested sequences whose shape, without the lists,
        broadcasts to the batch dimensions `*B`. The lists may have different lengths.
    key_lengths : sequence of int, or nested sequence or array of int, optional
        Number of key tokens in each document, by default equal to `lengths`. They add up to S, or less.
    is_causal : bool
        Whether the mask is causal within each document, aligned at the bottom right as in FlashAttention's
        `flash_attn_varlen_func(causal=True)`: the last query of a document sees its last key, the query before it one
        key less, and so on.
    window : int, optional
        Number of earlier keys of its document that a query sees besides its last one, if `is_causal=True`. It is
        `window_size=(window, 0)` in FlashAttention. By default there is no limit.

    Notes
    -----
    `Documents(lengths, is_causal=True)` and `Documents(lengths) & Causal()` are the same mask. If documents have other
    keys than queries, as with caches, use `is_causal=True` and `window` instead of `Causal()` and `SlidingWindow(n)`,
    which compare positions in the packed arrays.

    Tokens after the last document are padding. They see no keys and are not seen, so their output is 0 and their
    log-sum-exp is -inf. If the lengths add up to *more* tokens than there are, a `ShapeError` is raised.

    The `attention_mask` of a tokenizer would be read as documents of one token or none. For padding, give booleans as
    the mask: `attention_mask[:, None, None, :] == 1`.

    References
    ----------
    Krell et al., *Efficient Sequence Packing without Cross-contamination*, arXiv 2107.02027.

    Examples
    --------
    >>> import numpy as np
    >>> Documents([2, 1]).visible(np.arange(4)[:, None], np.arange(4)).astype(int)
    array([[1, 1, 0, 0],
           [1, 1, 0, 0],
           [0, 0, 1, 0],
           [0, 0, 0, 0]])
    >>> Documents([2, 1], [3, 1], is_causal=True).visible(np.arange(3)[:, None], np.arange(4)).astype(int)
    array([[1, 1, 0, 0],
           [1, 1, 1, 0],
           [0, 0, 0, 1]])
    >>> Documents([[2, 1], [3]]).at((1, 0))
    Documents(lengths=(3,), key_lengths=None, is_causal=False, window=None)
    """

    lengths: Sequence[Any] | Array  # after initialisation `_Lengths`, or nested tuples of them
    key_lengths: Sequence[Any] | Array | None = None
    is_causal: bool = field(default=False, kw_only=True)
    window: int | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        remedy = "for an offset in the packed arrays use `Documents(lengths) & Causal(offset)`"
        object.__setattr__(self, "is_causal", true_or_false("is_causal", self.is_causal, remedy))
        if self.window is not None:
            window = whole_number("window", self.window, 0, "it counts the earlier keys that a query sees")
            object.__setattr__(self, "window", min(window, FARTHEST))
            if not self.is_causal:
                remedy = "with as many keys as queries use `Documents(lengths) & SlidingWindow(left, right)`"
                raise OptionError.of("window", "be given with `is_causal=True`", self.window, remedy)
        object.__setattr__(self, "lengths", _checked("lengths", self.lengths))
        if self.key_lengths is None:
            return
        object.__setattr__(self, "key_lengths", _checked("key_lengths", self.key_lengths))
        check_together("key_lengths", self.key_lengths, self.lengths)
        for where, queries, keys in self._entries():
            if len(keys) != len(queries):
                rule = f"have as many documents as `lengths`, {len(queries)}"
                remedy = "a document without keys has length 0"
                raise OptionError.of("key_lengths", rule, f"{len(keys)}{where}", remedy)

    @classmethod
    def from_segments(cls, ids: Any, *, is_causal: bool = False) -> Self:
        """Create the mask from the document number of each token. The tokens of a document must be contiguous.

        Parameters
        ----------
        ids : sequence of int, or array of int
            One row of numbers, or one for each batch entry, `(*B, T)`.
        is_causal : bool
            Whether the mask is causal within each document.

        Examples
        --------
        >>> Documents.from_segments([0, 0, 0, 1, 1]).lengths
        (3, 2)
        >>> Documents.from_segments([[0, 0, 0, 1, 1], [0, 1, 2, 2, 2]]).lengths
        ((3, 2), (1, 1, 3))
        """
        if must_wait(cls, ids):
            return cast(Self, Deferred.of(cls, {"ids": ids, "is_causal": is_causal}, "from_segments"))
        return cls._of_segments(ids, is_causal)

    @classmethod
    @untraced
    def _of_segments(cls, ids: Any, is_causal: bool) -> Self:
        rule, remedy = "be whole numbers, one for each token", "give rows of segment numbers, all with T tokens"
        readable: Any = _readable(ids) if hasattr(ids, "__array__") else parts_of("ids", ids)
        try:
            numbers = np.asarray(readable if isinstance(readable, np.ndarray) else list(readable))
        except TypeError, ValueError:  # rows of different lengths
            raise OptionError.of("ids", rule, repr(ids), remedy) from None
        if numbers.ndim < 1 or numbers.dtype.kind not in "iu":
            raise OptionError.of("ids", rule, f"{numbers.dtype} of shape {numbers.shape}", remedy)
        return cls(_runs("ids", numbers), is_causal=is_causal)

    @property
    def lead(self) -> tuple[int, ...]:
        """Shape of the batch entries with their own documents, and an axis of length 1 for heads. Else ()."""
        return () if self.is_shared else (*self._batch, 1)

    @property
    def is_shared(self) -> bool:
        """Whether all batch entries have the same documents, given as one list."""
        return isinstance(self.lengths, _Lengths) and isinstance(self._keys, _Lengths)

    @property
    def is_aligned(self) -> bool:
        """Whether each document begins at the same position among queries and keys, and all have one diagonal."""
        for _, queries, keys in self._entries():
            if queries[:-1] != keys[:-1]:
                return False
            # a causal document is aligned at its end, so other keys move the last one off the diagonal of those before
            if self.is_causal and any(queries[:-1]) and queries[-1] != keys[-1] and queries[-1] and keys[-1]:
                return False
        return True

    @property
    def has_spans(self) -> bool:
        """True: they are those of its document."""
        return True

    @lazy_property
    def most_seen(self) -> float:
        """The keys of the longest document, or of a window."""
        longest = max((max(keys, default=0) for _, _, keys in self._entries()), default=0)
        return longest if self.window is None else min(longest, self.window + 1)

    def at(self, index: tuple[int, ...]) -> Mask:
        """Return the mask of one batch entry."""
        if self.is_shared:
            return self
        keys = None if self.key_lengths is None else entry(self.key_lengths, index[:-1])
        return replace(self, lengths=entry(self.lengths, index[:-1]), key_lengths=keys)

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Raise a `ShapeError` if documents do not fit the batch or have more tokens than there are.

        Numbers that look like the documents of the tokens, or like the bounds of documents, are refused as well.
        """
        check_broadcast("lengths", self.lengths, batch)
        check_broadcast("key_lengths", self._keys, batch)
        for where, queries, keys in self._entries():
            if self.key_lengths is None and _are_numbers(queries, n_queries):
                got = f"{n_queries} numbers that ascend, for {n_queries} tokens{where}"
                remedy = "if they say which document each token is of, give `Documents.from_segments(numbers)`"
                raise ShapeError.of("lengths", "count the tokens of each document", got, remedy)
            self._check_sum("lengths", queries, "queries", n_queries, where)
            self._check_sum("lengths" if self.key_lengths is None else "key_lengths", keys, "keys", n_keys, where)
        return self

    def _check_sum(self, name: str, lengths: _Lengths, noun: str, n: int, where: str) -> None:
        """Raise a `ShapeError` if the documents of a batch entry have more than n tokens."""
        if sum(lengths) <= n:
            return
        rule = f"come to at most {n} {noun}, as there are no more"
        remedy = "count the tokens of each document that are there"
        if noun == "keys" and self.key_lengths is None:
            remedy = "give `key_lengths` as well, where documents have other keys than queries"
        if lengths[-1] == n and list(lengths) == sorted(lengths):
            if lengths[0] == 0:
                remedy = "if they say where documents begin and end, as `cu_seqlens`, give `np.diff` of them"
            else:
                remedy += "; if they say where documents end, give `np.diff(ends, prepend=0)`"
        raise ShapeError.of(name, rule, f"{sum(lengths)} in {len(lengths)} documents{where}", remedy)

    @property
    def _batch(self) -> tuple[int, ...]:
        return np.broadcast_shapes(shape_of(self.lengths), shape_of(self._keys))

    @property
    def _keys(self) -> Sequence[Any] | Integers:
        return self.lengths if self.key_lengths is None else self.key_lengths

    def _entries(self) -> Iterator[tuple[str, _Lengths, _Lengths]]:
        """Yield, for each batch entry, where it is, for messages, and its numbers of queries and of keys."""
        for index in product(*map(range, self._batch)):  # `torch.compile` cannot trace `np.ndindex`
            where = f" in batch entry {index}" if index else ""
            yield where, entry(self.lengths, index), entry(self._keys, index)

    @property
    def _entry_lengths(self) -> tuple[_Lengths, _Lengths]:
        """The lengths of the documents, among the queries and among the keys, of a mask for one batch entry."""
        queries, keys = self.lengths, self._keys
        if not (isinstance(queries, _Lengths) and isinstance(keys, _Lengths)):
            raise unselected_error(self)
        return queries, keys

    @property
    def _ends(self) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """The end of each document, among the queries and among the keys."""
        queries, keys = self._entry_lengths
        return queries.ends, keys.ends

    @property
    def _bounds(self) -> tuple[Integers, Integers]:
        """The same as arrays; see `_Lengths.bounds`."""
        queries, keys = self._entry_lengths
        return queries.bounds, keys.bounds

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Return whether query and key are in the same document, and the key is not after the query if that counts."""
        start, stop = self._keys_of(q_idx)
        return (start <= k_idx) & (k_idx < stop)

    def edges(self, queries: Integers) -> Integers:
        """Return the start and stop of the keys that each query sees."""
        return np.stack(self._keys_of(queries), axis=-1)

    def _keys_of(self, queries: Integers) -> tuple[Integers, Integers]:
        """Return the first key of each query, and the one after its last. O(log n) for each."""
        q_bounds, k_bounds = self._bounds
        document = q_bounds[1:-1].searchsorted(queries, side="right")
        start, stop = k_bounds[document], k_bounds[1:][document]
        if not self.is_causal:
            return start, stop
        stop = np.clip(queries + 1 + stop - q_bounds[1:][document], start, stop)
        return start if self.window is None else np.maximum(stop - 1 - self.window, start), stop

    def spans(self, queries: Integers, cols: range) -> Integers:
        """Return the `edges`, between which each query sees all keys."""
        return clipped(*self._keys_of(queries), cols)

    def classify(self, rows: range, cols: range) -> Coverage:
        """Classify by the documents of the rectangle, up to the first that has visible pairs in it."""
        if not self.is_shared:
            return Mask.classify(self, rows, cols)
        n_visible = next(filter(None, self._counts(rows, cols)), 0)
        return Coverage.of(n_visible, len(rows) * len(cols))

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return the keys of the documents that contain the queries, up to the last that is seen. O(log n)."""
        if not self.is_shared:
            return Mask.reach(self, rows, cols)
        q_ends, k_ends = self._ends
        first, last = (bisect_right(q_ends, row) for row in (rows.start, rows.stop - 1))
        if not rows or first == len(q_ends):
            return ()
        start = max(cols.start, k_ends[first - 1] if first else 0)
        if self.window is not None:
            start = max(start, rows.start + k_ends[first] - q_ends[first] - self.window)
        stop = k_ends[min(last, len(k_ends) - 1)]
        if self.is_causal and last < len(q_ends):
            stop = max(k_ends[last - 1] if last else 0, stop - (q_ends[last] - rows.stop))
        part = range(start, min(cols.stop, stop))
        return (part,) if part else ()

    def count(self, rows: range, cols: range) -> int:
        """Sum the pairs of the documents in the rectangle. O(n) for n documents that contain the queries."""
        return sum(self._counts(rows, cols)) if self.is_shared else Mask.count(self, rows, cols)

    def _counts(self, rows: range, cols: range) -> Iterator[int]:
        """Yield the visible pairs of each document in a rectangle."""
        q_ends, k_ends = self._ends
        first = max(bisect_right(q_ends, rows.start), bisect_right(k_ends, cols.start))
        last = min(bisect_right(q_ends, rows.stop - 1), bisect_right(k_ends, cols.stop - 1))
        for d in range(first, min(last + 1, len(q_ends)) if rows and cols else first):
            queries = range(max(rows.start, q_ends[d - 1] if d else 0), min(rows.stop, q_ends[d]))
            keys = range(max(cols.start, k_ends[d - 1] if d else 0), min(cols.stop, k_ends[d]))
            if not (queries and keys):
                continue
            offset = k_ends[d] - q_ends[d]
            n = n_before(offset, queries, keys) if self.is_causal else len(queries) * len(keys)
            yield n if self.window is None else n - n_before(offset - self.window - 1, queries, keys)


class _Lengths(tuple[int, ...]):
    """Lengths of the documents of one batch entry, which are checked once."""

    @lazy_property
    def ends(self) -> tuple[int, ...]:
        """The end of each document."""
        return tuple(accumulate(self))

    @lazy_property
    def bounds(self) -> Integers:
        """0, then the end of each document, and the last of these again, as an array."""
        bounds = np.array([0, *self.ends, *self.ends[-1:]], np.int64)
        return bounds if self.ends else np.zeros(2, np.int64)

    def __reduce__(self) -> tuple[Any, ...]:
        return _Lengths, (tuple(self),)  # without what was computed


def _are_numbers(lengths: Sequence[int], n_tokens: int) -> bool:
    """Whether these look like a document number for each token, which other libraries use, rather than lengths.

    Those of three equal documents add up to the number of tokens, but lengths hardly begin with four zeros.
    """
    is_ascending = len(lengths) == n_tokens > 1 and list(lengths) == sorted(lengths)
    return is_ascending and (sum(lengths) != n_tokens or not any(lengths[:4]))


def _readable(ids: Any) -> Any:
    """Return an array as one of NumPy, or as lists if it is on a GPU. Raise an `OptionError` if it is traced."""
    try:
        return np.asarray(ids)
    except TypeError, ValueError, RuntimeError:
        return parts_of("ids", ids)


def _runs(name: str, numbers: Integers) -> list[Any]:
    """Return the lengths of the runs of equal numbers, as one list for each row."""
    if numbers.ndim > 1:
        return [_runs(f"{name}[{i}]", row) for i, row in enumerate(numbers)]
    starts = np.flatnonzero(np.diff(numbers, prepend=numbers[:1] - 1))
    if len(np.unique(numbers)) != len(starts):
        rule, got = "keep the tokens of a document together", f"{len(starts)} runs of {len(np.unique(numbers))}"
        same = "ids[b, i] == ids[b, j]" if name.endswith("]") else "ids[i] == ids[j]"
        remedy = f"sort the tokens by document, or write `Predicate(lambda b, h, i, j: {same})`"
        raise OptionError.of(name, rule, got, remedy)
    lengths: list[Any] = np.diff(starts, append=len(numbers)).tolist()
    return lengths


def _checked(name: str, values: object) -> Sequence[Any]:
    """Return the lengths of documents as `_Lengths`, or as nested tuples of them if there is a list for each entry."""
    if isinstance(values, _Lengths):
        return values
    parts = parts_of(name, values)
    if parts is None:
        raise OptionError.of(name, "be the lengths of documents", repr(values), "as in Documents([700, 300])")
    lengths = tuple(parts)
    if lengths and parts_of(f"{name}[0]", lengths[0]) is not None:
        return nested(name, (_checked(f"{name}[{i}]", part) for i, part in enumerate(lengths)))
    return _Lengths(whole_number(f"{name}[{i}]", n, 0, "lengths count tokens") for i, n in enumerate(lengths))
