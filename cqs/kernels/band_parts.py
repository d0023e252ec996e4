"""Rectangles of scores whose visible pairs lie between two diagonals, which is the kind of mask that cuDNN takes."""

from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from cqs.types import Booleans

__all__ = ["FULL", "Part", "Shape", "joined_bands"]


class Shape(NamedTuple):
    """The visible pairs of n rows and s columns: row r sees those of the columns `r + first` to `r + last` that exist.

    None stands for an edge that hides nothing. If there is any other, n <= s. Every row sees a column, and every column
    is seen, so `first <= 0` and `last >= s - n`.

    >>> Shape(-1, 0).visible(3, 3).astype(int).tolist()  # a causal window
    [[1, 0, 0], [1, 1, 0], [0, 1, 1]]
    """

    first: int | None = None
    last: int | None = None

    def diagonals(self, n_rows: int, n_columns: int) -> tuple[int, int]:
        """Return `first` and `last` as numbers."""
        return 1 - n_rows if self.first is None else self.first, n_columns - 1 if self.last is None else self.last

    def visible(self, n_rows: int, n_columns: int) -> Booleans:
        """Return this shape as a boolean mask, `(n_rows, n_columns)`."""
        ahead, (first, last) = np.arange(n_columns) - np.arange(n_rows)[:, None], self.diagonals(n_rows, n_columns)
        return (first <= ahead) & (ahead <= last)

    def n_pairs(self, n_rows: int, n_columns: int) -> int:
        """Return the number of visible pairs: all but two triangles."""
        first, last = self.diagonals(n_rows, n_columns)
        return n_rows * n_columns - sum(n * (n + 1) // 2 for n in (n_rows - 1 + first, n_columns - 1 - last))


FULL = Shape()


class Part(NamedTuple):
    """Rows and columns of a call whose visible pairs have a simple shape. The columns lie in one array."""

    rows: range
    columns: range
    shape: Shape

    @classmethod
    def to_corners(cls, rows: range, columns: range, left_moves: bool, right_moves: bool) -> Part:
        """Return the part whose edges stay at its sides, or move from the top left or to the bottom right corner."""
        return cls(rows, columns, Shape(0 if left_moves else None, len(columns) - len(rows) if right_moves else None))

    def seen_by(self, row: int) -> range:
        """Return the columns that one of the rows sees."""
        (first, last), r = self.shape.diagonals(len(self.rows), len(self.columns)), row - self.rows.start
        return self.columns[max(r + first, 0) : max(r + last + 1, 0)]


def joined_bands(groups: Iterable[list[Part]]) -> list[list[Part]]:
    """Join the parts of adjacent rows that form one band, such as a window and the triangles at its ends.

    Parameters
    ----------
    groups : iterable of list of Part
        The parts of each run of rows, from top to bottom. Runs with several parts stay as they are.
    """
    joined: list[list[Part]] = []
    for group in groups:
        band = _band(joined[-1][0], group[0]) if joined and len(joined[-1]) == len(group) == 1 else None
        if band is None:
            joined.append(group)
        else:
            joined[-1] = [band]
    return joined


def _band(above: Part, below: Part) -> Part | None:
    """Return the part that has exactly the pairs of two others, if there is one."""
    rows, columns = range(above.rows.start, below.rows.stop), range(above.columns.start, below.columns.stop)
    if above.rows.stop != below.rows.start or len(rows) > len(columns):
        return None
    shift = below.columns.start - columns.start - len(above.rows)  # of the diagonals of `below`
    lower = (None if edge is None else edge + shift for edge in below.shape)
    band = Part(rows, columns, Shape(*(b if a is None else a for a, b in zip(above.shape, lower, strict=True))))
    # edges bend at most once, and only one way, so those that agree at both ends agree in between
    ends = [(part, row) for part in (above, below) for row in (part.rows[0], part.rows[-1])]
    return band if all(band.seen_by(row) == part.seen_by(row) for part, row in ends) else None
