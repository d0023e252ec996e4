"""Tables of long sparse calls of the compiled kernel are few, and global tokens do not make them evaluate pairs."""

import numpy as np
import pytest

import cqs
from cqs.kernels import Region
from cqs.kernels.numba.masks import without_idle_rules
from cqs.kernels.numba.seen import BlockTables
from cqs.masks import Blocks, Causal, Mask, Ranges, Sinks, SlidingWindow
from cqs.testing import assert_exact, assert_exact_gradients

N = 1 << 16


def longformer(n_queries: int, n_keys: int) -> Mask:
    return SlidingWindow(20, 20) | Sinks(4) | Ranges(0, np.where(np.arange(n_queries) % 200 == 70, n_keys, 0))


def bigbird(n_queries: int, n_keys: int) -> Blocks:
    layout = np.eye(n_queries // 64, n_keys // 64, dtype=bool)
    layout[1] = layout[:, 0] = True
    return Blocks(layout, 64)


def test_blocks_alone_share_large_tables_except_for_one_that_sees_too_much() -> None:
    tables = BlockTables(Region.whole(N, N, bigbird(N, N)), [N], 4096, 256 << 10)
    found = list(tables.of([range(n, n + 64) for n in range(0, N, 64)]))
    assert [x if isinstance(x, range) else len(x.blocks) for x in found] == [1, range(64, 128), 817, 205]


def test_keys_that_only_global_tokens_see_have_no_flags() -> None:
    steps = list(BlockTables(Region.whole(N, N, longformer(N, N)), [N], N, 256 << 10).steps(range(256)))
    assert sum(table.n_keys.sum() for table in steps) == N
    assert sum(32 * table.words.size for table in steps) <= 256 * 4096


@pytest.mark.parametrize(("n_keys", "is_idle"), [(129, True), (130, False)])
def test_a_rule_beside_blocks_is_dropped_only_if_it_hides_nothing(n_keys: int, is_idle: bool) -> None:
    blocks = bigbird(256, 256)
    region = Region((range(128, 256),), (range(10), range(100, n_keys)), blocks & Causal())
    assert without_idle_rules(region).mask is (blocks if is_idle else region.mask)


@pytest.mark.parametrize("mask", [longformer(256, 9984), bigbird(256, 9984)], ids=["longformer", "bigbird"])
def test_global_tokens_are_exact_in_several_tables(mask: Mask, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.kernels.numba.cut.MOST_KEYS", 6000)
    rng = np.random.default_rng(0)
    dout, *qkv = (rng.standard_normal((3, n, 8), dtype=np.float32) for n in (256, 256, 9984, 9984))
    out, lse = cqs.attention(*qkv, mask=mask, return_lse=True)
    assert_exact(out, *qkv, lse=lse, mask=mask)
    assert_exact_gradients(cqs.attention_backward(dout, *qkv, out, lse, mask=mask), dout, *qkv, mask=mask)


@pytest.mark.parametrize("step", [1, -1])
def test_array_code_asks_only_about_the_runs_of_keys_in_reach(step: int, monkeypatch: pytest.MonkeyPatch) -> None:
    keys, rows, mask = tuple(range(n, n + 61) for n in range(0, 6400, 100))[::step], range(960, 1024), bigbird(N, N)
    reach, asked = Blocks.reach, []
    monkeypatch.setattr(Blocks, "reach", lambda *arguments: asked.append(1) or reach(*arguments))
    seen = np.concatenate(list(Region((rows,), keys, mask).seen(range(64))))
    np.testing.assert_array_equal(seen, np.flatnonzero(mask.block(rows, range(6400))[0, np.concatenate(keys)]))
    assert len(asked) == 4
