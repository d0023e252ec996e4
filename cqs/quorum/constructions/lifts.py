"""Lifts of a cover of Z_v by a ruler of reach L, to any modulus up to 2 L v + 1 and, with repairs, beyond."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import combinations
from typing import ClassVar

from cqs.checks import as_index, whole_number
from cqs.errors import QuorumError
from cqs.quorum.construction import Construction, registered
from cqs.quorum.constructions.amendments import Repaired
from cqs.quorum.constructions.cut import best_moves
from cqs.quorum.constructions.moves import move
from cqs.quorum.constructions.repair import repair
from cqs.quorum.constructions.wichmann_rulers import reach_of_ruler
from cqs.quorum.cover import DifferenceCover, checked_cover
from cqs.quorum.hall import cover_steps, covers
from cqs.quorum.proof import Step

__all__ = ["Lift", "lift", "partial_lift"]

_N_MOVES = 8  # best moves that `partial_lift` tries


@registered
@dataclass(frozen=True, slots=True)
class Lift:
    r"""The lift D + v R: copies of a cover D of Z_v, shifted by v times each mark of a ruler R.

    Parameters
    ----------
    cover : Construction
        Construction of the cover D of Z_v.
    ruler : tuple of int
        Marks of the ruler R, in increasing order from 0.
    modulus : int
        The modulus W.

    Notes
    -----
    *Theorem.* Let D cover Z_v, as integers 0..v-1, and let the ruler R measure every length up to L. Then
    :math:`D + v R` covers Z_W for every :math:`W \le 2 L v + 1`.

    *Proof.* Every residue is x or -x for an integer :math:`0 \le x \le L v`. D has a, b with
    :math:`a - b \equiv x \pmod v`, and :math:`-v < a - b < v`. So :math:`x = (a - b) + v t` with
    :math:`0 \le t \le L`, since :math:`v t > x - v \ge -v` and :math:`v t < x + v \le (L + 1) v`; and t is a difference
    of two marks.

    A perfect D has about :math:`\sqrt v` elements, so its lift has about :math:`|R| / \sqrt{2 L} \cdot \sqrt W`. The
    factor is 1.155 for R = {0, 1, 4, 6}. If :math:`W > 2 L v + 1`, the same proof shows that the lift reaches every x
    up to L v. It also reaches some others.

    Leech multiplies difference bases in the same way. The ruler may be a Golomb ruler, whose differences are distinct.

    References
    ----------
    J. Leech, *On the representation of 1, 2, ..., n by differences*, Journal of the London Mathematical Society 31
    (1956) 160-169.
    """

    kind: ClassVar[str] = "lift"

    cover: Construction
    ruler: tuple[int, ...]
    modulus: int

    def elements(self) -> tuple[int, ...]:
        """Return a + v r for all a and r, modulo W. O(m)."""
        v = self.cover.modulus
        return tuple(sorted({(a + v * r) % self.modulus for a in self.cover.elements() for r in self.ruler}))

    def steps(self) -> Iterator[Step]:
        """Yield the steps on the cover, the lengths that the ruler measures, and the residues that the lift reaches."""
        v, W, L = self.cover.modulus, self.modulus, reach_of_ruler(self.ruler)
        yield from cover_steps(self.cover)
        yield Step(f"D is a cover of Z_{v}: {self.cover}", check=lambda: covers(self.cover))
        yield Step(
            f"the ruler R = {self.ruler} measures every length from 1 to {L}",
            rf"\{{1, \dots, {L}\}} \subseteq R - R",
            lambda: {b - a for a, b in combinations(self.ruler, 2)} >= set(range(1, L + 1)),
        )
        is_whole = 2 * L * v + 1 >= W
        sign = r"\le" if is_whole else ">"
        share = "which is at least half of the way around" if is_whole else f"of {W // 2} that it takes for"
        yield Step(
            f"so D + {v} R reaches every x from 0 to L v = {L * v}, {share} Z_{W}",
            rf"x = (a - b) + {v}\,(r - r'), \quad W = {W} {sign} 2 L v + 1 = {2 * L * v + 1}",
            lambda: bool(self.ruler) and (L * v >= W // 2) is is_whole,
        )

    def __str__(self) -> str:
        return f"lift of Z_{self.cover.modulus} ({self.cover}) by the ruler {self.ruler}"


def lift(cover: DifferenceCover, ruler: tuple[int, ...], W: int) -> DifferenceCover:
    """Return the cover D + v R of Z_W; see `Lift`.

    Parameters
    ----------
    cover : DifferenceCover
        Cover D of Z_v.
    ruler : tuple of int
        Marks of the ruler R, in increasing order from 0. They measure every length up to L.
    W : int
        Modulus of the lift, at most 2 L v + 1.

    Returns
    -------
    DifferenceCover
        A cover with at most `cover.size * len(ruler)` elements. O(W + m^2).

    Raises
    ------
    QuorumError
        If W is too large, or the marks of the ruler do not increase from 0.

    Examples
    --------
    >>> from cqs.quorum import difference_cover
    >>> lift(difference_cover(7), (0, 1, 4, 6), 85).size
    12
    """
    ruler, W, reach = _checked(cover, ruler, W)
    if reach < W:
        remedy = "use a longer ruler, a cover of a larger modulus, or `partial_lift`"
        raise QuorumError.of("W", f"be at most 2 L v + 1 = {reach}", W, remedy)
    return DifferenceCover.by(Lift(cover.construction, ruler, W))


def partial_lift(
    cover: DifferenceCover, ruler: tuple[int, ...], W: int, most_added: int | None = None
) -> DifferenceCover | None:
    r"""Return the lift D + v R with elements added until it covers Z_W; W may be larger than 2 L v + 1.

    Parameters
    ----------
    cover, ruler, W
        See `lift`; here W has no upper limit.
    most_added : int, optional
        Largest number of elements to add. If more seem necessary, the result is None. By default there is no limit.

    Notes
    -----
    Beyond the reach of the ruler, only some residues are reached. How many depends on the integers that represent the
    elements of D, so D is first multiplied and shifted; see `best_moves`. Then elements are added greedily, each one
    reaching as many missing residues as possible.

    The ruler may have gaps, even among the small lengths, since lengths are measured around the circle. If the ruler is
    a cover of Z_k, as {0, 1, 6, 8, 18} is of Z_21, the lift is nearly a cover for W near k v, and is a `product` for
    W = k v.

    One element is saved if :math:`\sigma = v \max R - W` is non-zero and lies between -v and v. D has a, b with
    :math:`a - b \equiv \sigma` modulo v. If D is shifted such that :math:`a - b = \sigma` as integers, a is the same
    residue of Z_W as the copy of b at the last mark. For example, R = {0, 16, 17, 28, 36, 42, 46, 49, 51, 73} measures
    1 to 37. Modulo 73 its marks are a cover of Z_73 with nine elements, one of them twice. With a Singer difference set
    it gives 10 (q + 1) - 1 elements for 72 v < W < 74 v.
    """
    ruler, W, reach = _checked(cover, ruler, W)
    moves = [(t, s) for _, t, s in best_moves(cover, ruler, W)[:_N_MOVES]] if reach < W else [(1, 0)]
    around = cover.modulus * ruler[-1] - W
    if 0 < abs(around) < cover.modulus:
        a, b = cover.witness(around)
        moves.insert(0, (1, -(b if around > 0 else a) % cover.modulus))
    best: DifferenceCover | None = None
    for factor, shift in moves:
        moved = cover if (factor, shift) == (1, 0) else move(cover, factor, shift)
        lifted = Lift(moved.construction, ruler, W)
        added = repair(W, lifted.elements(), most_added)
        if added is not None:
            best = DifferenceCover.by(Repaired(lifted, added) if added else lifted)
            most_added = len(added) - 1
            if not added:
                break
    return best


def _checked(cover: DifferenceCover, ruler: tuple[int, ...], W: int) -> tuple[tuple[int, ...], int, int]:
    checked_cover("cover", cover)
    W = whole_number("W", W, 1, "W is the number of workers", QuorumError)
    marks = tuple(-1 if n is None else n for n in map(as_index, ruler)) if isinstance(ruler, Iterable) else ()
    if not marks or marks[0] != 0 or list(marks) != sorted(set(marks)):
        raise QuorumError.of("ruler", "be marks in increasing order from 0", ruler, "for example (0, 1, 4, 6)")
    return marks, W, 2 * reach_of_ruler(marks) * cover.modulus + 1
