"""NumPy matrices in the one layout that array code multiplies. In others, BLAS would round products differently."""

from collections.abc import Sequence

import numpy as np

from cqs.storage import Storage, storage_of
from cqs.types import Array, DType, Floats, Namespace

__all__ = ["concatenated", "converted", "is_blasable"]

_NARROW = 8  # columns; OpenBLAS multiplies vectors with such matrices by other code if their rows have no gaps
_STRIP = 8  # columns; a set of the L1 cache has at least so many lines
_LARGE = 1 << 12  # numbers of a strip, whose copy takes longer than Python does
_ALIASING = 1024  # bytes; columns that are a multiple of this apart share four sets of the L1 cache


def is_blasable(matrices: Floats) -> bool:
    """Whether matrices `(*, rows, width)` need no copy: BLAS takes them, and rounds as it does for contiguous ones."""
    size, row, width = matrices.itemsize, matrices.strides[-2], matrices.shape[-1]
    most = width if width <= _NARROW else 2**31 - 1  # BLAS counts in 32 bits
    is_row = row % size == 0 and width <= row // size <= most
    return matrices.flags.aligned and matrices.strides[-1] == size and is_row


def converted(xp: Namespace, x: Array, dtype: DType, *, copy: bool = False) -> Array:
    """Return matrices of any library in a dtype, and NumPy's with contiguous rows. `copy` is as in `astype`."""
    if not isinstance(x, np.ndarray):
        return xp.astype(x, dtype, copy=copy)
    return x if not copy and x.dtype == dtype and is_blasable(x) else concatenated([x], np.empty(x.shape, dtype))


def concatenated(parts: Sequence[Floats], out: Floats) -> Floats:
    """Write matrices `(*, rows, width)` below each other to `out`, in its dtype, and return it."""
    width = out.shape[-1]
    if not _is_better_in_strips(parts[0]) or out.size // width * _STRIP < _LARGE * len(parts):
        return np.concatenate(parts, axis=-2, out=out, casting="unsafe")
    for strip in (slice(first, first + _STRIP) for first in range(0, width, _STRIP)):
        np.concatenate([part[..., strip] for part in parts], axis=-2, out=out[..., strip], casting="unsafe")
    return out


def _is_better_in_strips(matrices: Floats) -> bool:
    """Whether the columns of transposed matrices have gaps, or would evict each other while NumPy reads whole rows."""
    row, item = matrices.strides[-2:]
    is_slow = item % _ALIASING == 0 or (row != matrices.itemsize and item > _ALIASING)
    return is_slow and storage_of(matrices) is Storage.TRANSPOSED
