"""Masks given as functions and arrays are evaluated where they must be, and no more."""

import sys
from functools import partial
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.engines import LocalEngine
from cqs.errors import BackendError, OptionError, ShapeError
from cqs.kernels import Region
from cqs.kernels.numba.seen import BlockTables
from cqs.masks import (
    Causal,
    Coverage,
    Dense,
    Documents,
    Mask,
    Not,
    Or,
    Predicate,
    SlidingWindow,
)
from cqs.masks.samples import sample_of
from cqs.scores import ALiBi


@pytest.fixture
def unchecked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave out what `bind` tries: some pairs alone, and more to see which library a function is written for."""
    monkeypatch.setattr("cqs.masks.arbitrary.checked_calling", lambda *arguments, **_: arguments[-1])
    monkeypatch.setattr("cqs.masks.arbitrary.guard_for", lambda *_: None)
    for library in "torch", "jax":
        monkeypatch.delitem(sys.modules, library, raising=False)


class Calls:
    """Rule that counts the pairs it is asked about, in total and in its largest call."""

    def __init__(self, rule: Any) -> None:
        self.rule, self.n_pairs, self.most = rule, 0, 0

    def __call__(self, b: int, h: int, q: np.ndarray, k: np.ndarray) -> np.ndarray:
        self.n_pairs += q.size * k.size
        self.most = max(self.most, q.size * k.size)
        return self.rule(q, k)


@pytest.mark.usefixtures("unchecked")
@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        (lambda q, k: k < q - 10**6, Coverage.EMPTY),
        (lambda q, k: (q == 999) & (k == 2000 + 999), Coverage.PARTIAL),
        (lambda q, k: (q >= 0) & (k >= 0), Coverage.FULL),
    ],
    ids=["empty", "one pair", "full"],
)
def test_a_function_is_evaluated_to_the_last_pair_where_that_is_affordable(rule: Any, expected: Coverage) -> None:
    calls = Calls(rule)
    mask = Predicate(calls).bind((), 1, 10**6, 10**6)
    assert mask.classify(range(1000), range(2000, 3000)) is expected
    assert (calls.n_pairs, calls.most <= 1 << 18) == (10**6, True)


@pytest.mark.usefixtures("unchecked")
def test_a_function_of_too_many_pairs_is_taken_to_be_seen_in_part_without_a_call() -> None:
    calls = Calls(lambda q, k: k < 0)
    assert Predicate(calls).bind((), 1, 5000, 5000).classify(range(5000), range(5000)) is Coverage.PARTIAL
    assert Predicate(calls).bind((20,), 5, 5000, 5000).classify(range(400), range(400)) is Coverage.PARTIAL
    assert Predicate(calls).bind((1100,), 1, 5, 5).classify(range(5), range(5)) is Coverage.PARTIAL
    assert calls.n_pairs == 0


@pytest.mark.usefixtures("unchecked")
def test_a_function_is_asked_no_more_once_two_pairs_differ() -> None:
    calls = Calls(lambda q, k: k <= q)
    assert Predicate(calls).bind((), 9, 10**6, 10**6).classify(range(300), range(300)) is Coverage.PARTIAL
    assert calls.n_pairs <= 1 << 13


@pytest.mark.usefixtures("unchecked")
def test_a_plan_evaluates_each_pair_at_most_once_and_never_many_together() -> None:
    calls = Calls(lambda q, k: (k // 100 == q // 100) & (k >= 0))
    plan = cqs.plan(*[(1, 2000, 8)] * 3, mask=Predicate(calls), workers=20)
    tiles = [(tile.query.start, tile.key.start) for task in plan.tasks() for tile in task.tiles]
    assert sorted(tiles) == [(start, start) for start in range(0, 2000, 100)]
    assert calls.n_pairs <= 2000 * 2000
    assert calls.most <= 1 << 18


@pytest.mark.usefixtures("unchecked")
@pytest.mark.parametrize("rule", [SlidingWindow(9), Documents([10] * 800)], ids=["window", "documents"])
def test_a_function_is_evaluated_only_near_what_the_other_mask_shows(rule: Mask) -> None:
    x, calls = np.zeros((1, 8000, 1), np.float32), Calls(lambda q, k: (q + k) % 2 == 0)
    for mask in (rule & Predicate(calls), Predicate(calls) & rule, SlidingWindow(3) | rule & Predicate(calls)):
        calls.n_pairs = 0
        cqs.attention(x, x, x, mask=mask)
        assert calls.n_pairs < 8000 * 8000 / 4


def test_tiles_that_a_function_or_an_array_empties_are_neither_planned_nor_read() -> None:
    block = np.arange(120) // 30
    for mask in (Predicate(lambda b, h, q, k: q // 30 == k // 30), Dense(block[:, None] == block)):
        both = mask & Causal()
        expected = cqs.plan(*[(2, 120, 8)] * 3, mask=Documents([30] * 4) & Causal(), workers=8)
        plan = cqs.plan(*[(2, 120, 8)] * 3, mask=both, workers=8)
        tiles = lambda plan: sorted((t.query.index, t.key.index) for task in plan.tasks() for t in task.tiles)  # noqa: E731
        assert tiles(plan) == tiles(expected)


def test_a_large_array_is_classified_exactly() -> None:
    array = np.zeros((1200, 1200), bool)
    mask = Dense(array).bind((), 1, 1200, 1200)
    everything = range(1200), range(1200)
    assert mask.classify(*everything) is Coverage.EMPTY
    array[1199, 1199] = True
    assert mask.classify(*everything) is Coverage.PARTIAL
    assert mask.reach(*everything) == (range(1199, 1200),)
    assert Not(mask).classify(*everything) is Coverage.PARTIAL
    assert Or(mask, Dense(~array)).bind((), 1, 1200, 1200).count(*everything) == 1200**2


class OnAnotherDevice:
    """Array that NumPy cannot read, such as a CuPy array or a torch tensor on a GPU."""

    dtype, shape = bool, (5, 5)

    def __array__(self, dtype: Any = None, copy: Any = None) -> np.ndarray:
        raise TypeError("Implicit conversion to a NumPy array is not allowed")


@pytest.mark.parametrize(
    ("mask", "error", "message"),
    [
        (lambda: Predicate(3), OptionError, r"`function` must be a function of \(b, h, q_idx, k_idx\), got 3;"),
        (
            lambda: Predicate(lambda b, h, q, k: np.ones((3, 4), bool)),
            ShapeError,
            r"`mask` must return what broadcasts to \(5, 5\), got shape \(3, 4\) from",
        ),
        (
            lambda: Predicate(lambda b, h, q, k: np.ones((2, 5, 5), bool)),
            ShapeError,
            r"`mask` must return what broadcasts to \(5, 5\), got shape \(2, 5, 5\) from",
        ),
        (lambda: Predicate(lambda b, h, q, k: q - k), OptionError, "`mask` must return booleans, got int64 from"),
        (OnAnotherDevice, BackendError, "`mask` must be an array in memory, or a memory map, got OnAnotherDevice; "),
        (
            lambda: "m.npy",
            OptionError,
            r"`mask` must be a mask from `cqs.masks`, got str; .* `np.load\(path, mmap_mode='r'\)`",
        ),
    ],
    ids=range(6),
)
def test_functions_and_arrays_that_make_no_mask_are_refused_by_the_plan(mask: Any, error: Any, message: str) -> None:
    with pytest.raises(error, match=message):
        cqs.plan(*[(1, 5, 4)] * 3, mask=mask()).task(0)


def seen_by_all(b: int, h: int, q_idx: Any, k_idx: Any) -> Any:
    return (q_idx - k_idx) % 3 != 1


def of_heads(b: int, h: int, q_idx: Any, k_idx: Any) -> Any:
    return (q_idx - k_idx) % 3 != h % 3


def of_entries(b: int, h: int, q_idx: Any, k_idx: Any) -> Any:
    return next((q_idx - k_idx) % (n + 2) != 0 for n in (b,))  # `b` is used in a scope of its own


def with_default(b: int, h: int, q_idx: Any, k_idx: Any, n: int = 3) -> Any:
    return (q_idx - k_idx) % n != 1


def of_anything(*where: Any) -> Any:
    return of_heads(*where)


def with_locals(b: int, h: int, q_idx: Any, k_idx: Any) -> Any:
    return (q_idx - k_idx) % 3 != locals()["h"] % 3


@pytest.mark.parametrize(
    ("function", "lead"),
    [
        (seen_by_all, ()),
        (with_default, ()),
        (of_heads, (1, 3)),
        (of_entries, (2, 1)),
        (lambda b, h, i, j: (i - j) % 5 != b + h, (2, 3)),
        (of_anything, (2, 3)),
        (with_locals, (2, 3)),
        (partial(of_heads), (1, 3)),
    ],
)
@pytest.mark.lengthy_in_part
def test_heads_share_a_function_that_does_not_use_them(function: Any, lead: tuple[int, ...]) -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 2, 3, 50, 8))
    mask = cqs.plan(q, k, v, mask=Predicate(function)).problem.mask
    assert (mask.lead, mask.is_shared) == (lead, not lead)
    i, j = np.arange(50)[:, None], np.arange(50)
    array = np.array([[function(b, h, i, j) for h in range(3)] for b in range(2)])
    out, lse = cqs.attention(q, k, v, mask=array, return_lse=True)
    gradients = cqs.attention_backward(v, q, k, v, out, lse, mask=array)
    of_function, of_array = (cqs.plan(q, k, v, mask=x).problem for x in (mask, array))
    assert of_function.flops(of_function.n_pairs) == of_array.flops(of_array.n_pairs)
    for how in ({}, {"workers": 7}, {"kernel": "blockwise"}, {"memory": "3 MiB"}):
        how |= {"mask": Predicate(function)}
        np.testing.assert_allclose(cqs.attention(q, k, v, **how), out, atol=1e-14)
        np.testing.assert_allclose(cqs.attention_backward(v, q, k, v, out, lse, **how), gradients, atol=1e-13)


@pytest.mark.parametrize(("n_heads", "most"), [(8, 1.3), (2, 2.5)])
def test_each_pair_is_evaluated_once_for_all_heads_or_for_each(n_heads: int, most: float) -> None:
    n_pairs = []

    def function(b: int, h: int, q_idx: Any, k_idx: Any) -> Any:
        seen = (q_idx * k_idx) % 5 != 1
        n_pairs.append(seen.size)
        return seen

    x = np.random.default_rng(0).standard_normal((n_heads, 2000, 8), dtype=np.float32)
    cqs.attention(x, x, x, mask=Predicate(function), kernel="numba")
    assert sum(n_pairs) < most * 2000**2


def test_a_window_over_a_function_takes_no_time_far_away() -> None:
    n, calls = 50_000, []
    x = np.zeros((1, n, 1), np.float32)
    mask = SlidingWindow(9) & Predicate(lambda b, h, q, k: calls.append(1) or (q + k) % 2 == 0)
    found = cqs.attention(x, x, x, mask=mask)
    assert found.shape == x.shape
    assert len(calls) < 5 * n / 64  # a few for each block of rows, and not for each pair of blocks


def test_small_blocks_are_evaluated_many_keys_at_a_time() -> None:
    region = Region.whole(256, 5000, Predicate(lambda b, h, q, k: (q + k) % 3 > 0).bind((), 1, 256, 5000))
    tables = BlockTables(region, [5000], most_keys=10**6, most_bytes=8192)
    widths = np.concatenate([table.pieces[:, 2] for table in tables.steps(range(256))])
    assert widths.sum() == 5000
    assert widths.max() == 96  # the whole tiles whose bits fit in half a table


def test_samples_notice_a_change_in_a_later_head() -> None:
    def sample(width: int) -> str:
        mask = Predicate(lambda b, h, i, j: abs(i - j) < 2 + h * width)
        return sample_of(mask.bind((), 2, 100, 100), (2,), 100, 100)

    assert sample(1) == sample(1) != sample(9)


def test_array_code_evaluates_a_function_once_more_for_each_head_of_gradients() -> None:
    n_pairs: list[int] = []

    def every_third(b: int, h: int, q_idx: np.ndarray, k_idx: np.ndarray) -> np.ndarray:
        n_pairs[-1] += q_idx.size * k_idx.size
        return (q_idx - k_idx) % 3 == 0

    options = {"mask": cqs.masks.Predicate(every_third), "kernel": "blockwise", "engine": cqs.engines.LocalEngine(1)}
    for n_heads in (1, 5):
        x = np.ones((n_heads, 700, 4), np.float32)
        n_pairs.append(0)
        cqs.attention_backward(x, x, x, x, x, x[..., 0], **options)
    assert n_pairs[1] - n_pairs[0] == 4 * 700**2


@pytest.mark.parametrize(("batch", "n_stacks"), [((4,), 1), ((3, 2), 2)])
@pytest.mark.parametrize("bias", [None, ALiBi.standard(4)], ids=["plain", "slopes"])
@pytest.mark.lengthy_in_part
def test_batch_entries_share_what_a_function_answers_for_a_long_head(batch: tuple, n_stacks: int, bias: Any) -> None:
    pytest.importorskip("numba")
    rng, sizes = np.random.default_rng(0), []
    q, k, v = (rng.standard_normal((*batch, n_heads, 700, 32), np.float32) for n_heads in (4, 2, 2))

    def seen(b: int, h: Any, i: np.ndarray, j: np.ndarray) -> np.ndarray:
        sizes.append(i.size * j.size)
        return (i + j) % (h + 2) == 0

    def both_passes(mask: Any, threads: int) -> tuple[np.ndarray, ...]:
        options = {"mask": mask, "bias": bias, "workers": 1, "engine": LocalEngine(threads)}
        out, lse = cqs.attention(q, k, v, return_lse=True, **options)
        return out, *cqs.attention_backward(q, q, k, v, out, lse, **options)

    found = both_passes(Predicate(seen), 1)
    assert sum(sizes) < 2.2 * n_stacks * 4 * 700**2
    np.testing.assert_equal(both_passes(Predicate(seen), 5), found)
    for x, expected in zip(found, both_passes(seen(0, *np.ogrid[:4, :700, :700]), 1), strict=True):
        np.testing.assert_allclose(x, expected, atol=2e-5)
