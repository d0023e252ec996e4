"""Constructions of difference covers: each has the properties that its theorem states, and the smallest is chosen."""

from collections.abc import Iterable
from itertools import combinations
from math import gcd, isqrt, sqrt

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cqs.errors import QuorumError
from cqs.quorum import (
    DifferenceCover,
    bose,
    choose_workers,
    difference_cover,
    lift,
    partial_lift,
    product,
    singer,
    singer_moduli,
    size_lower_bound,
    wichmann,
)
from cqs.quorum.constructions import RULERS, drop_redundant, move, reach_of_ruler, wichmann_ruler
from cqs.quorum.finite_field import powers_of_x, prime_factors, prime_power, primitive_polynomial

PRIME_POWERS = [2, 3, 4, 5, 7, 8, 9, 11, 13, 16, 17, 19, 23, 25, 27, 29, 31, 32, 37, 41, 43, 47, 49, 53, 59, 61, 64]

# OEIS A283297: the smallest cardinality of a difference basis in the cyclic group of order 1 .. 100. Its entries for 93
# and 95 are too large by one, as the covers here show.
OEIS_SIZES = [
    *(1, 2, 2, 3, 3, 3, 3, 4, 4, 4, 4, 4, 4, 5, 5, 5, 5, 5, 5, 6, 5, 6, 6, 6, 6, 6, 6, 6, 7, 7, 6, 7, 7, 7, 7, 7, 7, 8),
    *(7, 8, 8, 8, 8, 8, 8, 8, 8, 8, 8, 8, 8, 9, 9, 9, 9, 9, 8, 9, 9, 9, 9, 9, 9, 9, 9, 10, 10, 10, 10, 10, 10, 10, 9),
    *(10, 10, 10, 10, 10, 10, 11, 11, 11, 11, 11, 11, 11, 11, 11, 11, 11, 10, 11, 12, 12, 12, 12, 12, 12, 12, 12),
]
# The sizes of the interest sets for 3 .. 111 that were published with CQS-Attention (Bian and Somani, IEEE Access 13,
# 2025; the files Interest_Sets/W/W.txt of github.com/CQS-Attention/CQS_Attention), from exhaustive searches before it
INTEREST_SET_SIZES = [
    *(2, 3, 3, 3, 3, 4, 4, 4, 4, 4, 4, 5, 5, 5, 5, 5, 5, 6, 5, 6, 6, 6, 6, 6, 6, 6, 7, 7, 6, 7, 7, 7, 7, 7, 7, 8, 7),
    *(8, 8, 8, 8, 8, 8, 8, 8, 8, 8, 8, 8, 9, 9, 9, 9, 9, 8, 9, 9, 9, 9, 9, 9, 9, 9, 10, 10, 10, 10, 10, 10, 10, 9),
    *(10, 10, 10, 10, 10, 10, 11, 11, 11, 11, 11, 11, 11, 11, 11, 11, 11, 10, 11, 11, 12, 11),
    *(12, 12, 12, 12, 12, 12, 12, 12, 12, 12, 12, 12, 12, 12, 12, 12),
]
# And for 112 .. 137, from a search by W.-S. Luk (src/diffcover.txt of github.com/luk036/cyclic_quorum)
LUK_SIZES = [12, 12, 13, 13, 13, 12, *[13] * 14, 14, 12, 14, 14, 14, 14]
# Perfect difference sets from other sources: W -> a set that is equivalent to the one of that plane
KNOWN_PERFECT = {
    7: (1, 2, 4),
    13: (0, 1, 3, 9),
    21: (3, 6, 7, 12, 14),
    31: (1, 5, 11, 24, 25, 27),
    57: (0, 1, 6, 15, 22, 26, 45, 55),
    73: (1, 2, 4, 8, 16, 32, 37, 55, 64),
    91: (0, 1, 3, 9, 27, 49, 56, 61, 77, 81),
    133: (0, 1, 3, 12, 20, 34, 38, 81, 88, 94, 104, 109),
    183: (0, 1, 3, 16, 23, 28, 42, 76, 82, 86, 119, 137, 154, 175),
}


def difference_counts(W: int, base: tuple[int, ...]) -> list[int]:
    counts = [0] * W
    for a in base:
        for b in base:
            counts[(a - b) % W] += 1
    return counts


# Finite fields


@pytest.mark.parametrize("q", range(2, 130))
def test_prime_powers_are_told_from_other_numbers(q: int) -> None:
    primes = [p for p in range(2, q + 1) if q % p == 0 and all(p % d for d in range(2, p))]
    assert prime_factors(q) == tuple(primes)
    assert prime_power(q) == ((primes[0], round(np.log(q) / np.log(primes[0]))) if len(primes) == 1 else None)


@pytest.mark.parametrize(("p", "d"), [(2, 1), (2, 8), (3, 3), (5, 2), (7, 4), (31, 2)])
def test_powers_of_a_primitive_root_are_all_non_zero_elements(p: int, d: int) -> None:
    powers = powers_of_x(primitive_polynomial(p, d), p, p**d - 1)
    assert len({tuple(column) for column in powers.T.tolist()}) == p**d - 1
    assert powers.any(axis=0).all()


# Each construction


@pytest.mark.parametrize("q", PRIME_POWERS)
def test_singer_gives_each_difference_once(q: int) -> None:
    cover = singer(q)
    assert (cover.modulus, cover.size) == (q * q + q + 1, q + 1)
    assert difference_counts(cover.modulus, cover.base)[1:] == [1] * (cover.modulus - 1)


@pytest.mark.parametrize("W", KNOWN_PERFECT)
def test_singer_gives_the_known_sets_but_for_a_factor_and_a_shift(W: int) -> None:
    known = set(KNOWN_PERFECT[W])
    moved = (
        {(t * a + s) % W for a in difference_cover(W).base} for t in range(1, W) if gcd(t, W) == 1 for s in range(W)
    )
    assert any(elements == known for elements in moved)


@pytest.mark.parametrize("q", PRIME_POWERS)
def test_bose_gives_each_difference_once_but_the_multiples_of_q_plus_1_not_at_all(q: int) -> None:
    cover = bose(q)
    line = cover.construction.line()
    counts = difference_counts(q * q - 1, line)
    assert len(line) == q
    assert all(counts[d] == (d % (q + 1) != 0) for d in range(1, q * q - 1))
    assert cover.size <= q + difference_cover(q - 1).size - 1 or q == 2


@given(st.integers(1, 40), st.integers(1, 40))
def test_a_product_of_covers_is_a_cover(v: int, k: int) -> None:
    cover = product(difference_cover(v), difference_cover(k))
    assert cover.modulus == v * k
    assert cover.size == difference_cover(v).size * difference_cover(k).size


@pytest.mark.parametrize(("r", "s"), [(r, s) for r in range(5) for s in range(12)])
def test_wichmann_rulers_measure_every_length(r: int, s: int) -> None:
    marks = wichmann_ruler(r, s)
    assert len(marks) == 4 * r + s + 3
    assert reach_of_ruler(marks) == marks[-1] == 4 * r * (r + s + 2) + 3 * (s + 1)


def test_the_listed_rulers_reach_what_is_known_to_be_most() -> None:
    assert {len(ruler): reach_of_ruler(ruler) for ruler in RULERS} == {2: 1, 3: 3, 4: 6, 5: 9, 6: 13, 7: 18, 8: 24}


@given(st.integers(1, 5000))
def test_wichmann_covers_any_modulus_within_its_bound(W: int) -> None:
    assert wichmann(W).size < sqrt(1.5 * W) + 2


@given(st.integers(1, 60), st.sampled_from(RULERS), st.data())
def test_a_lift_covers_every_modulus_that_it_reaches(v: int, ruler: tuple[int, ...], data: st.DataObject) -> None:
    most = 2 * reach_of_ruler(ruler) * v + 1
    W = data.draw(st.integers(1, most))
    cover = lift(difference_cover(v), ruler, W)
    assert cover.modulus == W
    assert cover.size <= difference_cover(v).size * len(ruler)
    with pytest.raises(QuorumError, match=f"`W` must be at most 2 L v . 1 = {most}, got {most + 1};"):
        lift(difference_cover(v), ruler, most + 1)


@given(st.integers(1, 60), st.sampled_from(RULERS), st.floats(0.5, 1.5))
def test_a_partial_lift_covers_any_modulus(v: int, ruler: tuple[int, ...], share: float) -> None:
    W = max(int(share * 2 * reach_of_ruler(ruler) * v), 1)
    assert partial_lift(difference_cover(v), ruler, W).modulus == W


def test_a_partial_lift_gives_up_when_it_is_told_to() -> None:
    assert partial_lift(singer(5), (0, 1, 3), 400, most_added=1) is None
    assert partial_lift(singer(5), (0, 1, 3), 187, most_added=0).size == 18


@given(st.integers(2, 300), st.integers(1, 300), st.integers(-300, 300))
def test_a_cover_that_is_moved_is_a_cover(W: int, factor: int, shift: int) -> None:
    cover = difference_cover(W)
    if gcd(factor, W) != 1:
        with pytest.raises(QuorumError, match=f"`factor` must be prime to {W}, got {factor};"):
            move(cover, factor, shift)
    else:
        assert set(move(cover, factor, shift).base) == {(factor * a + shift) % W for a in cover.base}


@given(st.integers(2, 120), st.data())
def test_nothing_can_be_dropped_from_what_is_left(W: int, data: st.DataObject) -> None:
    base = set(difference_cover(W).base) | data.draw(st.sets(st.integers(0, W - 1), max_size=10))
    reduced = drop_redundant(DifferenceCover.of(W, base))
    assert set(reduced.base) <= base
    for element in reduced.base if reduced.size > 1 else ():
        assert 0 in difference_counts(W, tuple(a for a in reduced.base if a != element))


# The smallest


@pytest.mark.parametrize("W", range(1, 21))
def test_no_smaller_set_covers_a_small_modulus(W: int) -> None:
    fewer = combinations(range(W), difference_cover(W).size - 1)
    assert not any(all(difference_counts(W, base)) for base in fewer)


def test_covers_are_as_small_as_the_encyclopedia_says_or_smaller() -> None:
    assert len(OEIS_SIZES) == 100
    differ = {W: size for W, size in enumerate(OEIS_SIZES, start=1) if difference_cover(W).size != size}
    assert differ == {93: 12, 95: 12}
    assert difference_cover(93).size == difference_cover(95).size == 11


def test_covers_are_as_small_as_the_published_interest_sets() -> None:
    assert [difference_cover(W).size for W in range(3, 112)] == INTEREST_SET_SIZES
    assert [difference_cover(W).size for W in range(112, 138)] == LUK_SIZES


def most_allowed(W: int) -> int:
    ratio = 1.27 if W <= 1000 else 1.24 if W <= 4000 else 1.225 if W <= 20_000 else 1.20
    return int(ratio * sqrt(W))


def too_large(moduli: Iterable[int]) -> dict[int, int]:
    """Return the moduli whose covers are larger than the target, and by how much."""
    excess = {W: difference_cover(W).size - most_allowed(W) for W in moduli}
    return {W: n for W, n in excess.items() if n > 0}


@pytest.mark.lengthy
@pytest.mark.thinned(5)
@pytest.mark.parametrize("first", range(201, 206))
def test_covers_are_small_for_every_modulus_to_1200(first: int) -> None:
    assert too_large(range(first, 1201, 5)) == {}


def test_the_cover_of_z_256_has_19_elements_at_most() -> None:
    assert difference_cover(256).size <= 19


@pytest.mark.slow
def test_covers_are_small_for_every_modulus_to_20_000() -> None:
    assert too_large(range(1201, 20_001)) == {}


SAMPLE = [round(4000 * 250 ** (i / 30)) for i in range(31)]  # to a million, in a geometric sequence


@pytest.mark.lengthy
@pytest.mark.thinned(3)
@pytest.mark.parametrize("first", range(3))
def test_covers_are_small_on_a_sample_to_a_million(first: int) -> None:
    assert too_large(SAMPLE[first::3]) == {}


@pytest.mark.lengthy
def test_covers_are_small_just_below_40_000() -> None:
    assert too_large([*range(39_817, 40_000, 13), 39_869, 39_921, 39_999]) == {}


def test_every_plane_gives_its_perfect_cover() -> None:
    for q in (q for q in range(2, 110) if prime_power(q)):
        assert difference_cover(q * q + q + 1).size == q + 1


@pytest.mark.slow
def test_every_plane_up_to_a_million_gives_its_perfect_cover() -> None:
    for q in (q for q in range(110, 1000) if prime_power(q)):
        assert singer(q).size == q + 1


@pytest.mark.lengthy
@pytest.mark.parametrize("q", [256, 361, 512, 729, 997])
def test_some_large_planes_give_their_perfect_covers(q: int) -> None:
    assert difference_cover(q * q + q + 1).is_perfect


def test_the_same_cover_is_found_again() -> None:
    assert difference_cover.__wrapped__(5003) == difference_cover(5003)
    assert difference_cover(5003) is difference_cover(5003)


# Which modulus to take


def test_singer_moduli_are_the_numbers_of_points_of_the_planes() -> None:
    assert singer_moduli(6) == ()
    assert singer_moduli(183) == (7, 13, 21, 31, 57, 73, 91, 133, 183)
    assert len(singer_moduli(10**6)) == sum(prime_power(q) is not None for q in range(2, 1000))


@given(st.integers(1, 400), st.integers(0, 60))
def test_the_modulus_that_is_chosen_wastes_least(least: int, more: int) -> None:
    W = choose_workers(least, least + more)
    assert least <= W <= least + more
    perfect = [w for w in (1, 3, *singer_moduli(460)) if least <= w <= least + more]
    if perfect:
        assert perfect[-1] == W
    else:
        ratios = [difference_cover(w).size / sqrt(w) for w in range(least, least + more + 1)]
        assert difference_cover(W).size / sqrt(W) == min(ratios)


# Refused input


@pytest.mark.parametrize("make", [singer, bose])
@pytest.mark.parametrize("q", [0, 1, 6, 10, -4, 2.0, "2"], ids=repr)
def test_an_order_that_is_no_prime_power_is_refused(make, q) -> None:
    with pytest.raises(QuorumError, match="`q` must be a prime power, got"):
        make(q)


@pytest.mark.parametrize("make", [difference_cover, wichmann, singer, bose])
def test_numbers_of_numpy_count_and_others_are_refused_whatever_is_cached(make) -> None:
    assert make(np.int64(11)) == make(11)
    for number in (11.0, [11], np.array([11, 12])):
        with pytest.raises(QuorumError, match=r"`[qW]` must be"):
            make(number)


def test_a_cover_of_another_subgroup_is_refused() -> None:
    with pytest.raises(QuorumError, match="`subgroup` must be a cover of Z_6, got one of Z_7;"):
        bose(7, difference_cover(7))


def test_elements_without_a_modulus_are_refused() -> None:
    elements = (0, 1, 3)
    message = r"`\w+` must be a `DifferenceCover`, got \(0, 1, 3\); write `DifferenceCover\(W, elements\)`"
    for make in (
        lambda: bose(7, elements),
        lambda: lift(elements, (0, 1, 4, 6), 20),
        lambda: partial_lift(elements, (0, 1, 4, 6), 20),
        lambda: move(elements),
        lambda: product(elements, difference_cover(7)),
        lambda: product(difference_cover(7), elements),
    ):
        with pytest.raises(QuorumError, match=message):
            make()


def test_numbers_that_are_not_whole_are_refused() -> None:
    cover = difference_cover(7)
    for call in (
        lambda: move(cover, 1.5),
        lambda: move(cover, 1, "x"),
        lambda: cover.witness(1.5),
        lambda: size_lower_bound(-3),
        lambda: singer_moduli(float("inf")),
    ):
        with pytest.raises(QuorumError, match="must be a whole number"):
            call()


@pytest.mark.parametrize("ruler", [(), (1, 2), (0, 3, 2), (0, 1, 1)], ids=str)
@pytest.mark.parametrize("make", [lift, partial_lift])
def test_marks_that_do_not_increase_from_0_are_refused(make, ruler) -> None:
    with pytest.raises(QuorumError, match="`ruler` must be marks in increasing order from 0"):
        make(difference_cover(7), ruler, 20)


@pytest.mark.parametrize(("least", "most"), [(0, 5), (7, 6), (1, 2.5), ("1", 3)], ids=str)
def test_a_range_without_a_number_of_workers_is_refused(least, most) -> None:
    with pytest.raises(QuorumError, match=r"`(least|most)` must be a whole number of at least"):
        choose_workers(least, most)


def test_more_workers_than_there_are_covers_for_are_refused() -> None:
    with pytest.raises(QuorumError, match=r"`most` must be at most 10000000, got 1000000000;"):
        choose_workers(3, 10**9)


@pytest.mark.lengthy
@pytest.mark.thinned(5)
@pytest.mark.parametrize("first", range(2, 7))
def test_sizes_are_never_below_the_bound(first: int) -> None:
    assert all(difference_cover(W).size >= size_lower_bound(W) > isqrt(W - 1) for W in range(first, 1200, 5))
