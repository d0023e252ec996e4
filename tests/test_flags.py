"""Flags in the tables of the compiled kernel: a bit for each pair, for masks that Python evaluates."""

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.kernels import Region
from cqs.kernels.numba.pairs import table_of_pairs
from cqs.kernels.numba.seen import BlockTables
from cqs.kernels.numba.tables import FLAGGED, Tables
from cqs.masks import Blocks, Dense, Predicate
from cqs.testing import assert_exact, assert_exact_gradients

pytest.importorskip("numba")


def patches(T: int, S: int, seed: int) -> np.ndarray:
    """Return a mask of full, empty and mixed rectangles, whose ends are anywhere in words and tiles."""
    rng = np.random.default_rng(seed)
    rows, keys = (np.searchsorted(np.sort(rng.integers(n, size=3)), np.arange(n)) for n in (3 * T, S))
    return rng.random((T, S)) < rng.choice([0, 0.01, 0.5, 1], (4, 4))[rows[:T, None], keys]


def times_shown(tables: list[Tables], region: Region) -> np.ndarray:
    """Return how often some tables show each pair."""
    shown = np.zeros((region.n_rows, region.n_columns), int)
    for table in tables:
        for top, bottom, first_piece, end_piece in table.blocks:
            for chunk, first, n, kind, place, _ in table.pieces[first_piece:end_piece]:
                i, j = np.ogrid[: bottom - top, :n]
                bits = table.words[place + j // 32 * len(i) + i] >> j % 32 & 1 if kind == FLAGGED else 1
                shown[top + i, region.keys[chunk].start + first + j] += bits
    return shown


@given(st.integers(2, 200), st.integers(2, 2500), st.integers(0, 999), st.sampled_from([1, 1 << 13, 1 << 18]))
def test_tables_show_each_visible_pair_once(T: int, S: int, seed: int, most_bytes: int) -> None:
    seen, blocks, keys = patches(T, S, seed), [range(1), range(1, T)], (range(S // 2), range(S // 2, S))
    region = Region((range(T),), keys, Dense(seen))
    tables = BlockTables(region, list(map(len, keys)), S, most_bytes)
    np.testing.assert_array_equal(times_shown([x for rows in blocks for x in tables.steps(rows)], region), seen)
    np.testing.assert_array_equal(times_shown([table_of_pairs(region, [region.mask], blocks, 5000)], region), seen)


@pytest.mark.parametrize(("T", "S"), [(1, 900), (5, 333), (23, 700), (150, 97), (300, 1100)])
@pytest.mark.parametrize("share_of_keys", [1, 0.8, 0.2])  # few keys are gathered
@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.lengthy_in_part
def test_both_passes_are_exact(T: int, S: int, share_of_keys: float, workers: int) -> None:
    rng = np.random.default_rng(0)
    dout, *qkv = (rng.standard_normal((*x, 16), dtype=np.float32) for x in [(3, T), (3, T), (1, S), (1, S)])
    seen, kept = patches(T, S, T + workers), rng.random((1, S)) < share_of_keys
    options: dict[str, Any] = {"mask": Predicate(lambda b, h, i, j: seen[i, j]) & kept, "workers": workers}
    out, lse = cqs.attention(*qkv, return_lse=True, **options)
    assert_exact(out, *qkv, lse=lse, mask=seen & kept)
    assert_exact_gradients(cqs.attention_backward(dout, *qkv, out, lse, **options), dout, *qkv, mask=seen & kept)


@pytest.mark.parametrize("n_heads", [1, 4])  # one head has smaller tables, and needs several for a block
def test_a_function_is_evaluated_once_for_all_heads_with_many_keys(n_heads: int) -> None:
    n_pairs = []

    def odd(b: int, h: int, i: Any, j: Any) -> Any:
        n_pairs.append(i.size * j.size)
        return (i ^ j) & 1 == 1

    q, k = (np.ones((n_heads, n, 4), np.float32) for n in (256, 40_000))
    cqs.attention(q, k, k, mask=Predicate(odd), workers=1, engine=cqs.engines.LocalEngine(1))
    assert sum(n_pairs) < 1.1 * 256 * 40_000


def test_short_heads_with_blocks_beside_an_array_share_a_call(monkeypatch: pytest.MonkeyPatch) -> None:
    rng = np.random.default_rng(0)
    x = rng.standard_normal((3, 4, 256, 8), dtype=np.float32)
    mask = Blocks(rng.random((4, 16, 16)) < 0.3, 16) | (np.arange(256)[None] % 37 == 0)
    monkeypatch.setattr("cqs.kernels.per_head.copy_into", None)  # of the result of one head
    assert_exact(cqs.attention(*x, mask=mask, workers=1), *x, mask=mask)


def test_short_heads_do_not_evaluate_a_function_far_from_their_blocks() -> None:
    x, n_pairs = np.random.default_rng(0).standard_normal((3, 4, 512, 8), dtype=np.float32), []
    function = Predicate(lambda b, h, i, j: n_pairs.append(i.size * j.size) or (i + j + h) % 3 > 0)
    mask = Blocks(np.eye(4, k=1, dtype=bool), 128) & function
    out = cqs.attention(*x, mask=mask, workers=1)
    assert sum(n_pairs) < 4 * 512 * 512 / 3
    assert_exact(out, *x, mask=mask)
