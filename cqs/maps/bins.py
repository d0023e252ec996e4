"""Bins: runs of consecutive tokens, each of which is one row or column of a map."""

import operator
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Self

import numpy as np

from cqs.errors import OptionError
from cqs.types import Integers

__all__ = ["Bins", "block_index", "distinct"]


@dataclass(frozen=True, slots=True, eq=False)
class Bins:
    """A partition of tokens into bins.

    Parameters
    ----------
    starts : array of int64
        First token of each bin, in increasing order, starting with 0.
    n_tokens : int
        Number of tokens in all bins together.
    """

    starts: Integers
    n_tokens: int

    @classmethod
    def of(cls, name: str, wanted: Any, n_tokens: int) -> Self:
        """Return bins, given their number or the first token of each. Sizes differ by at most 1 if a number is given.

        There are at most as many bins as tokens.

        Raises
        ------
        OptionError
            If `wanted` is neither of these, or if a bin would be empty.

        Examples
        --------
        >>> Bins.of("rows", 3, 10)
        Bins(starts=array([0, 3, 6]), n_tokens=10)
        """
        remedy = "give a number of bins, as in 256, or where each begins, as in [0, 100, 150]"
        try:
            n = _whole(wanted)
        except TypeError, ValueError:
            n = None
        if n is not None:
            if n < 1:
                raise OptionError.of(name, "be at least 1", n, remedy)
            n = min(n, n_tokens)
            return cls(np.arange(n, dtype=np.int64) * n_tokens // max(n, 1), n_tokens)
        try:
            is_many = isinstance(wanted, Iterable) and not isinstance(wanted, str | bytes)
            starts = np.fromiter(map(_whole, wanted if is_many else ()), np.int64)
        except TypeError, ValueError, OverflowError:
            starts = np.empty(0, np.int64)
        if not len(starts) or starts[0] != 0 or starts[-1] >= n_tokens or np.any(starts[1:] <= starts[:-1]):
            rule = f"be a whole number, or whole numbers that increase from 0 to less than {n_tokens}"
            raise OptionError.of(name, rule, repr(wanted), remedy)
        return cls(starts, n_tokens)

    def __len__(self) -> int:
        return len(self.starts)

    @property
    def sizes(self) -> Integers:
        """Number of tokens in each bin."""
        return np.diff(self.starts, append=self.n_tokens)

    def of_runs(self, runs: Iterable[range]) -> Integers:
        """Return the bins that some runs of tokens are in. Both are in increasing order."""
        bins = (np.arange(*self._ends(run)) for run in runs if run)
        return distinct(np.concatenate([np.empty(0, np.int64), *bins]))[0]

    def numbers(self, runs: Iterable[range], among: Integers) -> Integers:
        """Return the bin of each token of some runs, as an index into sorted bins that include `of_runs`.

        >>> Bins.of("rows", 5, 10).numbers([range(3), range(7, 9)], np.array([0, 1, 3, 4]))
        array([0, 0, 1, 2, 3])
        """
        parts = [np.empty(0, np.int64)]
        for run in filter(None, runs):  # a search for each token would take as long as its weight for one query
            first, end = self._ends(run)
            cuts = np.concatenate([[run.start], self.starts[first + 1 : end], [run.stop]], dtype=np.intp)
            index = int(among.searchsorted(first))
            parts.append(np.arange(index, index + end - first).repeat(cuts[1:] - cuts[:-1]))
        return np.concatenate(parts)

    def _ends(self, run: range) -> tuple[int, int]:
        """Return the first bin of a run of tokens, and the one after the last."""
        return int(self.starts.searchsorted(run.start, side="right")) - 1, int(self.starts.searchsorted(run.stop))


def distinct(numbers: Integers) -> tuple[Integers, Integers]:
    """Return the distinct ones of sorted bin numbers, and how often each occurs. `np.unique` takes far longer.

    >>> distinct(np.array([2, 2, 5]))
    (array([2, 5]), array([2, 1]))
    """
    is_cut = np.ones(len(numbers) + 1, bool)  # before each number, and after the last
    is_cut[1:-1] = numbers[1:] != numbers[:-1]
    (cuts,) = is_cut.nonzero()
    return numbers[cuts[:-1]], cuts[1:] - cuts[:-1]


def block_index(rows: Integers, columns: Integers) -> tuple[Any, Any]:
    """Return an index for the rectangle of `rows` and `columns`, which are sorted.

    It consists of slices where both are contiguous, since NumPy adds to these ten times as fast.
    """
    runs = [slice(x[0], x[-1] + 1) for x in (rows, columns) if len(x) and x[-1] - x[0] == len(x) - 1]
    return (runs[0], runs[1]) if len(runs) == 2 else (rows[:, None], columns)


def _whole(n: Any) -> int:
    """Return an integer; raise TypeError for other types, including bool."""
    if isinstance(n, bool | np.bool_) or getattr(n, "ndim", 0) > 0:  # PyTorch takes a tensor with one element
        raise TypeError
    return operator.index(n)
