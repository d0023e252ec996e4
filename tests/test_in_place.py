"""Tasks read arrays in memory in place, and their strips stay rows of one result. Neither changes a bit."""

import pickle
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.errors import ShapeError, TileError
from cqs.kernels import KERNELS, KeyChunk, Region
from cqs.kernels.in_place import attend_in_place
from cqs.masks import Causal, KeyLengths, SlidingWindow
from cqs.partial import RowRuns
from cqs.testing import assert_exact

pytest.importorskip("numba")

Q, K, V = np.random.default_rng(0).standard_normal((3, 2, 130, 8), dtype=np.float32)
PLAN = cqs.plan(Q, K, V, workers=13)
WORKER = cqs.Worker.of(PLAN, cqs.ArraySource(Q, K, V))
OPTIONS: list[dict[str, Any]] = [
    {},
    {"mask": Causal()},
    {"mask": SlidingWindow(9), "softcap": 3.0},
    {"mask": KeyLengths([5, 40])},
    {"memory": "3 MiB"},
    {"scale": 0.0},
]


@given(
    n_tokens=st.integers(41, 300),
    workers=st.integers(1, 31),
    dtype=st.sampled_from(["float16", "float32", "float64"]),
    step=st.sampled_from([1, -1, 2]),
    has_infinity=st.booleans(),
    options=st.sampled_from(OPTIONS),
)
def test_tokens_that_are_read_in_place_give_the_bits_of_those_read_group_by_group(
    n_tokens: int, workers: int, dtype: str, step: int, has_infinity: bool, options: dict[str, Any]
) -> None:
    rng = np.random.default_rng(n_tokens)
    shapes = [(2, n_tokens * abs(step), heads, width) for heads, width in ((4, 16), (2, 16), (2, 5))]
    q, k, v = (rng.standard_normal(shape).astype(dtype)[:, ::step].swapaxes(1, 2) for shape in shapes)
    if has_infinity:  # which sends blocks to array code
        v[1, 1, 7, 2] = np.inf
    in_place = cqs.attention(q, k, v, workers=workers, return_lse=True, progress=False, **options)
    by_groups = cqs.attention(q, k, v, workers=workers, return_lse=True, on_event=lambda _: None, **options)
    for found, expected in zip(in_place, by_groups, strict=True):
        np.testing.assert_array_equal(found, expected)
    if not has_infinity:
        assert_exact(in_place[0], q, k, v, **{name: x for name, x in options.items() if name != "memory"})


def test_the_compiled_kernel_gathers_no_queries(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("cqs.kernels.contract", "cqs.computation"):
        monkeypatch.delattr(f"{module}.concat_rows")
    assert_exact(cqs.attention(Q, K, V, workers=13), Q, K, V)


@pytest.mark.parametrize(("queries", "keys"), [(range(125, 135), range(9)), (range(9), range(-4, 5))])
def test_tokens_outside_the_arrays_are_refused(queries: range, keys: range) -> None:
    region, attend = Region((queries,), (keys,)), KERNELS["numba"].attend
    with pytest.raises(ShapeError, match="fit the queries and the region"):
        attend_in_place(attend, Q, KeyChunk(K, V), scale=1.0, region=region, threads=1, block_bytes=1 << 20)


def test_the_rows_of_a_result_are_pickled_once() -> None:
    partials = WORKER.run(PLAN.task(0)).partials
    assert isinstance(partials, RowRuns)
    before = len(pickle.dumps(partials))
    assert [x.out.shape for x in partials] == [(2, 10, 8)] * 4
    assert len(pickle.dumps(partials)) == before


@pytest.mark.parametrize("fault", ["a row is missing", "a strip is missing"])
def test_the_tiler_refuses_runs_that_are_not_the_strips(fault: str) -> None:
    result = WORKER.run(PLAN.task(0))
    whole, runs = result.partials.whole, result.partials.runs
    partials = RowRuns(whole, (*runs[:-1], runs[-1][:-1]) if fault == "a row is missing" else runs[:-1])
    with pytest.raises(TileError, match=r"tile \(\d+, \d+\)"):
        cqs.Tiler(PLAN, np.empty_like(Q)).add(replace(result, partials=partials))


@pytest.mark.parametrize("run", [range(30, 60), range(-10, 0), range(20, 40, 2)])
def test_runs_cannot_make_compiled_code_leave_a_result(run: range) -> None:
    whole = WORKER.run(PLAN.task(0)).partials.whole
    with pytest.raises(ShapeError, match="consecutive rows of the 40"):
        RowRuns(whole, (run,))


def test_results_that_arrive_at_odd_addresses_give_the_same_bits() -> None:
    tiler = cqs.Tiler(PLAN, np.empty_like(Q))
    for task in PLAN.tasks():
        buffers: list[pickle.PickleBuffer] = []
        message = pickle.dumps(WORKER.run(task), protocol=5, buffer_callback=buffers.append)
        result = pickle.loads(message, buffers=[memoryview(bytes(1) + x.raw())[1:] for x in buffers])
        assert not result.partials[0].out.flags.aligned
        tiler.add(result)
    np.testing.assert_array_equal(tiler.result().out, cqs.attention(Q, K, V, workers=13))
