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
import zarr
from engine_cases import ShufflingExecutor
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.engines import ExecutorEngine, LocalEngine
from cqs.masks import Causal, Documents, KeyLengths, Ranges, SlidingWindow
from cqs.schedule import Setting
from cqs.scores import ALiBi
from cqs.testing import assert_exact, assert_exact_gradients


def of(n_workers: int) -> ShufflingExecutor:
    executor = ShufflingExecutor(0)
    executor.num_workers = n_workers
    return executor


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
    x, executor = np.random.default_rng(0).standard_normal((40, 450, 64), dtype=np.float32), of(40)
    options: dict[str, Any] = {"engine": executor, "job": tmp_path / "job"}
    out = cqs.attention(x, x, x, **options)
    assert_exact(out, x, x, x)
    assert (len(executor.finished), cqs.plan(x, x, x, **options).setting.in_flight) == (40, 80)
    assert np.array_equal(cqs.attention(x, x, x, job=tmp_path / "job"), out)


@pytest.mark.parametrize("in_flight", [1, 2])
def test_a_job_has_many_tasks_however_few_are_in_flight(in_flight: int, tmp_path: Path) -> None:
    engine = ExecutorEngine(of(1), in_flight=in_flight)
    assert len(cqs.plan(*[(32, 20_000, 64)] * 3, engine=engine, job=tmp_path / "job")) >= 31


@pytest.mark.lengthy
@pytest.mark.parametrize("n", [4, 6, 12, 24])
@pytest.mark.parametrize(
    "options",
    [{}, {"mask": KeyLengths([[500, 9, 300], [1, 499, 77]]) & Causal()}, {"bias": ALiBi.standard(4)}],
    ids=["plain", "padded", "slopes"],
)
def test_blocks_of_heads_give_attention_its_gradients_and_its_map(
    n: int, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cqs.schedule.spreading._BLOCK_FLOPS", 1)
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((2, 3, H, 500, 4), dtype=np.float32) for H in (4, 2, 2))
    assert cqs.plan(q, k, v, **options, engine=of(n)).grain.kv_heads is not None
    with ThreadPoolExecutor(n) as pool:
        out, lse = cqs.attention(q, k, v, **options, engine=pool, return_lse=True)
        gradients = cqs.attention_backward(q, q, k, v, out, lse, **options, engine=pool)
        weights = cqs.attention_map(q, k, lse, rows=5, columns=7, **options, engine=pool)
    assert_exact(out, q, k, v, **options)
    assert_exact_gradients(gradients, q, q, k, v, **options)
    np.testing.assert_allclose(weights, cqs.attention_map(q, k, lse, rows=5, columns=7, **options), atol=1e-6)


@pytest.mark.parametrize(
    ("shape", "n_keys", "mask", "n"),
    [((8, 1, 8192, 64), 8192, KeyLengths([8192] + [64] * 7), 8), ((1, 16384, 64), 20_000, Causal(), 4)],
    ids=["padding", "grid"],
)
def test_masks_do_not_leave_workers_idle(shape: tuple[int, ...], n_keys: int, mask: Any, n: int) -> None:
    assert busy(cqs.plan(shape, *[(*shape[:-2], n_keys, 64)] * 2, mask=mask, engine=of(n)), n) > 0.8


def test_a_given_number_of_workers_is_the_same_cut_with_any_engine() -> None:
    shapes, engines = [(1, n, 8) for n in (2048, 4096, 4096)], (LocalEngine(1), LocalEngine(2), of(16))
    assert len({cqs.plan(*shapes, mask=SlidingWindow(9), workers=16, engine=x).cut for x in engines}) == 1


def test_rows_are_not_cut_if_few_of_them_have_all_the_work() -> None:
    mask = Ranges(0, np.where(np.arange(16384) < 1024, 32768, 0))
    assert cqs.plan((1, 16384, 8), *[(1, 32768, 8)] * 2, mask=mask, workers=16, engine=of(16)).grain.row_groups is None


@pytest.mark.parametrize(
    ("shape", "n_tasks"), [((32, 8, 1024, 64), 2), ((32, 32, 4, 16, 16), 1), ((30, 30, 30, 1, 16, 8), 1)], ids=str
)
def test_there_are_no_more_tasks_than_are_worth_it(shape: tuple[int, ...], n_tasks: int) -> None:
    assert len(cqs.plan(shape, shape, shape, engine=of(2))) == n_tasks


def test_blocks_keep_chunks_whole() -> None:
    x = zarr.create_array({}, shape=(32, 4096, 64), dtype="f4", chunks=(8, 256, 64))
    assert cqs.plan(x, x, x, engine=of(32)).grain.kv_heads == 8


def test_all_workers_get_tasks_if_fewer_may_wait() -> None:
    assert len(cqs.plan(*[(8, 5000, 64)] * 3, engine=ExecutorEngine(of(8), in_flight=8))) == 8


def test_an_executor_that_does_not_tell_its_size_has_a_worker_for_two_tasks_in_flight() -> None:
    assert len(cqs.plan(*[(8, 5000, 64)] * 3, engine=ExecutorEngine(ShufflingExecutor(0), in_flight=64))) == 32


def test_the_gradient_of_a_shared_bias_is_not_returned_for_each_head() -> None:
    x, bias, events = np.ones((8, 1024, 32), np.float32), np.zeros((1024, 1024), np.float32), []
    given = x, x, x, x, *cqs.attention(x, x, x, return_lse=True)
    cqs.attention_backward(*given, bias=bias, return_dbias=True, engine=of(8), on_event=events.append)
    assert len({event.task for event in events}) == 4  # groups of 256 tokens, and all heads


FORKED = """
import multiprocessing, signal, torch, cqs
from concurrent.futures import ProcessPoolExecutor
torch.set_num_threads(2)
x = torch.randn(2, 2000, 64).exp()  # starts the threads of PyTorch, which a forked process does not have
with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
    pool.submit(signal.alarm, 60)  # ends the process if it hangs
    cqs.attention(x, x, x, kernel="blockwise", engine=pool, workers=3)
"""


@pytest.mark.lengthy
@pytest.mark.skipif("fork" not in multiprocessing.get_all_start_methods(), reason="there is no fork")
def test_pytorch_computes_in_a_forked_process() -> None:
    pytest.importorskip("torch")
    subprocess.run([sys.executable, "-c", FORKED], check=True, timeout=200)


@pytest.mark.parametrize("n_keys", [10**6, 10**7])
def test_few_queries_with_many_keys_keep_all_workers_and_threads_busy(n_keys: int) -> None:
    plan = cqs.plan((32, 500, 128), *[(8, n_keys, 128)] * 2, engine=of(64))
    assert busy(plan, 64) > 0.8
    of_gradients = Setting("numba", threads=64, in_flight=64, call_parts=8)  # a thread for each key head
    assert cqs.Scheduler(setting=of_gradients).plan(plan.problem).setting.in_flight >= 8
