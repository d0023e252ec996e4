"""What a check of some rows has found."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from cqs.oracle.judging import Deviation, Judgement
from cqs.types import Integers

__all__ = ["GradientVerification", "Verification", "placed", "together"]


@dataclass(frozen=True, slots=True)
class Verification(Judgement):
    """Result of `verify_rows`; see `cqs.verify.Judgement` for the other attributes.

    Parameters
    ----------
    n_rows : int
        Number of rows that were computed again, over all heads.
    lse : Verification or None
        Result for the log-sum-exp, if that was given.
    hints : tuple of str
        Likely reasons for a failure, such as a log-sum-exp to base 2.
    """

    n_rows: int = 0
    lse: Verification | None = None
    hints: tuple[str, ...] = ()

    @property
    def passed(self) -> bool:
        """Whether the output is exact, and so is the log-sum-exp if that was given."""
        is_exact: bool = Judgement.passed.__get__(self)  # `super()` does not know dataclasses with slots
        return is_exact and (self.lse is None or self.lse.passed)

    def __bool__(self) -> bool:
        """Return `passed`, so that `assert verify_rows(...)` works."""
        return self.passed

    @property
    def ulps(self) -> float | None:
        """The largest error in units in the last place of the largest element; None if that element is 0."""
        return self.absolute.error / self.ulp if self.ulp else None


@dataclass(frozen=True, slots=True)
class GradientVerification:
    """Result of `verify_gradients`.

    Parameters
    ----------
    dq, dk, dv : Verification
        Result for each gradient.
    out : Verification
        Result for the output and the log-sum-exp, from which the gradients were computed again.
    """

    dq: Verification
    dk: Verification
    dv: Verification
    out: Verification

    @property
    def passed(self) -> bool:
        """Whether all gradients are exact, and so are the output and the log-sum-exp."""
        return all((self.dq, self.dk, self.dv, self.out))

    def __bool__(self) -> bool:
        """Return `passed`, so that `assert verify_gradients(...)` works."""
        return self.passed


def placed(judgement: Judgement, head: tuple[int, ...], numbers: Integers) -> Judgement:
    """Return a judgement of some rows of a head with positions in the whole array."""

    def of_whole(index: tuple[int, ...]) -> tuple[int, ...]:
        return *head, int(numbers[index[0]]), *index[1:]

    def in_whole(measure: Deviation) -> Deviation:
        return replace(measure, levels=tuple(replace(level, worst=of_whole(level.worst)) for level in measure.levels))

    first = None if judgement.first_broken is None else of_whole(judgement.first_broken)
    absolute, relative, rounding = map(in_whole, (judgement.absolute, judgement.relative, judgement.rounding))
    return replace(judgement, absolute=absolute, relative=relative, rounding=rounding, first_broken=first, wrong=None)


def together(n_rows: int, judgements: Sequence[Judgement]) -> Verification:
    """Return the result for a whole array, from the judgements of its rows."""
    return Verification(
        absolute=Deviation.of_all([judgement.absolute for judgement in judgements]),
        relative=Deviation.of_all([judgement.relative for judgement in judgements]),
        rounding=Deviation.of_all([judgement.rounding for judgement in judgements]),
        ulp=max((judgement.ulp for judgement in judgements), default=0.0),
        n_lost=sum(judgement.n_lost for judgement in judgements),
        n_unlike=sum(judgement.n_unlike for judgement in judgements),
        first_broken=next((judgement.first_broken for judgement in judgements if judgement.first_broken), None),
        slack=max((judgement.slack for judgement in judgements), default=0.0),
        passes_zeros=min((x.passes_zeros for x in judgements if x.passes_zeros is not None), default=None),
        n_rows=n_rows,
    )
