"""Loads are at most 1.05 times the mean if any assignment of tiles, some of them cut by their keys, achieves that."""

from collections.abc import Callable
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from test_balance import EVEN, documents, flow_reaches, reaches, window

from cqs.masks import Causal, Documents, Mask, SlidingWindow
from cqs.quorum import CyclicQuorumSet
from cqs.schedule import Tile
from cqs.schedule.balance import balanced_owners, load_bound
from cqs.schedule.layout import BalancedLayout

# Documents (W, lengths, causal) for which an integer program (HiGHS, by scipy.optimize.milp) found an assignment of
# whole tiles within 1.05 times the mean, but for which moves, swaps and rearrangements of a few tiles do not find one.
HARD = [
    (8, [5, 27], True),
    (10, [44] * 9 + [4], False),
    (14, [7] * 16, False),
    (14, [14] * 16, False),
    (14, [20] * 11 + [4], False),
    (15, [5] * 12, False),
    (15, [21] * 11 + [9], False),
    (15, [54] * 11 + [6], False),
    (15, [30] * 4, True),
    (15, [360, 230, 10], True),
    (17, [7] * 9 + [5], False),
    (17, [9] * 15 + [1], False),
    (17, [11] * 12 + [4], False),
    (17, [7, 10, 66, 59, 41, 23, 2, 6, 58], False),
    (17, [28, 41, 5, 17, 16, 42, 23, 13, 20, 33, 6, 28], False),
    (20, [6, 2, 7, 2, 63], True),
    (20, [17] * 18 + [14], True),
    (20, [15] * 21 + [5], False),
    (20, [21] * 15 + [5], False),
    (20, [46, 3, 10, 21], False),
    (20, [77, 12, 143, 11, 286, 131, 124, 16], False),
    (20, [1, 2, 1, 5, 10, 2, 42, 3, 2, 12], True),
    (23, [46] * 8, False),
    (23, [46] * 20, True),
    (23, [51] * 18 + [2], False),
    (23, [7] * 26 + [2], False),
]

# Documents of equal length (W, lengths, causal, load) for which moves and swaps of single tiles stay above 1.05 times
# the mean. In LEAST, the load is the smallest possible maximum, as an integer program (CP-SAT) proved. In REACHED, it
# is a maximum that CP-SAT or HiGHS found.
LEAST = [
    (23, [58] * 20 + [55], False, 3074),
    (25, [26] * 15 + [10], False, 424),
    (30, [44] * 33 + [22], True, 1134),
    (36, [9] * 32, False, 72),
    (39, [28] * 55 + [20], False, 1120),
    (46, [17] * 42 + [22], True, 152),
    (52, [33] * 51, True, 561),
]
REACHED = [
    (25, [30] * 27, False, 1012),
    (34, [17] * 39, False, 344),
    (52, [47] * 96 + [13], True, 2151),
    (53, [17] * 50 + [5], True, 151),
    (53, [25] * 99 + [10], True, 638),
]

# Documents of equal length that the integer programs did not decide within their time limit.
UNDECIDED = [
    (36, [31] * 31, False),
    (39, [18] * 24 + [12], False),
    (52, [24] * 56 + [16], False),
    (53, [43] * 49 + [13], False),
    (109, [30] * 64 + [24], False),
    (34, [11] * 50, False),
    (49, [38] * 46 + [37], False),
    (158, [51] * 188, True),
    (182, [48] * 27, True),
]

# Documents for which a search by trees and chains of moves did not balance whole tiles.
MISSED = [
    (52, [15] * 53 + [37], False),
    (52, [67] * 41 + [13], False),
]

# Documents that need shares close to 1.05 times the mean. Shares of exactly 1.05 exceed it once they are whole keys.
TIGHT = [
    (10, [407, 753, 102, 288], True),
    (17, [15, 2, 312, 244, 38, 192, 124, 51, 76], False),
    (23, [15, 101, 124, 129, 262, 86, 170, 277, 117, 191], True),
    (30, [596, 33, 65, 124, 160, 284, 596, 33, 29], False),
]

# Documents for which 32 parts of each tile are too coarse, or for which a search drowns in parts of equal work.
FINE = [
    (9, [367, 123, 86], True),
    (9, [204, 105, 240, 27], True),
    (34, [334, 131, 387, 334, 131, 387, 334, 131, 7], True),
    (6, [430, 56], True),
    (10, [104, 52, 111, 192, 64, 104, 13], True),
    (14, [317, 156, 84, 317, 22], True),
]


def packed(lengths: list[int], causal: bool) -> Mask:
    return Documents(lengths) & Causal() if causal else Documents(lengths)


def owned(W: int, n: int, mask: Mask) -> list[list[Tile]]:
    layout = BalancedLayout(n, CyclicQuorumSet(W), mask)
    return [[tile for strip in layout.strips(i) for tile in strip.tiles] for i in range(W)]


def loads(W: int, n: int, mask: Mask) -> list[int]:
    return [sum(mask.count(tile.query.tokens, tile.key.tokens) for tile in own) for own in owned(W, n, mask)]


def is_even(W: int, n: int, mask: Mask) -> bool:
    own = loads(W, n, mask)
    return 20 * W * max(own) <= 21 * sum(own)


def assert_even_where_reachable(W: int, n: int, mask: Mask, weights: np.ndarray) -> None:
    own = loads(W, n, mask)
    assert sum(own) == weights.sum()
    limit = int(EVEN * sum(own) / W)
    assert max(own) <= limit or not reaches(CyclicQuorumSet(W), weights, limit)


# Known cases


@pytest.mark.thinned(3)
@pytest.mark.parametrize(("W", "lengths", "causal"), HARD + [case[:3] for case in LEAST + REACHED] + UNDECIDED + MISSED)
@pytest.mark.lengthy_in_part
def test_documents_that_whole_tiles_hardly_even_out_are_evened_out(W: int, lengths: list[int], causal: bool) -> None:
    assert is_even(W, sum(lengths), packed(lengths, causal))


@pytest.mark.parametrize(("W", "lengths", "causal"), TIGHT)
def test_shares_leave_room_for_rounding_to_whole_keys(W: int, lengths: list[int], causal: bool) -> None:
    assert is_even(W, sum(lengths), packed(lengths, causal))


@pytest.mark.parametrize(("W", "lengths", "causal"), FINE)
def test_single_keys_even_out_what_larger_parts_do_not(W: int, lengths: list[int], causal: bool) -> None:
    assert is_even(W, sum(lengths), packed(lengths, causal))


@pytest.mark.parametrize(("W", "lengths", "causal", "load"), LEAST)
def test_no_load_of_whole_tiles_is_below_the_least_that_an_integer_program_proved(
    W: int, lengths: list[int], causal: bool, load: int
) -> None:
    quorums, weights = CyclicQuorumSet(W), documents(W, lengths, causal)
    owners = balanced_owners(quorums, weights)
    assert load_bound(quorums, weights) <= load <= max(np.bincount(owners[weights > 0], weights[weights > 0]))


def test_a_window_that_an_integer_program_can_even_out_is_evened_out() -> None:
    assert is_even(17, 17 * 68, SlidingWindow(18, 0))


# Windows and documents of all kinds, against other searches

lengths_of_documents = st.one_of(
    st.lists(st.integers(1, 90), min_size=1, max_size=40),
    st.builds(
        lambda n, length, rest: [length] * n + [rest], st.integers(1, 30), st.integers(1, 60), st.integers(1, 60)
    ),
    st.lists(st.sampled_from([1, 2, 3, 60, 200]), min_size=1, max_size=30),
)


@given(W=st.integers(2, 24), lengths=lengths_of_documents, causal=st.booleans())
def test_documents_of_any_lengths_are_within_five_percent_where_a_search_is(
    W: int, lengths: list[int], causal: bool
) -> None:
    lengths = [*lengths, max(W - sum(lengths), 1)]
    assert_even_where_reachable(W, sum(lengths), packed(lengths, causal), documents(W, lengths, causal))


@given(W=st.integers(2, 24), size=st.integers(1, 12), share=st.floats(0, 1), causal=st.booleans())
def test_windows_of_any_width_are_within_five_percent_where_a_search_is(
    W: int, size: int, share: float, causal: bool
) -> None:
    n, width = size * W, 1 + int(share * size * W)
    mask = SlidingWindow(width - 1, 0 if causal else width - 1)
    assert_even_where_reachable(W, n, mask, window(W, n, width, causal))


def repeated(lengths: list[int], n: int) -> list[int]:
    ends = np.minimum(np.cumsum(np.resize(lengths, n)), n)
    return [length for length in np.diff([0, *ends.tolist()]).tolist() if length]


def assert_even_where_shares_reach(W: int, lengths: list[int], causal: bool, lowered: Callable[[float], int]) -> None:
    n, mask, weights = sum(lengths), packed(lengths, causal), documents(W, lengths, causal)
    largest, limit = max(loads(W, n, mask)), EVEN * weights.sum() / W
    assert largest <= limit or not flow_reaches(CyclicQuorumSet(W), weights, lowered(limit))


long_documents = st.lists(st.integers(1, 600), min_size=1, max_size=40)


@pytest.mark.lengthy
@given(W=st.integers(2, 40), size=st.integers(64, 160), lengths=long_documents, causal=st.booleans())
def test_groups_of_64_tokens_and_more_are_within_five_percent_where_any_parts_of_tiles_are_well_within(
    W: int, size: int, lengths: list[int], causal: bool
) -> None:
    # Rare inputs fail: no assignment of whole keys reaches 1.05 for W = 10, size = 64, [142, 49, 291, 158], causal.
    assert_even_where_shares_reach(W, repeated(lengths, W * size), causal, lambda limit: int(0.995 * limit))


@pytest.mark.lengthy
@given(W=st.integers(2, 40), size=st.integers(2, 160), lengths=long_documents, causal=st.booleans())
def test_loads_are_within_five_percent_where_any_parts_of_tiles_leave_room_for_one_key(
    W: int, size: int, lengths: list[int], causal: bool
) -> None:
    assert_even_where_shares_reach(W, repeated(lengths, W * size), causal, lambda limit: int(limit) - size)


@pytest.mark.parametrize("causal", [False, True])
@pytest.mark.parametrize("width", [0.25, 1, 2.5, 3, 6])
@pytest.mark.parametrize("W", [8, 16, 24, 31, 32, 64])
def test_windows_are_within_five_percent_where_any_assignment_is(W: int, width: float, causal: bool) -> None:
    width = int(16 * width)
    mask = SlidingWindow(width - 1, 0 if causal else width - 1)
    assert_even_where_reachable(W, 16 * W, mask, window(W, 16 * W, width, causal))


# Properties of the parts


@given(W=st.integers(2, 24), lengths=lengths_of_documents)
def test_parts_are_held_by_their_owner_and_no_key_is_in_two_groups_of_a_worker(W: int, lengths: list[int]) -> None:
    quorums, n = CyclicQuorumSet(W), max(sum(lengths), W)
    for i, tiles in enumerate(owned(W, n, Documents([*lengths, n - sum(lengths)] if n > sum(lengths) else lengths))):
        assert len(tiles) <= 2 * len(quorums.base) ** 2
        assert all(i in quorums.holders(tile.query.index, tile.key.index) for tile in tiles)
        keys = sorted({(tile.key.start, tile.key.stop) for tile in tiles})
        assert all(first[1] <= second[0] for first, second in pairwise(keys))


def test_whole_tiles_stay_whole_where_they_are_even() -> None:
    W, mask = 31, SlidingWindow(40)
    for own in owned(W, 31 * 20, mask):
        assert all(len(tile.key) == 20 for tile in own)


def test_a_tile_is_cut_where_no_whole_one_fits() -> None:
    plan_of_two = owned(2, 300, Documents([300]))
    assert [sum(len(t.query) * len(t.key) for t in own) for own in plan_of_two] == [45_000, 45_000]
    three = loads(2, 300, Documents([200, 100]))
    assert max(three) <= EVEN * sum(three) / 2
