"""The gradient of a bias: the part that each task computes, and how the parts are added."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate, pairwise
from math import prod
from typing import Self

from cqs.problem import DTYPES, AttentionProblem, dtype_name
from cqs.schedule import Bundle, HeadBlock
from cqs.schedule.block_sizes import MOST_HEAD_SUMS
from cqs.schedule.call_shape import CallShape
from cqs.scores import Relative, numbers_of
from cqs.types import Array

__all__ = ["BiasShape"]

Index = tuple[int | slice, ...]
_HALF_BYTES = 2  # of float16 and bfloat16


@dataclass(frozen=True, slots=True)
class BiasShape:
    """Axes of a bias, `(*B, H, T, S)`. Any of them may be 1; the gradient is then summed over that axis.

    A `Relative` bias has the axes `(*B, H, 1, T + S - 1)`.

    Parameters
    ----------
    lead : tuple of int
        `(*B, H)`, with 1 for axes along which the bias is broadcast.
    rows, columns : int
        T and S, or 1.
    itemsize : int
        Bytes per number of the bias itself.
    is_relative : bool
        Whether this is a `Relative` bias. Each task then has one contribution, to the whole table.
    is_of_several : bool
        Whether batch entries share numbers of the bias.
    is_rounded : bool
        Whether each task's part is rounded to 16 bits at once. That needs no sums, if no pairs share a number.
    is_given : bool
        Whether the gradient is written to an array of the caller.
    """

    lead: tuple[int, ...]
    rows: int
    columns: int
    itemsize: int
    is_relative: bool = False
    is_of_several: bool = False
    is_rounded: bool = False
    is_given: bool = False

    @classmethod
    def of(cls, bias: Array | Relative, problem: AttentionProblem, is_given: bool = False) -> Self:
        """Return the shape of a bias that `Scores.of` accepts."""
        numbers, is_relative = numbers_of(bias), isinstance(bias, Relative)
        *lead, columns = map(int, numbers.shape)
        rows = 1 if is_relative else lead.pop()
        lead = [1] * (len(problem.batch) + 1 - len(lead)) + lead
        is_of_several = prod(lead[:-1]) < prod(problem.batch)
        itemsize = DTYPES[dtype_name(numbers)].itemsize
        is_shared = is_relative or (*lead, rows, columns) != (*problem.lse_shape, problem.n_keys)
        is_rounded = itemsize == _HALF_BYTES and not (is_shared or is_given)
        return cls(tuple(lead), rows, columns, itemsize, is_relative, is_of_several, is_rounded, is_given)

    @property
    def whole(self) -> tuple[int, ...]:
        """All axes."""
        return (*self.lead, self.rows, self.columns)

    @property
    def has_new_sums(self) -> bool:
        """Whether sums of the whole gradient are allocated. The result of a single task may take their place."""
        return not (self.is_given or self.is_rounded)

    def new_bytes(self, sum_itemsize: int) -> int:
        """Return the bytes that are allocated for the sums, and for the gradient if that has another dtype."""
        is_converted = not self.is_given and self.itemsize != sum_itemsize
        return prod(self.whole) * (sum_itemsize * self.has_new_sums + self.itemsize * is_converted)

    def heads(self, block: HeadBlock | None) -> Index:
        """Return the index of a task's heads in the leading axes."""
        if block is None:
            return tuple(slice(n) for n in self.lead)
        axes = zip(block.of_queries, self.lead, strict=True)
        return tuple(i if n > 1 else slice(1) if isinstance(i, slice) else 0 for i, n in axes)

    def part(self, bundle: Bundle, block: HeadBlock | None) -> tuple[int, ...]:
        """Return the shape of a bundle's contribution: its queries are the rows, its keys the columns."""
        lead = [i.stop - (i.start or 0) for i in self.heads(block) if isinstance(i, slice)]
        if self.is_relative:
            return (*lead, 1, self.columns)
        n_rows, n_columns = bundle.shape
        return (*lead, n_rows if self.rows > 1 else 1, n_columns if self.columns > 1 else 1)

    def most_of_task(self, call: CallShape, strips: int, rows: int, columns: int) -> int:
        """Bound the size of a task's contribution, in numbers.

        Parameters
        ----------
        call : CallShape
            Shape of the task's kernel calls, which gives the number of heads.
        strips, rows, columns : int
            Maximum number of strips, of rows in all strips together, and of keys.
        """
        *batch, n_heads = self.lead
        n_biases = min(prod(batch), call.batch) * min(n_heads, call.kv_heads * call.shared)
        return n_biases * self._most_of_head(strips, rows, columns)

    def most_beside(self, call: CallShape, strips: int, rows: int, columns: int) -> int:
        """Bound the numbers that a thread buffers: those of one row, and of a head that is short or shares its bias."""
        is_shared = (self.is_of_several and call.batch > 1) or self.lead[-1] < call.kv_heads * call.shared
        of_row = self.columns if self.is_relative else columns
        of_head = self._most_of_head(strips, rows, columns)
        return (of_head if is_shared else min(of_head, MOST_HEAD_SUMS)) + of_row * (self.rows == 1 or rows == 1)

    def _most_of_head(self, strips: int, rows: int, columns: int) -> int:
        if self.is_relative:
            return self.columns
        return (rows if self.rows > 1 else min(strips, rows)) * (columns if self.columns > 1 else 1)

    def places(self, bundle: Bundle) -> Iterator[tuple[tuple[slice, slice], tuple[slice, slice]]]:
        """Yield pairs of matching rectangles, (rows, columns) in a bundle's contribution and in the whole bias."""
        broadcast = [(slice(1), slice(1))]
        queries, keys = [strip.query for strip in bundle.strips], bundle.keys
        rows, columns = (
            [
                (slice(*ends), slice(group.start, group.stop))
                for ends, group in zip(pairwise(accumulate(map(len, groups), initial=0)), groups, strict=True)
            ]
            for groups in (queries, keys)
        )
        for i, (r, in_rows) in enumerate(rows if self.rows > 1 else broadcast):
            for j, (c, in_columns) in enumerate(columns if self.columns > 1 else broadcast):
                if min(self.rows, self.columns) == 1 or (i, j) not in bundle.foreign:
                    yield (r, c), (in_rows, in_columns)
