"""Heads share the tables of a sparse mask in the compiled backward pass."""

import tracemalloc
from typing import Any

import numpy as np
import pytest
from budgets import tracing

import cqs
from cqs.backward.shared_tables import SharedTables
from cqs.engines import LocalEngine
from cqs.kernels import Region
from cqs.kernels.numba.seen import BlockTables
from cqs.masks import Blocks, Predicate, Sinks, SlidingWindow

pytest.importorskip("numba")

N = 4608  # more than one sum of queries
MASK = Blocks(np.random.default_rng(0).random((N // 16, N // 16)) < 0.02, 16) | SlidingWindow(20) | Sinks(2)


def gradients(threads: int) -> Any:
    x = np.random.default_rng(0).standard_normal((4, N, 32), dtype=np.float32)
    return cqs.attention_backward(x, x, x, x, x, x[..., 0] + 9, mask=MASK, workers=1, engine=LocalEngine(threads))


@pytest.mark.parametrize("threads", [1, 3])
def test_each_row_is_analysed_once(threads: int, monkeypatch: pytest.MonkeyPatch) -> None:
    asked, of = [], BlockTables.of
    monkeypatch.setattr(BlockTables, "of", lambda self, blocks: asked.extend(blocks) or of(self, blocks))
    gradients(threads)
    assert sum(map(len, asked)) == N


@pytest.mark.parametrize("n_bytes", [0, 30_000])
def test_gradients_do_not_depend_on_what_is_kept(n_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    due = gradients(1)
    monkeypatch.setattr("cqs.backward.numba.shared_table_bytes", lambda *_: n_bytes)
    np.testing.assert_array_equal(gradients(3), due)


@pytest.mark.parametrize("mask", [MASK, Predicate(lambda b, h, i, j: (i ^ j) & 1 == 0)], ids=["blocks", "flags"])
def test_no_more_is_kept_than_allowed(mask: Any) -> None:
    tables = BlockTables(
        Region((range(N),), (range(N),), mask=mask.at((0,))), [N], N, 1 << (16 if mask.has_edges else 13)
    )
    parts = [[range(i, i + 16), range(i + 16, i + 32)] for i in range(0, 2048, 32)]
    with tracing():
        shared = SharedTables(tables, 20_000)
        for blocks in parts:
            assert sum(len(table.blocks) for table in shared.of(blocks) if table.ends) == 2
        held = tracemalloc.get_traced_memory()[0]
        del shared
        assert held - tracemalloc.get_traced_memory()[0] < 20_000 + 300 * len(parts)  # each part has a lock
