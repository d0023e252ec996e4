"""Softmax weights recomputed block by block from known log-sum-exps, for gradients and attention maps. Any library."""

from collections.abc import Callable, Iterator, Sequence

import numpy as np

from cqs.backend.arrays import concat_rows, is_numpy, namespace_of
from cqs.backend.workspace import Workspace
from cqs.kernels.blocks import sparse_rows
from cqs.kernels.contiguous import concatenated, converted
from cqs.kernels.contract import KeyChunk
from cqs.kernels.hidden import Hidden, hide
from cqs.kernels.region import Region
from cqs.kernels.score_products import score_products
from cqs.kernels.tiny_weights import lifted_product
from cqs.kernels.weighted_sum import are_finite, weighted_sum
from cqs.schedule.task import even_cuts
from cqs.types import Array, Booleans, DType, Namespace

__all__ = ["Blocks", "coarse_rows", "large_rows", "set_hidden", "unseeing"]

_LARGE, _COARSE = 2.0**-16, 2.0**-10  # distances between adjacent numbers, from 128 and 8192 on in float32


def coarse_rows(lse: Array) -> Array:
    """Return which log-sum-exps are so large that their rounding may change weights by 0.05 % or more."""
    return _spaced_by(_COARSE, lse)


def large_rows(lse: Array) -> Array:
    """Return which log-sum-exps are so large that their rounding matters where terms of dq have to cancel."""
    return _spaced_by(_LARGE, lse)


def _spaced_by(distance: float, lse: Array) -> Array:
    xp = namespace_of(lse=lse)
    size = xp.abs(lse)
    return (size >= distance / xp.finfo(lse.dtype).eps) & (size < xp.inf)


def unseeing(xp: Namespace, lse: Array) -> Array:
    """Replace -inf, the log-sum-exp of rows that see nothing, by inf, so that these rows get weights of 0."""
    return xp.where(lse == -xp.inf, xp.full_like(lse, xp.inf), lse)


def set_hidden(xp: Namespace, block: Array, hidden: Sequence[Hidden], value: float) -> None:
    """Set the hidden elements of a block to a number, in place."""
    for window, pairs in hidden:
        part = block[window]
        if isinstance(part, np.ndarray):
            np.copyto(part, value, where=pairs)
            continue
        block[window] = value if pairs is True else xp.where(xp.asarray(pairs, device=part.device), value, part)


class Blocks:
    """Operations on blocks of scores, which reuse buffers if the arrays are NumPy's."""

    def __init__(self, xp: Namespace, space: Workspace) -> None:
        self._xp, self._space, self._is_numpy = xp, space, is_numpy(xp)

    def rows(self, region: Region, rows: range, most: int) -> Iterator[range]:
        """Cut rows into blocks of at most `most`. Only NumPy gets `sparse_rows`: a GPU needs large blocks."""
        for block in (rows[cut.start : cut.stop] for cut in even_cuts(len(rows), most)):
            yield from sparse_rows(region, block) if self._is_numpy else [block]

    def product(self, name: str, a: Array, b: Array) -> Array:
        """Return `a @ b`; for NumPy, in the buffer with this name."""
        if not self._is_numpy:
            return a @ b
        return np.matmul(a, b, out=self._buffer_of_product(name, a, b))

    def _buffer_of_product(self, name: str, a: Array, b: Array) -> Array:
        return self._space.buffer(name, (*a.shape[:-1], b.shape[-1]), a.dtype)

    def weighted(self, name: str, weights: Array, values: Array, visible: Callable[[], Booleans]) -> Array:
        """Return `weighted_sum`; for NumPy, in the buffer with this name if all values are finite."""
        if self._is_numpy and np.isfinite(values).all():
            return lifted_product(weights, values, self._buffer_of_product(name, weights, values))
        return weighted_sum(self._xp, weights, values, visible)

    def converted(self, x: Array, dtype: DType) -> Array:
        """Return matrices in a dtype, and in a layout that does not change how products round."""
        return converted(self._xp, x, dtype)

    def joined(self, name: str, arrays: Sequence[Array], places: Sequence[tuple[int, range]], dtype: DType) -> Array:
        """Concatenate rows of arrays and convert them to a dtype.

        Returns a view if possible. Otherwise, NumPy arrays are written to the buffer with this name.
        """
        parts = [arrays[n][..., part.start : part.stop, :] for n, part in places]
        if len(parts) == 1:
            return self.converted(parts[0], dtype)
        if not self._is_numpy:
            return concat_rows(self._xp, [self._xp.astype(part, dtype, copy=False) for part in parts])
        shape = *parts[0].shape[:-2], sum(part.shape[-2] for part in parts), parts[0].shape[-1]
        return concatenated(parts, self._space.buffer(name, shape, np.dtype(dtype)))

    def keys(self, chunks: Sequence[KeyChunk], places: Sequence[tuple[int, range]], q: Array, of: str = "") -> KeyChunk:
        """Return keys and values, `joined`, with the dtype and heads of q. `of` names buffers for a second pair."""
        k, v = (self.joined(name + of, [c[i] for c in chunks], places, q.dtype) for i, name in enumerate("kv"))
        if k.shape[:-2] == q.shape[:-2]:
            return KeyChunk(k, v)
        return KeyChunk(self._repeated(k, q.shape[-3]), self._repeated(v, q.shape[-3]))

    def _repeated(self, x: Array, n_heads: int) -> Array:
        xp, (*batch, G, s, width) = self._xp, x.shape
        of_each = xp.broadcast_to(x[..., None, :, :], (*batch, G, n_heads // G, s, width))
        return xp.reshape(of_each, (*batch, n_heads, s, width))

    def scores(self, q: Array, k: Array, factor: float, region: Region) -> Array:
        """Return `q @ k.mT * factor`, for a block of a region."""
        scores = self.product("scores", q, k.mT) if self._is_numpy else score_products(self._xp, q, k, region)
        if factor != 1:
            scores *= factor
        return scores

    def weights(
        self, scores: Array, lse: Array, region: Region, rows: range, pieces: Sequence[range]
    ) -> tuple[Array, list[Hidden]]:
        """Turn the changed scores of a block into weights; return them, and what is hidden in the block.

        `lse` are the log-sum-exps of its rows, `(*, rows, 1)`, as returned by `unseeing`. The scores are modified; for
        NumPy, the weights take their place.
        """
        xp = self._xp
        hidden = list(region.hidden(rows, pieces))
        if self._is_numpy:
            for window, pairs in hidden:
                hide(scores[window], pairs)
        else:  # they are used several times, and copied to a GPU once
            hidden = [(window, x if x is True else xp.asarray(x, device=scores.device)) for window, x in hidden]
            set_hidden(xp, scores, hidden, -xp.inf)
        scores -= lse
        weights = np.exp(scores, out=scores) if self._is_numpy else xp.exp(scores)
        self.clear(weights, hidden)
        return weights, hidden

    def clear(self, block: Array, hidden: Sequence[Hidden]) -> None:
        """Set the hidden elements of weights, or of their multiples, to 0. They are 0 already if they are finite."""
        if hidden and not (self._is_numpy and are_finite(block)):
            set_hidden(self._xp, block, hidden, 0.0)
