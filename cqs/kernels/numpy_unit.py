"""One unit of the fast NumPy kernel: some query rows of some heads, over all the keys that they see.

There are two methods. The *optimistic* one exponentiates scores as they are, without subtracting a row maximum or
rescaling earlier sums. It is as exact as the other, unless an exponential overflows or the sum of a row is small, which
the sums show. In that case the unit is computed again with the usual *running maximum*. Rows that were exact keep their
bits, so that batch entries which share a unit do not affect each other. But if the first of several blocks already
fails, all rows take the second method, which saves a pass.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol

import numpy as np

from cqs.kernels.long_sums import EarlierSums, row_sums
from cqs.kernels.tiny_weights import lifted_product
from cqs.kernels.weighted_sum import are_finite, sum_of_not_finite
from cqs.partial import log_sum
from cqs.types import Booleans, Floats

__all__ = ["UnitBuffers", "attend_unit"]

_Multiply = Callable[..., Floats]  # like `np.matmul`


class LoadBlock(Protocol):
    """Function that loads the blocks of keys of a unit."""

    def __call__(self, n: int) -> tuple[Floats, Sequence[Floats]]:
        """Return the n-th block.

        Its scores `(*, R, C)` may be overwritten. Its values are arrays `(*, c, E)`, whose c add up to C.
        """

    def visible(self, n: int) -> Booleans:
        """Return which scores of the n-th block are visible, `(*, R, C)`."""


class UnitBuffers(NamedTuple):
    """Buffers for the weighted sums so far, and for the product that is added to them."""

    out: Floats
    product: Floats


# Smallest sum of weights that is accepted: below it, small values times weights would be subnormal and lose digits
_LEAST_SUM = 2.0**-8

_ROWS_A_LOOK = 16  # one row in 16 is checked for small weights
_FLAT = 64  # columns for each row; from there on, all rows are checked
_KEYS_A_SUBNORMAL = 16  # keys whose values can be checked in the time that one subnormal weight may cost
_LOOKED_AT = 1 << 14  # values that are checked at a time
_SOME_KEYS = 64  # most keys whose values are not finite, that are added at a time
_ARRAYS_OF_ROWS = 10  # that `sum_of_not_finite` may hold, with room for those of keys
_FEW_VALUES = 1024  # numbers whose copies are too small to count
_ALIKE = 2.0**30  # tiny weights are negligible if all values are between 2^-30 and 2^30

# Factor for values that are so large that their sum would overflow
_SMALL = 2.0**-40


def attend_unit(
    load: LoadBlock, n_blocks: int, work: UnitBuffers, is_masked: bool
) -> tuple[Floats, Floats, Floats, Floats]:
    """Attend to every block.

    Parameters
    ----------
    load : function
        Function that loads the n-th block; its scores include the scale.
    n_blocks : int
        Number of blocks, at least 1.
    work : UnitBuffers
        Two buffers `(*, R, E)`.
    is_masked : bool
        Whether it is worth looking for rows that see no key, whose sums of 0 would otherwise count as too small.

    Returns
    -------
    out : array, `(*, R, E)`
        Weighted sums of values, to be divided by `divisor`; a buffer of `work`.
    divisor, lse, rest : array, `(*, R)`
        Divisor of these sums, and the natural log-sum-exp with its rounding error; see `Partial`.
    """
    total, is_exact = _optimistic(load, n_blocks, work, is_masked)
    if is_exact is True:
        if not is_masked or total.all():
            return work.out, total, *_logarithm(total)
        lse, rest = _logarithm(divisor := np.where(total == 0, 1, total))
        return work.out, divisor, np.where(total == 0, -np.inf, lse), rest
    total, top = _running_maximum(load, n_blocks, work, is_exact)
    is_lost = False  # whether sums of finite values may have overflowed
    if not are_finite(work.out):
        total, top = _running_maximum(load, n_blocks, work, is_exact, is_careful=True)
        is_lost = bool((~np.isfinite(work.out).all(axis=-1) & np.isfinite(total)).any())
    divisor, shift = np.where(total == 0, 1, total), np.where(total == 0, 0, top)
    logs = _logarithm(divisor)
    shifted = log_sum(np, np.where(total == 0, -np.inf, top), shift, *logs)
    sums = np.where(is_exact, logs[0], shifted[0]), np.where(is_exact, logs[1], shifted[1])
    if not is_lost:
        return work.out, divisor, *sums
    # their means are finite; those that were finite before are kept, because small values would lose digits
    means = work.out / divisor[..., None]  # they take the memory that is planned for `EarlierSums`
    _running_maximum(load, n_blocks, work, is_exact, _SMALL, is_careful=True, folds=False)
    work.out[...] /= (divisor * divisor.dtype.type(_SMALL))[..., None]
    np.copyto(work.out, means, where=np.isfinite(means))
    return work.out, np.ones_like(divisor), *sums


def _logarithm(total: Floats) -> tuple[Floats, Floats]:
    """Return the logarithm in the dtype of the sums, and its rounding error.

    In float64 the error is found by exponentiating the logarithm again. The logarithm may be as large as 700, because
    scores were exponentiated as they are, so this is done in two halves that neither overflow nor underflow.
    """
    wide = np.log(total.astype(np.float64, copy=False))
    if total.dtype == np.float64:
        root = np.exp(wide / -2)
        return wide, total * root * root - 1
    rounded = wide.astype(total.dtype)
    return rounded, (wide - rounded).astype(total.dtype)


def _optimistic(load: LoadBlock, n_blocks: int, work: UnitBuffers, is_masked: bool) -> tuple[Floats, Booleans | bool]:
    """Sum weights and weighted values without a maximum; return the sums of weights, and which rows are exact."""
    out, product = work.out, work.product
    is_blind: Booleans | bool = is_masked  # which rows have seen no key so far: for these, a sum of 0 is exact
    for n in range(n_blocks):
        weights, values = load(n)
        is_blind = _still_blind(is_blind, weights)
        multiply = _exponentiate(weights, values)
        sums = row_sums(weights)
        if n == 0:
            total, earlier = sums, EarlierSums(sums, out, product)
            if n_blocks > 1 and not _may_be_exact(total):
                return total, False
            _weigh(multiply, weights, values, out, product)
            if is_masked and n_blocks == 1 and not are_finite(out):  # perhaps from padding that another head sees
                _weigh(multiply, weights, _without_unseen(values, load.visible(n)), out, product)
        else:
            earlier.fold_before(n)
            total += sums
            _weigh(multiply, weights, values, out, product, adds=True)
    earlier.finish()
    least = (total if is_blind is False else total + is_blind).min()
    if least >= _LEAST_SUM and total.max() < np.inf and are_finite(out):
        return total, True
    return total, (total >= _LEAST_SUM) & (total < np.inf) & np.isfinite(out).all(axis=-1)


def _without_unseen(values: Sequence[Floats], visible: Booleans) -> Iterator[Floats]:
    """Yield copies of the values, with zeros for the keys that no row of their head sees."""
    is_unseen, first = ~np.asarray(visible.any(axis=-2)), 0
    for piece in values:
        copy = piece.copy()
        copy[is_unseen[..., first : first + piece.shape[-2]]] = 0
        yield copy
        first += piece.shape[-2]


def _still_blind(is_blind: Booleans | bool, scores: Floats) -> Booleans | bool:
    """Return which of the blind rows have only scores of -inf, or False if none has. One column often shows that."""
    if is_blind is False or not (is_blind & (scores[..., scores.shape[-1] // 2] == -np.inf)).any():
        return False
    still: Booleans = is_blind & (scores.max(axis=-1) == -np.inf)
    return still


def _exponentiate(scores: Floats, values: Sequence[Floats]) -> _Multiply:
    """Turn scores into weights, in place. Return the fastest function to multiply them by values.

    Some processors are a hundred times slower with subnormal numbers, and there are many of them where scores vary
    widely. A sample of the rows shows whether there are any. If all values have similar magnitudes, keys with larger
    weights dominate. Then subnormal weights become 0, and those below 2^-103 are rounded to multiples of about 2^-126
    (in float32).
    """
    limits = np.finfo(scores.dtype)
    np.exp(scores, out=scores)
    *_, n_rows, n_keys = scores.shape
    step = 1 if n_rows * _FLAT <= n_keys else _ROWS_A_LOOK  # in decoding, each row is of another head
    looked_at = scores[..., ::step, :]
    n_small = np.count_nonzero(looked_at < limits.smallest_normal)
    n_small -= np.count_nonzero(looked_at == 0) if n_small else 0
    is_worthwhile = n_small * _KEYS_A_SUBNORMAL * n_rows > looked_at.size  # the values have to be checked
    if is_worthwhile and all(map(_are_alike, values)):
        lift = limits.smallest_normal / limits.eps  # adding it rounds to multiples of the smallest normal number
        scores += lift
        scores -= lift
        return np.matmul
    return lifted_product if is_worthwhile else np.matmul


def _are_alike(values: Floats) -> bool:
    """Whether the magnitudes of all values are between 2^-30 and 2^30."""
    step = max(_LOOKED_AT // max(values[..., :1, :].size, 1), 1)
    parts = (np.abs(values[..., n : n + step, :]) for n in range(0, values.shape[-2], step))
    return all(part.min() > 1 / _ALIKE and part.max() < _ALIKE for part in parts)


def _may_be_exact(total: Floats) -> bool:
    """Whether the sums of weights are large enough so far.

    Sums of 0 are accepted, because these rows may see keys of later blocks.
    """
    return bool(total.min(where=total != 0, initial=np.inf) >= _LEAST_SUM and total.max() < np.inf)


def _running_maximum(
    load: LoadBlock, n_blocks: int, work: UnitBuffers, is_exact: Booleans | bool, factor: float = 1.0,
    is_careful: bool = False, folds: bool = True,
) -> tuple[Floats, Floats]:  # fmt: skip
    """Sum weights relative to the largest score so far, or to 0 in exact rows; return the sums and these maxima."""
    out, product = work.out, work.product
    total = np.zeros(out.shape[:-1], out.dtype)
    top, earlier = np.full_like(total, -np.inf), EarlierSums(total, out, product)
    out[...] = 0
    for n in range(n_blocks):
        if folds:
            earlier.fold_before(n)
        weights, values = load(n)
        new_top = np.where(is_exact, 0, np.maximum(top, weights.max(axis=-1)))
        shift = np.where(new_top == -np.inf, 0, new_top)  # avoids -inf - -inf = NaN while no key has been seen
        rescale = np.exp(top - shift)
        weights -= shift[..., None]
        multiply = _exponentiate(weights, values)
        total *= rescale
        total += row_sums(weights)
        out *= rescale[..., None]
        earlier.rescale(rescale)
        if is_careful:
            _weigh(multiply, weights, (_finite(piece, factor) for piece in values), out, product, adds=True)
            _add_what_is_not_finite(out, weights, values, load.visible(n))
        else:
            _weigh(multiply, weights, values, out, product, adds=True)
        top = new_top
    earlier.finish()
    return total, top


def _weigh(
    multiply: _Multiply, weights: Floats, values: Iterable[Floats], out: Floats, product: Floats, adds: bool = False
) -> None:
    """Write the products of weights and values to `out`, or add them to it."""
    first = 0
    for piece in values:
        piece_weights = weights[..., first : first + piece.shape[-2]]
        if first == 0 and not adds:
            multiply(piece_weights, piece, out=out)
        else:
            out += multiply(piece_weights, piece, out=product)
        first += piece.shape[-2]


def _add_what_is_not_finite(out: Floats, weights: Floats, values: Sequence[Floats], visible: Booleans) -> None:
    """Add infinite and NaN values to the rows that see them, and to no other row."""
    # the arrays for so many rows take no more than a copy of the values and a byte for each weight, or very little
    room = weights.shape[-1] * out.shape[-1] + weights.size // weights.itemsize
    numbers = min(max(room // _ARRAYS_OF_ROWS, _FEW_VALUES), _LOOKED_AT)
    first, step = 0, max(numbers // max(out.shape[-1], _SOME_KEYS), 1)
    for piece in values:
        # the copies of so many keys take no more than those of the piece, or very little
        at_once = min(max(piece.shape[-2] // 4, _FEW_VALUES // piece.shape[-1], 1), _SOME_KEYS)
        is_seen = visible[..., first : first + piece.shape[-2]].any(axis=-2)
        matters = np.asarray(is_seen & ~np.isfinite(piece).all(axis=-1))
        for g in map(tuple, np.argwhere(matters.any(axis=-1))):
            head_values, keys = piece[g], np.flatnonzero(matters[g])
            for n in range(0, len(keys), at_once):
                some_keys = keys[n : n + at_once]
                columns = first + some_keys
                for start in range(0, out.shape[-2], step):
                    rows = slice(start, start + step)
                    seen = visible[g][rows, columns]
                    out[g][rows] += sum_of_not_finite(np, weights[g][rows, columns], head_values[some_keys], seen)
        first += piece.shape[-2]


def _finite(values: Floats, factor: float) -> Floats:
    """Return the values times a factor, with infinities and NaNs replaced by 0."""
    finite = np.where(np.isfinite(values), values, 0).astype(values.dtype, copy=False)
    finite *= factor
    return finite
