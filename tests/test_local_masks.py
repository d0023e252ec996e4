"""Under windows and documents, long sequences take time and memory in proportion to what queries see."""

import pickle
from collections.abc import Callable
from functools import partial
from tracemalloc import get_traced_memory
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import zarr
from budgets import MIB, documents_of, least_named, masks, plans, tracing
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.engines import LocalEngine
from cqs.errors import BudgetError, OptionError
from cqs.kernels import Region
from cqs.kernels.blocks import sparse_rows
from cqs.masks import Blocks, Causal, Documents, KeyLengths, Mask, Ranges, Sinks, SlidingWindow
from cqs.schedule import Grain, Setting
from cqs.schedule.layout import QuorumLayout
from cqs.schedule.local import LocalCut, Reach
from cqs.verify import verify_gradients

N, WINDOW = 1 << 15, SlidingWindow(20)
LONGFORMER = WINDOW | Sinks(3) | KeyLengths(N, 3)
LOCAL = {
    "global tokens": LONGFORMER,
    "a long document": Documents([64] * (N // 64 - 80) + [80 * 64], is_causal=True),
    "window and sinks": WINDOW | Sinks(3),
    "documents": documents_of([70, 1, 0, 33], N) & Causal(),
    "ranges": Ranges(np.arange(N)[::-1] - 9, np.arange(N)[::-1] + 9),
    "blocks": Blocks(sum(np.eye(N // 32, k=-300 * n) for n in range(2)) > 0, 32),
    "window and an array": WINDOW & (np.arange(N) % 7 > 0)[None],
    "padding": WINDOW & KeyLengths(N // 2),
}


class PlannedError(Exception):
    """Ends a call before it computes."""


def plan_of(call: Callable[[], object]) -> cqs.Plan:
    with patch.object(LocalEngine, "run", side_effect=PlannedError) as run, pytest.raises(PlannedError):
        call()
    return run.call_args.args[0]


def backward_plan(heads: int, n: int, x: Any = None, **options: Any) -> cqs.Plan:
    ones = np.broadcast_to(np.float32(1), (heads, n, 64))
    inputs, options = [ones if x is None else x] * 5, {"engine": LocalEngine(2), "mask": WINDOW} | options
    return plan_of(partial(cqs.attention_backward, *inputs, ones[..., 0], check_weights=False, **options))


def random_arrays(width: int) -> np.ndarray:
    return np.random.default_rng(0).standard_normal((4, 1, N, width), dtype=np.float32)


@given(mask=masks(300), n_groups=st.integers(1, 20), most_keys=st.integers(9, 300), most_runs=st.integers(1, 4))
def test_tasks_of_a_cut_own_each_visible_pair_once_and_are_no_larger_than_it_says(
    mask: Mask | None, n_groups: int, most_keys: int, most_runs: int
) -> None:
    problem, owners = cqs.plan(*[(1, 300, 1)] * 3, mask=mask).problem, np.zeros((300, 300), int)
    with patch.multiple("cqs.schedule.local", MOST_GAP=2, _MOST_RUNS=most_runs, _LARGE_SHARE=1):
        cut = LocalCut(Reach.of(problem, n_groups), most_keys)
        plan = cut.plan(Grain(), Setting())
        tasks = list(plan.tasks())
    for task in tasks:
        assert sum(map(len, task.key_groups)) <= cut.sizes.key_tokens <= most_keys
        assert len(task.key_groups) <= cut.sizes.key_groups <= most_runs
        for tile in task.tiles:
            owners[np.ix_(tile.query.tokens, tile.key.tokens)] += 1
    assert (problem.mask.visible(np.arange(300)[:, None], np.arange(300)) <= owners).all()
    assert owners.max() <= 1
    assert [row for i in range(len(plan)) for row in plan.completed_rows(i)] == list(range(300))


def test_an_engine_can_pickle_and_print_the_plan() -> None:
    plan = backward_plan(1, 8 * N, mask=WINDOW | KeyLengths(8 * N, 3))
    assert list(pickle.loads(pickle.dumps(plan)).tasks()) == list(plan.tasks())
    assert "95 tasks, groups of queries" in str(plan)
    with pytest.raises(OptionError, match="pickle it"):
        plan.to_json()


@pytest.mark.parametrize("kernel", ["numba", "blockwise"])
@pytest.mark.parametrize("name", LOCAL)
@pytest.mark.lengthy
def test_gradients_of_groups_of_queries_are_exact_and_within_the_budget(name: str, kernel: str) -> None:
    (dout, *qkv), mask = random_arrays(16), LOCAL[name]
    into = [np.full_like(x, np.nan) for x in qkv]
    forward = cqs.attention(*qkv, mask=mask, return_lse=True)
    backward = partial(cqs.attention_backward, dout, *qkv, *forward, mask=mask, kernel=kernel, into=into)
    cqs.attention_backward(*(x[:, :9] for x in (dout, *qkv, *forward)), kernel=kernel, check_weights=False)  # loads it
    with plans() as chosen, tracing():
        backward(memory=6 * MIB, engine=LocalEngine(2))
        assert get_traced_memory()[1] <= chosen[0].projected_bytes() <= 6 * MIB
    assert chosen[0].local is not None
    assert verify_gradients(into, dout, *qkv, *forward, mask=mask).passed


def test_a_map_of_groups_of_queries_counts_the_visible_pairs() -> None:
    x, mask = np.zeros((1, N, 8), np.float32), Documents([64] * (N // 64)) | Sinks(64)
    lse = cqs.attention(x, x, x, mask=mask, return_lse=True)[1]
    with plans() as chosen, tracing():
        found = cqs.attention_map(x, x, lse, mask=mask, rows=4, columns=4, memory=3 * MIB, engine=LocalEngine(2))
        assert get_traced_memory()[1] <= chosen[0].projected_bytes() <= 3 * MIB
    assert chosen[0].local is not None
    np.testing.assert_allclose(found[0], (np.eye(4) + np.eye(4)[0]) / 2, rtol=1e-5)


def test_gradients_of_one_head_take_little_more_memory_than_they_have() -> None:
    x, lse = np.ones((1, 8 * N, 64), np.float32), np.full((1, 8 * N), 20, np.float32)
    backward = partial(cqs.attention_backward, mask=WINDOW, engine=LocalEngine(2))
    backward(*[x[:, :9]] * 5, lse[:, :9])  # loads the kernel
    with tracing():
        backward(*[x] * 5, lse)
        assert get_traced_memory()[1] < 1.3 * 3 * x.nbytes


def test_the_number_of_tasks_under_a_budget_grows_with_the_length_and_not_with_its_square() -> None:
    short, long = (backward_plan(1, n, memory=3 * 256 * n + 32 * MIB) for n in (1 << 18, 1 << 22))
    assert len(long) <= 16 * len(short)
    assert long.traffic.read < 1.1 * 3 * 256 * (1 << 22)


def test_global_queries_read_all_keys_once_more() -> None:
    n = 1 << 21
    plan = backward_plan(1, n, mask=WINDOW | KeyLengths(n, 3), memory=3 * 256 * n + 32 * MIB)
    assert sum(map(plan.held_bytes, plan.tasks())) < 2.1 * 3 * 256 * n


def test_few_groups_of_a_random_graph_are_asked_about() -> None:
    n = 1 << 18
    keys = np.random.default_rng(0).integers(0, n, n)
    problem = cqs.plan(*[(1, n, 1)] * 3, mask=Ranges(keys, keys + 1)).problem
    with patch.object(Ranges, "may_reach", autospec=True, side_effect=Ranges.may_reach) as asked:
        assert Reach.of(problem, 128) is None
    assert asked.call_count == 1


def test_the_next_step_of_training_does_not_search_again() -> None:
    first = backward_plan(1, N, memory=41 * MIB)
    with patch("cqs.second_pass.budget.head_choices", side_effect=AssertionError):
        assert backward_plan(1, N, memory=41 * MIB) == first
    assert backward_plan(1, N, memory=41 * MIB, kernel="blockwise") != first


def test_the_least_budget_is_named() -> None:
    with pytest.raises(BudgetError) as refused:
        backward_plan(1, 4 * N, memory=1)
    assert backward_plan(1, 4 * N, memory=least_named(refused.value)).grain.row_groups


@pytest.mark.parametrize(
    ("heads", "options"),
    [(4, {}), (1, {"workers": 1}), (1, {"strategy": "cqs"}), (1, {"mask": Causal()}), (1, {"engine": LocalEngine(64)})],
    ids=["many heads", "workers", "strategy", "not local", "too few tasks"],
)
def test_other_calls_keep_their_quorums(heads: int, options: dict[str, Any]) -> None:
    assert backward_plan(1, 8 * N).strategy == "tiles"
    assert backward_plan(heads, 8 * N, **options).strategy == "cqs"


def test_a_task_with_small_sums_is_not_cut() -> None:
    assert len(backward_plan(1, 4 * N)) == 1


def test_many_heads_with_biases_of_their_own_stay_in_one_task() -> None:
    assert len(backward_plan(32, 8 * N, bias=cqs.scores.ALiBi((0.5,) * 32))) == 1


@pytest.mark.parametrize(("n", "memory"), [(8 * N, None), (2 * N, 350 * MIB), (2 * N, 150 * MIB)])
def test_all_threads_share_the_group_that_has_all_the_work(n: int, memory: int | None) -> None:
    plan = backward_plan(2, n, mask=KeyLengths(4096, 4096), memory=memory)
    assert (plan.setting.threads, plan.setting.in_flight) == (2, 1)


def test_groups_of_queries_have_several_chunks() -> None:
    x = zarr.ones((1, 1 << 20, 64), chunks=(1, 1 << 14, 64), dtype="float32")
    assert len(backward_plan(1, 1 << 20, x)) == 16


@pytest.mark.parametrize(
    ("mask", "has_runs"),
    [(WINDOW | Sinks(4), False), (LOCAL["documents"], False), (WINDOW | Causal(), True), (~WINDOW, True)],
)
def test_only_queries_with_many_keys_get_second_sums(mask: Mask, has_runs: bool) -> None:
    assert Grain(keys=128).has_runs(cqs.plan(*[(1, N, 1)] * 3, mask=mask).problem) == has_runs


@pytest.mark.parametrize("W", [1, 2, 3, 4, 20, 57, 64, 202])
def test_strips_are_the_tiles_that_a_worker_owns(W: int) -> None:
    layout = QuorumLayout(1000, quorums := cqs.CyclicQuorumSet(W))
    for i in range(W):
        assert tuple((x.query.index, key.index) for x in layout.strips(i) for key in x.keys) == quorums.tiles(i)


@pytest.mark.parametrize("W", [2, 7, 16, 64, 202])
def test_workers_that_share_the_diagonal_own_each_tile_once(W: int) -> None:
    layout = QuorumLayout(1000, quorums := cqs.CyclicQuorumSet(W), shares_diagonal=True)
    owned = [[(x.query.index, key.index) for x in layout.strips(i) for key in x.keys] for i in range(W)]
    assert len({tile for tiles in owned for tile in tiles}) == W * W
    for i, tiles in enumerate(owned):
        assert (len(tiles), sum(g == h for g, h in tiles)) == (W, 1)
        assert set(np.ravel(tiles)) <= set(quorums.quorum(i))


@pytest.mark.parametrize(
    ("n", "W", "mask", "most"),
    [
        (1 << 20, 256, Documents([4096] * 256), 1),
        (1 << 20, 256, SlidingWindow(256), 1.001),
        (1 << 20, 256, Causal(), 1.00001),
        (512, 16, np.eye(512, dtype=bool), 1),
        (512, 16, np.tri(512, dtype=bool), 1 + 1 / 16),
    ],
)
def test_an_even_number_of_workers_is_balanced_without_counting(n: int, W: int, mask: Any, most: float) -> None:
    loads = cqs.plan(*[(1, n, 1)] * 3, mask=mask, workers=W).loads()
    assert max(loads) * W <= most * sum(loads)


@given(mask=masks(400), W=st.sampled_from([210, 273, 553]), i=st.integers(0, 209))
def test_a_task_of_many_has_the_tiles_with_visible_pairs(mask: Mask | None, W: int, i: int) -> None:
    plan = cqs.plan(*[(1, 400, 1)] * 3, mask=mask, workers=W)
    is_even = plan.problem.mask.hides_nothing or plan.problem.mask == Causal()
    strips = QuorumLayout(400, cqs.CyclicQuorumSet(W), shares_diagonal=not is_even).strips(i)
    seen = plan.problem.mask.visible(np.arange(400)[:, None], np.arange(400))
    tiles = [x for strip in strips for x in strip.tiles if seen[np.ix_(x.query.tokens, x.key.tokens)].any()]
    assert list(plan.task(i).tiles) == tiles


def test_tiles_out_of_reach_are_not_classified() -> None:
    plan = cqs.plan(*[(1, 1 << 20, 1)] * 3, mask=WINDOW, workers=2451)
    with patch.object(SlidingWindow, "classify", autospec=True, side_effect=SlidingWindow.classify) as classify:
        assert len(plan.task(77).tiles) == classify.call_count == 2


@pytest.mark.parametrize(("width", "n_blocks"), [(100, 2), (4000, 1)])
def test_array_code_halves_its_blocks_under_a_narrow_window(width: int, n_blocks: int) -> None:
    assert len(sparse_rows(Region.whole(N, N, SlidingWindow(width)), range(8192, 8704))) == n_blocks
