"""A memory budget: measured memory is at most the projection, which is at most the budget."""

import os
import re
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple, replace
from pathlib import Path

import numpy as np
import pytest
from budgets import MIB, Call, calls, filling_calls, holds_what_it_says, least_named, measured
from hypothesis import HealthCheck, Phase, assume, given, settings
from hypothesis import strategies as st
from systems import IS_WINDOWS  # which cannot remove the file of a memory map

import cqs
from cqs.engines import LocalEngine
from cqs.errors import BudgetError, OptionError
from cqs.masks import Causal, Documents, Mask, PrefixLM, Sinks, SlidingWindow
from cqs.problem import AttentionProblem
from cqs.schedule import Grain, Plan, Setting, budget, traffic
from cqs.schedule.sizes import bounded_sizes, counted_sizes
from cqs.sources import ShapeInput
from cqs.testing import assert_exact
from cqs.units import parse_bytes


@pytest.fixture(scope="module", autouse=True)
def libraries_are_loaded() -> None:
    """Import the modules that are loaded lazily, so that they are not counted as memory of a call."""
    x = np.zeros((1, 10, 4), np.float32)
    cqs.attention(x, x, x, memory="16 MiB", mask=SlidingWindow(2) & Causal())


@given(call=calls(most_scores=2e6 if "CI" in os.environ else 1e7))
@settings(max_examples=settings().max_examples // 4, phases=[Phase.generate])
def test_the_peak_is_at_most_the_projection_and_that_at_most_the_budget(call: Call) -> None:
    holds_what_it_says(call)


@pytest.mark.slow
@given(call=calls(most_tokens=9000, most_scores=3e8))
@settings(max_examples=400)
def test_the_peak_is_at_most_the_projection_of_larger_problems(call: Call) -> None:
    holds_what_it_says(call)


LARGE = {  # calls with a projection close to the budget
    "tiles": ((1, 65536, 64), SlidingWindow(500), 72, {"strategy": "tiles"}),
    "cqs": ((2, 65536, 64), SlidingWindow(200), 80, {"strategy": "cqs"}),
    "tiles of wide heads": ((4, 12000, 128), SlidingWindow(2000), 70, {"strategy": "tiles"}),
    "a new output": ((8, 12000, 128), SlidingWindow(500), 100, {"out": "new"}),
    "causal": ((16, 6000, 128), Causal(), 72, {"workers": 7}),
    "a mask of two": ((1, 262144, 32), SlidingWindow(500, 0) & Causal(), 128, {"out": "new"}),
}


@pytest.mark.thinned(3)
@pytest.mark.parametrize("name", LARGE)
def test_above_64_mib_the_projection_is_at_most_one_and_a_half_times_the_peak(name: str, tmp_path: Path) -> None:
    shape, mask, mib, options = LARGE[name]
    options = {"memory": mib * MIB, "mask": mask, "engine": LocalEngine(2)} | options
    plan, peak = measured(Call((shape,) * 3, "float32", True, options.pop("out", "file"), options), tmp_path)
    assert peak <= plan.projected_bytes <= mib * MIB
    assert plan.projected_bytes <= 1.5 * peak, plan.footprint


@pytest.mark.parametrize("out", ["new", "given", "file"])
@pytest.mark.parametrize("heads", [2, 1500])
def test_rows_that_see_nothing_are_made_a_few_at_a_time(heads: int, out: str) -> None:
    T = 16_140 // heads
    options = {"memory": 64 * MIB, "mask": Causal(-T - 5), "strategy": "tiles", "engine": LocalEngine(2)}
    holds_what_it_says(Call(((heads, T, 64),) * 3, "float64", False, out, options))


@pytest.mark.slow
@given(call=filling_calls())
@settings(max_examples=80, suppress_health_check=[HealthCheck.filter_too_much, HealthCheck.too_slow])
def test_of_any_call_that_holds_64_mib_the_projection_is_at_most_one_and_a_half_times_the_peak(call: Call) -> None:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=IS_WINDOWS) as directory:
        inputs, options = call.arguments(Path(directory))
        try:
            assume(cqs.plan(*inputs, **options).projected_bytes > 64 * MIB)
        except BudgetError:
            assume(False)
        del inputs, options
        plan, peak = measured(call, Path(directory))
    assert peak <= plan.projected_bytes <= call.options["memory"]
    assert plan.projected_bytes <= 1.5 * peak, plan.footprint


@given(call=calls(most_tokens=1500))
@settings(max_examples=settings().max_examples // 3, phases=[Phase.generate])
def test_a_budget_that_is_named_as_the_least_works(call: Call) -> None:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=IS_WINDOWS) as directory:
        inputs, options = call.arguments(Path(directory))
        with pytest.raises(BudgetError) as refused:
            cqs.plan(*inputs, **(options | {"memory": 1000}))
        named = re.search(r"must be at least ([\d.]+ [KMG]iB)", str(refused.value))
        assert named, str(refused.value)
        least = parse_bytes("memory", named[1])
        assert cqs.plan(*inputs, **(options | {"memory": least})).projected_bytes <= least
        less = int(least * 0.98) - 110_000  # more than rounding up to a tenth of a MiB adds
        with pytest.raises(BudgetError):
            cqs.plan(*inputs, **(options | {"memory": max(less, 1)}))


@pytest.mark.parametrize("W", [1, 2, 3, 7, 21, 43, 57, 111, 157, 211, 273])
def test_the_size_of_a_cover_is_known_without_making_it(W: int) -> None:
    """43, 111, 157 and 211 are q^2 + q + 1 for a q that is not a prime power, so they have no perfect cover."""
    assert budget.cover_size(W) == cqs.difference_cover(W).size


@given(call=calls(most_tokens=700, most_scores=2e6), seed=st.integers(0, 2**32 - 1))
@settings(max_examples=settings().max_examples // 3, phases=[Phase.generate])
def test_the_result_is_exact_under_any_budget(call: Call, seed: int) -> None:
    rng = np.random.default_rng(seed)
    q, k, v = (rng.standard_normal(shape).astype(call.dtype) for shape in call.shapes)
    options = call.options | {"memory": call.options["memory"] % (12 * MIB), "return_lse": True}
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=IS_WINDOWS) as directory:
        inputs, made = call.arguments(Path(directory))
        for i, array in enumerate((q, k, v)):
            if call.is_staged:
                np.save(inputs[i], array)
            else:
                inputs[i] = array
        try:
            out, lse = cqs.attention(*inputs, **(made | options))
        except BudgetError:
            assume(False)
        scores = {name: options[name] for name in ("softcap", "bias", "score_mod") if name in options}
        assert_exact(out, q, k, v, lse=lse, mask=options["mask"], **scores)


def test_the_same_plan_gives_the_same_bits_from_files_and_on_any_number_of_threads(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    arrays = [rng.standard_normal((4, 1500, 32), dtype=np.float32) for _ in range(3)]
    paths = [tmp_path / f"{name}.npy" for name in "qkv"]
    for path, array in zip(paths, arrays, strict=True):
        np.save(path, array)
    for strategy in ("cqs", "tiles"):
        outputs = {
            cqs.attention(*paths, workers=7, strategy=strategy, memory="64 MiB", engine=LocalEngine(n)).tobytes()
            for n in (1, 2, 3)
        }
        assert len(outputs) == 1


@pytest.mark.parametrize(
    ("memory", "expected"),
    [("64 MiB", 64 << 20), ("64mb", 64_000_000), ("1.5 GiB", 3 << 29), (" 2k ", 2000), ("12", 12), (77, 77)],
)
def test_budgets_are_read_with_their_units(memory: object, expected: int) -> None:
    assert parse_bytes("memory", memory) == expected


@pytest.mark.parametrize("memory", ["", "MiB", "12 XB", "-3 MiB", "1e3", "i", "5 ib", -1, 2.5, True, [1]])
def test_budgets_that_are_none_are_refused(memory: object) -> None:
    x = np.zeros((1, 10, 4))
    with pytest.raises(OptionError, match=r"`memory` must be a number of bytes, got .*'64 MiB'"):
        cqs.attention(x, x, x, memory=memory)


def test_out_is_no_remedy_if_the_output_is_small() -> None:
    with pytest.raises(BudgetError, match=r"; raise it$"):
        cqs.plan((4, 1, 64), (2, 100_000, 64), (2, 100_000, 64), memory="0.5 MiB")


def test_a_budget_that_is_too_small_says_what_would_do_and_how() -> None:
    x = np.zeros((4, 4000, 64), np.float32)
    with pytest.raises(BudgetError, match=r"at least [\d.]+ MiB .*got 1\.0 MiB; raise it, or give .* as `out=`"):
        cqs.attention(x, x, x, memory="1 MiB")
    with pytest.raises(BudgetError, match=r"threads?\), got 5\.0 MiB; raise it, or leave `workers` out"):
        cqs.attention(x, x, x, memory="5 MiB", workers=1)


@pytest.mark.parametrize("T", range(3580, 3590))
def test_groups_that_are_cut_into_fewer_parts_than_the_largest_are_counted(tmp_path: Path, T: int) -> None:
    """With 3585 queries in 7 groups, the group of 513 is read in parts of at most 103, those of 512 in parts of 128."""
    for name, shape in (("q", (2, T, 128)), ("k", (1, 1, 128)), ("v", (1, 1, 8))):
        np.save(tmp_path / f"{name}.npy", np.zeros(shape, np.float32))
    plan = cqs.plan(*(tmp_path / f"{name}.npy" for name in "qkv"), memory="2 MiB", return_lse=True)
    assert plan.projected_bytes <= 2 * MIB


def test_the_least_budget_is_named_if_a_mask_hides_everything() -> None:
    shapes, options = [(4, 16, 128), (2, 100, 128), (2, 100, 64)], {"mask": Causal(-56), "dtype": "float64"}
    assert cqs.plan(*shapes, memory="1.1 MiB", **options).projected_bytes > MIB
    with pytest.raises(BudgetError, match=r"at least 1\.1 MiB"):
        cqs.plan(*shapes, memory=1000, **options)


def test_the_least_works_where_fewer_tasks_would_not_hold_more() -> None:
    """Memory does not shrink with every additional task, so a search for the fewest tasks may miss a plan that fits."""
    shapes = [(2, 3722, 8)] * 3
    with pytest.raises(BudgetError) as refused:
        cqs.plan(*shapes, dtype="float16", memory="64 KiB")
    least = parse_bytes("memory", re.search(r"at least ([\d.]+ \w+)", str(refused.value))[1])
    assert cqs.plan(*shapes, dtype="float16", memory=least).projected_bytes <= least


@pytest.mark.parametrize("in_flight", [1, 192])
def test_a_machine_of_many_threads_is_planned_for_with_few_candidates(in_flight: int) -> None:
    problem = cqs.plan(*[(32, 100_000, 128)] * 3, dtype="float16").problem
    settings = budget._fewer(Setting(threads=192, in_flight=in_flight))
    families = [family for own in settings for group in budget._groups(problem, "tiles", own, None) for family in group]
    assert len({family.at(1).setting.threads for family in families}) == 9  # 192, 128, 64, ... 1
    assert any(family.at(1).setting.threads == 192 for family in families)


@pytest.mark.parametrize("tokens", [10**6, 10**9])
def test_more_heads_move_no_more_than_each_head_by_itself(tokens: int) -> None:
    from cqs.schedule import Scheduler

    setting = Setting(threads=2, in_flight=1, is_staged=True, output="written", keeps_lse=False)
    one, eight = (
        Scheduler(strategy="tiles", memory="1 GiB", setting=setting).plan(cqs.plan(*[(h, tokens, 64)] * 3).problem)
        for h in (1, 8)
    )
    assert eight.traffic.moved <= 8 * one.traffic.moved


@pytest.mark.lengthy
@pytest.mark.parametrize("kernel", ["numpy", "numba"])
def test_larger_blocks_do_not_take_the_room_of_queries(kernel: str) -> None:
    from cqs.schedule import Scheduler

    setting = Setting(kernel, threads=2, in_flight=1, is_staged=True, output="written", keeps_lse=False)
    problem = cqs.plan(*[(1, 262144, 64)] * 3).problem
    for mib in range(16, 42, 2):
        quorums, grid = (Scheduler(None, name, mib << 20, setting).plan(problem) for name in ("cqs", "tiles"))
        assert grid.traffic.moved <= 2 / 3 * quorums.traffic.moved, mib


def test_ring_and_tree_are_not_planned_under_a_budget() -> None:
    x = np.zeros((1, 10, 4))
    with pytest.raises(OptionError, match=r"`strategy` must be 'cqs', 'tiles' or 'auto' under a budget, got 'ring'"):
        cqs.attention(x, x, x, memory="1 GiB", strategy="ring")


def test_auto_takes_the_strategy_that_is_predicted_to_be_faster() -> None:
    from cqs.schedule import Scheduler

    setting = Setting(threads=2, in_flight=1, is_staged=True, output="written", keeps_lse=False)
    problem = cqs.plan(*[(1, 262144, 64)] * 3).problem
    for memory in ("16 MiB", "64 MiB", "256 MiB"):
        plans = [Scheduler(None, name, memory, setting).plan(problem) for name in ("auto", "cqs", "tiles")]
        assert plans[0].seconds() <= 1.02 * min(plan.seconds() for plan in plans)


@pytest.mark.parametrize(
    "mask", [Documents([33] * 3000), ~SlidingWindow(20_000, 20_000)], ids=["documents", "not near"]
)
def test_planning_asks_a_mask_little_however_many_tasks_there_may_be(
    mask: Mask, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = []
    reached = traffic._reached
    monkeypatch.setattr(traffic, "_reached", lambda *given: asked.append(1) or reached(*given))
    cqs.plan(*[(2, 99_000, 8)] * 3, mask=mask, memory="8 MiB")
    assert 100 < len(asked) < 30_000


sizes_of_grids = st.integers(0, 3000)


@given(
    lengths=st.tuples(sizes_of_grids, sizes_of_grids),
    workers=st.integers(1, 300),
    strategy=st.sampled_from(["tiles", "ring", "tree"]),
    grain=st.sampled_from([Grain(), Grain(rows=100, keys=60), Grain(row_groups=3)]),
    mask=st.sampled_from([None, Causal(), SlidingWindow(50)]),
)
def test_sizes_of_tasks_are_bounded_without_creating_them(
    lengths: tuple[int, int], workers: int, strategy: str, grain: Grain, mask: Mask | None
) -> None:
    T, S = lengths
    problem = AttentionProblem.of(*(ShapeInput((2, n, 8), "float32") for n in (T, S, S)), mask=mask)
    grain = replace(grain, row_groups=min(grain.row_groups or workers, workers) if grain != Grain() else None)
    plan = Plan(problem, strategy, workers, None, grain if strategy == "tiles" else Grain())
    bounds = bounded_sizes(problem, strategy, workers, 0, plan.grain, plan.setting)
    counted = counted_sizes(plan.tasks(), plan.grain)
    assert all(most >= size for most, size in zip(astuple(bounds), astuple(counted), strict=True)), (bounds, counted)


def test_a_budget_that_is_large_enough_changes_nothing() -> None:
    for shapes in ([(8, 3000, 64)] * 3, [(8, 1, 64), (2, 70_000, 64), (2, 70_000, 64)]):
        plan, without = (cqs.plan(*shapes, memory=memory, is_causal=True) for memory in ("4 GiB", None))
        assert plan.cut == without.cut


def test_every_number_of_workers_of_a_quorum_set_is_tried() -> None:
    shapes = [(2, heads, 90_435, 64) for heads in (16, 8, 8)]
    plan = cqs.plan(*shapes, dtype="bfloat16", strategy="cqs", memory="358.2 MiB", engine=LocalEngine(2))
    assert plan.workers == 651


def test_a_call_without_a_budget_that_needs_more_than_the_machine_has_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    x = np.broadcast_to(np.float32(0), (8, 1_400_000, 64))  # 2.7 GiB each, of which nothing is in memory
    monkeypatch.setattr("cqs.call.total_memory", lambda: 3 << 30)
    assert cqs.plan(x, x, x).projected_bytes > 3 << 30  # plans may be for other machines
    message = (
        r"`memory` must be given, since this call needs up to .*, got None; .* has 3.0 GiB: write `memory='1.5 GiB'`"
    )
    with pytest.raises(BudgetError, match=message):
        cqs.attention(x, x, x, strategy="cqs", out=tmp_path / "out.npy", engine=LocalEngine(2))
    assert not any(tmp_path.iterdir())


def test_a_budget_above_the_memory_of_a_container_is_refused_if_the_call_would_use_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    np.save(path := tmp_path / "x.npy", x := np.ones((1, 100_000, 64), np.float32))
    monkeypatch.setattr("cqs.call.total_memory", lambda: 20 << 20)
    refusal = pytest.raises(BudgetError, match=r"`memory` must be smaller, .* got 1.0 GiB; .* `memory='10.0 MiB'`")
    with refusal:
        cqs.attention(path, path, path, memory="1 GiB", out=tmp_path / "out.npy")
    with refusal:
        cqs.attention_backward(x[:, :1], x[:, :1], path, path, x[:, :1], x[:, :1, 0], memory="1 GiB")
    assert cqs.attention(x[:, :1], x, x, memory="1 GiB").mean() == pytest.approx(1)


def test_all_workers_of_an_executor_have_tasks_however_large_the_budget(tmp_path: Path) -> None:
    path = tmp_path / "x.npy"
    np.save(path, np.zeros((4, 20_000, 64), np.float32))
    with ThreadPoolExecutor(8) as pool:
        found = [len(cqs.plan(*[path] * 3, memory=memory, engine=pool)) for memory in ("100 MiB", "1 GiB", "4 GiB")]
    assert min(found) >= 8


@pytest.mark.parametrize("tokens", range(5_000_000, 5_400_000, 100_000))
def test_a_least_budget_of_gigabytes_is_rounded_up(tokens: int) -> None:
    shapes = [(1, tokens, 64)] * 3
    with pytest.raises(BudgetError, match=r"at least [\d.]+ GiB") as refused:
        cqs.plan(*shapes, memory="1 MiB")
    assert parse_bytes("memory", least_named(refused.value)) >= refused.value.least_bytes


def test_a_budget_may_be_terabytes() -> None:
    assert (parse_bytes("memory", "2 TB"), parse_bytes("memory", "1.5 TiB")) == (2 * 10**12, 3 << 39)


def test_a_budget_with_more_digits_than_a_float_holds_is_refused() -> None:
    with pytest.raises(OptionError, match="`memory` must be a number of bytes"):
        cqs.plan(*[(1, 10, 4)] * 3, memory="9" * 400)


def test_a_job_gets_more_tasks_than_usual_if_its_budget_needs_them(job: Path) -> None:
    plan = cqs.plan(*[(1, 2_000_000, 64)] * 3, job=job, out=job.with_name("out.npy"), memory="8 MiB")
    assert plan.workers > 31
    assert plan.projected_bytes <= 8 * MIB


@pytest.mark.lengthy
@pytest.mark.parametrize("T", [7 * 128, 7 * 128 + 1])
def test_queries_of_small_strips_that_are_joined_are_counted(T: int, tmp_path: Path) -> None:
    options = {"workers": 7, "kernel": "numpy", "engine": LocalEngine(1)}
    shapes = (32, T, 256), (1, T, 256), (1, T, 8)
    with pytest.raises(BudgetError) as refused:
        measured(Call(shapes, "float32", False, "given", options | {"memory": 1}), tmp_path)
    options["memory"] = refused.value.least_bytes
    plan, peak = measured(Call(shapes, "float32", False, "given", options), tmp_path)
    assert peak <= plan.projected_bytes <= options["memory"]


def test_objects_of_balanced_tasks_are_bounded_without_creating_them() -> None:
    plan = cqs.plan(*[(1, 1166, 8)] * 3, mask=PrefixLM(1015), workers=4)
    bounds = bounded_sizes(plan.problem, "cqs", 4, len(plan.base), plan.grain, plan.setting)
    assert counted_sizes(plan.tasks(), plan.grain).object_bytes <= bounds.object_bytes


def test_keys_that_a_mask_leaves_may_be_streamed_in_larger_parts_than_all_keys() -> None:
    """130 keys are read in parts of 65, but the 128 that are seen in one part."""
    problem = cqs.plan((1, 9, 8), (1, 130, 8), (1, 130, 8), mask=Sinks(128)).problem
    plan = Plan(problem, "tiles", 1, None, Grain(row_groups=1, rows=128, keys=128))
    bounds = bounded_sizes(problem, "tiles", 1, 0, plan.grain, plan.setting)
    assert counted_sizes(plan.tasks(), plan.grain).call_keys <= bounds.call_keys


def test_an_output_is_not_suggested_if_there_is_one() -> None:
    x = np.zeros((4, 4000, 64), np.float32)
    with pytest.raises(BudgetError, match=r"so many tasks are slow\), got 1\.0 MiB; raise it$"):
        cqs.plan(x, x, x, memory="1 MiB", out=np.empty_like(x))
