"""Array code under block-sparse masks whose blocks are smaller than its own."""

from pathlib import Path

import numpy as np
import pytest
from budgets import Call, measured

import cqs
from cqs.kernels import Region
from cqs.kernels.blocks import sparse_rows
from cqs.masks import Blocks, Causal, Sinks, SlidingWindow
from cqs.testing import assert_exact_gradients

N = 1500


@pytest.mark.parametrize("size", [(1, 64), (16, 16), (50, 3)], ids=str)
def test_what_is_hidden_is_found_without_classifying_each_rectangle(
    size: tuple[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("cqs.kernels.region.hidden_rectangles")
    layout = np.random.default_rng(0).random([-(-N // n) for n in size]) < 0.2
    seen = layout.repeat(size[0], 0).repeat(size[1], 1)[:N, :N] | np.eye(N, dtype=bool)
    seen[900:, :700] = False
    runs = (range(100, 190), range(900, 990)), (range(10, 700), range(800, N))
    region = Region(*runs, Blocks(layout, size) | SlidingWindow(0), frozenset({(1, 0)}))
    queries, keys = map(np.concatenate, runs)
    for pieces in ([range(5, 600), range(650, 1390)], [range(1), range(1389, 1390)]):
        expected = seen[np.ix_(queries[20:170], keys[np.concatenate(pieces)])]
        np.testing.assert_array_equal(region.visible(range(20, 170), pieces), expected)


def test_rows_are_cut_at_blocks_only_if_that_saves_much() -> None:
    diagonal, triangle = (Region.whole(400, 400, Blocks(make(4, dtype=bool), 100)) for make in (np.eye, np.tri))
    assert list(map(len, sparse_rows(diagonal, range(30, 400)))) == [70, 100, 100, 100]
    assert sparse_rows(triangle, range(30, 400)) == [range(30, 400)]


@pytest.mark.parametrize("workers", [1, 3])
def test_gradients_of_cut_rows_are_exact(workers: int) -> None:
    rng = np.random.default_rng(0)
    q, k, v, dout = rng.standard_normal((4, 1, N, 8), dtype=np.float32)
    mask = Blocks(rng.random((24, 24)) < 0.1, 64) | Sinks(2)
    assert len(sparse_rows(Region.whole(N, N, mask), range(500))) > 1
    out, lse = cqs.attention(q, k, v, mask=mask, return_lse=True)
    gradients = cqs.attention_backward(dout, q, k, v, out, lse, mask=mask, workers=workers, kernel="blockwise")
    assert_exact_gradients(gradients, dout, q, k, v, mask=mask)


def test_a_small_budget_holds(tmp_path: Path) -> None:
    mask = Blocks(np.random.default_rng(0).random((N, 24)) < 0.2, (1, 64)) & Causal() | SlidingWindow(9) | Sinks(2)
    options = {"mask": mask, "memory": "4 MiB", "kernel": "numpy"}
    plan, peak = measured(Call(((1, N, 8),) * 3, "float32", False, "file", options), tmp_path)
    assert peak <= plan.projected_bytes
