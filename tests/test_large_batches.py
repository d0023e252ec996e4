"""Batches of many short sequences under a memory budget, whose tasks have some of the entries each."""

import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from hashlib import sha256
from math import prod
from pathlib import Path
from typing import Any
from unittest.mock import patch

import array_api_strict
import cuda_emulation  # noqa: F401  # what the library's CUDA kernels do, for the fake
import numpy as np
import pytest
from budgets import MIB, Call, holds_what_it_says, tracing
from fake_cupy import Machine
from hypothesis import Phase, assume, given, settings
from hypothesis import strategies as st
from problems import ON_NUMPY, dout_for

import cqs
from cqs.errors import BudgetError
from cqs.jobs.identity import contents_of
from cqs.masks import Causal, Dense, KeyLengths, Mask, Random
from cqs.problem import AttentionProblem
from cqs.schedule import Grain, Plan
from cqs.schedule.head_choices import HeadChoice
from cqs.scores import ALiBi, Relative
from cqs.sources import ShapeInput, open_input
from cqs.testing import assert_exact, assert_exact_gradients

BATCH, H, N = (2, 7), 4, 21
RNG = np.random.default_rng(0)
BIASES = {
    "bias of all": RNG.standard_normal((N, N)),
    "bias of each": RNG.standard_normal((*BATCH, H, N, N)),
    "bias of the other axis": RNG.standard_normal((2, 1, 1, 1, N)),
    "bias of this axis": RNG.standard_normal((7, 1, N, 1)),
    "table of each": Relative(RNG.standard_normal((7, H, 2 * N - 1))),
}
OPTIONS: dict[str, dict[str, Any]] = {name: {"bias": bias} for name, bias in BIASES.items()} | {
    "plain": {},
    "lengths": {"mask": KeyLengths(RNG.integers(0, N, BATCH))},
    "offsets": {"mask": Causal(range(-3, 4)), "bias": ALiBi.standard(H, range(7))},
    "dense": {"mask": Dense(RNG.random((7, H, N, N)) < 0.6)},
    "random": {"mask": Random(0.5, seed=3)},
}


def inputs_of(batch: tuple[int, ...] = BATCH, dtype: str = "float32") -> list[np.ndarray]:
    rng = np.random.default_rng(1)
    return [rng.standard_normal((*batch, heads, N, 8)).astype(dtype) for heads in (H, 2, 2)]


@contextmanager
def three_entries_a_task() -> Iterator[dict[str, Any]]:
    """Yield options with which the seven entries of an axis are cut into three, three and one."""
    only = [HeadChoice(2, 3)]
    with (
        patch("cqs.schedule.budget.head_choices", return_value=only),
        patch("cqs.second_pass.budget.head_choices", return_value=only),
    ):
        yield {"memory": 64 * MIB + 3}  # a budget for which no other test has left a plan in the cache


@given(batch=st.lists(st.integers(0, 6), max_size=3).map(tuple), kv_heads=st.integers(1, 4), entries=st.integers(1, 7))
def test_every_head_of_every_entry_is_in_one_task(batch: tuple[int, ...], kv_heads: int, entries: int) -> None:
    q, k = np.empty((*batch, 6, 2, 1)), np.empty((*batch, 3, 2, 1))
    plan = Plan(AttentionProblem.of(q, k, k), "tiles", 1, None, Grain(kv_heads, entries=entries))
    counts = np.zeros(q.shape[:-2], int)
    for task in plan.tasks():
        assert task.heads is not None
        counts[task.heads.of_queries] += 1
        assert counts[task.heads.of_queries].shape == task.heads.shape
    assert (counts == 1).all()
    assert sum(map(plan.held_bytes, plan.tasks())) == q.nbytes + 2 * k.nbytes
    assert Plan.from_json(plan.to_json()) == plan


def test_a_task_says_which_entries_it_has() -> None:
    plan = replace(cqs.plan(*inputs_of(), workers=1), grain=Grain(2, entries=3))
    assert str(plan.task(4)).startswith("task 4, heads 0..3 of batch [1, 3..5]: 1 tile")


@pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)
@pytest.mark.parametrize("kernel", ON_NUMPY)
@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.lengthy_in_part
def test_each_entry_has_its_own_mask_and_scores(workers: int, kernel: str, options: dict[str, Any]) -> None:
    inputs, options = inputs_of(), options | {"sink_logits": np.linspace(-2, 2, 7 * H).reshape(7, H)}
    with three_entries_a_task() as budget:
        assert len(cqs.plan(*inputs, workers=workers, kernel=kernel, **options, **budget)) == 6 * workers
        out, lse = cqs.attention(*inputs, workers=workers, kernel=kernel, return_lse=True, **options, **budget)
    assert_exact(out, *inputs, lse=lse, **options)


@pytest.mark.parametrize("name", OPTIONS)
@pytest.mark.parametrize("kernel", ["auto", "blockwise"])
@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.lengthy_in_part
def test_gradients_are_added_to_their_entries(workers: int, kernel: str, name: str) -> None:
    (q, k, v), options = inputs_of(), OPTIONS[name]
    dout, results = dout_for(q, v), cqs.attention(q, k, v, return_lse=True, **options)
    with three_entries_a_task() as budget:
        how = budget | {"workers": workers, "kernel": kernel, "return_dbias": name in BIASES}
        gradients = cqs.attention_backward(dout, q, k, v, *results, **options, **how)
    assert_exact_gradients(gradients, dout, q, k, v, **options)


def test_functions_get_the_numbers_of_their_entries() -> None:
    inputs, options = inputs_of(), {"score_mod": lambda score, b, h, i, j: score * (b + 1) / (h + 9)}
    with three_entries_a_task() as budget:
        out = cqs.attention(*map(array_api_strict.asarray, inputs), workers=3, **options, **budget)
    assert_exact(np.asarray(out), *inputs, **options)


@pytest.mark.parametrize("kind", ["npy", "zarr"])
@pytest.mark.parametrize("batch", [(2, 7), (7, 2)], ids=str)
@pytest.mark.parametrize(("workers", "dtype"), [(1, "float32"), (3, "float16")])
@pytest.mark.lengthy_in_part
def test_files_and_jobs(workers: int, dtype: str, batch: tuple[int, ...], kind: str, tmp_path: Path) -> None:
    inputs, paths = inputs_of(batch, dtype), [tmp_path / f"{name}.{kind}" for name in "qkvo"]
    save = np.save if kind == "npy" else pytest.importorskip("zarr").save_array
    for path, array in zip(paths, inputs, strict=False):
        save(path, array)
    with three_entries_a_task() as budget:
        first = np.array(cqs.attention(*paths[:3], out=paths[3], workers=workers, job=tmp_path / "job", **budget))
    assert_exact(first, *inputs)
    np.testing.assert_array_equal(cqs.attention(*paths[:3], job=tmp_path / "job"), first)


@pytest.mark.parametrize("name", ["plain", "lengths", "bias of this axis"])
@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.lengthy_in_part
def test_on_devices(machine: Machine, workers: int, name: str) -> None:
    with three_entries_a_task() as budget:
        out = cqs.attention(*inputs_of(), backend="cupy", devices=[0, 2], workers=workers, **OPTIONS[name], **budget)
    assert_exact(out, *inputs_of(), **OPTIONS[name])


@pytest.mark.parametrize("batch", [(20_000,), (2, 10_000), (10_000, 2)], ids=str)
def test_a_batch_that_does_not_fit_is_cut_into_few_tasks(batch: tuple[int, ...], tmp_path: Path) -> None:
    x = ShapeInput((*batch, 2, 16, 32), "float32")  # 78 MiB
    assert len(cqs.plan(x, x, x, out=tmp_path / "out.npy", memory="32 MiB")) < 300


@pytest.mark.lengthy
def test_planning_does_not_ask_every_entry_about_its_keys(tmp_path: Path) -> None:
    x, mask = ShapeInput((3000, 8, 512, 64), "float32"), ~KeyLengths(np.arange(3000) % 200) & Causal()
    with patch.object(KeyLengths, "at", autospec=True, side_effect=KeyLengths.at) as asked:
        plan = cqs.plan(x, x, x, mask=mask, out=tmp_path / "out.npy", memory="32 MiB")
    assert "blocks of batch entries" in str(plan)
    assert asked.call_count < 5 * 3000


@given(
    lengths=st.lists(st.tuples(st.integers(0, 9), st.integers(0, 9)), min_size=1, max_size=3),
    ends=st.lists(st.integers(0, 9), min_size=4, max_size=4),
)
def test_padding_on_the_left_reaches_what_its_entries_reach(lengths: list[tuple[int, int]], ends: list[int]) -> None:
    mask, rows, cols = ~KeyLengths(*zip(*lengths, strict=True)), range(*sorted(ends[:2])), range(*sorted(ends[2:]))
    assert mask.reach(rows, cols) == Mask.reach(mask, rows, cols)


@st.composite
def large_batches(draw: st.DrawFn) -> Call:
    T, S, G = (draw(st.integers(1, most)) for most in (40, 40, 3))
    heads, D = G * draw(st.integers(1, 2)), draw(st.sampled_from([1, 8, 64]))
    n = draw(st.integers(200, 200 + 2_000_000 // (heads * max(T, S) * max(D, 32))))
    batch = draw(st.sampled_from([(n,), (2, n // 2), (n // 3, 3)]))
    lengths = np.arange(prod(batch)).reshape(batch) % (S + 1)
    masks = [None, Causal(), KeyLengths(lengths), Dense(lengths[..., None, None, None] > np.arange(S))]
    biases = [None, ALiBi.standard(heads, lengths), np.ones((T, S), "float32"), np.ones((*batch, 1, 1, S), "float32")]
    options = {"mask": draw(st.sampled_from(masks)), "bias": biases[draw(st.integers(0, 3))]}
    options |= {"memory": draw(st.integers(5 * MIB, 24 * MIB)), "workers": draw(st.sampled_from([None, None, 3]))}
    shapes = (*batch, heads, T, D), (*batch, G, S, D), (*batch, G, S, D)
    dtype, out = draw(st.sampled_from(["float32", "float16"])), draw(st.sampled_from(["new", "given", "file"]))
    return Call(shapes, dtype, draw(st.booleans()), out, options)


@pytest.fixture(scope="module")
def code_is_loaded() -> None:
    """Load modules and compiled code before memory is measured."""
    x, options = inputs_of()[0], OPTIONS["offsets"] | {"memory": "16 MiB", "workers": 3}
    cqs.attention_backward(x, x, x, x, *cqs.attention(x, x, x, return_lse=True, **options), **options)


@pytest.mark.usefixtures("code_is_loaded")
@given(call=large_batches())
@settings(max_examples=settings().max_examples // 4, phases=[Phase.generate])
def test_the_budget_holds(call: Call) -> None:
    holds_what_it_says(call)


@pytest.mark.usefixtures("code_is_loaded")
@given(call=large_batches())
@settings(max_examples=settings().max_examples // 4, phases=[Phase.generate])
def test_the_budget_of_the_backward_pass_holds(call: Call) -> None:
    q, k, v = (np.ones(shape, call.dtype) for shape in call.shapes)
    out, lse = cqs.attention(q, k, v, return_lse=True, **call.options | {"memory": None})
    memory = call.options["memory"] + 6 * (q.size + 2 * k.size)
    options = call.options | {"memory": memory, "return_dbias": isinstance(call.options["bias"], np.ndarray)}
    with tracing():
        try:
            cqs.attention_backward(out, q, k, v, out, lse, **options)
        except BudgetError:
            assume(False)
        assert tracemalloc.get_traced_memory()[1] <= memory


@pytest.mark.parametrize("chunks", [None, (2, 3, 1, 9, 8), (1, 7, 3, 21, 4)], ids=str)
@pytest.mark.parametrize("batch", [BATCH, (3, 40), (0, 2)], ids=str)
def test_jobs_hash_each_head_however_many_are_read_at_once(batch: tuple[int, ...], chunks: Any) -> None:
    q = inputs_of(batch)[0]
    of_heads = b"".join(sha256(head.tobytes()).digest() for head in q.reshape(-1, N, 8))
    stored = q if chunks is None else pytest.importorskip("zarr").create_array({}, data=q, chunks=chunks)
    assert contents_of(open_input("q", stored)) == sha256(of_heads).hexdigest()


@pytest.mark.lengthy
@pytest.mark.usefixtures("code_is_loaded")
def test_a_job_with_many_heads_holds_its_budget(tmp_path: Path) -> None:
    x = np.ones((1500, 8, 2, 4), np.float32)
    out, _ = np.empty_like(x), cqs.attention(x[:1], x[:1], x[:1], job=tmp_path / "loads code")
    with tracing():
        cqs.attention(x, x, x, out=out, memory=3 * MIB, job=tmp_path / "job")
        assert tracemalloc.get_traced_memory()[1] <= 3 * MIB


@pytest.mark.parametrize("n_heads", [1, H])
@pytest.mark.parametrize("library", [np, array_api_strict], ids=["numpy", "strict"])
def test_maps_of_entries_that_share_a_call_are_those_of_each(library: Any, n_heads: int) -> None:
    q, k, _ = (x[:, :, :n_heads] for x in inputs_of())
    options = {"is_causal": True, "rows": 4, "columns": 5}
    of_each = [cqs.attention_map(q[b], k[b], **options) for b in np.ndindex(*BATCH)]
    together = cqs.attention_map(library.asarray(q), library.asarray(k), **options)
    np.testing.assert_allclose(np.asarray(together).reshape(-1, n_heads, 4, 5), of_each, atol=1e-6)
