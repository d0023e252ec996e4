"""Under a sparse array, each row may be a block. That must not change its scores, nor slow array code down."""

import tracemalloc
from typing import Any

import numpy as np
import pytest
from budgets import tracing
from test_gathered_keys import chosen, cut

import cqs
from cqs.engines import LocalEngine
from cqs.kernels.numba import kernel
from cqs.masks import Dense
from cqs.schedule.call_shape import CallShape
from cqs.testing import assert_exact

N = 1100
SEEN = chosen(0.005, N, N) | np.eye(N, dtype=bool)


def inputs() -> np.ndarray:
    return np.random.default_rng(0).standard_normal((3, 1, N, 32), np.float32)


def counted(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str) -> list[None]:
    calls, function = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: calls.append(None) or function(*args))
    return calls


@pytest.mark.parametrize("T", [3, 100])
@pytest.mark.parametrize("are_alone", [False, True])
def test_huge_scores_are_rounded_alike_if_only_one_pass_takes_single_rows(T: int, are_alone: bool, monkeypatch) -> None:
    monkeypatch.setattr(kernel, "_pieces", lambda dtype: 0)  # AMX rounds in its own way
    q, k, v = inputs()
    q, mask = q[:, :T] * 1e9, SEEN[:T]
    monkeypatch.setattr("cqs.kernels.numba.heads.are_rows_better_alone", lambda *_: are_alone)
    out, lse = cqs.attention(q, k, v, mask=mask, return_lse=True)
    monkeypatch.setattr("cqs.kernels.numba.heads.are_rows_better_alone", lambda *_: not are_alone)
    assert cqs.attention_backward(np.ones_like(q), q, k, v, out, lse, mask=mask).dv[..., 0].sum() == T
    np.testing.assert_allclose(cqs.attention_map(q, k, lse, mask=mask).sum(axis=-1), 1, rtol=1e-6)


@pytest.mark.parametrize("size", [1, 1e-35, 1e-40])
def test_rows_of_zeros_and_tiny_rows_are_computed_once(size: float, monkeypatch) -> None:
    (q, k, v), calls = inputs(), counted(monkeypatch, kernel._Call, "_attend_carefully")
    v *= size * (np.arange(N)[:, None] % 20 == 0)
    assert_exact(cqs.attention(q, k, v, mask=SEEN, workers=1), q, k, v, mask=SEEN)
    assert not calls


@pytest.mark.parametrize("poison", [np.nan, -np.inf])
def test_array_code_gets_whole_blocks_whichever_threads_had_their_rows(poison: float, monkeypatch) -> None:
    q, k, v = inputs()
    v[:, ::20, 0] = poison

    def results(**options: Any) -> list[np.ndarray]:
        out, lse = cqs.attention(q, k, v, mask=SEEN, workers=1, return_lse=True, **options)
        return [out, lse, *cqs.attention_backward(q, q, k, v, out, lse, mask=SEEN, workers=1, **options)]

    expected, calls = results(kernel="blockwise"), counted(monkeypatch, cqs.kernels.Region, "hidden")
    found = results(engine=LocalEngine(1))
    assert 0 < len(calls) < N // 4
    np.testing.assert_equal(results(engine=LocalEngine(3)), found)
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(one, other, atol=1e-4)


@pytest.mark.parametrize("dense", [np.s_[:0], np.s_[1:], np.s_[:, :150], np.s_[:, -150:]])
def test_dense_heads_or_rows_keep_all_rows_together(dense: Any) -> None:
    seen = chosen(0.005, 2, 400, N)
    seen[dense] = True
    assert cut(Dense(seen), 400, N, 2).variation.has_single_rows == (seen[dense].size == 0)


@pytest.mark.lengthy
def test_plans_count_a_block_for_each_row(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.kernels.numba.heads.are_rows_better_alone", lambda *_: True)
    q, k = np.ones((1, 200_000, 4), np.float32), np.ones((1, 520, 4), np.float32)
    mask = np.lib.stride_tricks.sliding_window_view(chosen(0.01, 200_519), 520)
    options: dict[str, Any] = {"mask": mask, "workers": 1, "engine": LocalEngine(1)}
    cqs.attention(k, k, k)  # loads the compiled code
    plan = cqs.plan(q, k, k, **options)
    with tracing():
        cqs.attention(q, k, k, **options)
        assert tracemalloc.get_traced_memory()[1] <= plan.projected_bytes


def test_rows_of_a_transposed_array_stay_together() -> None:
    for seen, are_alone in (chosen(0.005, 2, 400, N), True), (chosen(0.005, 2, N, 400).mT, False):
        for mask in Dense(seen), Dense(seen) | cqs.masks.Sinks(1):
            assert cut(mask, 400, N, 2).variation.has_single_rows == are_alone
        bound = Dense(seen).bind((), 2, 400, N)
        assert bound.at((1,)).storage is bound.storage


@pytest.mark.parametrize(("S", "H", "are_alone"), [(512, 8, False), (512, 16, True), (64, 128, True), (32, 128, False)])
def test_many_heads_gather_from_fewer_keys_and_plans_know_it(S: int, H: int, are_alone: bool) -> None:
    mask = Dense(chosen(0.02, 400, S))
    assert cut(mask, 400, S, H).variation.has_single_rows == are_alone
    plan = cqs.plan((H, 400, 64), (1, S, 64), (1, S, 64), mask=mask, workers=1)
    assert CallShape.of(plan.problem, plan.grain, plan.sizes).may_split_rows == are_alone
