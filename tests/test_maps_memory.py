"""Maps under a memory budget: peak memory is at most the projection, and that is within the budget."""

import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from budgets import MIB, SCORES, least_named, masks, padded, plans, tracing
from hypothesis import given, settings
from hypothesis import strategies as st

import cqs
from cqs.engines import LocalEngine
from cqs.errors import BudgetError
from cqs.masks import Random
from cqs.scores import ALiBi
from cqs.second_pass.lse_rounding import is_coarse

pytestmark = pytest.mark.usefixtures("nothing_is_left_behind")


def saved(directory: Path, *arrays: np.ndarray) -> list[Path]:
    paths = [directory / f"{n}.npy" for n in range(len(arrays))]
    for path, x in zip(paths, arrays, strict=True):
        np.save(path, x)
    return paths


def least_of(*inputs: Any, **options: Any) -> str:
    with pytest.raises(BudgetError, match="fewer `rows` or `columns`") as error:
        cqs.attention_map(*inputs, **options, memory=1)
    return least_named(error.value)


@st.composite
def calls(draw: st.DrawFn) -> tuple[list[np.ndarray], dict[str, Any], dict[str, Any]]:
    """Draw q and k, the options that attention shares, and those of the map."""
    G, shared = draw(st.integers(1, 3)), draw(st.sampled_from([1, 2, 4]))
    batch, T = draw(st.sampled_from([(), (), (2,), (5,)])), draw(st.integers(1, 1200))
    S = T if draw(st.booleans()) else draw(st.integers(1, 1200))
    D, dtype = draw(st.sampled_from([1, 8, 64, 300])), draw(st.sampled_from(["float32", "float64", "float16"]))
    q, k = np.ones((*batch, G * shared, T, D), dtype), np.ones((*batch, G, S, D), dtype)
    q[..., ::50, :] = draw(st.sampled_from([1, np.nan]))
    mask = draw((masks(T) if T == S else st.none()) | padded(batch, S) | st.just(Random(0.5)))
    bins = [draw(st.sampled_from([1, 7, 256, -(-n // 2), n, sorted({0, n // 9, n - 1})])) for n in (T, S)]
    options = {
        "rows": bins[0],
        "columns": bins[1],
        "workers": draw(st.sampled_from([None, None, 7, 12])),
        "kernel": draw(st.sampled_from(["numba", "blockwise"])),
        "engine": LocalEngine(draw(st.integers(1, 3))),
    }
    scores = draw(st.sampled_from([{}, {"softcap": 3.0}, {"bias": ALiBi.standard(G * shared)}, SCORES[-1]]))
    return [q, k], {"mask": mask, **scores}, options


@settings(max_examples=settings().max_examples // 3)
@given(call=calls(), is_staged=st.booleans(), has_lse=st.booleans(), times=st.sampled_from([1, 1.5, 4, 50]))
def test_no_more_is_held_than_projected(call, is_staged, has_lse, times, tmp_path_factory) -> None:
    (q, k), common, options = call
    lse = cqs.attention(q, k, k[..., :1], **common, return_lse=True)[1]  # also loads compiled code
    inputs = [*(saved(tmp_path_factory.mktemp("inputs"), q, k) if is_staged else (q, k)), lse if has_lse else None]
    least = cqs.units.parse_bytes("memory", least_of(*inputs, **common, **options))
    memory = int(times * least) + MIB // 2  # the least itself takes thousands of tasks
    with plans() as chosen, tracing():
        cqs.attention_map(*inputs, **common, **options, memory=memory)
        peak = tracemalloc.get_traced_memory()[1]
    assert chosen[0].projected_bytes() <= memory
    assert peak <= (chosen[0].projected_bytes() if has_lse else memory)  # attention may use the rest


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("shapes", "rows", "columns"),
    [
        ([(2, 1, 32), (1, 200_000, 32)], 1, 256),
        ([(1, 3, 4), (1, 200_000, 4)], 1, 200_000),
        ([(1, 200_000, 32), (1, 50, 32)], 256, 50),
        ([(3000, 2, 2, 1), (3000, 1, 2, 1)], 2, 1),
        ([(4, 2000, 64), (2, 2000, 64)], 700, 999),
    ],
    ids=["one query", "a column for each key", "few keys", "many heads", "fine bins"],
)
def test_little_more_than_the_least_gives_the_same_map(shapes, rows, columns, tmp_path) -> None:
    q, k = (np.random.default_rng(0).standard_normal(shape, np.float32) for shape in shapes)
    expected, files = cqs.attention_map(q, k, rows=rows, columns=columns), saved(tmp_path, q, k)
    memory = cqs.units.parse_bytes("memory", least_of(*files, rows=rows, columns=columns)) + MIB
    with tracing():
        found = cqs.attention_map(*files, rows=rows, columns=columns, memory=memory)
        peak = tracemalloc.get_traced_memory()[1]
    assert peak <= memory < 3 * peak + 2 * MIB
    assert memory < 10 * MIB + 4 * found.nbytes
    np.testing.assert_allclose(found, expected, rtol=1e-4)


@pytest.mark.parametrize("options", [{}, {"workers": 7}, {"softcap": 2.0, "is_causal": True}], ids=str)
@pytest.mark.lengthy_in_part
def test_the_least_that_is_named_is_enough_for_the_log_sum_exps_too(options: dict[str, Any]) -> None:
    q = np.ones((2, 200, 64), np.float32)
    cqs.attention_map(q, q, rows=2, **options, memory=least_of(q, q, rows=2, **options))


@pytest.mark.lengthy
def test_rows_that_a_huge_bias_hides_are_computed_again_within_the_budget() -> None:
    q, k = np.zeros((8, 20_000, 1), np.float32), np.zeros((8, 10, 1), np.float32)
    options: dict[str, Any] = {"bias": np.full((1, 1), -1e9, np.float32), "rows": 1, "columns": 2}
    cqs.attention_map(q, k, **options)
    with tracing():
        found = cqs.attention_map(q, k, **options, memory=18 * MIB)
        assert tracemalloc.get_traced_memory()[1] <= 18 * MIB
    np.testing.assert_allclose(found, 0.5, rtol=1e-5)


@pytest.mark.parametrize("last", [0, -1e9])
def test_looking_for_huge_log_sum_exps_copies_few_of_them(last: float) -> None:
    lse = np.zeros((8, 500_000), np.float32)
    lse[-1, -1] = last
    with tracing():
        assert is_coarse(lse) == (last != 0)
        assert tracemalloc.get_traced_memory()[1] < MIB


def test_a_map_of_files_that_the_machine_cannot_hold_asks_for_a_budget(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("cqs.call.total_memory", lambda: 20 * MIB)
    monkeypatch.setattr("cqs.call._LARGE", 0)
    files = saved(tmp_path, np.ones((1, 1, 64), np.float32), np.ones((1, 100_000, 64), np.float32))
    lse = np.full((1, 1), 8 + np.log(100_000), np.float32)
    with pytest.raises(BudgetError, match=r"`memory` must be given.*write `memory='10.0 MiB'`"):
        cqs.attention_map(*files, lse, workers=1)
    assert cqs.attention_map(*files, lse, memory="10.0 MiB").sum() == pytest.approx(1, rel=1e-4)


@pytest.mark.parametrize(("width", "bias"), [(4096, 0), (4, -1e9)], ids=["wide heads", "huge lse"])
def test_following_the_errors_leads_to_a_budget_that_works(width: int, bias: float) -> None:
    q, k = np.zeros((8, 8192 // width, width), np.float32), np.zeros((8, 10, width), np.float32)
    budgets = [1]
    for _ in range(4):
        try:
            cqs.attention_map(q, k, rows=1, bias=np.full((1, 1), bias, np.float32), memory=budgets[-1])
            break
        except BudgetError as error:
            message = str(error)
            budgets.append(cqs.units.parse_bytes("memory", least_named(error)))
        assert f"got {cqs.units.format_bytes(budgets[-2])}" in message
    else:
        pytest.fail(f"none of {budgets} is enough")
    assert budgets == sorted(budgets)
