"""NumPy matrices in the one layout that array code multiplies. In others, BLAS would round products differently."""

from collections.abc import Sequence

import numpy as np

from cqs.broadcasting import Storage, storage_of
from cqs.types import Floats

__all__ = ["concatenated", "is_blasable"]

_NARROW = 8  # columns; OpenBLAS multiplies vectors with such matrices by other code if their rows have no gaps
_STRIP = 8  # columns; a set of the L1 cache has at least so many lines
_LARGE = 1 << 12  # numbers of a strip, whose copy takes longer than Python does
_FAR = 1024  # bytes between columns; from there on, a power of 2 leaves a row only four sets of the L1 cache


def is_blasable(matrices: Floats) -> bool:
    """Whether matrices `(*, rows, width)` need no copy: BLAS takes them, and rounds as it does for contiguous ones."""
    size, row, width = matrices.itemsize, matrices.strides[-2], matrices.shape[-1]
    most = width if width <= _NARROW else 2**31 - 1  # BLAS counts in 32 bits
    is_row = row % size == 0 and width <= row // size <= most
    return matrices.flags.aligned and matrices.strides[-1] == size and is_row


def concatenated(parts: Sequence[Floats], out: Floats) -> Floats:
    """Write matrices `(*, rows, width)` below each other to `out`, in its dtype, and return it.

    Transposed ones are copied in strips. NumPy would read a whole row at a time, whose cache lines evict each other.
    """
    width, is_far = out.shape[-1], abs(parts[0].strides[-1]) >= _FAR and storage_of(parts[0]) is Storage.TRANSPOSED
    if not is_far or out.size // width * _STRIP < _LARGE * len(parts):
        return np.concatenate(parts, axis=-2, out=out, casting="unsafe")
    for strip in (slice(first, first + _STRIP) for first in range(0, width, _STRIP)):
        np.concatenate([part[..., strip] for part in parts], axis=-2, out=out[..., strip], casting="unsafe")
    return out
