"""Masks that differ between batch entries and heads classify and count rectangles as their pairs do one by one."""

import itertools
import json
import pickle
from collections.abc import Callable
from typing import Any

import array_api_strict
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from problems import fitted, packed
from test_masks import masks, runs, seen

import cqs
from cqs.errors import CQSError, OptionError, ShapeError
from cqs.masks import (
    Blocks,
    Causal,
    Coverage,
    Dense,
    Documents,
    KeyLengths,
    Mask,
    Predicate,
    Random,
    Ranges,
    Sinks,
    SlidingWindow,
    mask_from_dict,
)
from cqs.testing import assert_exact

# Shapes that broadcast to the batch dimensions (2, 3)
BATCH = (2, 3)
shapes = st.sampled_from([(3,), (1,), (2, 3), (2, 1), (1, 3), (1, 1)])


def numbers(least: int, most: int) -> st.SearchStrategy[Any]:
    """Return a strategy for nested lists of whole numbers that broadcast to the batch."""
    return shapes.flatmap(
        lambda shape: st.integers(0, 2**32 - 1).map(
            lambda seed: np.random.default_rng(seed).integers(least, most + 1, shape).tolist()
        )
    )


offsets, lengths = numbers(-40, 40), numbers(0, 60)
number_masks = st.one_of(
    st.builds(Causal, offsets),
    st.builds(SlidingWindow, st.integers(0, 30), st.integers(0, 30), offsets),
    st.builds(KeyLengths, lengths),
    st.builds(KeyLengths, lengths, lengths | st.integers(0, 60)),
)
entry_masks = number_masks | st.builds(
    lambda shape, seed: packed(np.random.default_rng(seed), shape, 70, 70), shapes, st.integers(0, 2**32 - 1)
)


@st.composite
def any_masks(draw: st.DrawFn, batch: tuple[int, ...] = BATCH, H: int = 2, T: int = 70, S: int = 70) -> Mask:
    """Draw a composition of masks of every kind: shared, per batch entry, per head, arrays and functions."""
    rng = np.random.default_rng(draw(st.integers(0, 2**32 - 1)))

    def shape() -> tuple[int, ...]:
        return tuple(n if rng.random() < 0.7 else 1 for n in batch)[rng.integers(0, len(batch) + 1) :]

    def of_entries(make: Any, least: int, most: int) -> Mask:
        return make(rng.integers(least, most + 1, shape()).tolist())

    def dense() -> Mask:
        shape = tuple(n if rng.random() < 0.7 else 1 for n in (*batch, H, T, S))[rng.integers(0, len(batch) + 2) :]
        return Dense(rng.random(shape) < rng.choice([0.02, 0.5, 0.98]))

    def blocks() -> Mask:
        sizes = int(rng.integers(1, 30)), int(rng.integers(1, 30))
        full = (*batch, H, -(-T // sizes[0]), -(-S // sizes[1]))
        shape = tuple(n if rng.random() < 0.7 else 1 for n in full)[rng.integers(0, len(batch) + 2) :]
        return Blocks(rng.random(shape) < rng.choice([0.1, 0.5, 0.9]), sizes)

    def ranges() -> Mask:
        full = *batch, H, T
        shape = tuple(n if rng.random() < 0.7 else 1 for n in full)[rng.integers(0, len(batch) + 2) :]
        return Ranges(rng.integers(-9, S, shape), rng.integers(0, S + 9, shape[-1:]))

    def leaf() -> Mask:
        leaves: list[Callable[[], Mask]] = [
            lambda: fitted(draw(masks), T, S),
            lambda: of_entries(Causal, -S, S),
            lambda: of_entries(lambda offset: SlidingWindow(int(rng.integers(0, S)), 2, offset), -S, S),
            lambda: of_entries(KeyLengths, 0, S),
            lambda: of_entries(lambda n: KeyLengths(int(rng.integers(0, S + 1)), n), 0, T),
            lambda: packed(rng, shape(), T, S),
            dense,
            blocks,
            ranges,
            lambda: Predicate(RULES[rng.integers(len(RULES))]),
            lambda: Random(float(rng.choice([0, 0.02, 0.5, 0.98, 1])), int(rng.integers(2**62))),
        ]
        return draw(st.sampled_from(leaves))()

    mask = leaf()
    for _ in range(draw(st.integers(0, 2))):
        match draw(st.sampled_from(["and", "or", "not"])):
            case "and":
                mask = mask & leaf()
            case "or":
                mask = leaf() | mask
            case "not":
                mask = ~mask
    return mask


# Functions of (b, h, queries, keys). Some of them see nothing or everything in large rectangles.
RULES = [
    lambda b, h, q, k: (q + k + h) % (b + 2) == 0,
    lambda b, h, q, k: k <= q,
    lambda b, h, q, k: (q // 20 == k // 20) & (h + b + q >= 0),
    lambda b, h, q, k: k == h,
    lambda b, h, q, k: np.True_,
    lambda b, h, q, k: q < 10 * h,
]


def pairs_of(mask: Mask, heads: tuple[int, ...], rows: range, cols: range) -> np.ndarray:
    """Return what each batch entry and head sees, pair by pair: `(*heads, rows, cols)`."""
    q, k = np.arange(rows.start, rows.stop)[:, None], np.arange(cols.start, cols.stop)
    each = [mask.at(index).visible(q, k) for index in np.ndindex(*heads)]
    return np.array(each, dtype=bool).reshape(*heads, len(rows), len(cols))


def coverage_of(pairs: np.ndarray) -> Coverage:
    return Coverage.EMPTY if not pairs.any() else Coverage.FULL if pairs.all() else Coverage.PARTIAL


# Numbers that differ between batch entries


@given(mask=number_masks, rows=runs, cols=runs, index=st.tuples(st.integers(0, 1), st.integers(0, 2), st.just(0)))
def test_each_batch_entry_sees_by_its_own_number(mask: Mask, rows: range, cols: range, index: tuple[int, ...]) -> None:
    def own(values: Any) -> int:
        return int(np.broadcast_to(np.array(values), BATCH)[index[:-1]])

    match mask:
        case Causal(offset):
            alone = seen(Causal(own(offset)), rows, cols)
        case SlidingWindow(left, right, offset):
            alone = seen(SlidingWindow(left, right, own(offset)), rows, cols)
        case KeyLengths(lengths, query_lengths):
            alone = seen(Sinks(own(lengths)), rows, cols)
            if query_lengths is not None:
                alone[max(own(query_lengths) - rows.start, 0) :] = False
    assert np.array_equal(pairs_of(mask, (*BATCH, 1), rows, cols)[index], alone)


@given(mask=entry_masks, rows=runs, cols=runs)
def test_entries_together_are_classified_counted_and_reached_as_their_pairs(mask: Mask, rows: range, cols: range):
    mask = mask.bind(BATCH, 4, 70, 70)
    own = pairs_of(mask, mask.lead, rows, cols)
    assert np.broadcast_shapes(mask.lead, (*BATCH, 4)) == (*BATCH, 4)
    assert mask.classify(rows, cols) is coverage_of(own)
    assert mask.count(rows, cols) == own.sum()
    reached = {k for part in mask.reach(rows, cols) for k in part}
    assert {cols[i] for i in np.flatnonzero(own.any(axis=tuple(range(own.ndim - 1))))} <= reached <= set(cols)
    assert not mask.is_shared
    assert not mask.hides_nothing


@settings(max_examples=6 * settings().max_examples)
@given(mask=entry_masks, other=masks | entry_masks, is_not=st.booleans(), rows=runs, cols=runs)
def test_spans_of_entries_are_the_keys_that_each_query_sees(
    mask: Mask, other: Mask, is_not: bool, rows: range, cols: range
) -> None:
    entries = [(*index, 0) for index in np.ndindex(*BATCH)]
    for one in (mask, mask | other, ~mask if is_not else mask & other, (~mask) & other, mask & ~other):
        if not (one.has_edges and one.has_spans):
            continue
        found = one.spans_of(entries, np.arange(rows.start, rows.stop), cols)
        assert found.shape == (2, len(entries), len(rows))
        for n, entry in enumerate(entries):
            pairs = one.at(entry).block(rows, cols)
            for (first, last), row in zip(found[:, n].T.tolist(), pairs, strict=True):
                assert [k - cols.start for k in range(first, last)] == np.flatnonzero(row).tolist()


@given(mask=entry_masks)
def test_masks_of_batch_entries_are_values(mask: Mask) -> None:
    assert pickle.loads(pickle.dumps(mask)) == mask
    assert hash(pickle.loads(pickle.dumps(mask))) == hash(mask)
    assert eval(repr(mask), vars(cqs.masks)) == mask
    assert mask_from_dict(json.loads(json.dumps((mask & Causal([[1], [2]])).to_dict()))) == mask & Causal([[1], [2]])


def test_numbers_may_come_as_arrays_of_any_library() -> None:
    torch = pytest.importorskip("torch")
    for array in (np.array([3, 5]), np.array([3, 5], np.uint8), torch.tensor([3, 5]), array_api_strict.asarray([3, 5])):
        assert Causal(array) == Causal([3, 5]) == Causal((3, 5))
        assert KeyLengths(array, query_lengths=array) == KeyLengths([3, 5], [3, 5])
    assert Causal(np.int64(3)) == Causal(3) == Causal(np.array(3))
    assert Causal(np.array([3])) != Causal(3)
    assert Causal(3).is_shared


@pytest.mark.parametrize(
    ("batch", "mask"),
    [
        ((3,), Causal([0, -40, 17])),
        ((2, 3), Causal([[0], [-70]]) | Sinks(2)),
        ((2, 3), SlidingWindow(9, 2, offset=[5, -5, 0])),
        ((2, 3), KeyLengths([[60, 0, 13], [1, 59, 30]]) & Causal()),
        ((2, 1, 2), KeyLengths([60, 10], query_lengths=[[[30]], [[60]]])),
        ((), KeyLengths(7)),
    ],
    ids=str,
)
@pytest.mark.parametrize("strategy", ["cqs", "tiles"])
@pytest.mark.lengthy_in_part
def test_numbers_of_batch_entries_are_exact_in_attention(batch: tuple[int, ...], mask: Mask, strategy: str) -> None:
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((*batch, heads, 60, 8), dtype=np.float32) for heads in (4, 2, 2))
    for workers in (1, 7, 8):
        out, lse = cqs.attention(q, k, v, mask=mask, workers=workers, strategy=strategy, return_lse=True)
        assert_exact(out, q, k, v, mask=mask, lse=lse)


@pytest.mark.parametrize("mask", [KeyLengths([]), Causal([]), SlidingWindow(3, offset=[])], ids=str)
def test_a_batch_without_entries_is_no_error(mask: Mask) -> None:
    q = np.zeros((0, 2, 60, 8), np.float32)
    assert cqs.attention(q, q, q, mask=mask, workers=7).shape == q.shape
    assert cqs.plan(q, q, q, mask=mask, workers=7).loads() == [0] * 7


def test_entries_with_their_own_offset_are_as_if_they_were_alone() -> None:
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((2, 1, 60, 8), dtype=np.float32) for _ in range(3))
    each = cqs.attention(q, k, v, mask=Causal([4, -3]), workers=7)
    for b, offset in enumerate([4, -3]):
        np.testing.assert_allclose(each[b], cqs.attention(q, k, v, mask=Causal(offset), workers=7)[b], atol=1e-6)
    plan = cqs.plan(q, k, v, mask=Causal([4, -3]), workers=7)
    assert sum(plan.loads()) == plan.problem.n_pairs == sum(Causal(n).count(range(60), range(60)) for n in (4, -3))


@pytest.mark.parametrize(
    ("make", "error", "message"),
    [
        (lambda: Causal([1, 2.5]), OptionError, r"`offset\[1\]` must be a whole number, got 2.5;"),
        (lambda: SlidingWindow(3, 0, [[1, "x"]]), OptionError, r"`offset\[0\]\[1\]` must be a whole number, got 'x';"),
        (lambda: Causal([[1, 2], [3]]), ShapeError, r"`offset` must have rows of one length, got rows of shape \(1,\)"),
        (lambda: Causal(np.array([0.5])), OptionError, r"`offset\[0\]` must be a whole number, got 0.5;"),
        (lambda: KeyLengths([3, -1]), OptionError, r"`lengths\[1\]` must be a whole number of at least 0, got -1;"),
        (lambda: KeyLengths("12"), OptionError, "`lengths` must be a whole number of at least 0, got '12';"),
        (lambda: KeyLengths(None), OptionError, "`lengths` must be a whole number of at least 0, got None;"),
        (
            lambda: KeyLengths([3, 4], [1, 2, 3]),
            ShapeError,
            r"`query_lengths` must broadcast with `lengths`, of shape \(2,\), got shape \(3,\);",
        ),
    ],
    ids=range(8),
)
def test_numbers_that_make_no_sense_are_refused(make: Any, error: type[CQSError], message: str) -> None:
    with pytest.raises(error, match=message):
        make()


@pytest.mark.parametrize(
    ("mask", "name"),
    [
        (Causal([1, 2]), "offset"),
        (SlidingWindow(3, offset=[[1, 2, 3]] * 3), "offset"),
        (Sinks(3) | Causal([[[1]]]), "offset"),
        (~KeyLengths([1, 2]), "lengths"),
        (KeyLengths([1, 2, 3], [[[1]]]), "query_lengths"),
    ],
    ids=str,
)
def test_numbers_that_do_not_fit_the_batch_are_refused_before_anything_is_computed(mask: Mask, name: str) -> None:
    q, message = (
        np.zeros((2, 3, 1, 5, 4), np.float32),
        rf"`{name}` must broadcast to the batch dimensions, \*B = \(2, 3\)",
    )
    with pytest.raises(ShapeError, match=message):
        cqs.plan(q, q, q, mask=mask)


# Arrays and functions


@given(mask=any_masks(), rows=runs, cols=runs)
def test_any_composition_is_classified_counted_and_reached_as_its_pairs(mask: Mask, rows: range, cols: range) -> None:
    mask = mask.bind(BATCH, 2, 70, 70)
    own = pairs_of(mask, mask.lead, rows, cols)
    assert mask.classify(rows, cols) is coverage_of(own)
    assert mask.count(rows, cols) == own.sum()
    for parts in (mask.reach(rows, cols), mask.may_reach(rows, cols)):
        assert all(part and part.step == 1 for part in parts)
        assert all(before.stop < after.start for before, after in itertools.pairwise(parts))
        reached = {k for part in parts for k in part}
        assert {cols[i] for i in np.flatnonzero(own.any(axis=tuple(range(own.ndim - 1))))} <= reached <= set(cols)
    for index in np.ndindex(*mask.lead):
        assert np.array_equal(mask.at(index).block(rows, cols), own[index])


def test_lengths_are_pickled_without_what_is_cached() -> None:
    mask = KeyLengths(range(64))
    size = len(pickle.dumps(mask))
    assert mask.count(range(9), range(64)) == 9 * sum(range(64))
    assert len(pickle.dumps(mask)) == size
    assert pickle.loads(pickle.dumps(mask)) == mask


def test_padded_queries_reach_the_keys_that_a_complement_hides_from_the_others() -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 2, 1, 300, 8), dtype=np.float32)
    mask = ~KeyLengths([200, 250], [295, 295])
    assert mask.reach(range(290, 300), range(300)) == (range(300),)
    assert_exact(cqs.attention(q, k, v, mask=mask, workers=7), q, k, v, mask=mask)


@pytest.mark.parametrize("mask", [KeyLengths(5), Causal([0, 1]), Documents([[9], [4, 5]]), Random(0.5)], ids=str)
def test_asking_about_pairs_without_an_entry_says_how_to_choose_one(mask: Mask) -> None:
    with pytest.raises(OptionError, match=r"choose one first, as in `mask.bind\(.*\).at\("):
        mask.visible(*np.ogrid[:9, :9])
    assert mask.bind((2,), 3, 9, 9).at((1, 2)).visible(*np.ogrid[:9, :9]).shape == (9, 9)
