"""Adding biases that depend only on the distance of query and key to a block of scores.

Such a bias is the same along each diagonal (a Toeplitz matrix), so a block of t x s scores has t + s - 1 different
ones. NumPy can view these as the matrix. The array API has no such view, so other libraries make the matrix.
"""

import math
from collections.abc import Sequence

import numpy as np

from cqs.backend.arrays import is_numpy
from cqs.scores.biases import ALiBi
from cqs.types import Array, Floats, Namespace

__all__ = ["add_alibi", "add_diagonals"]

_SLOPE_BITS, _DISTANCE_BITS = 8, 16  # float32 has 24


def add_diagonals(xp: Namespace, scores: Array, diagonals: Array) -> None:
    """Add `diagonals[..., j - i + t - 1]` to `scores[..., i, j]`, in place. The scores are `(..., t, s)`."""
    t, s = scores.shape[-2:]
    diagonals = xp.astype(xp.reshape(diagonals, diagonals.shape[1 - scores.ndim :]), scores.dtype, copy=False)
    if is_numpy(xp):
        scores += _toeplitz(diagonals, t, s)
        return
    places = xp.arange(t - 1, t - 1 + s, device=scores.device) - xp.arange(t, device=scores.device)[:, None]
    scores += xp.reshape(xp.take(diagonals, xp.reshape(places, (-1,)), axis=-1), (*diagonals.shape[:-1], t, s))


def add_alibi(xp: Namespace, scores: Array, bias: ALiBi, queries: range, keys: range) -> None:
    """Add ALiBi to scores `(..., t, s)`, in place. With NumPy, there may be a slope for each of `(..., h, t, s)`."""
    t, s = len(queries), len(keys)
    first = queries.start + bias.single_offset - keys.start  # from the first key, so that fewer digits are lost
    if is_numpy(xp):
        distances = np.abs(np.arange(1 - t, s, dtype=np.int64) - first).astype(scores.dtype)  # (t + s - 1,)
    else:
        rows, columns = xp.arange(t, device=scores.device)[:, None] + first, xp.arange(s, device=scores.device)
        distances = xp.abs(xp.astype(rows, scores.dtype) - xp.astype(columns, scores.dtype))  # (t, s)

    def subtract(slopes: Sequence[float], distances: Array) -> None:
        nonlocal scores
        if any(slopes):
            products = distances * (slopes[0] if len(slopes) == 1 else np.array(slopes, scores.dtype)[:, None])
            scores -= _toeplitz(products, t, s) if is_numpy(xp) else products

    # The first bits of slope and distance have an exact product. It comes last, so a large score is rounded only once.
    step = 2.0 ** (max(first + t - 1, s - 1 - first).bit_length() - _DISTANCE_BITS)
    if step > 1 and scores.dtype == xp.float32:
        coarse = xp.floor(distances / step) * step
        distances -= coarse
        subtract(tuple(bias.slopes), distances)
        distances = coarse
    for parts in zip(*map(_split, bias.slopes), strict=True):
        subtract(parts, distances)


def _split(slope: float) -> tuple[float, float]:
    """Return a slope without its first bits, and these."""
    mantissa, exponent = math.frexp(slope)
    short = math.ldexp(int(mantissa * 2**_SLOPE_BITS), exponent - _SLOPE_BITS)
    return slope - short, short


def _toeplitz(diagonals: Floats, t: int, s: int) -> Floats:
    """View `(..., t + s - 1)` numbers as matrices `(..., t, s)`, each row beginning one number before the last.

    >>> _toeplitz(np.arange(4.0), 2, 3)
    array([[1., 2., 3.],
           [0., 1., 2.]])
    """
    # `sliding_window_view` takes longer than adding a small block; the constructor checks the bounds, too
    numbers = np.ascontiguousarray(diagonals)
    shape, size = (*numbers.shape[:-1], t, s), numbers.itemsize
    if 0 in shape:
        return np.empty(shape, numbers.dtype)
    return np.ndarray(shape, numbers.dtype, numbers, (t - 1) * size, (*numbers.strides[:-1], -size, size))
