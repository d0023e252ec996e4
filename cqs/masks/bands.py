"""Masks with diagonal or vertical edges: none, causal, sliding window, sinks and prefix. Each answer takes O(1)."""

from dataclasses import dataclass

import numpy as np

from cqs.checks import as_index, whole_number
from cqs.errors import OptionError
from cqs.masks.deferred import Deferrable
from cqs.masks.entries import Aligned, Entries, entries
from cqs.masks.mask import Coverage, Mask
from cqs.masks.runs import merged
from cqs.masks.spans import clipped
from cqs.types import Booleans, Integers

__all__ = ["FARTHEST", "Causal", "NoMask", "PrefixLM", "Sinks", "SlidingWindow", "n_before"]

FARTHEST = 2**60  # larger numbers are clipped to this, beyond any token, so that sums of a few fit in 64 bits


@dataclass(frozen=True, slots=True)
class NoMask(Mask):
    """Every query sees every key."""

    @property
    def hides_nothing(self) -> bool:
        """Always True."""
        return True

    @property
    def has_spans(self) -> bool:
        """True: it sees all."""
        return True

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Return True everywhere."""
        return np.ones(np.broadcast_shapes(q_idx.shape, k_idx.shape), dtype=bool)

    def edges(self, queries: Integers) -> Integers:
        """Return no edges."""
        return queries[:, None][:, :0]

    def spans(self, queries: Integers, cols: range) -> Integers:
        """Return the start and stop of `cols` for every query."""
        return np.repeat([[cols.start], [cols.stop]], len(queries), axis=1)

    def classify(self, rows: range, cols: range) -> Coverage:
        """Return FULL, or EMPTY if the rectangle has no area."""
        return Coverage.FULL if rows and cols else Coverage.EMPTY

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return `cols`."""
        return (cols,) if rows and cols else ()

    def count(self, rows: range, cols: range) -> int:
        """Return the area of the rectangle."""
        return len(rows) * len(cols)


class _Band(Aligned):
    """Base class of masks that depend only on j - i."""

    def block(self, rows: range, cols: range) -> Booleans:
        """Return `visible` for a rectangle, by evaluating one pair of each diagonal."""
        n_rows, n_cols = rows.stop - rows.start, cols.stop - cols.start
        if min(n_rows, n_cols) < 2:
            return Mask.block(self, rows, cols)
        diagonals = self.visible(np.array([rows.start]), np.arange(cols.start - n_rows + 1, cols.stop))
        return np.ndarray((n_rows, n_cols), bool, diagonals, offset=n_rows - 1, strides=(-1, 1)).copy()

    def _positions(self, queries: Integers) -> Integers:
        """Return the keys on the diagonal in 64 bits. NumPy's default integers may have 32, too few for `FARTHEST`."""
        is_narrow = isinstance(queries, np.ndarray) and queries.itemsize < 8
        return (queries.astype(np.int64) if is_narrow else queries) + self.single_offset


@dataclass(frozen=True, slots=True)
class Causal(_Band):
    """Query i sees the keys j <= i + offset.

    Parameters
    ----------
    offset : int, or nested sequence or array of int
        Offset of the diagonal. 0 aligns the top-left corners, as `is_causal=True` does here and in PyTorch. `S - T`
        aligns the bottom-right corners: the queries are the last T of S tokens, as in decoding with a cache. A query
        with no visible key (possible if `offset < 0`) has output 0 and log-sum-exp -inf. To use a different offset for
        each batch entry, as in decoding with caches of different lengths, give numbers that broadcast to `*B`.

    Examples
    --------
    >>> Causal([3, 5]).at((1, 0))
    Causal(offset=5)
    """

    offset: Entries = 0

    def __post_init__(self) -> None:
        object.__setattr__(self, "offset", entries("offset", self.offset, _whole))

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Return k <= q + offset."""
        return k_idx <= self._positions(q_idx)

    def edges(self, queries: Integers) -> Integers:
        """Return the first key after the diagonal."""
        return self._positions(queries)[:, None] + 1

    def spans(self, queries: Integers, cols: range) -> Integers:
        """Return the keys from the start of `cols` to the diagonal."""
        return clipped(cols.start, self._positions(queries) + 1, cols)

    def classify(self, rows: range, cols: range) -> Coverage:
        """Compare the corners of the rectangle with the diagonal."""
        if not isinstance(self.offset, int):
            return Mask.classify(self, rows, cols)
        if not rows or not cols or cols.start > rows.stop - 1 + self.offset:
            return Coverage.EMPTY
        if cols.stop - 1 <= rows.start + self.offset:
            return Coverage.FULL
        return Coverage.PARTIAL

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return the part of `cols` that the last query sees."""
        if not isinstance(self.offset, int):
            return Mask.reach(self, rows, cols)
        part = range(cols.start, min(cols.stop, rows.stop + self.offset))
        return (part,) if rows and part else ()

    def count(self, rows: range, cols: range) -> int:
        """Count the keys of `cols` on or before the diagonal, summed over the queries, in closed form."""
        if not isinstance(self.offset, int):
            return Mask.count(self, rows, cols)
        return n_before(self.offset, rows, cols)


@dataclass(frozen=True, slots=True)
class SlidingWindow(_Band):
    """Query i sees the keys i + offset - left <= j <= i + offset + right.

    Parameters
    ----------
    left, right : int
        Number of keys that are visible on either side of the query's own position, at least 0. `right=0`, the default,
        gives a causal window of `left + 1` keys, like `window_size=(left, 0)` in FlashAttention.
    offset : int, or nested sequence or array of int
        See `Causal`.

    References
    ----------
    Beltagy et al., *Longformer*, arXiv 2004.05150.
    """

    left: int
    right: int = 0
    offset: Entries = 0

    def __post_init__(self) -> None:
        for name in ("left", "right"):
            remedy = "it counts the keys that are seen on that side; for no limit, give the number of queries plus keys"
            if isinstance(getattr(self, name), (tuple, list)):
                remedy = "for windows in an image use `Neighborhood`, and for a window of each head `Ranges`"
            object.__setattr__(self, name, min(whole_number(name, getattr(self, name), 0, remedy), FARTHEST))
        object.__setattr__(self, "offset", entries("offset", self.offset, _whole))

    @property
    def most_seen(self) -> float:
        """The keys of a window."""
        return self.left + 1 + self.right

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Return whether k lies in the window of q."""
        positions = self._positions(q_idx)
        return (k_idx >= positions - self.left) & (k_idx <= positions + self.right)

    def edges(self, queries: Integers) -> Integers:
        """Return the first key of the window, and the first key after it."""
        positions: Integers = self._positions(queries)[:, None]
        return np.concatenate([positions - self.left, positions + self.right + 1], axis=1)

    def spans(self, queries: Integers, cols: range) -> Integers:
        """Return the part of the window that is in `cols`."""
        positions = self._positions(queries)
        return clipped(positions - self.left, positions + self.right + 1, cols)

    def classify(self, rows: range, cols: range) -> Coverage:
        """Compare the corners of the rectangle with both sides of the window."""
        if not isinstance(self.offset, int):
            return Mask.classify(self, rows, cols)
        if not self.reach(rows, cols):
            return Coverage.EMPTY
        first, last = rows.start + self.offset, rows.stop - 1 + self.offset
        is_full = last - self.left <= cols.start and cols.stop - 1 <= first + self.right
        return Coverage.FULL if is_full else Coverage.PARTIAL

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return the keys from the first key of the first query to the last key of the last query."""
        if not isinstance(self.offset, int):
            return Mask.reach(self, rows, cols)
        start = max(cols.start, rows.start + self.offset - self.left)
        part = range(start, min(cols.stop, rows.stop + self.offset + self.right))
        return (part,) if rows and part else ()

    def count(self, rows: range, cols: range) -> int:
        """Count the keys up to the end of the window, minus the keys before its start."""
        if not isinstance(self.offset, int):
            return Mask.count(self, rows, cols)
        return n_before(self.offset + self.right, rows, cols) - n_before(self.offset - self.left - 1, rows, cols)


@dataclass(frozen=True, slots=True)
class Sinks(Deferrable):
    """Every query sees only the first n keys: attention sinks, to be combined with a window by `|`.

    Parameters
    ----------
    n : int
        Number of keys, at least 0.

    References
    ----------
    Xiao et al., *Efficient Streaming Language Models with Attention Sinks*, arXiv 2309.17453.
    """

    n: int

    def __post_init__(self) -> None:
        object.__setattr__(
            self, "n", min(whole_number("n", self.n, 0, "it is the number of first keys that all see"), FARTHEST)
        )

    @property
    def has_spans(self) -> bool:
        """True: they are the first keys."""
        return True

    @property
    def most_seen(self) -> float:
        """The number of sinks."""
        return self.n

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Return k < n."""
        return np.broadcast_to(k_idx < self.n, np.broadcast_shapes(q_idx.shape, k_idx.shape))

    def edges(self, queries: Integers) -> Integers:
        """Return n."""
        return np.full((len(queries), 1), self.n)

    def spans(self, queries: Integers, cols: range) -> Integers:
        """Return the part of `cols` before n, for every query."""
        return clipped(cols.start, np.full(len(queries), self.n), cols)

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return the part of `cols` before n."""
        part = range(cols.start, min(cols.stop, self.n))
        return (part,) if rows and part else ()

    def count(self, rows: range, cols: range) -> int:
        """Return the area of the part before n."""
        return len(rows) * len(range(cols.start, min(cols.stop, self.n)))


@dataclass(frozen=True, slots=True)
class PrefixLM(Deferrable):
    """Query i sees the first n keys, and the keys j <= i: a bidirectional prompt, followed by causal text.

    Parameters
    ----------
    n : int
        Length of the prefix, at least 0.

    References
    ----------
    Raffel et al., *Exploring the Limits of Transfer Learning with a Unified Text-to-Text Transformer*, arXiv
    1910.10683.
    """

    n: int

    def __post_init__(self) -> None:
        remedy = (
            "it is the length of the prefix; if that differs between batch entries, give `KeyLengths(n) | Causal()`"
        )
        object.__setattr__(self, "n", min(whole_number("n", self.n, 0, remedy), FARTHEST))

    @property
    def has_spans(self) -> bool:
        """True: they begin with the first key."""
        return True

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Return k < n or k <= q."""
        return (k_idx < self.n) | (k_idx <= q_idx)

    def edges(self, queries: Integers) -> Integers:
        """Return the end of the prefix or of the causal part, whichever is later."""
        ends: Integers = np.maximum(queries + 1, np.int64(self.n))
        return ends[:, None]

    def spans(self, queries: Integers, cols: range) -> Integers:
        """Return the keys from the start of `cols` to the edge."""
        return clipped(cols.start, self.edges(queries)[:, 0], cols)

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return the union of what the prefix and the causal part reach."""
        return merged([*Sinks(self.n).reach(rows, cols), *Causal().reach(rows, cols)])

    def count(self, rows: range, cols: range) -> int:
        """Count the pairs in the prefix, and the causal pairs after it."""
        after = range(min(max(cols.start, self.n), cols.stop), cols.stop)
        return Sinks(self.n).count(rows, cols) + Causal().count(rows, after)


def n_before(offset: int, rows: range, cols: range) -> int:
    """Return the number of keys of `cols` that are at most i + offset, summed over the queries i of `rows`."""
    # query i sees min(max(i + offset + 1 - cols.start, 0), len(cols)) keys: first none, then a ramp, then all
    shift = offset + 1 - cols.start
    ramp_start = min(max(-shift, rows.start), rows.stop)
    ramp_stop = min(max(len(cols) - shift, ramp_start), rows.stop)
    n_ramp = ramp_stop - ramp_start
    ramp = n_ramp * (ramp_start + shift) + n_ramp * (n_ramp - 1) // 2
    return ramp + (rows.stop - ramp_stop) * len(cols)


def _whole(name: str, value: object) -> int:
    number = as_index(value)
    if number is None:
        raise OptionError.of(name, "be a whole number", repr(value), "0 aligns the top left, S - T the bottom right")
    return max(min(number, FARTHEST), -FARTHEST)
