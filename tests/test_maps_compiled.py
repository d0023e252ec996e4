"""Maps by compiled loops: every kind of table gives the weights of the formula, in bits that no thread changes."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from test_maps import binned, weights_of
from test_numba_entries import BIASES, MASKS, inputs

import cqs
from cqs.engines import LocalEngine
from cqs.errors import ShapeError
from cqs.kernels.numba.cut import CallCut
from cqs.kernels.numba.modules import compiled
from cqs.maps import Bins, MapWorker, numba
from cqs.masks import Causal, Dense, Predicate, Sinks, SlidingWindow
from cqs.schedule import scratch
from cqs.schedule.block_sizes import LINE_BYTES, numba_block
from cqs.schedule.call_shape import CallShape
from cqs.sources import ArrayInput

SHARED = {
    "none": None,
    "causal": Causal(),
    "window and sinks": SlidingWindow(70) | Sinks(3),
    "keys": Dense(np.arange(700)[None] % 250 < 120),
    "function": Predicate(lambda b, h, i, j: (i + j) % 3 > 0),
}


@pytest.fixture
def only_loops(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("cqs.maps.kernel._sum_stack")


def assert_as_the_formula(q: np.ndarray, k: np.ndarray, rows: Any, columns: Any, mask: Any, **options: Any) -> None:
    """Compare with the attention of the reference kernel, in float64, to values that mark each key."""
    T, S = q.shape[-2], k.shape[-2]
    marks = np.broadcast_to(np.eye(S), (*k.shape[:-1], S))
    weights = cqs.attention(
        q.astype(float), k.astype(float), marks, mask=mask, bias=options.get("bias"), kernel="reference"
    )
    found = cqs.attention_map(q, k, rows=rows, columns=columns, mask=mask, **options)
    np.testing.assert_allclose(
        found, binned(weights, Bins.of("rows", rows, T), Bins.of("columns", columns, S)), rtol=1e-5
    )


@pytest.mark.parametrize("kind", MASKS)
@pytest.mark.parametrize(("T", "S", "workers"), [(1, 200, 1), (70, 33, 2), (130, 130, 3)])
@pytest.mark.lengthy_in_part
def test_masks_of_entries_and_heads(kind: str, T: int, S: int, workers: int, only_loops: None) -> None:
    q, k, _ = inputs(3, 4, 2, T, S)
    assert_as_the_formula(q, k, 7, 11, MASKS[kind](3, T, S), workers=workers)


@pytest.mark.parametrize("bias", BIASES)
@pytest.mark.parametrize("kind", ["caches", "a function"])
@pytest.mark.parametrize("can_share", [True, False])
def test_biases_in_one_call_or_in_one_for_each_mask(bias, kind, can_share, only_loops, monkeypatch) -> None:
    monkeypatch.setattr(CallCut, "can_share", property(lambda cut: can_share or not cut.variation.masks))
    q, k, _ = inputs(3, 4, 2, 9, 110)
    assert_as_the_formula(q, k, 4, 13, MASKS[kind](3, 9, 110), bias=BIASES[bias](3, 4, 9, 110), engine=LocalEngine(4))


@pytest.mark.parametrize("kind", SHARED)
@pytest.mark.parametrize("bins", [(1, 700), (700, 2), (9, [0, 1, 2, 95, 96, 97, 500])], ids=str)
def test_blocks_that_see_too_much_for_one_table(kind: str, bins: Any, only_loops: None, monkeypatch) -> None:
    monkeypatch.setattr(numba, "MOST_WORK", 1 << 21)
    q, k, _ = inputs(1, 2, 1, 700, 700, "float16")
    assert_as_the_formula(q, k, *bins, SHARED[kind])


@pytest.mark.parametrize("kind", SHARED)
def test_threads_that_share_a_task_change_no_bit(kind: str, only_loops: None) -> None:
    q, k = np.random.default_rng(0).standard_normal((2, 6, 700, 64))
    first, *others = (
        cqs.attention_map(q, k[:3], rows=2, columns=3, mask=SHARED[kind], workers=1, engine=LocalEngine(threads))
        for threads in (1, 2, 5)
    )
    assert all(np.array_equal(first, other) for other in others)


@pytest.mark.parametrize("options", [{"scale": 0.0}, {"softcap": 1e30}], ids=str)
def test_array_code_computes_what_the_loops_cannot(options: dict[str, float]) -> None:
    q, k, _ = inputs(2, 4, 2, 20, 30)
    np.testing.assert_allclose(cqs.attention_map(q, k, **options), weights_of(q, k, **options), rtol=1e-5)


def test_weights_near_the_smallest_numbers_keep_their_digits(only_loops: None) -> None:
    k = np.float32([0, -50, -87, -95]).reshape(1, 4, 1)
    found = cqs.attention_map(np.ones((1, 1, 1), np.float32), k)
    np.testing.assert_allclose(found, np.exp(k.mT.astype(float)), rtol=3e-7, atol=2e-45)


def test_a_log_sum_exp_that_is_far_too_low_gets_a_warning() -> None:
    q, k, _ = inputs(1, 2, 2, 20, 20)
    with pytest.warns(RuntimeWarning, match="`lse` does not fit these scores"):
        cqs.attention_map(q, k, np.full(q.shape[:-1], -60, np.float32))


@pytest.mark.parametrize(("heads", "threads", "n_tasks"), [(4, 2, 1), (1, 2, 2), (3, 2, 2), (6, 4, 2)])
def test_heads_that_do_not_suit_the_threads_get_several_tasks(heads, threads, n_tasks, monkeypatch) -> None:
    tasks, run = [], MapWorker.run
    monkeypatch.setattr(MapWorker, "run", lambda self, task, *a, **o: tasks.append(task) or run(self, task, *a, **o))
    q = np.zeros((heads, 2048, 64), np.float32)
    cqs.attention_map(q, q, q[..., 0] + 8, engine=LocalEngine(threads))
    assert len(tasks) == n_tasks


@given(rows=st.integers(1, 600), width=st.integers(1, 600), block_bytes=st.sampled_from([1 << 16, 1 << 21]))
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_plans_count_all_buffers(dtype: str, rows: int, width: int, block_bytes: int) -> None:
    call = CallShape(1, 1, 2, rows, 1, width, width, np.dtype(dtype).itemsize, is_gathered=False, is_masked=False)
    sizes = compiled("maps", dtype).room_sizes(numba_block(replace(call, value_width=1), block_bytes).lanes, width)
    assert sum(size * call.itemsize + LINE_BYTES for size in sizes) <= scratch.map_bytes(call, block_bytes, False)


@pytest.mark.parametrize("name", ["q", "k", "lse", "rest"])
@pytest.mark.parametrize("change", [lambda x: x[:1], lambda x: x[:, :9], np.float16], ids=["heads", "tokens", "dtype"])
def test_a_worker_refuses_inputs_that_the_loops_would_read_beyond(name: str, change: Any) -> None:
    x = np.ones((4, 50, 8), np.float32)
    arrays = {"q": x, "k": x, "lse": x[..., :1], "rest": x[..., :1]}
    given = {key: ArrayInput(change(array) if key == name else array) for key, array in arrays.items()}
    with pytest.raises(ShapeError, match=f"`{name}` must be"):
        MapWorker(cqs.plan(x, x, x).problem, **given, bins=(Bins.of("rows", 2, 50),) * 2, kernel="numba")


def test_a_batch_entry_may_read_another_of_two_arrays_than_the_whole_call() -> None:
    rng, T, S = np.random.default_rng(0), 160, 2304
    q, k = (rng.standard_normal((2, 16, n, 8), np.float32) for n in (T, S))
    padding, of_heads = np.ones((2, 1, T, S), bool), rng.integers(2, size=(2, 16, T, S), dtype=bool)
    padding[0, ..., 2000:] = padding[1, :, 100:, :64] = False
    found = cqs.attention_map(q, k, rows=4, columns=4, mask=Dense(padding) & of_heads)
    weights = np.exp(q[:, -1].astype(float) @ k[:, -1].mT / 8**0.5) * padding[:, 0] * of_heads[:, -1]
    expected = (weights / weights.sum(-1, keepdims=True)).reshape(2, 4, T // 4, 4, -1).sum(-1).mean(2)
    np.testing.assert_allclose(found[:, -1], expected, rtol=1e-5)


def test_array_code_sums_large_scores_by_its_own_lse() -> None:
    q, k = np.random.default_rng(0).standard_normal((2, 2, 300, 16), np.float32)
    sums = cqs.attention_map(q, k, rows=300, columns=4, scale=11000.0, kernel="blockwise").sum(axis=-1)
    np.testing.assert_allclose(sums, 1, rtol=1e-5)
