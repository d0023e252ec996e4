"""What only matters on many cores: which threads get work, and how little is left to one thread at a time."""

import threading
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from ml_dtypes import bfloat16

import cqs
from cqs.backend.arrays import row_dots
from cqs.backend.threads import Threads, compute_threads
from cqs.backward.deltas import compiled_row_dots
from cqs.engines import LocalEngine
from cqs.masks import SlidingWindow

MANY = LocalEngine(64)


def threads_of_a_call(n_threads: int) -> set[threading.Thread]:
    """Return the threads that share some work which needs them all at once."""
    barrier, seen = threading.Barrier(n_threads, timeout=60), set[threading.Thread]()
    with compute_threads() as pool:
        pool.share(range(n_threads), lambda *_: (seen.add(threading.current_thread()), barrier.wait()), n_threads)
    return seen


def test_small_calls_after_a_large_one_keep_to_the_same_threads() -> None:
    of_large = threads_of_a_call(16)
    of_small = set().union(*(threads_of_a_call(3) for _ in range(20)))
    assert len(of_small) == 3
    assert of_small < of_large == threads_of_a_call(16)


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("dtype", ["float16", "float32"])
@pytest.mark.parametrize("heads", [(1,), (3,), (2, 5)])
def test_rows_that_threads_share_keep_their_bits(heads: tuple[int, ...], dtype: str, workers: int) -> None:
    dout, *qkv = np.random.default_rng(0).standard_normal((4, *heads, 70, 24)).astype(dtype)
    arrays = dout, *qkv, *cqs.attention(*qkv, return_lse=True)
    expected = cqs.attention_backward(*arrays, workers=workers, engine=LocalEngine(1))
    with patch("cqs.backend.row_passes._LEAST_NUMBERS", 1), patch("cqs.backward.deltas._LEAST_NUMBERS", 1):
        np.testing.assert_array_equal(cqs.attention_backward(*arrays, workers=workers, engine=LocalEngine(7)), expected)


@pytest.mark.parametrize("dtypes", [("f2", "f2"), (bfloat16, "f4"), ("f4", "f4"), ("f8", "f8")])
def test_compiled_deltas_have_the_bits_of_numpy(dtypes: tuple[Any, Any]) -> None:
    pytest.importorskip("numba")
    rng, wide = np.random.default_rng(0), np.promote_types(dtypes[1], "f4")
    for width in range(4, 270, 4):
        a, b = (rng.standard_normal((2, 3, 9, width)).astype(dtype) for dtype in dtypes)
        a[0, 0, :3, 1], a[0, 1] = (np.inf, np.nan, 1e-7), 0
        for x in (a, np.asfortranarray(a), a[::-1, :, :, ::-1], np.broadcast_to(a[1, 0, 0, 0], a.shape)):
            with patch("cqs.backward.deltas._LEAST_NUMBERS", 1):
                np.testing.assert_array_equal(compiled_row_dots(x, b, wide, 1), row_dots(x, b, wide), strict=True)


def test_short_heads_are_not_cut_into_more_units_than_their_python_is_worth() -> None:
    pytest.importorskip("numba")
    x = np.zeros((64, 12, 128, 16), np.float32)
    with patch.object(Threads, "share", autospec=True, side_effect=Threads.share) as share:
        cqs.attention_backward(x, x, x, x, x, x[..., 0], engine=MANY, check_weights=False)
    assert 8 < max(len(call.args[1]) for call in share.call_args_list) < 32


def plan_of_a_map(shape: tuple[int, ...], **options: Any) -> cqs.Plan:
    x = np.zeros(shape, np.float32)
    with patch.object(LocalEngine, "run", autospec=True, side_effect=LocalEngine.run) as run:
        cqs.attention_map(x, x, x[..., 0] + 20, rows=2, columns=2, engine=MANY, **options)
    return run.call_args.args[1]


def test_a_short_map_has_fewer_tasks_than_threads() -> None:
    assert 8 <= len(plan_of_a_map((1, 16384, 64), is_causal=True)) <= 16


def test_a_window_is_cut_into_groups_of_queries_even_if_all_run_at_once() -> None:
    plan = plan_of_a_map((8, 32768, 32), mask=SlidingWindow(256))
    assert (plan.strategy, plan.grain.row_groups) == ("tiles", 8)


def test_the_numpy_kernel_keeps_large_blocks_rather_than_many_threads() -> None:
    plan = cqs.plan(*[(1, 16384, 64)] * 3, is_causal=True, kernel="numpy", memory="32 MiB", engine=MANY)
    assert plan.grain.block_bytes >= 1 << 20
    assert plan.setting.threads >= 4


@pytest.mark.parametrize(("shape", "memory"), [((1, 32768, 128), "64 MiB"), ((1, 8192, 256), "32 MiB")])
def test_tasks_of_the_numpy_kernel_have_rows_for_several_threads(shape: tuple[int, ...], memory: str) -> None:
    plan = cqs.plan(shape, shape, shape, kernel="numpy", memory=memory, engine=LocalEngine(8))
    assert plan.sizes.query_rows >= 1024
    assert plan.setting.threads >= 4


def test_no_queries_need_no_threads_under_a_budget() -> None:
    x = np.zeros((8, 9000, 64), np.float32)
    out = cqs.attention(x[:, :0], x, x, kernel="numpy", memory="1 GB", strategy="tiles", engine=LocalEngine(2))
    assert out.shape == (8, 0, 64)
