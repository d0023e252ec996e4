"""Adding biases that depend only on the distance of query and key to a block of scores.

Such a bias is the same along each diagonal (a Toeplitz matrix), so a block of t x s scores has t + s - 1 different
ones. NumPy can view these as the matrix. The array API has no such view, so other libraries make the matrix.
"""

import math
from collections.abc import Iterable, Sequence

import numpy as np

from cqs.backend.arrays import is_numpy
from cqs.scores.biases import ALiBi
from cqs.types import Array, Floats, Integers, Namespace

__all__ = ["add_alibi", "add_alibi_of_tokens", "add_diagonals"]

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
    """Add ALiBi to scores `(..., t, s)`, in place. There may be a slope for each of `(..., h, t, s)`."""
    t, s = len(queries), len(keys)
    first = queries.start + bias.single_offset - keys.start  # from the first key, so that fewer digits are lost
    if is_numpy(xp):
        distances = np.abs(np.arange(1 - t, s, dtype=np.int64) - first).astype(scores.dtype)  # (t + s - 1,)
    else:
        rows, columns = xp.arange(t, device=scores.device)[:, None] + first, xp.arange(s, device=scores.device)
        distances = xp.abs(xp.astype(rows, scores.dtype) - xp.astype(columns, scores.dtype))  # (t, s)
    _add_distances(xp, scores, bias.slopes, distances, max(first + t - 1, s - 1 - first))


def add_alibi_of_tokens(scores: Floats, bias: ALiBi, queries: Integers, keys: Integers) -> None:
    """Do what `add_alibi` does, for NumPy and any tokens `(t, 1)` and `(s,)`. It makes the matrix of distances."""
    distances = queries + np.int64(bias.single_offset) - keys
    most = int(np.abs(distances, out=distances).max())
    distances = distances.astype(scores.dtype)  # frees the integers
    _add_distances(np, scores, bias.slopes, distances, most)


def _add_distances(xp: Namespace, scores: Array, slopes: Iterable[float], distances: Array, most: int) -> None:
    """Subtract slopes times distances up to `most`, given as a matrix or as its diagonals. They are overwritten."""

    def subtract(slopes: Sequence[float], distances: Array) -> None:
        nonlocal scores
        if any(slopes):
            of_heads: Array = slopes[0]
            if len(slopes) > 1:
                of_heads = xp.asarray(slopes, dtype=scores.dtype, device=scores.device)[:, *[None] * distances.ndim]
            products = distances * of_heads
            scores -= _toeplitz(products, *scores.shape[-2:]) if distances.ndim == 1 else products

    # The first bits of slope and distance have an exact product. It comes last, so a large score is rounded only once.
    step = 2.0 ** (most.bit_length() - _DISTANCE_BITS)
    if step > 1 and scores.dtype == xp.float32:
        coarse = xp.floor(distances / step) * step
        distances -= coarse
        subtract(tuple(slopes), distances)
        distances = coarse
    for parts in zip(*map(_split, slopes), strict=True):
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
