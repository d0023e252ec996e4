"""Block-sparse masks: an array says which blocks of keys the queries of each block see."""

from collections.abc import Iterator, Sequence
from copy import copy
from dataclasses import dataclass, field
from math import prod
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from cqs.broadcasting import broadcasts, index_before_broadcast, indices_before_broadcast, repeats_along
from cqs.checks import whole_number
from cqs.errors import OptionError, ShapeError
from cqs.graphs import untraced
from cqs.masks.arbitrary import Dense
from cqs.masks.bands import NoMask
from cqs.masks.deferred import Deferrable
from cqs.masks.mask import MOST_PAIRS, MOST_SEGMENTS, Coverage, Mask
from cqs.masks.reading import booleans_of
from cqs.masks.runs import gap_to_close, runs_around
from cqs.masks.summed_layouts import counts_in_layouts
from cqs.masks.unbound import check_within, of_one_head
from cqs.pickling import reduce_compactly
from cqs.types import Array, Booleans, Integers

__all__ = ["Blocks", "blocks_of_keys"]

_LARGEST = min(2**40, np.iinfo(np.intp).max)  # tokens of a block; larger sizes are clipped, so that products fit
_KEYS_PER_TURN = 40  # a single query computes as many keys in the time that an edge takes; fitted on Zen 4
_MOST_PADDING = 8  # rows are padded to the most edges; 4 to 12 unused ones take the time of one (Zen 3)
_AT_ONCE = 1 << 18  # entries of a layout in which edges are looked for
_FEW_TURNS = 32  # edges of a row that never take long
_COLUMNS_A_SEGMENT = 8  # of a layout, that are summed in the time that counting takes for a query or an edge


@dataclass(frozen=True, slots=True, eq=False)
class Blocks(Deferrable):
    """Block-sparse mask: an array says which blocks of keys the queries of each block see.

    BigBird, MoBA and similar methods give such a layout. For language models, combine it with `Causal()` by `&`.

    Parameters
    ----------
    layout : array of bool
        Array that is True where the queries of a block see the keys of another. Its shape must broadcast to
        `(*B, H, ceil(T / size), ceil(S / size))`. It is copied.
    size : int or pair of int
        Number of tokens of a block, or its numbers of queries and of keys. The last blocks may have fewer.

    Notes
    -----
    All answers are looked up in the layout. Rows are computed in the blocks of the layout, so the time is proportional
    to the visible pairs if blocks have at least 64 queries. Small blocks that alternate often take as long as an array.
    If the query heads of each key head have equal layouts, they read their keys together.

    References
    ----------
    Zaheer et al., *Big Bird*, arXiv 2007.14062.

    Examples
    --------
    >>> mask = Blocks(np.array([[True, False], [True, True]]), size=2)
    >>> mask.visible(np.arange(3)[:, None], np.arange(4)).astype(int)
    array([[1, 1, 0, 0],
           [1, 1, 0, 0],
           [1, 1, 1, 1]])
    """

    layout: Booleans | Array  # of NumPy after initialisation
    size: int | tuple[int, int]  # a pair after initialisation
    _turns: npt.NDArray[np.int32] = field(init=False, repr=False)  # see `_turns_of`
    _is_ragged: bool = field(init=False, repr=False)
    _head_step: int = field(init=False, repr=False)

    __reduce__ = reduce_compactly

    @untraced
    def __post_init__(self) -> None:
        remedy = "given the numbers of chosen blocks, set these to True, as by `np.put_along_axis` or `scatter`"
        layout = booleans_of("layout", self.layout, "(..., blocks of queries, blocks of keys)", remedy)
        object.__setattr__(self, "size", _pair(self.size))
        layout = layout.copy()
        layout.flags.writeable = False
        object.__setattr__(self, "layout", layout)
        object.__setattr__(self, "_head_step", repeats_along(layout, -3))
        per_row, n_edges = _count_turns(layout)
        # the queries of a block share its edges; the exponent fits blocks of 1 to 64 queries
        most = max(layout.shape[-1] * self._sizes[1] * self._sizes[0] ** 0.75 / _KEYS_PER_TURN, _FEW_TURNS)
        most_padded = most if self.size == (1, 1) else _MOST_PADDING * most  # `Dense` is faster than evaluating
        object.__setattr__(self, "_is_ragged", per_row > most or n_edges > most_padded)
        object.__setattr__(self, "_turns", _turns_of(layout, 0 if self._is_ragged else n_edges))

    @property
    def arrays(self) -> tuple[Booleans, ...]:
        """The layout."""
        return (self.layout,)

    @property
    def lead(self) -> tuple[int, ...]:
        """Shape of the layout's axes before blocks."""
        return self.layout.shape[:-2]

    @property
    def query_step(self) -> int:
        """Number of queries of a block; 0 if the mask is evaluated."""
        return 0 if self._is_ragged else self._sizes[0]

    @property
    def head_step(self) -> int:
        """Number of consecutive heads that have the same layout, from each multiple of it on; 0 if all do."""
        return self._head_step if self.lead else 0

    @property
    def has_edges(self) -> bool:
        """False if small blocks alternate so often that evaluating all pairs takes less time."""
        return not self._is_ragged

    @property
    def n_edges(self) -> int:
        """Most places at which a row of blocks begins or ceases to see keys; 0 if the mask is evaluated."""
        return 0 if self._is_ragged else self._turns.shape[-1]

    @property
    def _sizes(self) -> tuple[int, int]:
        assert isinstance(self.size, tuple)
        return self.size

    def n_blocks(self, n_queries: int, n_keys: int) -> tuple[int, int]:
        """Return the numbers of blocks of queries and of keys."""
        return -(-n_queries // self._sizes[0]), -(-n_keys // self._sizes[1])

    def at(self, index: tuple[int, ...]) -> Mask:
        """Return the mask of one batch entry and head, as a view."""
        place = index_before_broadcast(index, self.lead)
        return self._with(self.layout[place], self._turns[place])

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Expand the last two axes to all blocks, without a copy. Raise a `ShapeError` if that is not possible."""
        n_blocks = self.n_blocks(n_queries, n_keys)
        full, shape = (*batch, n_heads, *n_blocks), self.layout.shape
        if not broadcasts(shape, full):
            rule = f"broadcast to (*B, H, blocks of {self._sizes[0]} queries, blocks of {self._sizes[1]} keys) = {full}"
            remedy = "a last block that is not full counts, and axes of length 1 stand for all"
            if not broadcasts(self.lead[-1:], (n_heads,)):
                remedy += "; repeat the layout of a key head for its query heads"
            raise ShapeError.of("layout", rule, f"shape {shape}", remedy)
        if self._is_ragged and self.size == (1, 1):  # which compiled code reads itself
            return Dense(self.layout).bind(batch, n_heads, n_queries, n_keys)
        layout = np.broadcast_to(self.layout, (*self.lead, *n_blocks))
        return self._with(layout, np.broadcast_to(self._turns, (*layout.shape[:-1], self._turns.shape[-1])))

    def _with(self, layout: Booleans, turns: npt.NDArray[np.int32]) -> Self:
        """Return a mask with another view of the layout."""
        mask = copy(self)
        object.__setattr__(mask, "layout", layout)
        object.__setattr__(mask, "_turns", turns)
        return mask

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Look up the blocks of the pairs. Only for a layout without batch entries and heads."""
        layout = of_one_head(self, self.layout)
        if not layout.size:
            return np.zeros(np.broadcast_shapes(q_idx.shape, k_idx.shape), bool)
        blocks = np.minimum(k_idx // self._sizes[1], self.layout.shape[-1] - 1)  # `segments` may ask about the end
        if k_idx.ndim == 1 and k_idx.size and q_idx.shape[1:] == (1,):  # all queries against all keys
            first, last = blocks.min(), blocks.max()
            if last - first < len(blocks):  # to copy whole columns is several times as fast
                rows = layout[q_idx[:, 0] // self._sizes[0], first : last + 1]
                return np.asarray(rows.take(blocks - first, axis=1))
        seen: Booleans = layout[q_idx // self._sizes[0], blocks]
        return seen

    def block(self, rows: range, cols: range) -> Booleans:
        """Return `visible` for a rectangle. Only for a layout without batch entries and heads."""
        if not rows or not cols:
            return np.zeros((len(rows), len(cols)), bool)
        touched = of_one_head(self, self._touched(rows, cols))
        for part, size, axis in zip((cols, rows), self._sizes[::-1], (-1, -2), strict=True):
            block = np.arange(part.start, part.stop) // size
            touched = touched.take(block - part.start // size, axis)
        return touched

    def edges(self, queries: Integers) -> Integers:
        """Return the first keys of the blocks that are seen if the one before is not, and the other way round."""
        assert self.has_edges, "they were not looked for"
        turns: npt.NDArray[np.int32] = of_one_head(self, self._turns)[queries // self._sizes[0]]
        return turns * np.int64(self._sizes[1])

    def segments_of_heads(
        self, heads: Sequence[tuple[int, ...]], queries: Integers, cols: range
    ) -> tuple[Integers, Integers, Booleans]:
        """Return `segments_of` the queries of one head after the other, given their indices into `(*B, H)`."""
        of_heads = (axis.repeat(len(queries)) for axis in indices_before_broadcast(heads, self.lead))
        rows = *of_heads, np.tile(queries // self._sizes[0], len(heads))
        cuts = np.zeros((len(rows[-1]), self._turns.shape[-1] + 2), np.int64)
        cuts[:, 1:-1] = self._turns[rows]
        cuts[:, 1:][cuts[:, 1:] == 0] = self.layout.shape[-1]  # the turns that a row does not need, and its end
        cuts = np.minimum(np.maximum(cuts * self._sizes[1], cols.start), cols.stop)
        starts, stops = cuts[:, :-1], cuts[:, 1:]
        is_seen = self.layout[..., :1][rows] != np.arange(starts.shape[1]) % 2  # each turn changes it
        return starts, stops, (starts < stops) & is_seen

    def classify(self, rows: range, cols: range) -> Coverage:
        """Look up the blocks that the rectangle touches."""
        touched = self._touched(rows, cols)
        if not touched.any():
            return Coverage.EMPTY
        return Coverage.FULL if touched.all() else Coverage.PARTIAL

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return the blocks of keys that the queries of any head see."""
        touched, size = self._touched(rows, cols), self._sizes[1]
        heads_and_rows, first = tuple(range(touched.ndim - 1)), cols.start // size
        parts = range(0, touched.shape[-1], MOST_PAIRS)
        seen = ((first + n, np.asarray(touched[..., n : n + MOST_PAIRS].any(axis=heads_and_rows))) for n in parts)
        runs = runs_around(seen, gap_to_close(len(rows)) // size)
        return tuple(range(max(run.start * size, cols.start), min(run.stop * size, cols.stop)) for run in runs)

    def count(self, rows: range, cols: range) -> int:
        """Sum the areas of the visible blocks, which are smaller at the ends of the rectangle."""
        touched = self._touched(rows, cols)
        if not touched.size:
            return 0
        (before_rows, after_rows), (before, after) = (
            (part.start % size, -part.stop % size) for part, size in zip((rows, cols), self._sizes, strict=True)
        )

        def n_keys(part: Booleans) -> int:
            n_blocks, n_first, n_last = (int(np.count_nonzero(x)) for x in (part, part[..., 0], part[..., -1]))
            return n_blocks * self._sizes[1] - n_first * before - n_last * after

        left_out = n_keys(touched[..., 0, :]) * before_rows + n_keys(touched[..., -1, :]) * after_rows
        return n_keys(touched) * self._sizes[0] - left_out

    def counts_before(self, rows: range, cols: range, cuts: Integers) -> Integers:
        """Count the layouts of all heads together, if there are many."""
        counts = self.counts_under(NoMask(), rows, cols, cuts)
        return Mask.counts_before(self, rows, cols, cuts) if counts is None else counts

    def counts_under(self, rule: Mask, rows: range, cols: range, cuts: Integers) -> Integers | None:
        """Return `counts_before` of `self & rule`; None unless that is likely to be faster than to ask each head."""
        n_sharing = prod(np.broadcast_shapes(self.lead, rule.lead)) // max(prod(rule.lead), 1)
        n_columns = max(len(cols) // self._sizes[1], len(cuts))
        is_sparse = n_columns > min(n_sharing * (self._sizes[0] + self.n_edges) * _COLUMNS_A_SEGMENT, MOST_SEGMENTS)
        if n_sharing < 2 or is_sparse or not rule.most_spans:
            return None
        return counts_in_layouts(self.layout, self._sizes, rule, rows, cols, cuts)

    def _touched(self, rows: range, cols: range) -> Booleans:
        """Return the entries of all blocks that share a pair with the rectangle."""
        if not rows or not cols:
            return self.layout[..., :0, :0]
        n_queries, n_keys = self._sizes
        check_within("rows", rows, self.layout.shape[-2] * n_queries)
        check_within("cols", cols, self.layout.shape[-1] * n_keys)
        top, left = rows.start // n_queries, cols.start // n_keys
        return self.layout[..., top : -(-rows.stop // n_queries), left : -(-cols.stop // n_keys)]

    def __repr__(self) -> str:
        return f"Blocks(<bool array of shape {self.layout.shape}>, size={self.size})"


def blocks_of_keys(seen: Booleans) -> Blocks:
    """Return the mask of an array `(..., 1, S)`. It is not copied, and memory is proportional to the keys seen."""
    keys = [np.flatnonzero(seen[index]) for index in np.ndindex(*seen.shape[:-1])]
    of_rows = [np.setdiff1d(np.setxor1d(x, x + 1), (0, seen.shape[-1])) for x in keys]
    n_edges = max(map(len, of_rows))
    turns = np.array([np.pad(x, (0, n_edges - len(x))) for x in of_rows], np.int32)
    mask = Blocks(seen[..., :1], (_LARGEST, 1))._with(seen, turns.reshape(*seen.shape[:-1], n_edges))
    object.__setattr__(mask, "_head_step", repeats_along(seen, -3))
    return mask


def _pair(size: Any) -> tuple[int, int]:
    """Return the numbers of queries and keys of a block."""
    remedy = "it counts the tokens of a block, or give a pair for queries and keys"
    if not isinstance(size, tuple | list):
        size = size, size
    if len(size) != 2:
        raise OptionError.of("size", "be one number, or one for queries and one for keys", repr(size), "as in `128`")
    n_queries, n_keys = (min(whole_number("size", n, 1, remedy), _LARGEST) for n in size)
    return n_queries, n_keys


def _differences(layout: Booleans) -> Iterator[tuple[int, Booleans]]:
    """Yield some rows of all heads at a time: the number of the first, and whether each block differs from the next."""
    rows = layout.reshape(prod(layout.shape[:-1]), layout.shape[-1])
    step = max(_AT_ONCE // max(layout.shape[-1], 1), 1)
    for first in range(0, len(rows), step):
        yield first, np.diff(rows[first : first + step])


def _count_turns(layout: Booleans) -> tuple[float, int]:
    """Return at how many places a row of blocks begins or ceases to see keys: on average, and at most."""
    total = most = 0
    for _, differs in _differences(layout):
        n_turns = np.bitwise_count(np.packbits(differs, axis=1)).sum(axis=1)
        total, most = total + int(n_turns.sum()), max(most, int(n_turns.max()))
    return total / max(prod(layout.shape[:-1]), 1), most


def _turns_of(layout: Booleans, n: int) -> npt.NDArray[np.int32]:
    """Return these places, `(..., rows, n)`, counted in blocks. Rows that have fewer than n end with zeros."""
    turns = np.zeros((prod(layout.shape[:-1]), n), np.int32)
    for first, differs in _differences(layout) if n else ():
        rows, places = np.divmod(np.flatnonzero(differs), differs.shape[1])
        n_turns = np.bincount(rows)
        turns[first + rows, np.arange(len(rows)) - np.repeat(np.cumsum(n_turns) - n_turns, n_turns)] = places + 1
    return turns.reshape(*layout.shape[:-1], n)
