"""The rule that compares results with the plain formula: how large an error may be, and where it is too large."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from operator import add
from typing import Any

import numpy as np

from cqs.oracle.arithmetic import cast_like
from cqs.types import Booleans, Floats, Integers

__all__ = [
    "ULPS",
    "Deviation",
    "Judgement",
    "Level",
    "Rounding",
    "eps_of",
    "judge_lse",
    "judge_out",
    "judged_by_few",
    "levels_of",
    "smallest_normal",
]

# Units in the last place that are allowed in addition to twice the error of the plain formula. Each merge rounds the
# weights of its sides, and on GPUs also their log-sum-exps, which matters if the plain formula has almost no error.
ULPS = 8

_SMALL = 64  # log-sum-exp up to which rows count as equally accurate


@dataclass(frozen=True, slots=True)
class Level:
    """Largest errors in rows with scores of similar size; see `levels_of`.

    Parameters
    ----------
    number : int
        The level, which is higher for larger scores.
    error, plain_error : float
        Largest error of the array against float64, and largest error of the plain softmax formula.
    worst : tuple of int
        Index of the largest error.
    """

    number: int
    error: float
    plain_error: float
    worst: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Deviation:
    """Error of an array against float64 by one measure, and the largest error allowed.

    Parameters
    ----------
    levels : tuple of Level
        Errors by the size of scores, the smallest first. The rows of a level are compared with the errors of the plain
        formula in that level and in lower ones: large scores make the formula inaccurate, but only in their own rows.
    granted : float
        Error that is allowed in addition to twice that of the formula.
    """

    levels: tuple[Level, ...]
    granted: float

    @classmethod
    def of_all(cls, parts: Sequence[Deviation]) -> Deviation:
        """Return the largest errors of several parts of an array."""
        largest: dict[int, Level] = {}
        for level in (level for part in parts for level in part.levels):
            previous = largest.get(level.number, level)
            worse = max(previous, level, key=lambda x: x.error)
            largest[level.number] = replace(worse, plain_error=max(previous.plain_error, level.plain_error))
        return cls(tuple(largest[n] for n in sorted(largest)), max((part.granted for part in parts), default=0.0))

    @property
    def _decisive(self) -> Level | None:
        """The level with the largest error among those that are not within their bounds or, if all are, of all.

        Its `plain_error` is that of all levels up to it. None if the array is empty.
        """
        largest = accumulate((level.plain_error for level in self.levels), max)
        compared = [replace(level, plain_error=plain) for level, plain in zip(self.levels, largest, strict=True)]
        wrong = [level for level in compared if level.error > 2 * level.plain_error + self.granted]
        return max(wrong or compared, key=lambda level: level.error, default=None)

    @property
    def error(self) -> float:
        """The largest error of the array against float64."""
        return 0.0 if self._decisive is None else self._decisive.error

    @property
    def plain_error(self) -> float:
        """The largest error of the plain softmax formula that this error is compared with."""
        return 0.0 if self._decisive is None else self._decisive.plain_error

    @property
    def worst(self) -> tuple[int, ...] | None:
        """Index of the error; None if the array is empty."""
        return None if self._decisive is None else self._decisive.worst

    @property
    def bound(self) -> float:
        """The largest error that is allowed."""
        return 2 * self.plain_error + self.granted

    @property
    def is_within(self) -> bool:
        """Whether the error is allowed."""
        return self.error <= self.bound


@dataclass(frozen=True, slots=True)
class Judgement:
    """Comparison of an array with float64, by absolute errors and by errors relative to each element's terms.

    Parameters
    ----------
    absolute : Deviation
        Errors in the units of the array.
    relative : Deviation
        Error of each element, divided by the weighted mean of the magnitudes of its values.
    rounding : Deviation
        For 16-bit results, the error of each element, divided by the size of its rounding errors. Otherwise 0.
    ulp : float
        One unit in the last place of the largest element.
    n_lost : int
        Number of elements that are not finite although the plain formula is.
    n_unlike : int
        Number of elements that differ from the float64 result where that is not finite.
    first_broken : tuple of int or None
        Index of the first element that `n_lost` or `n_unlike` counts.
    wrong : array of bool, optional
        Which elements are wrong by any measure.
    slack : float
        From `verify_gradients`, else 0: the largest error that is not counted, since the rounding of `out` and `lse`
        can explain it.
    passes_zeros : bool or None
        From `verify_gradients`: whether zeros would pass, too. None if zeros are right, or were not tried.
    """

    absolute: Deviation
    relative: Deviation
    rounding: Deviation
    ulp: float
    n_lost: int
    n_unlike: int
    first_broken: tuple[int, ...] | None = None
    wrong: Booleans | None = field(default=None, repr=False, compare=False)
    slack: float = 0.0
    passes_zeros: bool | None = None

    @property
    def error(self) -> float:
        """The largest absolute error."""
        return self.absolute.error

    @property
    def plain_error(self) -> float:
        """The largest absolute error of the plain softmax formula."""
        return self.absolute.plain_error

    @property
    def bound(self) -> float:
        """The largest absolute error that is allowed."""
        return self.absolute.bound

    @property
    def worst(self) -> tuple[int, ...] | None:
        """The index of the largest absolute error."""
        return self.absolute.worst

    @property
    def n_broken(self) -> int:
        """The number of elements that are not finite where they should be, or finite where they should not be."""
        return self.n_lost + self.n_unlike

    @property
    def passed(self) -> bool:
        """Whether all errors are within their bounds, and all elements are finite where they should be."""
        is_within = self.absolute.is_within and self.relative.is_within and self.rounding.is_within
        return is_within and self.n_broken == 0


@dataclass(frozen=True, slots=True, eq=False)
class Rounding:
    """What matrix hardware may round to 16 bits, and the errors that follow.

    Parameters
    ----------
    sizes : array
        Root of the sum of the squares of each element's terms. If terms are rounded independently, errors of the sum
        are of this size, times the eps of the type.
    formulas : list of array
        Evaluations of the plain formula with 16-bit factors.
    floors : array or 0
        Magnitudes that each element has if all factors that are rounded are the smallest normal number. Smaller
        factors are rounded as coarsely as that one.
    """

    sizes: Floats
    formulas: list[Floats]
    floors: Floats | int = 0

    def __add__(self, other: Rounding) -> Rounding:
        """Return the errors of sums that have the terms of both."""
        formulas = list(map(add, self.formulas, other.formulas, strict=True))
        return Rounding(np.hypot(self.sizes, other.sizes), formulas, self.floors + other.floors)

    def reshape(self, shape: tuple[int, ...]) -> Rounding:
        """Return all arrays in another shape."""
        floors = self.floors if isinstance(self.floors, int) else self.floors.reshape(shape)
        return Rounding(self.sizes.reshape(shape), [x.reshape(shape) for x in self.formulas], floors)


def judged_by_few[Judged: Judgement](judge: Callable[[int], list[Judged]], most: int) -> list[Judged]:
    """Return what `judge(n)` finds with n evaluations of the plain formula: one, and only if that fails, `most`.

    More evaluations can only allow larger errors, so whatever passes with one passes with all.
    """
    judgements = judge(1)
    return judgements if all(judgement.passed for judgement in judgements) else judge(most)


def judge(
    actual: Floats,
    exact: Floats,
    plain: list[Floats],
    magnitudes: Floats,
    least: float,
    rounding: Rounding | None = None,
    levels: Integers | None = None,
) -> Judgement:
    """Compare an array with its exact value, and with evaluations of the plain formula rounded to the same dtype.

    Parameters
    ----------
    actual : array
        Array to check.
    exact : array
        Exact value, of the same shape and a more precise dtype.
    plain : list of array
        Evaluations of the plain formula, in the dtype of sums.
    magnitudes : array
        Divisor of each element's error in the relative comparison.
    least : float
        Lower bound of the number whose unit in the last place is used. Otherwise this is the largest exact element.
    rounding : Rounding, optional
        Errors of 16-bit factors, for the third comparison of 16-bit results.
    levels : array of int, optional
        Level of each element, of a shape that broadcasts; see `levels_of`. By default all are compared together.

    Notes
    -----
    Elements for which the exact value is not finite have no error. The allowed relative error includes 8 eps of the
    dtype of sums. If `actual` has a narrower dtype, it also includes one eps of that dtype, since the output is rounded
    to it, and matrix hardware also rounds the weights to it. Magnitudes are replaced by a lower bound if they are so
    small that sums lose digits.
    """
    eps, sums = eps_of(actual.dtype), plain[0].dtype
    narrower = eps if eps > eps_of(sums) else 0
    granted = ULPS * eps_of(sums) + narrower
    smallest = max(smallest_normal(actual.dtype), smallest_normal(sums) / eps_of(sums))
    floors = np.maximum(rounding.floors, smallest) if rounding and narrower else smallest
    level_of = np.broadcast_to(0 if levels is None else levels, actual.shape)
    with np.errstate(all="ignore"):
        widened, *rounded = (cast_like(x.astype(actual.dtype), exact) for x in (actual, *plain))
        undefined = ~np.isfinite(exact)
        errors = [_errors(x, exact, ~undefined) for x in (widened, *rounded)]
        ulp = eps * max(float(abs(exact).max(initial=0, where=~undefined)), least)
        measures = {
            "absolute": _measure(errors, ULPS * ulp, level_of),
            "relative": _measure(_shares(errors, np.maximum(magnitudes, floors)), granted, level_of),
            "rounding": (Deviation((), 0.0), np.zeros_like(undefined)),
        }
        if rounding and narrower:
            errors += [_errors(cast_like(x.astype(actual.dtype), exact), exact, ~undefined) for x in rounding.formulas]
            of_sums = magnitudes * (ULPS * eps_of(sums) / eps)  # what the relative comparison allows them
            sizes = np.maximum(np.maximum(rounding.sizes, abs(exact)), np.maximum(of_sums, smallest))
            measures["rounding"] = _measure(_shares(errors, sizes), granted, level_of)
        # if only the dtype of the result is too narrow, the formula tells which infinity is due
        lost = ~undefined & np.isfinite(plain[0]) & ~np.isfinite(widened) & (widened != rounded[0])
        unlike = undefined & (widened != exact) & ~(np.isnan(widened) & np.isnan(exact))
    broken = np.argwhere(lost | unlike)[:1].tolist()
    return Judgement(
        absolute=measures["absolute"][0],
        relative=measures["relative"][0],
        rounding=measures["rounding"][0],
        ulp=ulp,
        n_lost=int(lost.sum()),
        n_unlike=int(unlike.sum()),
        first_broken=tuple(broken[0]) if broken else None,
        wrong=np.logical_or.reduce([lost, unlike, *(wrong for _, wrong in measures.values())]),
    )


def judge_out(
    actual: Floats,
    exact: Floats,
    plain: list[Floats],
    magnitudes: Floats,
    rounding: Rounding | None = None,
    levels: Integers | None = None,
) -> Judgement:
    """Compare an output; an error of one unit in the last place of the largest magnitude is always allowed."""
    least = float(magnitudes.max(where=np.isfinite(magnitudes), initial=0)) / ULPS
    return judge(actual, exact, plain, magnitudes, least, rounding, levels)


def judge_lse(actual: Floats, exact: Floats, plain: list[Floats]) -> Judgement:
    """Compare a log-sum-exp. Since it is used in exponentials, errors are measured in units of at least eps."""
    return judge(actual, exact, plain, np.maximum(abs(exact), 1), least=1, levels=levels_of(exact))


def levels_of(lse: Floats) -> Integers:
    """Return a level for each row: 0 for a log-sum-exp up to 64, and one more for each factor of 4.

    The rounding errors of scores are relative to their size, and weights have the same errors in absolute terms. So the
    plain formula is inaccurate in rows with large scores.

    >>> levels_of(np.array([3.0, -300.0, 5000.0, -np.inf]))
    array([0, 2, 4, 0])
    """
    sizes = np.clip(np.where(np.isfinite(lse), abs(lse), 0) / _SMALL, 1, np.finfo(np.float64).max)
    return np.ceil(np.log2(sizes.astype(np.float64)) / 2).astype(np.int64)


def _errors(x: Floats, exact: Floats, finite: Booleans) -> Floats:
    """Return the error of each element, or 0 where the formula or the element is not finite."""
    errors: Floats = np.where(finite & np.isfinite(x), abs(x - exact), 0)
    return errors


def _shares(errors: Sequence[Floats], sizes: Floats) -> list[Floats]:
    return [np.where(np.isfinite(sizes), error / sizes, 0) for error in errors]


def _measure(errors: Sequence[Floats], granted: float, level_of: Integers) -> tuple[Deviation, Booleans]:
    """Return the largest errors of the first array, compared with the largest of all others, and what is wrong.

    Elements are wrong if their error is larger than what is allowed.
    """
    error, *plain = (x.astype(np.float64) for x in errors)
    numbers, places = np.unique(level_of, return_inverse=True)
    levels = []
    for number in numbers:
        in_level = True if len(numbers) == 1 else level_of == number
        worst = np.unravel_index(int(np.where(in_level, error, -1).argmax()), error.shape)
        plain_error = max(float(e.max(initial=0, where=in_level)) for e in plain)
        levels.append(Level(int(number), float(error[worst]), plain_error, tuple(map(int, worst))))
    deviation = Deviation(tuple(levels), granted)
    largest = np.array([*accumulate((level.plain_error for level in levels), max)])
    return deviation, error > (2 * largest + granted)[places.reshape(error.shape)]


def eps_of(dtype: Any) -> float:
    """Return the unit in the last place of 1."""
    return 2.0**-7 if dtype.name == "bfloat16" else float(np.finfo(dtype).eps)


def smallest_normal(dtype: Any) -> float:
    """Return the smallest normal number."""
    return 2.0**-126 if dtype.name == "bfloat16" else float(np.finfo(dtype).smallest_normal)
