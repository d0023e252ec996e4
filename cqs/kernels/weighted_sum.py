"""Weighted sums of values, where infinite and NaN values only affect the rows that see them. Any array-API library.

In a plain matrix product, such a value makes NaN of all rows, since 0 times infinity is NaN.
"""

from collections.abc import Callable
from math import isfinite

import numpy as np

from cqs.backend.arrays import is_numpy, is_tensor
from cqs.kernels.short_sums import product_in_parts
from cqs.kernels.tiny_weights import lifted_product
from cqs.types import Array, Booleans, Floats, Namespace

__all__ = ["are_finite", "sum_of_not_finite", "weighted_sum"]

_NARROW = 16  # columns; on AMD Zen 3, long products of PyTorch lose digits with 4 or 8, but not with this many
_SHORT_SUM, _MOST_PARTS = 256, 16  # terms of a part, unless that makes too many parts


def weighted_sum(xp: Namespace, weights: Array, values: Array, visible: Callable[[], Booleans]) -> Array:
    """Return `weights @ values`, where infinite and NaN values only affect the rows that see them.

    `visible` returns which rows see which keys, `(*, T, S)`. It is only called if a value is not finite.
    """
    product: Callable[[Array, Array], Array] = lifted_product if is_numpy(xp) else _product
    is_finite = xp.isfinite(values)
    if bool(xp.all(is_finite)):
        return product(weights, values)
    total = product(weights, xp.where(is_finite, values, xp.zeros_like(values)))
    seen = xp.asarray(visible(), device=weights.device)
    if bool(xp.all(xp.all(is_finite, axis=-1) | ~xp.any(seen, axis=-2))):  # they are only padding
        return total
    n_rows = total.shape[-2]
    step = max(n_rows // 8, 1)
    for start in range(0, n_rows, step):  # a few rows at a time, to save memory
        rows = slice(start, min(start + step, n_rows))
        total[..., rows, :] += sum_of_not_finite(xp, weights[..., rows, :], values, seen[..., rows, :])
    return total


def _product(weights: Array, values: Array) -> Array:
    """Return `weights @ values`; for narrow tensors in parts, since one long sum would lose digits."""
    n_keys, width = values.shape[-2:]
    if width >= _NARROW or n_keys <= _SHORT_SUM or not is_tensor(values):
        return weights @ values
    return product_in_parts(weights, values, max(_SHORT_SUM, -(-n_keys // _MOST_PARTS)))


def sum_of_not_finite(xp: Namespace, weights: Array, values: Array, visible: Array) -> Array:
    """Return what infinite and NaN values add to the rows that see them: 0, infinity, -infinity or NaN.

    Matrix products count the terms of each kind, so many such values take no longer than one.
    """
    sees, is_nan = xp.astype(visible, weights.dtype), xp.isnan(values)
    n_nan = sees @ xp.astype(is_nan, weights.dtype)
    is_undefined = n_nan > 0
    sums = xp.where(is_undefined, xp.full_like(n_nan, xp.nan), n_nan)
    infinite = xp.where(xp.isinf(values), xp.sign(values), xp.zeros_like(values))
    if not bool(xp.any(infinite != 0)):
        return sums
    signs = xp.where(visible, xp.sign(weights), xp.zeros_like(weights))
    difference, total = signs @ infinite, xp.abs(signs) @ xp.abs(infinite)  # of positive and negative terms
    n_undefined = (sees - xp.abs(signs)) @ xp.abs(infinite)  # 0 times infinity is NaN
    is_plus, is_minus = total + difference > 0, total - difference > 0
    sums = xp.where(is_plus, xp.full_like(sums, xp.inf), sums)
    sums = xp.where(is_minus, xp.full_like(sums, -xp.inf), sums)
    return xp.where((is_plus & is_minus) | (n_undefined > 0) | is_undefined, xp.full_like(sums, xp.nan), sums)


def are_finite(numbers: Floats) -> bool:
    """Whether all of a contiguous NumPy array is finite. The sum of squares shows it fastest, unless it overflows."""
    flat = numbers.reshape(-1)
    return isfinite(np.dot(flat, flat)) or (isfinite(flat.min()) and isfinite(flat.max()))
