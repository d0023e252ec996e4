"""Windows along one axis of a grid of tokens. A neighborhood is the product of such windows."""

from dataclasses import dataclass

import numpy as np

from cqs.caching import lazy_property
from cqs.types import Booleans, Integers

__all__ = ["Axis"]

_LONGEST_TABLE = 2048  # positions; looking a window up is faster, but budgets do not count the table


@dataclass(frozen=True)
class Axis:
    """An axis of `length` positions, `step` tokens apart. See `cqs.masks.Neighborhood` for the other parameters."""

    length: int
    step: int
    size: int
    stride: int = 1
    dilation: int = 1
    is_causal: bool = False

    @property
    def hides_nothing(self) -> bool:
        """Whether the window of each position is the whole axis."""
        return self.size == self.length and (not self.is_causal or self.length == 1)

    @property
    def extent(self) -> int:
        """Most tokens by which the first and the last position of a window are apart."""
        return (self.size - 1) * self.dilation * self.step

    def positions(self, tokens: Integers) -> Integers:
        """Return where tokens of the grid are on this axis."""
        return tokens // self.step % self.length

    def windows(self, queries: Integers) -> Integers:
        """Return the first and the last position that each query sees, `(2, ...)`.

        >>> Axis(length=6, step=1, size=3).windows(np.arange(6)).tolist()
        [[0, 0, 1, 2, 3, 3], [2, 2, 3, 4, 5, 5]]
        """
        positions = self.positions(queries)
        return self._windows_at(positions) if self.length > _LONGEST_TABLE else self._table.take(positions, axis=1)

    @lazy_property
    def _table(self) -> Integers:
        return self._windows_at(np.arange(self.length, dtype=np.int64))

    def _windows_at(self, positions: Integers) -> Integers:
        place, residue = np.divmod(positions, self.dilation)  # positions of one residue form an axis of their own
        n_places = (self.length - residue + self.dilation - 1) // self.dilation
        in_group = self.stride - 1 if self.is_causal else self.stride // 2
        leader = np.minimum(place - place % self.stride + in_group, n_places - 1)  # whose window its group shares
        if self.is_causal:
            first, last = np.maximum(leader - self.size + 1, 0), place
        else:
            first = np.clip(leader - self.size // 2, 0, n_places - self.size)
            last = first + self.size - 1
        windows: Integers = np.stack([first, last]) * self.dilation + residue
        return windows

    def shows(self, queries: Integers, keys: Integers) -> Booleans:
        """Return whether the positions of keys are in the windows of queries. The tokens are broadcast."""
        narrow = np.min_scalar_type(self.length)  # compared several times faster
        (first, last), positions = self.windows(queries).astype(narrow), self.positions(keys).astype(narrow)
        seen: Booleans = first <= positions
        seen &= positions <= last
        if self.dilation > 1:
            seen &= first % self.dilation == positions % self.dilation
        return seen

    def n_before(self, windows: Integers, position: int) -> Integers:
        """Return how many positions of each window are before this one."""
        first, last = windows
        n_seen: Integers = np.maximum(np.minimum(last, position - 1) - first + self.dilation, 0) // self.dilation
        return n_seen
