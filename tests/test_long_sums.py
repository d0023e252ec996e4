"""Rounding errors hardly grow with the number of keys, or of the partial results that are merged.

The errors of the plain formula do grow, so the first tests compare with results in closed form. Their terms are equal,
and all rounded in the same direction. Small blocks stand in for millions of keys.
"""

from dataclasses import replace
from functools import partial
from pathlib import Path
from tracemalloc import get_traced_memory
from typing import Any

import numpy as np
import pytest
from budgets import masks, tracing
from hypothesis import given, settings
from hypothesis import strategies as st
from slow_device import SlowDevice

import cqs
from cqs.errors import BudgetError
from cqs.kernels import KERNELS, KeyChunk, Region
from cqs.masks import Mask, Ranges
from cqs.schedule import Grain
from cqs.testing import assert_exact
from cqs.verify import verify_rows

NAMES = ["numba", "numpy", "blockwise"]
BLOCK_BYTES = 2048  # 16 rows by 32 columns


def with_sink(S: int, T: int, sink: int, score: float, dtype: str) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return q, k and v for a scale of 1: one key has this score and the value 1, all others have 0 and 3."""
    k, v = np.zeros((1, S, 1), dtype), np.full((1, S, 2), 3, dtype)
    k[0, sink], v[0, sink] = score, 1
    return np.ones((1, T, 1), dtype), k, v


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("shift", [1, 1000], ids=["small scores", "exponentials overflow"])
@pytest.mark.parametrize("sink", [0, 5000], ids=["first", "later"])
@pytest.mark.parametrize(("name", "S"), [("numba", 1 << 22), ("numpy", 1 << 16), ("blockwise", 1 << 15)])
@pytest.mark.lengthy_in_part
def test_many_small_weights_beside_a_large_one_add_up(name: str, S: int, sink: int, shift: int, dtype: str) -> None:
    score = round(np.log(S)) + 6
    q, k, v = with_sink(S, 16, sink, score, dtype)
    block_bytes = 1 << 21 if name == "numba" else BLOCK_BYTES
    found = KERNELS[name].attend(q, [KeyChunk(k + shift, v)], scale=1, block_bytes=block_bytes)
    others = (S - 1) * np.exp(-score)
    # half an ulp may be lost for each of the 96 keys in the sink's tile, and for each of the 31 tiles before a fold
    np.testing.assert_allclose(found.out, (1 + 3 * others) / (1 + others), rtol=64 * np.finfo(dtype).eps)
    error = (found.lse - np.float64(score + shift)) + found.rest - np.log1p(others)
    assert abs(error).max() <= 64 * np.finfo(dtype).eps


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("S", [250, 1000, 4096])
@pytest.mark.parametrize("name", NAMES)
def test_the_weights_of_a_repeated_key_add_up(name: str, S: int, dtype: str) -> None:
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((1, n, 16), dtype) for n in (32, 1, S))
    k = k.repeat(S, axis=1)
    out, lse = cqs.attention(q, k, v, kernel=name, return_lse=True)
    assert_exact(out, q, k, v, lse=lse)


def test_equal_terms_add_up_in_the_compiled_gradient_of_a_query() -> None:
    S = 1000 * 3072
    q, k, v = np.zeros((1, 16, 1), np.float32), np.full((1, S, 1), 0.7, np.float32), np.zeros((1, S, 1), np.float32)
    out, lse, dlse = np.zeros_like(q), np.full((1, 16), 15, np.float32), np.ones((1, 16), np.float32)
    dq = cqs.attention_backward(np.zeros_like(q), q, k, v, out, lse, dlse=dlse, workers=1, kernel="numba")[0]
    np.testing.assert_allclose(dq, S * np.exp(-15) * 0.7, rtol=32 * np.finfo(np.float32).eps)


@pytest.mark.parametrize("value", [np.inf, -np.inf, np.nan, 3e38])
@pytest.mark.parametrize("name", NAMES)
def test_huge_values_of_earlier_blocks_reach_only_the_rows_that_see_them(name: str, value: float) -> None:
    S, rng = 7000, np.random.default_rng(0)
    q, k, v = (rng.standard_normal((1, n, 4), dtype=np.float32) for n in (16, S, S))
    v[0, :40, 0] = value
    mask = Ranges([0] * 8 + [40] * 8, [S] * 16)
    found = KERNELS[name].attend(
        q, [KeyChunk(k, v)], scale=0.1, region=Region.whole(16, S, mask), block_bytes=BLOCK_BYTES
    )
    assert_exact(found.out, q, k, v, mask=mask, scale=0.1, lse=found.lse)


def test_a_row_of_the_numpy_kernel_keeps_its_bits_if_another_needs_a_running_maximum() -> None:
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((1, n, 4), dtype=np.float32) for n in (16, 3000, 3000))
    q[..., 0], k[..., 0], k[0, 2000, 0] = 0, 0, 1
    peaked = q.copy()
    peaked[0, -1, 0] = 1000
    a, b = (KERNELS["numpy"].attend(x, [KeyChunk(k, v)], scale=1, block_bytes=BLOCK_BYTES) for x in (q, peaked))
    np.testing.assert_array_equal(a.out[:, :-1], b.out[:, :-1])


def with_mean(T: int, S: int, width: int = 8, lead: tuple[int, ...] = (1,)) -> list[np.ndarray]:
    """Return q, k and v whose values add up, rather than cancel."""
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((*lead, n, width), dtype=np.float32) for n in (T, S, S))
    return [q, k, v + 1]


def by_steps(plan: cqs.Plan, qkv: list[np.ndarray], out: np.ndarray) -> cqs.Partial:
    tiler, worker = cqs.Tiler(plan, out), cqs.Worker.of(plan, cqs.ArraySource(*qkv))
    for task in plan.tasks():
        tiler.add(worker.run(task))
    return tiler.result()


@pytest.mark.lengthy
@pytest.mark.parametrize("kernel", ["numba", "numpy"])
def test_thousands_of_parts_of_a_file_pass_the_check(kernel: str, tmp_path: Path) -> None:
    q, k, v = with_mean(32, 1 << 18)
    paths = [tmp_path / "k.npy", tmp_path / "v.npy"]
    for path, array in zip(paths, (k, v), strict=True):
        np.save(path, array)
    with pytest.raises(BudgetError) as refused:
        cqs.plan(q, *paths, memory=1, workers=1, kernel=kernel)
    options: dict[str, Any] = {"memory": refused.value.least_bytes, "workers": 1, "kernel": kernel}
    assert cqs.plan(q, *paths, **options).grain.keys == 128
    assert verify_rows(cqs.attention(q, *paths, **options), q, k, v).passed


@pytest.mark.parametrize("way", ["in place", "to a file", "on a device"])
@pytest.mark.lengthy_in_part
def test_thousands_of_tasks_with_the_same_queries_are_exact(way: str, tmp_path: Path) -> None:
    qkv = with_mean(4, 6000, width=64)
    ways = {"to a file": {"out": tmp_path / "out.npy"}, "on a device": {"devices": [SlowDevice(0, delay=0)]}}
    options: dict[str, Any] = {"workers": 1500, "return_lse": True, **ways.get(way, {})}
    out, lse = cqs.attention(*qkv, **options)
    assert_exact(out, *qkv, lse=lse)


@settings(max_examples=settings().max_examples // 3)
@given(mask=masks(600), n_rows=st.integers(1, 2), kv_heads=st.sampled_from([None, 1]), W=st.integers(257, 400))
def test_runs_of_tasks_follow_masks_rows_and_heads(mask: Mask | None, n_rows: int, kv_heads: int, W: int) -> None:
    qkv = with_mean(600, 600, lead=(2, 1))
    plan = cqs.plan(*qkv, mask=mask, workers=W, strategy="tiles", return_lse=True)
    plan = replace(plan, grain=Grain(kv_heads, n_rows))
    assert plan.merges_in_runs
    found = by_steps(plan, qkv, np.empty_like(qkv[0]))
    assert_exact(found.out, *qkv, mask=mask, lse=found.lse)


@settings(max_examples=settings().max_examples // 3)
@given(mask=masks(600), rows=st.integers(300, 600), keys=st.integers(2, 4))
def test_runs_of_streamed_keys_follow_masks(mask: Mask | None, rows: int, keys: int) -> None:
    qkv = with_mean(600, 600, lead=(2, 1))
    plan = cqs.plan(*qkv, mask=mask, workers=1, strategy="tiles", return_lse=True)
    found = by_steps(replace(plan, grain=Grain(None, 1, rows, keys)), qkv, np.empty_like(qkv[0]))
    assert_exact(found.out, *qkv, mask=mask, lse=found.lse)


@pytest.mark.lengthy
@pytest.mark.parametrize(("W", "grain"), [(1, Grain(None, 1, 2000, 2, 1 << 16)), (130, Grain(None, 1))])
def test_plans_count_the_second_sums(W: int, grain: Grain) -> None:
    qkv = with_mean(8000, 260, width=256)
    out = np.empty_like(qkv[0])
    plan = cqs.plan(*qkv, workers=W, strategy="tiles", out=out)
    plan = replace(plan, grain=grain, setting=replace(plan.setting, in_flight=1, threads=1))
    with tracing():
        by_steps(plan, qkv, out)
        assert 2 * out.nbytes < get_traced_memory()[1] <= plan.projected_bytes


def test_larger_parts_are_taken_if_that_saves_the_second_sums(tmp_path: Path) -> None:
    np.lib.format.open_memmap(path := tmp_path / "x.npy", "w+", np.float32, (1, 20_000, 128))
    plan_for = partial(cqs.plan, path, path, path, workers=1, strategy="tiles", out=tmp_path / "out.npy")
    with pytest.raises(BudgetError) as refused:
        plan_for(memory=1)
    plan = plan_for(memory=refused.value.least_bytes)
    assert not plan.grain.has_runs(plan.problem)
    with pytest.raises(BudgetError):
        plan_for(memory=refused.value.least_bytes - 1)
