"""The smallest difference cover of Z_W that the library knows, for any W, and the best choice of W from a range."""

from collections.abc import Callable, Iterator
from functools import cache, partial
from itertools import chain
from math import isqrt, sqrt
from typing import NamedTuple

from cqs.caching import cached
from cqs.checks import whole_number
from cqs.errors import QuorumError
from cqs.quorum.bounds import size_lower_bound
from cqs.quorum.constructions import (
    bose,
    drop_redundant,
    moved_onto,
    partial_lift,
    product,
    singer,
    singer_moduli,
    wichmann,
)
from cqs.quorum.cover import DifferenceCover
from cqs.quorum.finite_field import prime_power
from cqs.quorum.rulers import MOST_DROPPED, likely_size, rulers
from cqs.quorum.tables import completed_lift, listed_cover

__all__ = ["MOST_MODULUS", "choose_workers", "difference_cover"]

MOST_MODULUS = 10_000_000
_LISTED = 1100  # moduli up to which most covers are shipped
_MOST_COMPARED, _MOST_MADE = 256, 16  # moduli that `choose_workers` compares, up to `_LISTED` and beyond


@cached(4096)
def difference_cover(W: int) -> DifferenceCover:
    """Return the smallest difference cover of Z_W that this library knows.

    Parameters
    ----------
    W : int
        The modulus, at least 1.

    Returns
    -------
    DifferenceCover
        A perfect cover if `singer` gives one, or else a shipped cover (all W <= 200, and some larger ones). For other
        W, the smallest of `wichmann`, `bose`, `product` and `partial_lift` by many rulers, without redundant elements.
        See its `construction`. The result is deterministic and cached. Takes up to half a second for
        W <= 10^5, and seconds for 10^6.

    Raises
    ------
    QuorumError
        If W is not a whole number from 1 to ten million.

    Examples
    --------
    >>> difference_cover(13)
    DifferenceCover(modulus=13, base=(0, 1, 3, 9))
    >>> cover = difference_cover(10_000)
    >>> cover.size, cover.lower_bound
    (119, 101)
    """
    W = whole_number("W", W, 1, "W is the number of workers", QuorumError)
    if W > MOST_MODULUS:
        remedy = "make one by `lift` or `product`, in O(W) memory"
        raise QuorumError.of("W", f"be at most {MOST_MODULUS}, beyond which nothing was tried", W, remedy)
    listed, q = listed_cover(W), isqrt(W)
    if q * q + q + 1 == W and prime_power(q):
        perfect = singer(q)
        return (moved_onto(perfect, listed.base) if listed else None) or perfect
    if shipped := listed or completed_lift(W):
        return shipped
    best = drop_redundant(wichmann(W))
    for candidate in sorted(_candidates(W, best.size), key=lambda candidate: candidate.least_size):
        if candidate.least_size < best.size and (cover := candidate.make(best.size)):
            best = min(best, drop_redundant(cover), key=lambda c: c.size)
    assert best.modulus == W
    return best


class _Candidate(NamedTuple):
    """A cover that has not been constructed yet."""

    least_size: float  # estimate of the fewest elements that it may have
    make: Callable[[int], DifferenceCover | None]  # given the size to beat, returns None if it cannot


def _candidates(W: int, most: int) -> Iterator[_Candidate]:
    """Yield the constructions that may give a cover of Z_W with fewer than `most` elements."""
    q = isqrt(W + 1)
    if q * q == W + 1 and prime_power(q):
        yield _Candidate(q + size_lower_bound(q - 1) - 1, partial(_completed, q))
    for q in _prime_powers(isqrt(W)):
        v = q * q + q + 1
        if W % v == 0 and v < W:
            yield _Candidate((q + 1) * size_lower_bound(W // v), partial(_multiplied, q, W // v))
        long_enough = (alternatives for n_marks, alternatives in rulers().items() if W / v <= n_marks**2)
        for ruler in chain.from_iterable(long_enough):
            if len(ruler) * (q + 1) - MOST_DROPPED < most:
                yield _Candidate(likely_size(W, q, ruler, most), partial(_lifted, q, ruler, W))


def _completed(q: int, _: int) -> DifferenceCover:
    return bose(q)


def _multiplied(q: int, k: int, _: int) -> DifferenceCover:
    return product(singer(q), difference_cover(k))


def _lifted(q: int, ruler: tuple[int, ...], W: int, most: int) -> DifferenceCover | None:
    most_added = max(most - len(ruler) * (q + 1) + MOST_DROPPED, 0)
    return partial_lift(singer(q), ruler, W, most_added)


@cache
def _prime_powers(up_to: int) -> list[int]:
    return [q for q in range(2, up_to + 1) if prime_power(q)]


def choose_workers(least: int, most: int) -> int:
    """Return the best number of workers W from `least` to `most`.

    A worker holds the fraction m / W of the sequence, which is at least 1 / sqrt(W). The best W has a small
    overhead m / sqrt(W). It is the largest W with a perfect cover or, if there is none in the range, the best of its
    256 largest numbers (16 if `most` > 1100, since each of their covers may take a second or two).

    Parameters
    ----------
    least, most : int
        Bounds of the range, both included; 1 <= least <= most <= 10,000,000.

    Raises
    ------
    QuorumError
        If `least` and `most` are not whole numbers in this order and range.

    Examples
    --------
    >>> choose_workers(20, 40), choose_workers(100, 200)
    (31, 183)
    """
    least = whole_number("least", least, 1, "W is the number of workers", QuorumError)
    most = whole_number("most", most, least, "it is the other end of the range from `least`", QuorumError)
    if most > MOST_MODULUS:
        raise QuorumError.of("most", f"be at most {MOST_MODULUS}", most, "there are no covers for more workers")
    perfect = [W for W in (1, 3, *singer_moduli(most)) if least <= W <= most]
    if perfect:
        return perfect[-1]
    n_compared = _MOST_COMPARED if most <= _LISTED else _MOST_MADE
    covers = map(difference_cover, range(max(least, most - n_compared + 1), most + 1))
    return min(covers, key=lambda cover: (cover.size / sqrt(cover.modulus), -cover.modulus)).modulus
