"""Deltas by compiled code on all threads. For short texts in float16, NumPy takes a quarter of the backward pass."""

import numpy as np

from cqs.backend.arrays import row_dots
from cqs.backend.row_passes import by_rows
from cqs.kernels.numba.modules import compiled
from cqs.kernels.numba.tables import KINDS, places
from cqs.problem import dtype_name
from cqs.types import Array, DType

__all__ = ["compiled_row_dots"]

_LEAST_NUMBERS = 1 << 17  # below which NumPy is as fast


def compiled_row_dots(a: Array, b: Array, dtype: DType, threads: int) -> Array:
    """Return the `row_dots` of NumPy arrays `(*B, H, T, E)`, with the same bits. Unusual widths are left to it."""
    loops = compiled("backward", np.dtype(dtype).name) if a.size >= _LEAST_NUMBERS else None
    if loops is None or a.shape[-1] % loops.deltas.STEP or a.shape[-1] > loops.deltas.MOST_WIDTH:
        return row_dots(a, b, dtype)

    def of_part(a: Array, b: Array, dots: Array) -> None:
        assert dots.flags.c_contiguous, "else the loops would write to a copy"
        both = (places([x], KINDS[dtype_name(x)])[:, 0] for x in (a, b))
        loops.deltas.dot_rows(*both, dots.reshape(-1, *a.shape[-3:-1]), np.empty((2, loops.deltas.MOST_WIDTH), dtype))

    dots = np.empty(a.shape[:-1], dtype)
    by_rows(of_part, a, b, dots[..., None], threads=threads)
    return dots
