"""Budgets hold for shapes in which one temporary array, which is usually small, is larger than all the rest."""

import tracemalloc
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
from budgets import MIB, least_named, plans, tracing

import cqs
from cqs.engines import LocalEngine
from cqs.errors import BudgetError
from cqs.masks import KeyLengths
from cqs.scores import ALiBi, Relative
from cqs.units import parse_bytes


def ones(*shape: int, dtype: str = "float32") -> np.ndarray:
    return np.ones(shape, dtype)


def holds(call: Callable[..., Any], memory: float | None = None) -> None:
    """Assert that a call holds a budget in MiB, by default the least. It runs twice, to load all code first."""
    call = partial(call, engine=LocalEngine(1))
    with pytest.raises(BudgetError) as refusal:
        call(memory=1)
    budget = parse_bytes("memory", least_named(refusal.value)) if memory is None else int(memory * MIB)
    call(memory=budget)
    with tracing():
        call(memory=budget)
        assert tracemalloc.get_traced_memory()[1] <= budget


def forward(q: np.ndarray, k: np.ndarray, v: np.ndarray, **options: Any) -> Callable[..., Any]:
    return partial(cqs.attention, q, k, v, out=np.empty((*q.shape[:-1], v.shape[-1]), q.dtype), **options)


def backward(q: np.ndarray, k: np.ndarray, **options: Any) -> Callable[..., Any]:
    into = [np.empty_like(x) for x in (q, k, k)]
    return partial(cqs.attention_backward, q, q, k, k, q, q[..., 0] * 20, into=into, **options)


def test_a_map_of_transposed_keys() -> None:
    q, k = ones(512, 1, 64), ones(128, 512, 64).swapaxes(0, 1)
    lse = np.full((512, 1), 8 + np.log(128), np.float32)
    holds(partial(cqs.attention_map, q, k, lse, rows=1, columns=1), 6)


def test_keys_that_blas_does_not_take() -> None:
    holds(forward(ones(1, 1, 512), ones(1, 512, 8192).mT, ones(1, 8192, 2), kernel="numpy"), 1.5)


@pytest.mark.parametrize(("kernel", "memory"), [("numpy", 3), ("blockwise", 24.8), ("reference", None)])
def test_wide_values_that_are_not_finite(kernel: str, memory: float | None) -> None:
    v = ones(1, 1024, 4096)
    v[..., 0] = np.inf
    holds(forward(ones(1, 1, 2), ones(1, 1024, 2), v, kernel=kernel), memory)


@pytest.mark.lengthy
def test_merging_one_query_of_many_heads() -> None:
    holds(forward(ones(1024, 8, 2), ones(1, 8, 2), ones(1, 8, 2048), kernel="numpy", strategy="cqs"))


@pytest.mark.lengthy
def test_rounding_one_query_of_many_heads() -> None:
    q, k, v = (ones(*shape, dtype="float16") for shape in [(1024, 2, 2), (1, 8, 2), (1, 8, 2048)])
    holds(forward(q, k, v, kernel="numpy"))


@pytest.mark.lengthy
def test_sink_logits_of_many_entries() -> None:
    k = ones(32768, 1, 2, 2)
    holds(forward(ones(32768, 32, 1, 2), k, k, sink_logits=ones(32)), 3)


def test_a_relative_bias_of_few_keys() -> None:
    q, k, table = (ones(*shape, dtype="float64") for shape in [(1, 2048, 2), (1, 4, 2), (2051,)])
    holds(backward(q, k, bias=Relative(table), return_dbias=True, kernel="blockwise"), 2.4)


def test_shares_of_single_heads() -> None:
    holds(backward(ones(4, 800, 64), ones(4, 8192, 64), bias=ALiBi.standard(4), workers=1), 30)


def test_shares_of_the_last_heads() -> None:
    holds(backward(ones(7, 300, 64), ones(7, 16384, 64), workers=1), 50)


def test_gradients_of_one_padded_entry() -> None:
    holds(backward(ones(2, 32, 2048, 64), ones(2, 1, 16, 64), mask=KeyLengths([9, 16]), workers=1))


def test_a_bias_of_keys_that_are_left_out() -> None:
    options = {"bias": ones(2047, 2048), "return_dbias": True, "mask": KeyLengths(2000), "workers": 1}
    holds(backward(ones(1, 2047, 4), ones(1, 2048, 4), **options))


def test_a_soft_cap_needs_no_shares_of_single_heads() -> None:
    holds(backward(ones(8, 512, 64), ones(8, 8192, 64), softcap=30.0, workers=1), 50)
    with plans() as chosen:
        backward(ones(8, 512, 64), ones(8, 8192, 64), softcap=30.0, workers=1)(memory="50 MiB", engine=LocalEngine(2))
    assert chosen[0].n_tasks == 1


def test_few_queries_keep_their_threads_under_a_budget_that_has_room() -> None:
    plan = partial(cqs.plan, (8, 1, 128), *[(1, 10**6, 128)] * 2, engine=LocalEngine(8), kernel="numpy")
    usual = plan()
    assert plan(memory=usual.projected_bytes).setting.in_flight == usual.setting.in_flight == 8
    assert plan(memory=usual.projected_bytes // 4).projected_bytes <= usual.projected_bytes // 4


def test_planning_holds_no_list_of_the_rows_of_its_candidates() -> None:
    plan = partial(cqs.plan, mask=cqs.masks.SlidingWindow(64), memory="4 MiB", out=cqs.sources.NOWHERE)
    plan(*[(1, 10**4, 64)] * 3)  # imports
    tracemalloc.start()
    try:
        plan(*[(1, 10**7, 64)] * 3)
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()


def test_small_inputs_are_refused_if_the_output_or_the_scores_do_not_fit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.call.total_memory", lambda: 128 << 20)
    q, k, v = (np.ones(shape, np.float32) for shape in ((1, 500_000, 2), (1, 16, 2), (1, 16, 256)))
    with pytest.raises(BudgetError, match=r"`memory` must be given.*have to go to files"):
        cqs.attention(q, k, v)
    with pytest.raises(BudgetError, match="`memory` must be given"):
        cqs.attention(*[q[:, :8000]] * 3, kernel="reference")


def test_so_are_tensors_that_pytorch_computes_with(monkeypatch: pytest.MonkeyPatch) -> None:
    x = pytest.importorskip("torch").ones(1, 8000, 2)
    monkeypatch.setattr("cqs.call.total_memory", lambda: 128 << 20)
    with pytest.raises(BudgetError, match="`memory` must be given"):
        cqs.attention(x, x, x, kernel="reference")


def test_a_log_sum_exp_that_takes_most_of_the_budget() -> None:
    k = ones(16, 4, 2)
    holds(forward(ones(16, 1 << 17, 2), k, k, return_lse=True), 14)


@pytest.mark.lengthy
def test_short_tiles_of_long_tables_that_entries_share() -> None:
    q, k, table = ones(2, 16, 1, 4), ones(2, 16, 64_000, 4), ones(16, 64_000)
    call = backward(q, k, bias=Relative(table), return_dbias=True, kernel="blockwise", workers=1000)
    holds(partial(call, into=[np.empty_like(x) for x in (q, k, k, table)]), 6.7)
