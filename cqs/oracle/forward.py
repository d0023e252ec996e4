"""The plain softmax formula in any precision, with limited memory."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from math import log
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.backend.arrays import dtype_of, is_cupy, is_of_jax, is_tensor, namespace_of, on_host, refuse_gradients
from cqs.backend.blas import single_threaded_blas
from cqs.errors import BackendError
from cqs.masks import Mask
from cqs.oracle.arithmetic import cast_like, matmul, n_bytes_each, shifted_exp, widened
from cqs.oracle.judging import Rounding
from cqs.problem import DTYPES, dtype_name
from cqs.types import Floats, Integers

__all__ = ["EVALUATIONS", "Rows", "as_numpy"]

EVALUATIONS = 9  # of the plain formula; a single one may be nearly exact by chance for small arrays

_AREA = 2 << 20  # elements of a block of scores, keys or values: 16 MiB in float64


def as_numpy(name: str, array: Any) -> npt.NDArray[Any]:
    """Return a view of an array of any library as a NumPy array. Arrays on GPUs are copied.

    Raises
    ------
    BackendError
        If this is not an array, or one that NumPy cannot read.
    """
    xp = namespace_of(**{name: array})  # refuses masked arrays, whose wrong numbers would not be compared
    if isinstance(array, np.ndarray):
        return array
    refuse_gradients(**{name: array})
    is_bfloat16 = dtype_name(array) == "bfloat16" and not is_cupy(xp)
    try:
        if is_bfloat16 and is_tensor(array):
            return on_host(array.resolve_neg().view(xp.int16)).view(dtype_of(np, "bfloat16"))
        if is_bfloat16 and not is_of_jax(array):  # unknown to NumPy's DLPack; the way through float32 is exact
            return on_host(xp.astype(array, xp.float32)).astype(dtype_of(np, "bfloat16"))
        return on_host(array)
    except (AttributeError, BufferError, RuntimeError, TypeError, ValueError) as error:
        rule, got = "be an array that NumPy can read", f"{type(array).__name__}, {error}"
        raise BackendError.of(name, rule, got, "move it to the machine's memory, as in `x.cpu()`") from None


@dataclass(frozen=True, slots=True)
class _Side:
    """Queries, and where the scale is applied: scores are `for_scores * (q @ (for_k * k)^T)`."""

    q: Floats
    for_k: float
    for_scores: float


@dataclass(frozen=True, slots=True, eq=False)
class Rows:
    """Queries `(..., R, D)` with all keys `(..., S, D)` and values `(..., S, E)`, of one or more heads.

    Parameters
    ----------
    q, k, v : array
        Queries, keys and values, whose leading axes broadcast. Keys and values may be memory maps, which are read block
        by block.
    numbers : array of int, `(R,)`
        Positions of the queries.
    scale : float
        Factor that scores are multiplied by.
    mask : Mask
        Which keys each query sees. If heads differ, the leading axes are `(*B, G, H / G)`.
    change : function, optional
        Function of the positions of s keys and their scaled scores `(..., R, s)` that returns the new scores.
    sink_logits : array, optional
        Logits that add one score without a value to each query's softmax, of a shape that broadcasts to the leading
        axes and `(R, 1)`.
    """

    q: Floats
    k: Floats
    v: Floats
    numbers: npt.NDArray[np.int64]
    scale: float
    mask: Mask
    change: Callable[[Integers, Floats], Floats] | None = None
    sink_logits: Floats | None = None

    def exact(self) -> tuple[Floats, Floats, Floats]:
        """Evaluate the formula in float64, or for float64 inputs with 64 significant bits.

        Returns
        -------
        out, lse : array, `(..., R, E)` and `(..., R)`
            Output and log-sum-exp.
        magnitudes : array, `(..., R, E)`
            Weighted means of the magnitudes of the values. They limit the accuracy of the output if values cancel.
        """
        ((both, lse),) = self._formula([_Side(widened(self.q), 1.0, self.scale)], with_magnitudes=True)
        E = self.v.shape[-1]
        out, of_magnitudes = both[..., :E], both[..., E:]
        return out, lse, of_magnitudes

    def rounding(self, lse: Floats, out: Floats, n: int = EVALUATIONS) -> Rounding | None:
        """Return the errors that follow if weights are rounded to 16 bits, as hardware does.

        None unless the output `out` has 16 bits. Weights get the dtype of the inputs, or that of `out` if they have
        more bits. `lse` is the exact log-sum-exp.
        """
        if out.dtype.itemsize > 2:
            return None
        side = _Side(self.q.astype(self._dtype), 1.0, self.scale)
        shift = np.where(np.isfinite(lse), lse, 0).astype(np.float64)[..., None]
        squares = np.zeros((*self._leading, self.v.shape[-1]))  # in float32, small and large ones would be lost
        with np.errstate(all="ignore"), single_threaded_blas():
            for keys in self._blocks(_AREA):
                (scores,) = self._scores([side], keys)
                v = np.nan_to_num(self.v[..., keys, :].astype(np.float64), copy=False, posinf=0, neginf=0)
                squares += np.exp(2 * (scores - shift)) @ np.square(v, out=v)
            formulas = self._formula([side] * n, weights_dtype=(self.q if self.q.itemsize == 2 else out).dtype)
        return Rounding(np.sqrt(squares), [output for output, _ in formulas])

    def plain(self, n: int = EVALUATIONS) -> list[tuple[Floats, Floats]]:
        """Evaluate the formula n times as a user would, in the dtype of scores; return (output, lse) of each.

        The scale is applied in turn to the scores, to the queries, or as its square root to both queries and keys. From
        the fourth evaluation on, queries are changed by one unit in the last place.
        """
        q, rng, root = self.q.astype(self._dtype), np.random.default_rng(0), np.sqrt(abs(self.scale))
        placements = [(1.0, 1.0, self.scale), (self.scale, 1.0, 1.0), (root, np.copysign(root, self.scale), 1.0)]
        sides = []
        for i in range(n):
            for_q, for_k, for_scores = placements[i % len(placements)]
            towards = rng.choice([-np.inf, np.inf], q.shape).astype(q.dtype)
            # zeros stay: their scores are exact, and may be at a threshold of a `score_mod`
            near_q = q if i < len(placements) else np.where(q == 0, q, np.nextafter(q, towards))
            with np.errstate(all="ignore"):
                sides.append(_Side(near_q * q.dtype.type(for_q), for_k, for_scores))
        return self._formula(sides)

    @property
    def _dtype(self) -> np.dtype[Any]:
        return np.dtype(DTYPES[dtype_name(self.q)].accumulator)

    def _formula(
        self, sides: list[_Side], with_magnitudes: bool = False, weights_dtype: Any = None
    ) -> list[tuple[Floats, Floats]]:
        """Evaluate softmax(scores) v and the log-sum-exp of each side; optionally, append magnitudes to v.

        Keys are read twice, first for the maximum of each row and then for the sums, so that no sum has to be rescaled.
        If they are a single block, the scores of a single side are kept in between.
        With a `weights_dtype`, weights are rounded to it, for each side after a multiplication by another number.
        """
        q, E = sides[0].q, self.v.shape[-1] * (2 if with_magnitudes else 1)
        tops = [cast_like(np.full((*self._leading, 1), -np.inf), q) for _ in sides]
        totals = [np.full_like(top, 0) for top in tops]
        sums = [cast_like(np.zeros((*self._leading, E)), q) for _ in sides]
        # the exact result has wider numbers, and twice the values: its blocks have the bytes of those in float32
        blocks = list(self._blocks(_AREA * 4 // n_bytes_each(q) if with_magnitudes else _AREA))
        with np.errstate(all="ignore"), single_threaded_blas():  # more threads are slower here
            kept_scores = list(self._scores(sides, blocks[0])) if len(sides) == len(blocks) == 1 else None
            for keys in blocks:
                for i, scores in enumerate(kept_scores or self._scores(sides, keys)):
                    tops[i] = np.maximum(tops[i], scores.max(-1, keepdims=True))
            if self.sink_logits is not None:
                tops = [np.maximum(top, cast_like(self.sink_logits, q)) for top in tops]
            shifts = [np.where(top == -np.inf, 0, top) for top in tops]  # no keys: avoid -inf - -inf, which is NaN
            if weights_dtype is not None:
                shifts = [shift + q.dtype.type(i * log(2) / len(sides)) for i, shift in enumerate(shifts)]
            for keys in blocks:
                v = cast_like(self.v[..., keys, :], q)
                v = np.concatenate([v, abs(v)], axis=-1) if with_magnitudes else v
                for i, scores in enumerate(kept_scores or self._scores(sides, keys)):
                    weights = shifted_exp(scores, shifts[i])
                    totals[i] += weights.sum(-1, keepdims=True)
                    weights = weights if weights_dtype is None else weights.astype(weights_dtype).astype(q.dtype)
                    sums[i] += self._weighted(weights, v, keys)
            if self.sink_logits is not None:
                for total, shift in zip(totals, shifts, strict=True):
                    total += np.exp(cast_like(self.sink_logits, q) - shift)
            divisors = [np.where(total == 0, 1, total) for total in totals]
            per_side = zip(sums, divisors, totals, shifts, strict=True)
            return [(weighted / by, (shift + np.log(total))[..., 0]) for weighted, by, total, shift in per_side]

    def _weighted(self, weights: Floats, v: Floats, keys: slice) -> Floats:
        """Return `weights @ v`, where values that a query does not see do not matter even if they are not finite."""
        is_finite = np.isfinite(v)
        if is_finite.all():
            return matmul(weights, v)
        visible = np.ones((1, 1), bool) if self.mask.hides_nothing else self.visible(np.arange(keys.start, keys.stop))
        seen = np.broadcast_to(visible, weights.shape).astype(np.float32)
        # the number of values by which a sum becomes NaN, infinity and minus infinity
        of_nan = seen @ np.isnan(v) + (seen * (weights == 0)) @ np.isinf(v)
        above, below = ((seen * (weights > 0)) @ (v == infinity) for infinity in (np.inf, -np.inf))
        sums: Floats = weights @ np.where(is_finite, v, 0)
        sums = np.where(above > 0, np.inf, np.where(below > 0, -np.inf, sums))
        return np.where((of_nan > 0) | ((above > 0) & (below > 0)), np.nan, sums)

    @property
    def _leading(self) -> tuple[int, ...]:
        """The shape of the scores without the axis of keys."""
        return *np.broadcast_shapes(self.q.shape[:-2], self.k.shape[:-2]), len(self.numbers)

    def _blocks(self, area: int) -> Iterator[slice]:
        """Yield slices of keys, so that the scores, keys and values of each have at most `area` elements."""
        *kv_heads, S, D = self.k.shape
        a_key = max(int(np.prod(self._leading)), int(np.prod(kv_heads)) * max(D, self.v.shape[-1]), 1)
        width = max(area // a_key, 1)
        return (slice(start, min(start + width, S)) for start in range(0, S, width))

    def _scores(self, sides: list[_Side], keys: slice) -> Iterator[Floats]:
        """Yield the scores of each side for a slice of keys, with -inf where a query does not see the key."""
        k = cast_like(self.k[..., keys, :], sides[0].q)
        positions = np.arange(keys.start, keys.stop)
        visible = None if self.mask.hides_nothing else self.visible(positions)
        for side in sides:
            for_k, for_scores = cast_like(side.for_k, k), cast_like(side.for_scores, k)
            scores = matmul(side.q, (k if side.for_k == 1 else k * for_k).mT)
            scores *= for_scores
            scores = scores if self.change is None else cast_like(self.change(positions, scores), k)
            yield scores if visible is None else np.where(visible, scores, -np.inf)

    def visible(self, keys: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
        """Return which of the keys each query sees, `(R, keys)`, with the leading axes if heads differ."""
        queries = self.numbers[:, None]
        if self.mask.is_shared:
            return self.mask.at((0,) * 8).visible(queries, keys)
        *batch, G, shared, _ = self._leading
        seen = np.empty((*batch, G * shared, len(queries), len(keys)), dtype=bool)
        for index in np.ndindex(*batch, G * shared):
            seen[index] = self.mask.at(index).visible(queries, keys)
        return seen.reshape(*self._leading, len(keys))
