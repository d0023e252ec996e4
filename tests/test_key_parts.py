"""Gradients of few queries and many keys are computed for a part of the keys at a time."""

from functools import partial
from pathlib import Path
from tracemalloc import get_traced_memory
from typing import Any

import array_api_strict
import numpy as np
import pytest
import zarr
from budgets import MIB, plans, tracing
from problems import DTYPES
from test_local_masks import plan_of

import cqs
from cqs.engines import LocalEngine
from cqs.masks import Causal, Documents, KeyLengths, SlidingWindow
from cqs.testing import assert_exact_gradients

S = 1 << 19


def planned(heads: int = 1, n_queries: int = 32, n_keys: int = S, k: Any = None, **options: Any) -> cqs.Plan:
    q, ones = (np.broadcast_to(np.float32(1), (heads, n, 64)) for n in (n_queries, n_keys))
    k, options = ones if k is None else k, {"engine": LocalEngine(2), "check_weights": False} | options
    return plan_of(partial(cqs.attention_backward, q, q, k, k, q, q[..., 0], **options))


@pytest.mark.parametrize("mask", [None, Causal(S - 32)])
def test_a_part_has_all_queries_and_8_mib_of_sums(mask: Any) -> None:
    plan = planned(mask=mask)
    assert len(plan) == 32
    assert [len(task.strips[0].query) for task in plan.tasks()] == [32] * 32


@pytest.mark.parametrize(
    "options",
    [
        {"workers": 2},
        {"strategy": "tiles"},
        {"n_keys": S // 8},  # little to save
        {"n_queries": S // 8, "n_keys": S // 4},  # the results would be mostly dq
        {"mask": SlidingWindow(99, offset=S - 32)},
        {"mask": Documents([1] * 32, [S // 32] * 32)},  # sparse, but it reaches all keys
        {"return_dk": False, "return_dv": False},
        {"heads": 16},  # a single task holds little more than it returns
    ],
    ids=lambda options: next(iter(options)),
)
def test_other_calls_keep_their_few_tasks(options: dict[str, Any]) -> None:
    pytest.importorskip("numba")
    assert len(planned(**options)) <= 2


@pytest.mark.parametrize("n_keys", [S // 4, S // 2 - 1, S])
def test_keys_are_cut_for_one_gradient_where_they_are_for_both(n_keys: int) -> None:
    assert min(len(planned(n_keys=n_keys, return_dv=x)) for x in (False, True)) >= 16


def test_threads_do_not_hold_more_sums_for_one_gradient_than_for_both() -> None:
    pytest.importorskip("numba")
    both, one = (planned(n_queries=2048, n_keys=140_000, return_dv=x) for x in (True, False))
    assert min(len(both), len(one)) > 1


def test_many_threads_get_smaller_parts_unless_they_would_hold_most_at_once() -> None:
    assert [len(planned(engine=LocalEngine(n))) for n in (8, 32)] == [64, 128]
    assert len(planned(engine=LocalEngine(64))) <= 64


def test_a_part_has_several_chunks_of_a_file(tmp_path: Path) -> None:
    assert len(planned(k=zarr.zeros((1, S, 64), chunks=(1, S // 64, 64), dtype="f", store=tmp_path / "k"))) == 16


@pytest.mark.parametrize(("mask", "strategy"), [(None, "tiles"), (KeyLengths([300, 11]) & Causal(200), "tree")])
@pytest.mark.parametrize(("dtype", "library"), [("float16", np), ("bfloat16", np), ("float32", array_api_strict)])
def test_gradients_of_keys_from_a_single_task_are_exact(dtype: str, library: Any, mask: Any, strategy: str) -> None:
    rng = np.random.default_rng(0)
    arrays = [rng.standard_normal((2, *shape, 8)).astype(DTYPES[dtype]) for shape in [(4, 9)] * 2 + [(2, 300)] * 2]
    results = cqs.attention(*(x.astype(np.float32) for x in arrays[1:]), mask=mask, return_lse=True)
    got = cqs.attention_backward(*map(library.asarray, (*arrays, *results)), mask=mask, workers=7, strategy=strategy)
    assert_exact_gradients(got, *arrays, mask=mask)


def test_arrays_that_are_given_get_zeros_for_hidden_keys() -> None:
    dout, q, k, v = (np.random.default_rng(n).standard_normal((1, 3 if n < 2 else 900, 4)) for n in range(4))
    into, mask = [np.full_like(x, np.nan) for x in (q, k, v)], KeyLengths(99)
    results = cqs.attention(q, k, v, mask=mask, return_lse=True)
    cqs.attention_backward(dout, q, k, v, *results, mask=mask, workers=5, into=into)
    assert_exact_gradients(into, dout, q, k, v, mask=mask)


def test_keys_of_16_bits_need_no_room_for_sums() -> None:
    q, k = (np.zeros((1, n, 64), np.float16) for n in (4, 1 << 16))
    arguments, memory = (q, q, k, k, *cqs.attention(q, k, k, return_lse=True)), 2 * k.nbytes + 8 * MIB
    cqs.attention_backward(q, q, q, q, *arguments[4:])  # loads the kernel
    with plans() as chosen, tracing():
        cqs.attention_backward(*arguments, memory=memory)
        assert get_traced_memory()[1] <= chosen[0].projected_bytes() <= memory
