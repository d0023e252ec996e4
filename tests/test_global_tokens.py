"""Global tokens, given as arrays or rules: results are exact, and their neighbours do not compute all keys."""

import pickle
import tracemalloc
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from allocations import traced
from test_several_spans import times_computed

import cqs
from cqs.errors import CQSError
from cqs.kernels import Region
from cqs.kernels.blocks import row_blocks, sparse_rows
from cqs.kernels.numba.seen import BlockTables
from cqs.masks import Blocks, Causal, Coverage, Dense, Mask, Ranges, SlidingWindow
from cqs.verify import verify_gradients

N, WINDOW = 2200, SlidingWindow(9, 9)
TOKENS = [0, 700, 701, 710, 1500, N - 1]
IS_GLOBAL = np.isin(np.arange(N), TOKENS)[None]
OF_ENTRIES = np.stack([IS_GLOBAL, np.roll(IS_GLOBAL, 50), ~IS_GLOBAL & IS_GLOBAL])[:, None]
IS_NEAR = abs(np.arange(N) - np.arange(N)[:, None]) <= 9
RULES = WINDOW | Blocks(IS_GLOBAL, (N, 1)) | Ranges(0, N * IS_GLOBAL[0])
FORMULAS = {  # of masks, or of arrays
    "Longformer": lambda near, causal: near | IS_GLOBAL | IS_GLOBAL.T,
    "causal": lambda near, causal: (near | IS_GLOBAL | IS_GLOBAL.T) & causal,
    "for each entry": lambda near, causal: near | OF_ENTRIES | OF_ENTRIES.mT,
    "only queries": lambda near, causal: causal & OF_ENTRIES.mT,
    "complement": lambda near, causal: ~(causal | ~IS_GLOBAL.T),
}


def both_forms(name: str) -> tuple[Mask, np.ndarray]:
    return FORMULAS[name](WINDOW, Causal()), FORMULAS[name](IS_NEAR, np.tri(N, dtype=bool))


def bound(mask: Any, n: int = N) -> Mask:
    x = np.broadcast_to(np.float32(0), (3, 2, n, 1))
    return cqs.AttentionProblem.of(x, x, x, mask=mask).mask


@pytest.mark.parametrize("name", FORMULAS)
def test_arrays_of_tokens_become_rules_that_show_the_same_pairs(name: str) -> None:
    mask, seen = both_forms(name)
    for rule in bound(mask), bound(pickle.loads(pickle.dumps(bound(mask)))):
        assert rule.has_edges
        for rows, cols in [(range(N), range(N)), (range(700, 702), range(5, 90)), (range(60, 99), range(690, 800))]:
            part = seen[..., rows.start : rows.stop, cols.start : cols.stop]
            assert rule.count(rows, cols) == part.sum()
            assert rule.classify(rows, cols) is Coverage.of(part.sum(), part.size)
            assert np.array_equal(rule.at((1, 1)).block(rows, cols), part[1, 0] if part.ndim > 2 else part)


@pytest.mark.parametrize("name", ["Longformer", "causal", "for each entry"])
def test_pairs_before_cuts_are_counted_without_the_edges_of_each_row(name: str, monkeypatch: Any) -> None:
    (mask, seen), cuts = both_forms(name), np.array([650, 700, 701, 705, 1501, 1600])
    monkeypatch.delattr(Mask, "segments")
    counts = bound(mask).counts_before(range(600, 1550), range(650, 1600), cuts)
    assert counts.tolist() == [seen[..., 600:1550, 650:cut].sum() for cut in cuts]


def test_keys_stay_an_array_if_they_are_many_or_no_query_is_global() -> None:
    many = np.arange(N)[None] % 20 == 5
    assert not bound(WINDOW | many | many.T).has_edges
    assert type(bound(WINDOW | IS_GLOBAL).right) is Dense


@pytest.mark.parametrize("other", [Blocks(np.tri(30, dtype=bool), 75), Causal() | np.roll(IS_GLOBAL, 1)])
def test_keys_stay_an_array_beside_other_blocks(other: Mask) -> None:
    assert not bound((WINDOW | IS_GLOBAL | IS_GLOBAL.T) & other).has_edges


def test_a_job_resumes_only_with_the_same_global_queries(tmp_path: Path) -> None:
    x, local = np.random.default_rng(0).standard_normal((1, N, 4)), WINDOW | IS_GLOBAL
    run = partial(cqs.attention, x, x, x, workers=3, job=tmp_path / "job")
    np.testing.assert_array_equal(run(mask=local | IS_GLOBAL.T), run(mask=local | IS_GLOBAL.T))
    with pytest.raises(CQSError, match="must be of this call"):
        run(mask=local | np.roll(IS_GLOBAL.T, 1))


def test_the_rules_of_a_long_sequence_take_no_memory_for_each_token() -> None:
    is_global = np.arange(1 << 22)[None] % 100_000 == 7
    bound(WINDOW | IS_GLOBAL | IS_GLOBAL.T)  # imports modules
    with traced():
        assert bound(WINDOW | is_global | is_global.T, is_global.size).has_edges
        assert tracemalloc.get_traced_memory()[1] < 1 << 20


@pytest.mark.parametrize("options", [{}, {"workers": 3}, {"kernel": "blockwise"}, {"memory": "8 MiB"}], ids=str)
@pytest.mark.parametrize("name", ["causal", "for each entry", "only queries"])
def test_both_passes_are_exact(name: str, options: dict[str, Any]) -> None:
    (mask, seen), rng = both_forms(name), np.random.default_rng(0)
    dout, *qkv = (rng.standard_normal((3, heads, N, 4), dtype=np.float32) for heads in (2, 2, 1, 1))
    forward = options | {"kernel": "numpy"} if "kernel" in options else options
    out, lse = cqs.attention(*qkv, mask=mask, return_lse=True, **forward)
    gradients = cqs.attention_backward(dout, *qkv, out, lse, mask=mask, **options)
    assert verify_gradients(gradients, dout, *qkv, out, lse, mask=seen, n_rows=16).passed
    q, *kv = qkv  # a sample may miss the global rows
    cqs.testing.assert_exact(out[..., TOKENS, :], q[..., TOKENS, :], *kv, mask=seen[..., TOKENS, :])


@pytest.mark.parametrize("mask", [RULES, WINDOW | IS_GLOBAL | IS_GLOBAL.T], ids=["rules", "arrays"])
def test_global_queries_have_blocks_of_their_own(mask: Mask) -> None:
    region = Region((range(600, 900), range(1400, 1700)), (range(N),), bound(mask))
    for blocks in row_blocks(region, 512, 512, is_compiled=True), sparse_rows(region, range(600)):
        assert [row for rows in blocks for row in rows] == list(range(600))
        assert {range(100, 111), range(400, 401)} <= set(blocks)


def test_array_code_does_not_cut_around_many_global_queries() -> None:
    region = Region.whole(N, N, WINDOW | Ranges(0, N * (np.arange(N) % 20 == 0)))
    assert sparse_rows(region, range(512)) == [range(512)]


@pytest.mark.parametrize(("most_keys", "most_bytes"), [(N, 1100), (300, 1 << 18), (500, 600)])
def test_a_large_block_has_several_tables_without_flags(most_keys: int, most_bytes: int) -> None:
    region = Region((range(670, 734),), (range(1000), range(1000, N)), bound(RULES))
    tables = BlockTables(region, [1000, 1200], most_keys, most_bytes)
    assert list(tables.of([range(64)])) == [range(64)]
    steps = list(tables.steps(range(64)))
    assert all(x.n_keys[0] <= most_keys and x.bounds.nbytes <= most_bytes and not x.words.size for x in steps)
    assert [x.begins for x in steps] == [x.ends for x in steps[::-1]] == [True] + [False] * (len(steps) - 1)
    seen = both_forms("Longformer")[1][670:734]
    np.testing.assert_array_equal(sum(times_computed(region, x)[670:734] for x in steps), seen)
