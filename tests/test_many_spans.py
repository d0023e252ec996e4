"""Unions of many rules, such as neighbourhoods in images and graphs, cost about as much as the keys that they show."""

from functools import reduce
from operator import and_, or_
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from budgets import Call, measured

import cqs
from cqs.engines import LocalEngine
from cqs.kernels import Region
from cqs.kernels.numba.heights import most_rows
from cqs.kernels.numba.steps import tables_of_steps
from cqs.masks import Causal, KeyLengths, Mask, Ranges, SlidingWindow
from cqs.scores import ALiBi
from cqs.testing import assert_exact, assert_exact_gradients


def image(n: int, size: int = 7, width: int = 50) -> Mask:
    corners = np.arange(n) - size // 2 * (width + 1)
    return reduce(or_, [Ranges(corners + row * width, corners + row * width + size) for row in range(size)])


def graph(n: int, degree: int = 12) -> Mask:
    return reduce(or_, [Ranges(key, key + 1) for key in np.random.default_rng(0).integers(-1, n, (degree, n))])


def dilated(n_keys: int) -> Mask:
    return reduce(or_, [SlidingWindow(0, 0, -4 * i) for i in range(n_keys)])


N = 450
MASKS = {"image": image(N), "graph": graph(N) & Causal(), "dilated": dilated(40), "holes": ~image(N)}


def check_both_passes(mask: Mask, kernel: str, workers: int) -> None:
    rng, results = np.random.default_rng(0), []
    q, dout, k, v = (rng.standard_normal((heads, N, 16), dtype=np.float32) for heads in (2, 2, 1, 1))
    scores = {"mask": mask, "bias": ALiBi([0.01, 0.02]) if workers > 1 else None}
    for engine in map(LocalEngine, (1, 3)):
        how: dict[str, Any] = {"engine": engine, "workers": workers, **scores}
        out, lse = cqs.attention(q, k, v, return_lse=True, kernel=kernel, **how)
        backward = "blockwise" if kernel == "numpy" else kernel
        results.append((out, *cqs.attention_backward(dout, q, k, v, out, lse, kernel=backward, **how)))
    assert all(map(np.array_equal, *results, strict=True))
    assert_exact(out, q, k, v, lse=lse, **scores)
    assert_exact_gradients(results[0][1:], dout, q, k, v, **scores)


@pytest.mark.thinned(2)
@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("kernel", ["numba", "numpy"])
@pytest.mark.parametrize("mask", MASKS.values(), ids=MASKS)
@pytest.mark.lengthy_in_part
def test_results_are_exact_without_asking_rectangle_by_rectangle(
    mask: Mask, kernel: str, workers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cqs.kernels.numba.layers._SHORT", 0)
    monkeypatch.delattr("cqs.kernels.numba.seen.BlockTables._one_by_one")
    monkeypatch.delattr("cqs.kernels.region.hidden_rectangles")
    check_both_passes(mask, kernel=kernel, workers=workers)


@pytest.mark.parametrize("workers", [1, 3])
def test_single_rows_are_exact(workers: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.kernels.numba.layers._SHORT", 0)
    monkeypatch.setattr("cqs.kernels.numba.heights._spans_share_little", lambda *_: True)  # as in a larger graph
    check_both_passes(MASKS["graph"], kernel="numba", workers=workers)


def test_rows_are_alone_if_they_share_few_keys_and_fewer_if_their_bounds_would_not_fit() -> None:
    n = 20_000
    partly_dense = graph(n, 2) | Ranges(0, n * (np.arange(n) < n // 3))
    masks = graph(n, 2), partly_dense, image(n), dilated(100)
    assert [most_rows(Region.whole(n, n, mask), 512, 120_000) for mask in masks] == [1, 512, 512, 100]


def test_rows_are_alone_if_only_small_groups_of_them_share_their_keys() -> None:
    n = 16_384
    starts = (np.random.default_rng(0).integers(0, n, n // size).repeat(size) for size in (8, 128))
    masks = (Ranges(first, first + 8) | SlidingWindow(16) for first in starts)
    assert [most_rows(Region.whole(n, n, mask), 512, 1 << 18) for mask in masks] == [1, 512]


def test_a_few_rows_do_not_decide_for_all() -> None:
    n = 20_000
    middle = Ranges(0, n * (abs(np.arange(n) - n // 2) < 50))
    masks = graph(n, 3) & ~middle, graph(n, 3) & middle
    assert [most_rows(Region.whole(n, n, mask), 512, 1 << 18) for mask in masks] == [1, 512]


def test_a_short_sequence_gets_flags_if_layers_would_compute_its_keys_several_times() -> None:
    assert tables_of_steps(Region.whole(N, N, graph(N)), [N], [range(N)], 10**6, 1 << 18) is None
    check_both_passes(MASKS["graph"], kernel="numba", workers=1)


@pytest.mark.parametrize("keys", [(range(100), range(200, N)), (range(200, N), range(100))], ids=["sorted", "unsorted"])
def test_array_code_hides_the_right_ones_of_packed_columns(keys: tuple[range, range]) -> None:
    region = Region((range(90), range(150, N)), keys, image(N), frozenset({(0, 1)}))
    rows, pieces = range(50, 300), [range(5, 40), range(90, 320)]
    expected = np.hstack([region.evaluated(rows, piece) for piece in pieces])
    np.testing.assert_array_equal(region.visible(rows, pieces), expected)


def test_many_scattered_ranges_reach_few_runs_around_their_keys() -> None:
    keys = np.random.default_rng(0).integers(0, 10**6, 8000)
    runs = Ranges(keys, keys + 1).reach(range(8000), range(10**6))
    assert len(runs) < 20
    assert all(any(key in run for run in runs) for key in keys.tolist())


def test_a_batch_entry_has_no_more_spans_than_its_plan_counts() -> None:
    padding = KeyLengths([5, 9], query_lengths=[3, 4])
    for mask in (padding, ~padding, padding | Causal(), ~padding & dilated(3)):
        assert mask.at((1, 0)).most_spans == mask.most_spans


@pytest.mark.lengthy
@pytest.mark.parametrize("kernel", ["numba", "numpy"])
@pytest.mark.parametrize("mask", [graph(6000), dilated(60)], ids=["graph", "dilated"])
def test_budgets_hold(mask: Mask, kernel: str, tmp_path: Path) -> None:
    options = {"mask": mask, "memory": "9 MiB", "kernel": kernel}
    plan, peak = measured(Call(((1, 6000, 16),) * 3, "float32", False, "file", options), tmp_path)
    assert peak <= plan.projected_bytes


def test_a_budget_holds_for_an_intersection_of_many_rules(tmp_path: Path) -> None:
    mask = reduce(and_, [Ranges(np.arange(6000) % n, 64) for n in range(1, 30)])
    shapes, options = ((1, 6000, 4), (1, 64, 4), (1, 64, 4)), {"mask": mask, "memory": "3 MiB", "kernel": "numpy"}
    plan, peak = measured(Call(shapes, "float32", False, "given", options), tmp_path)
    assert peak <= plan.projected_bytes
