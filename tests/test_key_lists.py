"""`KeyLists` shows what the equal boolean array shows, in every pass, and without looking at the other keys."""

import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from budgets import Call, measured
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.engines import LocalEngine
from cqs.errors import OptionError, ShapeError
from cqs.kernels import Region
from cqs.kernels.numba.heads import Variation
from cqs.masks import Causal, Coverage, Dense, KeyLengths, KeyLists, Random, Sinks, SlidingWindow
from cqs.masks.spans import pairs_of
from cqs.scores import ALiBi
from cqs.testing import assert_exact, assert_exact_gradients

T, S = 70, 330
RULES: dict[str, Any] = {
    "alone": lambda x: x,
    "causal": lambda x: x & Causal(200),
    "window and sinks": lambda x: x & Causal(200) | SlidingWindow(40, 0, 200) | Sinks(35),
    "padding and dropout": lambda x: x & KeyLengths([S, 100]) & Random(0.8),
    "hidden keys": lambda x: x & (np.arange(S) % 3 > 0)[None],
    "array": lambda x: x & np.tri(T, S, 200, dtype=bool),
    "complement": lambda x: ~x,
    "complement of a union": lambda x: ~(x | SlidingWindow(2, 2) & KeyLengths([S, 30])),
}
runs = st.builds(lambda start, n: range(start, start + n), st.integers(0, 20), st.integers(0, 20))


def drawn(*shape: int, n_keys: int = S) -> np.ndarray:
    """Return lists with repeated keys, and with numbers that are no keys."""
    return np.random.default_rng(shape).integers(-5, n_keys + 5, shape)


def as_array(lists: np.ndarray, n_keys: int = S) -> Dense:
    return Dense((lists[..., None] == np.arange(n_keys)).any(axis=-2))


@pytest.fixture
def read(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record how many numbers of lists are compared with the bounds of keys."""
    sizes: list[int] = []
    are_in = cqs.masks.key_lists._are_in
    monkeypatch.setattr(cqs.masks.key_lists, "_are_in", lambda x, cols: sizes.append(x.size) or are_in(x, cols))
    return sizes


@given(length=st.sampled_from([0, 1, 3, 50, 900]), rows=runs, cols=runs, offset=st.none() | st.integers(-9, 9))
def test_all_answers_are_those_of_the_array(length: int, rows: range, cols: range, offset: int | None) -> None:
    lists = drawn(40, length, n_keys=40)
    mask, array = (x if offset is None else x & Causal(offset) for x in (KeyLists(lists), as_array(lists, 40)))
    seen, queries, keys = array.block(rows, cols), np.array(rows, int), np.array(cols, int)
    assert np.array_equal(mask.block(rows, cols), seen)
    assert np.array_equal(pairs_of(mask.all_spans(queries, cols), cols), seen)
    for step in (2, -1):
        assert np.array_equal(mask.visible(queries[:, None], keys[::step]), seen[:, ::step])
    assert (mask.count(rows, cols), mask.classify(rows, cols)) == (seen.sum(), Coverage.of(seen.sum(), seen.size))
    assert set(keys[seen.any(axis=0)]) <= {key for run in mask.reach(rows, cols) for key in run} <= set(cols)


def test_the_complement_is_evaluated_in_blocks_and_counted_by_its_lists(monkeypatch: pytest.MonkeyPatch) -> None:
    mask, rows, cols = ~KeyLists([[3, 10**8], [5, 5]]), range(2), range(10**9)
    assert (mask.has_edges, mask.most_spans) == (False, 0)  # a kernel would compute a key once for each span
    monkeypatch.setattr(KeyLists, "block", None)
    assert (mask.count(rows, cols), mask.reach(rows, cols)) == (2 * 10**9 - 3, (cols,))
    assert (mask & Causal(10**6)).count(rows, cols) == 2 * 10**6 + 3 - 2


@given(lead=st.sampled_from([(), (3,), (2, 1)]), rule=st.sampled_from(sorted(RULES)), rows=runs, cols=runs)
def test_a_complement_is_counted_like_its_array(lead: tuple[int, ...], rule: str, rows: range, cols: range) -> None:
    lists = drawn(*lead, T, 9, n_keys=40)
    mask, array = (RULES[rule](~x & Causal(3)).bind((2,), 3, T, S) for x in (KeyLists(lists), as_array(lists)))
    assert mask.count(rows, cols) == array.count(rows, cols)
    for other in KeyLengths([9, 30]), ~KeyLists(lists // 2):
        assert len({(x & other).bind((2,), 3, T, S).count(rows, cols) for x in (mask, array)}) == 1


@pytest.mark.parametrize("rule", ["causal", "window and sinks"])
def test_the_complement_of_lists_and_rules_is_evaluated_in_blocks(rule: str) -> None:
    lists, rows, cols = drawn(T, 9), range(T), range(S)
    mask = (~RULES[rule](KeyLists(lists))).bind((), 1, T, S)
    hidden = RULES[rule](as_array(lists)).block(rows, cols)
    assert not mask.has_edges
    assert np.array_equal(mask.block(rows, cols), ~hidden)
    assert mask.count(rows, cols) == T * S - hidden.sum()
    assert (~RULES[rule](Sinks(3))).bind((), 1, T, S) == ~RULES[rule](Sinks(3))


def test_complements_of_combined_lists_are_counted_and_reach_without_evaluating(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    a, b, rows, cols = KeyLists([[3, 10**8], [5, 5]]), KeyLists([[3], [0]]), range(2), range(10**9)
    monkeypatch.setattr(KeyLists, "block", None)
    masks = ~(a | b), ~a & ~b, ~(a & Causal(4)), ~(a | Sinks(4)) & ~b, ~(a | ~SlidingWindow(0, 9))
    bound = [mask.bind((), 1, 2, len(cols)) for mask in masks]
    assert [2 * 10**9 - mask.count(rows, cols) for mask in bound] == [4, 4, 2, 10, 2 * 10**9 - 18]
    assert bound[-1].reach(rows, cols) == (range(11),)


@pytest.mark.parametrize("cols", [range(S), range(3), range(100, 200), range(S - 1, S), range(0)], ids=str)
def test_lists_that_are_mostly_filling_are_counted_without_reading_it(cols: range, read: list[int]) -> None:
    lists, rows = drawn(2, 2600, 200), range(7, 2600)
    lists[0, :, 2:] = lists[1, :600, 2:] = lists[1, 601:, 2:] = -1  # one is long
    mask, array = KeyLists(lists), np.zeros((2, 2600, S + 5), bool)
    np.put_along_axis(array, np.where(lists < 0, S, lists), True, axis=-1)
    seen = array[:, 7:, cols.start : cols.stop]
    assert mask.count(rows, cols) == seen.sum()
    assert sum(read) < lists.size / 4
    assert set(np.array(cols)[seen.any(axis=(0, 1))]) <= {key for run in mask.reach(rows, cols) for key in run}


def test_lists_are_read_only_until_they_reach_all_keys(read: list[int]) -> None:
    lists = drawn(5000, 50)
    assert KeyLists(lists).reach(range(5000), range(S)) == (range(S),)
    assert sum(read) < lists.size / 10


def test_many_lists_reach_little_beside_their_keys() -> None:
    lists = drawn(3, 1000, 8, n_keys=500) + np.array([0, 333_333, 999_800])[:, None, None]
    cols = range(7, 10**6)
    reached = {key for run in KeyLists(lists).reach(range(1000), cols) for key in run}
    assert {key for key in lists.ravel().tolist() if key in cols} <= reached
    assert (min(reached), max(reached), len(reached) < 1300) == (cols[0], cols[-1], True)


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("way", ["single rows", "panels", "tables", "blockwise"])
@pytest.mark.parametrize(("shape", "workers"), [((2, 1, T, 9), 1), ((4, T, 150), 3), ((2, 1, 1, 150), 1)])
@pytest.mark.lengthy_in_part
def test_all_passes_are_exact(shape: Any, workers: int, way: str, rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.kernels.numba.heads.are_rows_better_alone", lambda *_: way == "single rows")
    if way == "tables":
        monkeypatch.setattr("cqs.kernels.numba.arrays.MOST_KEYS", 0)
    rng, results = np.random.default_rng(0), []
    (q, dout), (k, v) = (rng.standard_normal((2, 2, *x, 16), np.float32) for x in ((4, T), (2, S)))
    bias, kernel = ALiBi.standard(4) if workers > 1 else None, way if way == "blockwise" else "numba"
    how = {"mask": RULES[rule](KeyLists(drawn(*shape))), "bias": bias, "workers": workers, "kernel": kernel}
    for engine in map(LocalEngine, (1, 3)):
        out, lse = cqs.attention(q, k, v, return_lse=True, engine=engine, **how)
        results.append((out, *cqs.attention_backward(dout, q, k, v, out, lse, engine=engine, **how)))
    assert all(map(np.array_equal, *results, strict=True))
    by_array = {"mask": RULES[rule](as_array(drawn(*shape))), "bias": bias}
    assert_exact(out, q, k, v, lse=lse, **by_array)
    assert_exact_gradients(results[0][1:], dout, q, k, v, **by_array)
    np.testing.assert_allclose(cqs.attention_map(q, k, lse, **how), cqs.attention_map(q, k, **by_array), atol=1e-5)


@pytest.mark.parametrize("kernel", ["numba", "numpy", "reference"])
def test_keys_that_no_list_has_may_be_nan(kernel: str) -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 2, S, 8), np.float32)
    lists, is_odd = drawn(S, 5) // 2 * 2, np.arange(S)[:, None] % 2
    out = cqs.attention(q, *np.where(is_odd, np.nan, [k, v]), mask=KeyLists(lists), kernel=kernel, workers=7)
    assert_exact(out, q, k, v, mask=as_array(lists))


def test_the_loops_read_the_lists_and_take_single_rows_if_these_share_few_keys() -> None:
    n = 4000
    for lists, is_alone in ((drawn(n, 16, n_keys=n), True), (np.arange(n)[:, None] + drawn(n, 64, n_keys=99), False)):
        variation = Variation(Region.whole(n, n, KeyLists(lists) & Causal(200)), (), (1,), 1)
        assert (variation.tabled.mask, variation.has_single_rows) == (Causal(200), is_alone)


@pytest.mark.parametrize("kernel", ["numba", "numpy"])
@pytest.mark.parametrize(("n_queries", "length"), [(3000, 8), (40, 2000)])
@pytest.mark.lengthy_in_part
def test_budgets_hold(n_queries: int, length: int, kernel: str, tmp_path: Path) -> None:
    options = {"mask": KeyLists(drawn(n_queries, length, n_keys=5000)), "memory": "6 MiB", "kernel": kernel}
    shapes = (1, n_queries, 16), (1, 5000, 16), (1, 5000, 16)
    plan, peak = measured(Call(shapes, "float32", True, "file", options), tmp_path)
    assert peak <= plan.projected_bytes


def test_it_keeps_one_copy_of_lists_that_heads_share() -> None:
    lists = drawn(T, 9)
    mask, seen = KeyLists(np.broadcast_to(lists, (100, T, 9))), as_array(lists).array
    lists.fill(0)
    assert len(sent := pickle.dumps(mask)) < 2 * lists.nbytes
    assert np.array_equal(pickle.loads(sent).bind((), 100, T, S).block(range(T), range(S)), seen)


@pytest.mark.parametrize("dtype", [np.int8, np.uint32, np.int64, np.uint64])
def test_the_largest_number_of_a_type_is_no_key(dtype: Any) -> None:
    mask = KeyLists(np.array([[np.iinfo(dtype).max, 2]], dtype))
    assert (~mask).count(range(1), range(9)) == 8


def test_the_kept_lists_mean_the_same_in_32_bits() -> None:
    mask = KeyLists([[1, -1], [2, 2]])
    assert np.array_equal(KeyLists(mask.indices.astype(np.int32)).indices, mask.indices)


def test_traced_booleans_are_not_advised_to_become_keys() -> None:
    jax = pytest.importorskip("jax")
    attention, x = pytest.importorskip("cqs.jax").attention, jax.numpy.ones((1, 2, 4))
    with pytest.raises(OptionError, match="an array of bool is a `mask` itself"):
        jax.jit(lambda lists: attention(x, x, x, mask=KeyLists(lists)))(np.eye(2, dtype=bool))


def test_a_job_knows_its_lists_in_any_order(tmp_path: Path) -> None:
    x, lists = np.ones((1, S, 4), np.float32), drawn(S, 3)
    for same in (lists, lists[:, ::-1]):
        cqs.attention(x, x, x, mask=KeyLists(same), job=tmp_path / "job", workers=3)
    with pytest.raises(cqs.CQSError, match="KeyLists"):
        cqs.attention(x, x, x, mask=KeyLists(lists + 1), job=tmp_path / "job", workers=3)


@pytest.mark.parametrize(
    ("lists", "error", "message"),
    [
        (drawn(T, 3) / 2, OptionError, "`indices` must be whole numbers, got float64"),
        (drawn(T, 3) > 0, OptionError, "an array of bool is a `mask` itself"),
        (drawn(T), ShapeError, r"`x\[None\]` is one list for all queries"),
        (drawn(2, T, 3), ShapeError, r"\(2, 4, 70\), got lists for \(2, 70\); for \(B, T, K\) add an axis"),
        (np.ma.masked_less(drawn(T, 3), 0), OptionError, r"filled\(-1\)"),
        (list(np.ma.masked_less(drawn(T, 3), 0)), OptionError, r"filled\(-1\)"),
        ([[1, 2], [3]], ShapeError, "fill shorter ones with -1"),
        ([[[1], [1, 2]]], ShapeError, "fill shorter ones with -1"),
    ],
)
def test_bad_lists_are_refused(lists: Any, error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        KeyLists(lists).bind((2,), 4, T, S)
