"""The plain formula of attention's gradients in any precision. It holds all scores of its queries and keys."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from operator import add
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from cqs.backend.blas import single_threaded_blas
from cqs.kernels.recomputed_weights import coarse_rows, unseeing
from cqs.oracle.arithmetic import cast_like, matmul, shifted_exp, widened
from cqs.oracle.forward import EVALUATIONS
from cqs.oracle.judging import Judgement, Rounding, eps_of, judge_out, judged_by_few, levels_of, smallest_normal
from cqs.problem import DTYPES, dtype_name
from cqs.types import Floats, Integers

__all__ = ["BackwardFormula", "Evaluated", "judge_gradients"]

_NOISE = 1e-13  # share of its terms below which a gradient is 0 but for rounding in float64, as with a single key
_WHOLE_WEIGHT = 0.999  # a weight of 1, computed from a log-sum-exp in float32 of up to 8192


class _Evaluation(NamedTuple):
    """Queries, possibly changed by one unit in the last place, and where the scale is applied."""

    q: Floats
    for_q: float
    for_scores: float


@dataclass(frozen=True, slots=True, eq=False)
class Evaluated:
    """One gradient by the exact formula and by the plain one. `a + b` has the terms of both.

    Parameters
    ----------
    exact, magnitudes : array
        The gradient in higher precision, and the sums of the magnitudes of its terms.
    plain : list of array
        Evaluations in the dtype of scores.
    rounding : Rounding or None
        Errors of 16-bit factors.
    slack : array or None
        How far the true gradient may be from `exact`, which was computed from a rounded output and log-sum-exp.
    """

    exact: Floats
    magnitudes: Floats
    plain: list[Floats]
    rounding: Rounding | None
    slack: Floats | None

    def __add__(self, other: Evaluated) -> Evaluated:
        with np.errstate(all="ignore"):
            plain = list(map(add, self.plain, other.plain, strict=True))
            rounding = self.rounding and other.rounding and self.rounding + other.rounding
            slack = None if self.slack is None or other.slack is None else self.slack + other.slack
            return Evaluated(self.exact + other.exact, self.magnitudes + other.magnitudes, plain, rounding, slack)

    def judged(self, actual: Floats, levels: Integers | None = None) -> Judgement:
        """Compare a gradient as `judge_out` does, with sums of magnitudes instead of means."""
        due = self
        if self.slack is not None:  # then what is not finite comes from a wrong output or log-sum-exp, and is wrong
            is_finite = np.isfinite(self.exact) & np.isfinite(self.plain[0])
            actual = np.where(is_finite.reshape(actual.shape), actual, actual.dtype.type(np.nan))
            due = self._nearest(actual.reshape(self.exact.shape), self.slack)
        exact, magnitudes, *plain = (x.reshape(actual.shape) for x in (due.exact, due.magnitudes, *due.plain))
        rounding = due.rounding and due.rounding.reshape(actual.shape)
        of_rows = None if levels is None else levels.reshape(*actual.shape[:-1], 1)
        return judge_out(actual, exact, plain, magnitudes, rounding, of_rows)

    def judged_with_zeros(self, actual: Floats, levels: Integers) -> Judgement:
        """Do what `judged` does, and add how little that may say. There must be a `slack`."""
        assert self.slack is not None
        is_zero = _largest(self.exact) <= _NOISE * _largest(self.magnitudes)
        passes_zeros = None if is_zero else self.judged(np.zeros_like(actual), levels).passed
        return replace(self.judged(actual, levels), slack=_largest(self.slack), passes_zeros=passes_zeros)

    def _nearest(self, actual: Floats, slack: Floats) -> Evaluated:
        """Move all evaluations towards a gradient, by at most `slack`. What is not finite becomes 0."""
        with np.errstate(all="ignore"):
            step = _finite(np.clip(cast_like(actual, self.exact) - self.exact, -slack, slack))

            def moved(x: Floats) -> Floats:
                return _finite(cast_like(x + step, x))

            rounding = self.rounding and replace(self.rounding, formulas=list(map(moved, self.rounding.formulas)))
            return Evaluated(moved(self.exact), self.magnitudes, list(map(moved, self.plain)), rounding, None)


def _squared(x: Floats) -> Floats:
    """Return squares in float64. In float32, those of small weights would be 0, and their errors infinitely large."""
    squares: Floats = np.square(x, dtype=np.float64)
    return squares


def _finite(x: Floats) -> Floats:
    return np.where(np.isfinite(x), x, 0)


def _largest(x: Floats) -> float:
    return float(abs(_finite(x.astype(np.float64))).max(initial=0))


class _Softmax(NamedTuple):
    """What an evaluation makes of its scores."""

    weights: Floats
    slopes: Any  # derivatives of the soft cap at the scores, or 1
    lse: Floats


@dataclass(frozen=True, slots=True, eq=False)
class BackwardFormula:
    """Inputs of the gradient formula. Heads are arranged as (G, H / G), where the second axis shares keys.

    Parameters
    ----------
    q, dout : array, `(*B, G, H / G, T, D)` and `(*B, G, H / G, T, E)`
        Queries, and the gradient of the output.
    k, v : array, `(*B, G, 1, S, D)` and `(*B, G, 1, S, E)`
        Keys and values.
    scale : float
        Factor that scores are multiplied by.
    visible : array of bool
        Which scores are visible, of a shape that broadcasts to all scores.
    softcap : float or None
        Cap on the scores, which `change` also applies.
    change : function
        Function that returns the new scores for all scaled scores, including the cap.
    bias_shape : tuple of int, or None
        Shape of a bias, or of the table of a `Relative`, whose gradient is checked.
    is_relative : bool
        Whether that is the shape of a table.
    sink_logits, dlse : array, optional
        Logits that add a score without a value, and gradient of the log-sum-exp, which broadcast to `(..., T, 1)`.
    out, lse : array, `(..., T, E)` and `(..., T, 1)`, optional
        Results of the forward pass, which are then not computed here. With them, the keys may be only some of those
        that the queries see, and the gradients are their terms.
    """

    q: Floats
    dout: Floats
    k: Floats
    v: Floats
    scale: float
    visible: npt.NDArray[np.bool_]
    softcap: float | None
    change: Callable[[Floats], Floats]
    bias_shape: tuple[int, ...] | None = None
    is_relative: bool = False
    sink_logits: Floats | None = None
    dlse: Floats | None = None
    out: Floats | None = None
    lse: Floats | None = None

    def exact(self) -> tuple[list[Floats], list[Floats]]:
        """Evaluate in higher precision; return the gradients, and the sums of the magnitudes of their terms."""
        side = _Evaluation(widened(self.q), 1.0, self.scale)
        softmax = self._softmax(side)
        return self._gradients(side, softmax), self._gradients(side, softmax, of_magnitudes=True)

    def plain(self, n: int = EVALUATIONS) -> list[list[Floats]]:
        """Evaluate n times in the dtype of scores, with weights computed from the log-sum-exp as in a backward pass.

        A backward pass computes weights as `exp(score - lse)`, where `lse` was rounded, and comes from scores with
        other rounding errors. Here it is the log-sum-exp of the previous evaluation. Where it is huge, and this
        evaluation has the same, its rounding error is recovered, as the backward pass of cqs does.
        """
        q, rng = self.q.astype(self._dtype), np.random.default_rng(0)
        evaluations, lse = [], None
        for i in range(n + 1):
            towards = rng.choice([-np.inf, np.inf], q.shape).astype(q.dtype)
            near = q if i < 2 else np.nextafter(q, towards)
            for_q, for_scores = ((1.0, self.scale), (self.scale, 1.0))[i % 2]
            side = _Evaluation(near, for_q, for_scores)
            if lse is None:
                lse = np.add(*self._shift_and_logarithm(self._scores(side)[1]))
                continue
            softmax = self._softmax(side, lse)
            evaluations.append(self._gradients(side, softmax))
            lse = softmax.lse
            del softmax  # before the next is made
        return evaluations

    def evaluated(self, exact: tuple[list[Floats], list[Floats]], n: int, dtypes: list[Any]) -> list[Evaluated]:
        """Return for each gradient what `exact` has returned, together with n evaluations of the plain formula.

        `dtypes` are those of the gradients that will be compared.
        """
        nothing = [None] * len(exact[0])
        narrow = next((dtype for dtype in (self.q.dtype, *dtypes) if dtype.itemsize == 2), None)
        rounding = nothing if narrow is None else self.rounding(narrow, n)
        plain, slack = zip(*self.plain(n), strict=True), self.slack() or nothing
        return list(map(Evaluated, *exact, map(list, plain), rounding, slack, strict=True))

    def slack(self) -> list[Floats] | None:
        """Return how much the rounding of a given output and log-sum-exp may change the gradients; else None."""
        if self.out is None or self.lse is None:
            return None
        side = _Evaluation(self.q.astype(self._dtype), 1.0, self.scale)
        (k, v, dout, dlse), (weights, slopes, _) = self._inputs(side), self._softmax(side)
        with np.errstate(all="ignore"):
            out, lse = self.out.astype(v.dtype), _finite(self.lse).astype(v.dtype)
            sizes = np.maximum(abs(out), smallest_normal(self.out.dtype))
            of_mean = eps_of(self.out.dtype) / 2 * (sizes * abs(dout)).sum(-1, keepdims=True)
            of_weights = eps_of(self.lse.dtype) / 2 * abs(lse) * weights
            centred = dout @ v.swapaxes(-1, -2) - (out * dout).sum(-1, keepdims=True) + dlse
            of_scores, scale = of_weights * abs(centred), abs(self.scale)
            dscores = weights * of_mean + of_scores
            _, *others = self._products(abs(side.q), abs(k), abs(dout), of_weights, dscores, dscores * slopes, scale)
            # a row has a single mean, so the terms of its error cancel as the keys do
            return [scale * (of_mean * abs((weights * slopes) @ k) + (of_scores * slopes) @ abs(k)), *others]

    def levels(self) -> list[Integers | None]:
        """Return the level of each row of dq, dk and dv, see `levels_of`; for a key the highest of its queries."""
        scores = self._scores(_Evaluation(self.q.astype(self._dtype), 1.0, self.scale))[1]
        if (is_lost := (scores == -np.inf).all(-1, keepdims=True)).any():  # a bias in float64 may have overflowed
            scores = np.where(is_lost, self._scores(_Evaluation(self.q.astype(np.float64), 1.0, self.scale))[1], scores)
        of_queries = levels_of(np.add(*self._shift_and_logarithm(scores)))
        of_keys = np.broadcast_to(of_queries, scores.shape).max((-3, -2), initial=0, where=scores != -np.inf)
        return [of_queries, of_keys, of_keys, *[None] * (self.bias_shape is not None)]

    def has_single_keys(self) -> bool:
        """Return whether each key here has all of a query's weight or none of it, so that dq and dk get nothing.

        The formula cannot tell: it returns the rounding errors of a given output instead of 0.
        """
        weights = self._softmax(_Evaluation(self.q.astype(self._dtype), 1.0, self.scale)).weights
        return self.dlse is None and bool(((weights > _WHOLE_WEIGHT) | (weights == 0)).all())

    @property
    def _dtype(self) -> np.dtype[Any]:
        return np.dtype(DTYPES[dtype_name(self.q)].accumulator)

    def rounding(self, dtype: Any, n: int = EVALUATIONS) -> list[Rounding]:
        """Return the errors that follow if hardware rounds factors to a 16-bit dtype.

        Hardware rounds the weights and the gradients of scores before the last products. It also rounds the output,
        from which it computes the mean of each row's gradients.
        """
        side = _Evaluation(self.q.astype(self._dtype), 1.0, self.scale)
        k, v, dout, dlse = self._inputs(side)
        weights, slopes, _ = self._softmax(side)
        out = weights @ v if self.out is None else self.out.astype(v.dtype)
        dweights, scale = dout @ v.swapaxes(-1, -2) + dlse, side.q.dtype.type(self.scale)

        def rounded(x: Floats, factor: Any = 1) -> Floats:
            nearest: Floats = (x * factor).astype(dtype).astype(x.dtype) / factor
            return nearest

        with np.errstate(all="ignore"):
            exact = weights * (dweights - (out * dout).sum(-1, keepdims=True))
            squares = _squared(exact) + _squared(weights) * _squared(out * dout).sum(-1, keepdims=True)
            q2, k2, dout2, weights2 = map(_squared, (side.q, k, dout, weights))
            sizes = self._products(q2, k2, dout2, weights2, squares, squares * _squared(slopes), self.scale**2)
            dscores = weights * (dweights - (rounded(out) * dout).sum(-1, keepdims=True))
            formulas = []
            for i in range(n):  # multiplied by other numbers first, as the rounding errors depend on that
                of_weights, of_scores = (
                    rounded(x, x.dtype.type(2 ** (i / EVALUATIONS))) for x in (weights, dscores * slopes)
                )
                formulas.append(self._products(side.q, k, dout, of_weights, dscores, of_scores, scale))
            tiny = np.broadcast_to(self.visible, weights.shape) * side.q.dtype.type(smallest_normal(self.q.dtype))
            floors = self._products(abs(side.q), abs(k), abs(dout), tiny, 0 * tiny, tiny, abs(scale))
        parts = zip(sizes, floors, *formulas, strict=True)
        return [Rounding(np.sqrt(size), list(evaluated), floor) for size, floor, *evaluated in parts]

    def _scores(self, side: _Evaluation) -> tuple[Floats, Floats]:
        """Return the scaled scores, and the scores after all changes and the mask."""
        q = side.q
        with np.errstate(all="ignore"):
            scores = matmul(q * cast_like(side.for_q, q), cast_like(self.k, q).mT)
            scores *= cast_like(side.for_scores, q)
            return scores, np.where(self.visible, cast_like(self.change(scores), q), -np.inf)

    def _inputs(self, side: _Evaluation) -> tuple[Floats, Floats, Floats, Any]:
        """Return keys, values and the gradients of the output and of the log-sum-exp, in the dtype of an evaluation."""
        k, v, dout = (cast_like(x, side.q) for x in (self.k, self.v, self.dout))
        return k, v, dout, 0 if self.dlse is None else cast_like(self.dlse, side.q)

    def _softmax(self, side: _Evaluation, lse: Floats | None = None) -> _Softmax:
        """Return the weights, relative to another evaluation's `lse` if that is given; see `plain`."""
        scores, changed_scores = self._scores(side)
        shift, logarithm = self._shift_and_logarithm(changed_scores)
        with np.errstate(all="ignore"):
            slopes = 1 if self.softcap is None else 1 / np.square(np.cosh(scores / cast_like(self.softcap, scores)))
            shifts = shift, unseeing(np, logarithm)
            if lse is not None:
                is_recovered = coarse_rows(lse) & (lse == shift + logarithm)
                shifts = np.where(is_recovered, shifts[0], unseeing(np, lse)), np.where(is_recovered, shifts[1], 0)
            return _Softmax(shifted_exp(changed_scores, *shifts), slopes, shift + logarithm)

    def _gradients(self, side: _Evaluation, softmax: _Softmax, of_magnitudes: bool = False) -> list[Floats]:
        """Evaluate the formula, or with `of_magnitudes` the same sums over the magnitudes of all terms."""
        q, (k, v, dout, dlse), (weights, slopes, _) = side.q, self._inputs(side), softmax
        if of_magnitudes:
            q, k, v, dout, dlse = map(abs, (q, k, v, dout, dlse))
        with np.errstate(all="ignore"):
            dweights = matmul(dout, v.mT)
            if self.out is None:
                mean = (weights * dweights).sum(-1, keepdims=True)
            else:
                mean = (cast_like(abs(self.out) if of_magnitudes else self.out, q) * dout).sum(-1, keepdims=True)
            dscores = weights * (dweights + (mean if of_magnitudes else -mean) + dlse)
            scale = cast_like(abs(self.scale) if of_magnitudes else self.scale, q)
            return self._products(q, k, dout, weights, dscores, dscores * slopes, scale)

    def _products(
        self, q: Floats, k: Floats, dout: Floats, weights: Floats, dscores: Floats, dproducts: Floats, scale: Any
    ) -> list[Floats]:
        """Return dq, dk, dv and perhaps dbias from the gradients of scores and of the scaled products before a cap."""
        of_bias = [] if self.bias_shape is None else [_summed(dscores, self.bias_shape, self.is_relative)]
        by_key = matmul(dproducts.mT, q), matmul(weights.mT, dout)
        return [scale * matmul(dproducts, k), scale * by_key[0].sum(-3), by_key[1].sum(-3), *of_bias]

    def _shift_and_logarithm(self, scores: Floats) -> tuple[Floats, Floats]:
        """Return two terms of each row's log-sum-exp, `(..., T, 1)`: -inf in all without visible scores or sinks."""
        if self.lse is not None:
            return cast_like(np.zeros_like(self.lse), scores), cast_like(self.lse, scores)
        top = scores.max(-1, keepdims=True, initial=-np.inf)
        sinks = None if self.sink_logits is None else cast_like(self.sink_logits, scores)
        top = top if sinks is None else np.maximum(top, sinks)
        shift = np.where(top == -np.inf, 0, top)
        with np.errstate(all="ignore"):
            total = shifted_exp(scores, shift).sum(-1, keepdims=True)
            return shift, np.log(total if sinks is None else total + np.exp(sinks - shift))


def _summed(dscores: Floats, shape: tuple[int, ...], is_relative: bool) -> Floats:
    """Sum the gradients of scores, `(*B, G, H / G, T, S)`, over diagonals for a table, and over axes of length 1."""
    *batch, G, shared, T, S = dscores.shape
    terms: Floats = dscores.reshape(*batch, G * shared, T, S)
    if is_relative:
        diagonals = [terms.trace(n, -2, -1) for n in range(1 - T, S)]
        terms = np.stack(diagonals, axis=-1) if diagonals else terms.reshape(*terms.shape[:-2], 0)
    shape = (*[1] * (terms.ndim - len(shape)), *shape)
    summed: Floats = terms.sum(tuple(i for i, n in enumerate(shape) if n == 1), keepdims=True)
    return summed


def judge_gradients(actual: list[Floats], formula: BackwardFormula) -> list[Judgement]:
    """Compare dq, dk, dv and optionally dbias with the formula."""

    def judged(n: int) -> list[Judgement]:
        return [
            due.judged(x, of_x)
            for due, x, of_x in zip(formula.evaluated(exact, n, dtypes), actual, levels, strict=True)
        ]

    with single_threaded_blas():  # more threads are slower here
        exact, levels, dtypes = formula.exact(), formula.levels(), [x.dtype for x in actual]
        return judged_by_few(judged, EVALUATIONS)
