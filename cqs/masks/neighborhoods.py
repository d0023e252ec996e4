"""Windows in images and videos: neighborhood attention, whose tokens are the points of a grid."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import inf, prod
from typing import Any

import numpy as np

from cqs.caching import lazy_property
from cqs.checks import true_or_false, whole_number
from cqs.errors import OptionError, ShapeError
from cqs.masks.deferred import Deferrable
from cqs.masks.grid_axes import Axis
from cqs.masks.mask import MOST_SEGMENTS, Coverage, Mask
from cqs.masks.runs import MOST_GAP, in_both, merged, union_of
from cqs.masks.spans import clipped
from cqs.types import Booleans, Integers

__all__ = ["Neighborhood"]

_FEW_LINES = 16  # of a window, whose spans take less time than to evaluate the pairs in reach
_MOST_SPANS = 512  # of a query, in less memory than any budget has
_ROWS_AT_ONCE = 1024  # whose windows are looked at together, in less memory than any budget has


@dataclass(frozen=True, slots=True)
class Neighborhood(Deferrable):
    """Tokens are the points of a grid, and a query sees a box of keys around it, as in NATTEN.

    The last axis of the grid runs fastest, as after `reshape`. At the borders, the box is moved inwards, so that it
    keeps its size. `kernel_size`, `stride`, `dilation` and `is_causal` are one value for all axes, or one for each.

    Parameters
    ----------
    shape : sequence of int
        Lengths of the axes, such as `(height, width)` or `(frames, height, width)`.
    kernel_size : int or sequence of int
        Number of keys along an axis. If it is even, a query sees one more before it than after it.
    stride : int or sequence of int
        Number of consecutive queries that share the window of the one in their middle; at most `kernel_size`. If it
        divides the length of an axis, it cuts that into tiles. A `kernel_size` of an odd number of tiles then gives
        sliding tile attention, and that of a single tile separate windows.
    dilation : int or sequence of int
        Distance between the keys of a window. Tokens then see only tokens with the same position modulo this number.
    is_causal : bool or sequence of bool
        Whether the window ends at the query, and is shorter at the start of the axis. With a stride, it begins where
        that of the last query of the group does.
    n_before, n_after : int
        Numbers of global tokens before and after the grid, such as those of a text. They see all, and all see them.

    Raises
    ------
    OptionError
        If `kernel_size` times `dilation` exceeds the length of an axis, or `stride` exceeds `kernel_size`.
    ShapeError
        In a call whose queries and keys are not exactly these tokens.

    Notes
    -----
    The mask holds no arrays. Classifying a rectangle takes O(rows), and attention takes a time that is linear in the
    number of tokens. Kernels compute a few dozen consecutive queries together, and all keys that any of them sees.

    References
    ----------
    Hassani et al., *Generalized Neighborhood Attention*, arXiv 2504.16922.

    Examples
    --------
    What the second pixel in the third row of a 4 x 5 image sees:

    >>> Neighborhood((4, 5), kernel_size=3).visible(np.array(11), np.arange(20)).reshape(4, 5).astype(int)
    array([[0, 0, 0, 0, 0],
           [1, 1, 1, 0, 0],
           [1, 1, 1, 0, 0],
           [1, 1, 1, 0, 0]])
    """

    shape: tuple[int, ...]
    kernel_size: int | Sequence[int]
    stride: int | Sequence[int] = 1
    dilation: int | Sequence[int] = 1
    is_causal: bool | Sequence[bool] = False
    n_before: int = 0
    n_after: int = 0

    def __post_init__(self) -> None:
        shape = _listed(self.shape)
        if not isinstance(shape, (tuple, list)) or not shape:
            remedy = "as in `(height, width)` or `(frames, height, width)`"
            raise OptionError.of("shape", "be the lengths of the axes of the grid", repr(self.shape), remedy)
        for name in ("shape", "kernel_size", "stride", "dilation", "is_causal"):
            object.__setattr__(self, name, _of_each_axis(name, _listed(getattr(self, name)), len(shape)))
        for name in ("n_before", "n_after"):
            object.__setattr__(self, name, whole_number(name, getattr(self, name), 0, "it counts global tokens"))
        for length, size, stride, dilation, _ in self._options:
            if size * dilation > length:
                rule, got = f"fit in `shape` {self.shape} when multiplied by `dilation`", f"{size} x {dilation}"
                raise OptionError.of("kernel_size", rule, got, "to see a whole axis, give its length")
            if stride > size:
                remedy = "queries would be outside their own window"
                raise OptionError.of("stride", f"be at most `kernel_size`, {self.kernel_size}", self.stride, remedy)

    @property
    def _options(self) -> Iterator[tuple[Any, ...]]:
        """Length, kernel size, stride, dilation and causality of each axis."""
        options: list[Any] = [self.shape, self.kernel_size, self.stride, self.dilation, self.is_causal]
        return zip(*options, strict=True)

    @lazy_property
    def _axes(self) -> tuple[Axis, ...]:
        """The axes that matter. Those of length 1 do not, nor do trailing ones that hide nothing.

        A *line* is all tokens that have the same positions on all of these axes but the last.
        """
        axes = [Axis(n, prod(self.shape[a + 1 :]), *rest) for a, (n, *rest) in enumerate(self._options)]
        axes = [axis for axis in axes if axis.length > 1] or axes
        while len(axes) > 1 and axes[-1].hides_nothing:
            axes.pop()
        return tuple(axes)

    @lazy_property
    def _grid(self) -> range:
        """Tokens of the grid."""
        return range(self.n_before, self.n_before + prod(self.shape))

    @property
    def _n_tokens(self) -> int:
        return self._grid.stop + self.n_after

    @lazy_property
    def _globals(self) -> tuple[range, ...]:
        return merged([range(self.n_before), range(self._grid.stop, self._n_tokens)])

    @property
    def _line_tokens(self) -> int:
        return self._axes[-1].length * self._axes[-1].step

    @lazy_property
    def _n_lines(self) -> int:
        """Most lines that a query of the grid sees a part of."""
        return prod(axis.size for axis in self._axes[:-1])

    @lazy_property
    def _apart(self) -> tuple[Axis, ...]:
        """The first axes, along which the parts of a window are far apart. Gaps along the others are not skipped."""
        *outer, inner = self._axes
        extent = inner.step + inner.extent  # tokens from the first key to the last, along the others
        while outer:
            axis, n_parts = outer[-1], prod(axis.size for axis in outer)
            if axis.size > 1 and axis.step * axis.dilation - extent > MOST_GAP and n_parts <= _MOST_SPANS:
                break
            extent += outer.pop().extent
        return tuple(outer)

    @lazy_property
    def _n_parts(self) -> int:
        """Most parts of a window that are far apart."""
        return prod(axis.size for axis in self._apart)

    @lazy_property
    def has_edges(self) -> bool:
        """Whether the lines of a window are few, or far apart. If not, the pairs within `reach` are evaluated."""
        return self._axes[-1].dilation == 1 and self._n_lines <= max(_FEW_LINES, self._n_parts)

    @lazy_property
    def outline(self) -> Neighborhood:
        """A mask with edges that shows all that this one shows: a window along the first axis alone."""
        axis = self._axes[0]
        if axis.dilation > 1:
            axis = Axis(axis.length, axis.step, min(2 * (axis.size - 1) * axis.dilation + 1, axis.length))
        shape, sizes = (axis.length, axis.step), (axis.size, axis.step)
        return Neighborhood(shape, sizes, (axis.stride, 1), 1, (axis.is_causal, False), self.n_before, self.n_after)

    @property
    def has_spans(self) -> bool:
        """Whether the window is a part of one line, and there are no global tokens."""
        return self.most_spans == 1

    @property
    def most_spans(self) -> int:
        """One for each line of a window, and for the global tokens on each side; 0 without edges."""
        return (self._n_lines + len(self._globals)) * self.has_edges

    @property
    def most_seen(self) -> float:
        """The keys of a window, unless there are global tokens."""
        return inf if self._globals else prod(axis.size for axis in self._axes) * self._axes[-1].step

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Return the mask, or raise a `ShapeError` unless queries and keys are the grid and the global tokens."""
        if not n_queries == n_keys == self._n_tokens:
            rule = f"have as many tokens as there are queries and keys, {n_queries} and {n_keys}"
            got = f"{self._n_tokens} ({self.n_before} + {' x '.join(map(str, self.shape))} + {self.n_after})"
            remedy = "flatten the grid into the axis of tokens, and count others by `n_before` and `n_after`"
            if n_heads == self._n_tokens:
                remedy += "; if the axes of q, k and v are (tokens, heads, width), swap them: `q.swapaxes(-3, -2)`"
            raise ShapeError.of("mask", rule, got, remedy)
        return self

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Return whether k is in the window of q along every axis, or one of them is global."""
        queries, keys = (np.asarray(x, np.int64) for x in (q_idx, k_idx))
        seen = np.ones(np.broadcast_shapes(queries.shape, keys.shape), bool)
        for axis in self._axes:
            seen &= axis.shows(queries - self.n_before, keys - self.n_before)
        for tokens in (queries, keys):
            seen |= self._is_outside(tokens)
        for tokens in (queries, keys):
            seen &= tokens < self._n_tokens
        return seen

    def block(self, rows: range, cols: range) -> Booleans:
        """Return `visible` for a rectangle. The tokens of a line share the answers of all other axes."""
        (*outer, inner), (of_rows, of_cols) = self._axes, map(self._in_grid, (rows, cols))
        if not of_rows or not of_cols or max(rows.stop, cols.stop) > self._n_tokens:
            return Mask.block(self, rows, cols)
        queries, keys = (np.arange(x.start, x.stop, dtype=np.int64) for x in (of_rows, of_cols))
        in_grid = inner.shows(queries[:, None], keys)
        if outer:
            (q_lines, q_places), (k_lines, k_places) = map(self._by_lines, (queries, keys))
            of_lines = np.logical_and.reduce([axis.shows(q_lines[:, None], k_lines) for axis in outer])
            in_grid &= of_lines.take(k_places, axis=1).take(q_places, axis=0)
        if in_grid.shape == (rows.stop - rows.start, cols.stop - cols.start):
            return in_grid
        seen = np.ones((rows.stop - rows.start, cols.stop - cols.start), bool)
        top, left = (max(self.n_before - x.start, 0) for x in (rows, cols))
        seen[top : top + len(queries), left : left + len(keys)] = in_grid
        return seen

    def _by_lines(self, tokens: Integers) -> tuple[Integers, Integers]:
        """Return the first token of each line that consecutive tokens meet, and which of these lines each is in."""
        lines = tokens // self._line_tokens
        return np.arange(lines[0], lines[-1] + 1) * self._line_tokens, lines - lines[0]

    def edges(self, queries: Integers) -> Integers:
        """Return the ends of `all_spans`."""
        return self.all_spans(queries, range(self._n_tokens)).reshape(2 * self.most_spans, len(queries)).T

    def spans(self, queries: Integers, cols: range) -> Integers | None:
        """Return the one span of each query, or None if some query sees several."""
        return self.all_spans(queries, cols)[:, 0] if self.has_spans else Mask.spans(self, queries, cols)

    def all_spans(self, queries: Integers, cols: range) -> Integers:
        """Return a span for each line of a window, between those of the global tokens."""
        queries, n_first = np.asarray(queries, np.int64), int(self.n_before > 0)
        spans = np.empty((2, self.most_spans, len(queries)), np.int64)
        spans[0, 0], spans[1, 0], spans[0, -1], spans[1, -1] = 0, self.n_before, self._grid.stop, self._n_tokens
        lines = slice(n_first, n_first + self._n_lines)
        windows = [axis.windows(queries - self.n_before) for axis in self._axes]
        spans[0, lines], spans[1, lines] = self._parts(windows, self._axes[:-1])
        if (is_outside := self._is_outside(queries)).any():
            spans[:, :, is_outside] = self._n_tokens
            spans[0, 0, is_outside & (queries < self._n_tokens)] = 0
        return np.minimum(np.maximum(spans, cols.start, out=spans), cols.stop, out=spans)

    def _parts(self, windows: Sequence[Integers], outer: Sequence[Axis]) -> tuple[Integers, Integers]:
        """Cut n windows along the first axes. Return first key and stop of each part, `(parts, n)` each, in order."""
        inner = zip(self._axes[len(outer) :], windows[len(outer) :], strict=True)
        first, last = np.add.reduce([window * axis.step for axis, window in inner])
        starts, is_seen = self.n_before + first[None], np.ones((1, len(first)), bool)
        for axis, (lowest, highest) in zip(outer, windows, strict=False):
            positions = lowest + axis.dilation * np.arange(axis.size)[:, None]
            shape = len(starts) * axis.size, len(first)
            starts = (starts[:, None] + positions * axis.step).reshape(shape)
            is_seen = (is_seen[:, None] & (positions <= highest)).reshape(shape)
        stops = starts + (last - first + self._axes[-1].step)
        if not is_seen.all():  # causal windows are shorter at the start of an axis
            stops = np.maximum.accumulate(stops * is_seen)
            starts = np.where(is_seen, starts, stops)
        return starts, stops

    def classify(self, rows: range, cols: range) -> Coverage:
        """Classify by the `count`. O(rows)."""
        return Coverage.of(self.count(rows, cols), len(rows) * len(cols))

    def count(self, rows: range, cols: range) -> int:
        """Count the keys of each window before both ends of `cols`. O(rows), whatever the size of a window."""
        n_rows, n_cols = (len(range(x.start, min(x.stop, self._n_tokens))) for x in (rows, cols))
        of_rows, of_cols = self._in_grid(rows), self._in_grid(cols)
        n_pairs = n_rows * n_cols - len(of_rows) * len(of_cols)
        for _, windows in self._windows(of_rows if of_cols else range(0), _ROWS_AT_ONCE):
            n_pairs += self._n_before(windows, of_cols.stop) - self._n_before(windows, of_cols.start)
        return n_pairs

    def _n_before(self, windows: Sequence[Integers], key: int) -> int:
        """Return how many keys of all windows come before a key of the grid, as words do in a dictionary."""
        n_earlier: Any = 0  # among the choices of positions on the axes so far
        is_tied: Any = 1  # whether the window has the key's own
        for axis, window in zip(self._axes, windows, strict=True):
            position, key = divmod(key, axis.step)
            n_lower = axis.n_before(window, position)
            n_earlier = n_earlier * axis.n_before(window, axis.length) + is_tied * n_lower
            is_tied = is_tied * (axis.n_before(window, position + 1) - n_lower)
        return int((n_earlier * self._axes[-1].step + is_tied * key).sum())

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return runs around the windows. The queries of a line are looked at together."""
        if in_both([rows], self._globals):
            return in_both([cols], [range(self._n_tokens)])
        of_rows, n_in_line = self._in_grid(rows), self._line_tokens
        runs = self._globals if of_rows else ()
        step = min(max(MOST_SEGMENTS // (4 * self._n_parts), 1) * n_in_line, _ROWS_AT_ONCE)
        for queries, windows in self._windows(of_rows, step):
            places = np.maximum(np.arange(-(queries.start % n_in_line), len(queries), n_in_line), 0)
            hulls = [np.array([np.minimum.reduceat(x[0], places), np.maximum.reduceat(x[1], places)]) for x in windows]
            starts, stops = clipped(*self._parts(hulls, self._apart), cols)
            runs = merged([*runs, *union_of(starts, stops)])
        return in_both([cols], runs)

    def may_reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return `reach`, which evaluates no pair."""
        return self.reach(rows, cols)

    def _is_outside(self, tokens: Integers) -> Booleans:
        return (tokens < self._grid.start) | (tokens >= self._grid.stop)

    def _in_grid(self, tokens: range) -> range:
        """Return those of some tokens that are in the grid, counted from its first."""
        return range(max(tokens.start - self.n_before, 0), min(tokens.stop - self.n_before, len(self._grid)))

    def _windows(self, queries: range, step: int) -> Iterator[tuple[range, list[Integers]]]:
        """Yield `step` queries of the grid at a time, and their windows along each axis."""
        for some in (queries[n : n + step] for n in range(0, len(queries), step)):
            tokens = np.arange(some.start, some.stop, dtype=np.int64)
            yield some, [axis.windows(tokens) for axis in self._axes]


def _listed(value: Any) -> Any:
    """Return an array or a tensor as numbers of Python, and anything else as it is."""
    return value.tolist() if hasattr(value, "tolist") else value


def _of_each_axis(name: str, value: Any, n_axes: int) -> tuple[int, ...]:
    """Return the checked values of an option for each axis, given one for all or for each."""
    values = value if isinstance(value, (tuple, list)) else [value] * n_axes
    if len(values) != n_axes:
        rule, remedy = f"have a value for each of the {n_axes} axes of `shape`", "or give one value for all"
        raise OptionError.of(name, rule, repr(value), remedy)
    if name == "is_causal":
        return tuple([true_or_false(name, x, "for a video, give `(True, False, False)`") for x in values])
    return tuple([whole_number(name, x, 1, "it counts tokens along an axis") for x in values])
