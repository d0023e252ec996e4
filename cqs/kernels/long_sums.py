"""Sums of the NumPy kernel over many keys, whose error does not grow with the number of keys.

Each addition to a running sum is rounded, and similar terms are all rounded in the same direction. That happens where
one key has most of the weight and millions share the rest. So sums start again every few blocks, and those of earlier
blocks are kept apart. The compiled kernel does the same.
"""

import numpy as np

from cqs.kernels.weighted_sum import are_finite
from cqs.types import Floats

__all__ = ["EarlierSums", "row_sums"]

_FOLD_BLOCKS = 16  # blocks that are summed plainly
_SHORT_ROW, _LONG_ROW = 512, 4096  # bytes; see `row_sums`


def row_sums(weights: Floats) -> Floats:
    """Sum the contiguous rows of `(*, R, C)`, in the fastest way that loses only a few ulp if all terms are equal.

    With AVX2, OpenBLAS keeps 32 bytes of partial sums for a row of a matrix, and 128 for a dot product. They get at
    most 16 and 32 terms each. NumPy adds in pairs, almost as fast in float64, but not in float32.
    """
    n_bytes = weights.shape[-1] * weights.itemsize
    if n_bytes > (_LONG_ROW if weights.dtype == np.float32 else _SHORT_ROW):
        return np.asarray(weights.sum(axis=-1))
    product = np.matmul if n_bytes <= _SHORT_ROW else np.vecdot
    return np.asarray(product(weights, np.ones(weights.shape[-1], weights.dtype)))


class EarlierSums:
    """What earlier blocks have added to the sums of a unit. From the first fold on, it takes as much memory as these.

    Parameters
    ----------
    total, out : array, `(*, R)` and `(*, R, E)`
        Sums of weights and of weighted values, which the caller adds to. Until `finish`, they lack the earlier blocks.
    scratch : array, `(*, R, E)`
        Buffer that `fold_before` may overwrite.
    """

    def __init__(self, total: Floats, out: Floats, scratch: Floats) -> None:
        self._total, self._out, self._scratch = total, out, scratch
        self._kept: tuple[Floats, Floats] | None = None

    def fold_before(self, n: int) -> None:
        """Take over the recent sums, if that is due before the n-th block is added."""
        if n == 0 or n % _FOLD_BLOCKS:
            return
        total, out = self._kept = self._kept or (np.zeros_like(self._total), np.zeros_like(self._out))
        _fold(self._total, total, np.empty_like(total))
        _fold(self._out, out, self._scratch)

    def rescale(self, factors: Floats) -> None:
        """Multiply the earlier sums of each row by a factor, `(*, R)`."""
        if self._kept is not None:
            total, out = self._kept
            total *= factors
            out *= factors[..., None]

    def finish(self) -> None:
        """Add the earlier sums to the recent ones."""
        if self._kept is not None:
            self._total += self._kept[0]
            self._out += self._kept[1]


def _fold(recent: Floats, kept: Floats, scratch: Floats) -> None:
    """Add recent sums to the kept ones. What rounding leaves out stays in `recent`, as in Kahan's summation."""
    both = np.add(kept, recent, out=scratch)
    kept -= both
    recent += kept
    kept[...] = both
    if not are_finite(both):  # an infinite sum must not become NaN
        np.copyto(recent, 0, where=~np.isfinite(both))
