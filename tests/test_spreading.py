"""The default cut for an executor: all its workers are busy, heads are split before tokens, and results are right."""

import multiprocessing
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from engine_cases import ShufflingExecutor
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.engines import ExecutorEngine
from cqs.masks import Causal, Documents, KeyLengths, SlidingWindow
from cqs.scores import ALiBi
from cqs.testing import assert_exact, assert_exact_gradients


def of(n_workers: int) -> ExecutorEngine:
    return ExecutorEngine(ShufflingExecutor(0), in_flight=2 * n_workers)


def busy(plan: cqs.Plan, n_workers: int) -> float:
    """Return the share of the time in which workers compute, if the first that is free takes the next task."""
    ends = np.zeros(n_workers)
    for task in plan.tasks():
        ends[ends.argmin()] += plan.load(task) * prod(task.heads.shape if task.heads else plan.problem.lse_shape[:-1])
    return float(ends.mean() / ends.max())


@given(st.integers(1, 130), st.sampled_from([(1,), (3,), (8,), (12,), (5, 4), (2, 3, 7)]), st.booleans())
def test_all_workers_are_busy(n: int, heads: tuple[int, ...], is_causal: bool) -> None:
    assert busy(cqs.plan(*[(*heads, 100_000, 8)] * 3, is_causal=is_causal, engine=of(n)), n) > 0.8


@pytest.mark.parametrize("shape", [(64, 32, 4096, 64), (512, 16, 500, 64), (128, 10_000, 8)], ids=str)
@pytest.mark.parametrize("memory", [None, "64 GiB"])
def test_if_there_are_enough_heads_each_token_is_sent_once(shape: tuple[int, ...], memory: str | None) -> None:
    plan = cqs.plan(shape, shape, shape, engine=of(128), memory=memory)
    assert (plan.traffic.read, busy(plan, 128), plan.setting.in_flight) == (3 * 4 * prod(shape), 1, 256)


@pytest.mark.parametrize("mask", [SlidingWindow(4096), Documents([2048] * 64, [4096] * 64)], ids=["window", "texts"])
@pytest.mark.parametrize("workers", [None, 128])
def test_a_grid_that_would_be_mostly_empty_is_cut_into_rows(mask: Any, workers: int | None) -> None:
    plan = cqs.plan((1, 2**17, 8), *[(1, 2**18, 8)] * 2, mask=mask, workers=workers, engine=of(128))
    assert busy(plan, 128) > 0.95


def test_a_job_has_tasks_for_all_workers_and_runs_them_at_once(tmp_path: Path) -> None:
    x, executor = np.random.default_rng(0).standard_normal((40, 30, 4), dtype=np.float32), ShufflingExecutor(0)
    options: dict[str, Any] = {"engine": ExecutorEngine(executor, in_flight=80), "job": tmp_path / "job"}
    out = cqs.attention(x, x, x, **options)
    assert_exact(out, x, x, x)
    assert (len(executor.finished), cqs.plan(x, x, x, **options).setting.in_flight) == (40, 80)
    assert np.array_equal(cqs.attention(x, x, x, job=tmp_path / "job"), out)


@pytest.mark.parametrize("n", [2, 3, 6, 12, 24])
@pytest.mark.parametrize(
    "options",
    [{}, {"mask": KeyLengths([[600, 9, 300], [1, 599, 77]]) & Causal()}, {"bias": ALiBi.standard(4)}],
    ids=["plain", "padded", "slopes"],
)
def test_blocks_of_heads_give_attention_its_gradients_and_its_map(n: int, options: dict[str, Any]) -> None:
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((2, 3, H, 600, 4), dtype=np.float32) for H in (4, 2, 2))
    assert cqs.plan(q, k, v, engine=of(n)).grain.kv_heads is not None
    with ThreadPoolExecutor(n) as pool:
        out, lse = cqs.attention(q, k, v, **options, engine=pool, return_lse=True)
        gradients = cqs.attention_backward(q, q, k, v, out, lse, **options, engine=pool)
        weights = cqs.attention_map(q, k, lse, rows=5, columns=7, **options, engine=pool)
    assert_exact(out, q, k, v, **options)
    assert_exact_gradients(gradients, q, q, k, v, **options)
    np.testing.assert_allclose(weights, cqs.attention_map(q, k, lse, rows=5, columns=7, **options), atol=1e-6)


FORKED = """
import multiprocessing, signal, torch, cqs
from concurrent.futures import ProcessPoolExecutor
torch.set_num_threads(2)
x = torch.randn(2, 2000, 64).exp()  # starts the threads of PyTorch, which a forked process does not have
with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
    pool.submit(signal.alarm, 60)  # ends the process if it hangs
    cqs.attention(x, x, x, kernel="blockwise", engine=pool, workers=3)
"""


@pytest.mark.skipif("fork" not in multiprocessing.get_all_start_methods(), reason="there is no fork")
def test_pytorch_computes_in_a_forked_process() -> None:
    pytest.importorskip("torch")
    subprocess.run([sys.executable, "-c", FORKED], check=True, timeout=200)
