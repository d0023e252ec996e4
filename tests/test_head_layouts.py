"""Heads with block-sparse layouts or windows of their own share calls, tables and counts, and get exact results."""

import tracemalloc
from collections import Counter
from typing import Any

import numpy as np
import pytest
from budgets import tracing
from hypothesis import given, settings
from hypothesis import strategies as st
from ml_dtypes import bfloat16
from test_maps import weights_of

import cqs
from cqs.engines import LocalEngine
from cqs.kernels import Region
from cqs.kernels.numba.layouts import Layouts
from cqs.kernels.numba.seen import BlockTables
from cqs.masks import Blocks, Causal, KeyLengths, Mask, Ranges, Sinks, SlidingWindow
from cqs.masks.algebra import are_heads_alike
from cqs.scores import ALiBi
from cqs.testing import assert_exact, assert_exact_gradients

B, H, G = 3, 4, 2
LENGTHS = np.array([0.0, 0.6, 1.0])  # of the entries, as shares of the keys
WINDOWS = (1000, 1)  # as a size of blocks, it stands for a window of each head
RULES = {  # each is applied to masks, and to boolean arrays
    "alone": lambda blocks, causal, window, sinks, lengths: blocks,
    "causal": lambda blocks, causal, window, sinks, lengths: blocks & causal,
    "padded": lambda blocks, causal, window, sinks, lengths: lengths & blocks & causal,
    "union": lambda blocks, causal, window, sinks, lengths: (blocks | window | sinks) & causal,
    "padded union": lambda blocks, causal, window, sinks, lengths: (sinks | blocks | window) & lengths,
    "complement": lambda blocks, causal, window, sinks, lengths: ~(blocks & causal) & lengths,
}


def masked(rule: str, lead: tuple[int, ...], T: int, S: int, size: tuple[int, int]) -> tuple[Mask, np.ndarray]:
    """Return a mask and its pairs. A layout with G heads is repeated for the query heads."""
    layout = np.random.default_rng(T + S).random((*lead, -(-T // size[0]), -(-S // size[1]))) < 0.3
    layout = layout.repeat(H // G, axis=-3) if lead[-1:] == (G,) else layout
    (i, j), n, offset = np.ogrid[:T, :S], (LENGTHS * S).astype(int), S - T
    own, blocks = Blocks(layout, size), layout[..., i // size[0], j // size[1]]
    if size == WINDOWS:
        starts = i[:, 0] + offset - 40 * layout[..., 0, :5].sum(axis=-1, keepdims=True)
        own, blocks = Ranges(starts, i[:, 0] + offset), (starts[..., None] <= j) & (j < i + offset)
    mask = RULES[rule](own, Causal(offset), SlidingWindow(9, offset=offset), Sinks(2), KeyLengths(n))
    causal = j <= i + offset
    return mask, RULES[rule](blocks, causal, causal & (j >= i + offset - 9), j < 2, j < n[:, None, None, None])


@st.composite
def masks(draw: st.DrawFn) -> tuple[Mask, np.ndarray]:
    S = draw(st.integers(1, 260))
    T = draw(st.sampled_from([1, 3, 40, S, S]))
    size = draw(st.sampled_from([(1, 16), (16, 16), (20, 7), (64, 100), WINDOWS]))
    lead = draw(st.sampled_from([(B, H), (B, G), (G,), (H,), (B, 1), ()]))
    return masked(draw(st.sampled_from(list(RULES))), lead, T, S, size)


def inputs(T: int, S: int) -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    return [rng.standard_normal((B, heads, n, 16), np.float32) for heads, n in ((H, T), (G, S), (G, S))]


@pytest.mark.lengthy
@settings(max_examples=settings().max_examples // 2)
@given(masks=masks(), workers=st.sampled_from([1, 2, 7]), bias=st.sampled_from([None, ALiBi.standard(H)]))
def test_all_passes_are_exact(masks: tuple[Mask, np.ndarray], workers: int, bias: Any) -> None:
    (mask, pairs), (q, k, v) = masks, inputs(*masks[1].shape[-2:])
    out, lse = cqs.attention(q, k, v, mask=mask, bias=bias, workers=workers, return_lse=True)
    assert_exact(out, q, k, v, mask=pairs, bias=bias, lse=lse)
    gradients = cqs.attention_backward(q, q, k, v, out, lse, mask=mask, bias=bias, workers=workers)
    assert_exact_gradients(gradients, q, q, k, v, mask=pairs, bias=bias)
    weights = cqs.attention_map(q, k, rows=260, columns=260, mask=mask, workers=workers)
    np.testing.assert_allclose(weights, weights_of(q, k, visible=pairs), rtol=1e-5)


@given(masks=masks(), data=st.data())
def test_counts_are_those_of_the_pairs(masks: tuple[Mask, np.ndarray], data: st.DataObject) -> None:
    mask, pairs = masks[0].bind((B,), H, *masks[1].shape[-2:]), masks[1]
    rows, cols = (range(*sorted(data.draw(st.integers(0, n)) for _ in "ab")) for n in pairs.shape[-2:])
    cuts = [*data.draw(st.lists(st.integers(cols.start, cols.stop), max_size=5)), cols.stop]
    expected = [pairs[..., rows.start : rows.stop, cols.start : cut].sum() for cut in cuts]
    assert mask.counts_before(rows, cols, np.array(cuts)).tolist() == expected
    assert mask.count(rows, cols) == expected[-1]


@pytest.mark.parametrize(("rule", "size"), [*((rule, (64, 128)) for rule in RULES), ("union", WINDOWS)], ids=str)
@pytest.mark.parametrize(("heads", "T", "S"), [(H, 1, 20_000), (G, 1, 20_000), (G, 300, 300)])
@pytest.mark.lengthy_in_part
def test_no_head_gets_a_table_of_its_own(rule: str, size: Any, heads: int, T: int, S: int, monkeypatch) -> None:
    seen, tables = Counter[str](), Layouts.tables
    monkeypatch.delattr(BlockTables, "of")
    monkeypatch.setattr(Layouts, "tables", lambda *args: seen.update(calls=1, masks=len(args[1])) or tables(*args))
    (q, k, v), (mask, pairs) = inputs(T, S), masked(rule, (B, heads), T, S, size)
    out, lse = cqs.attention(q, k, v, mask=mask, workers=1, return_lse=True)
    cqs.attention_backward(q, q, k, v, out, lse, mask=mask, workers=1)
    assert seen["calls"] <= 4
    assert seen["masks"] == 2 * B * heads
    assert_exact(out, q, k, v, mask=pairs)


def test_plans_count_no_head_by_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("cqs.masks.cases._count_inside")
    mask, pairs = masked("union", (B, H), 500, 500, (16, 16))
    assert mask.bind((B,), H, 500, 500).count(range(500), range(500)) == pairs.sum()


@pytest.mark.parametrize("kernel", ["numba", "numpy", "blockwise"])
@pytest.mark.parametrize("size", [(1, 64), (64, 64), WINDOWS], ids=str)
@pytest.mark.lengthy_in_part
def test_each_key_head_keeps_its_layout_where_hidden_values_are_nan(kernel: str, size: tuple[int, int]) -> None:
    (q, k, v), (mask, pairs) = inputs(64, 3000), masked("union", (B, G), 64, 3000, size)
    clean, v[..., -1, :] = v.copy(), np.nan
    out = cqs.attention(q, k, v, mask=mask, kernel=kernel)
    assert_exact(out[..., :-1, :], q[..., :-1, :], k, clean, mask=pairs[..., :-1, :])


@pytest.mark.parametrize(
    ("heads", "alike"), [("aaaaaa", {1, 2, 3, 6}), ("aaaabb", {1, 2}), ("aaabbb", {1, 3}), ("abbbbb", {1})]
)
def test_equal_layouts_of_consecutive_heads_are_recognised(heads: str, alike: set[int]) -> None:
    layout = np.zeros((2, 6, 3, 3), bool)
    layout[1, :, 2, 1] = [head == "a" for head in heads]
    assert {n for n in (1, 2, 3, 6) if are_heads_alike(~Blocks(layout, 4) & Causal(), n)} == alike


@pytest.mark.parametrize("rule", ["alone", "padded union"])
@pytest.mark.parametrize(("T", "S", "size"), [(1, 50_000, (1, 32)), (900, 900, (16, 64))], ids=str)
def test_no_more_is_held_than_projected(rule: str, T: int, S: int, size: tuple[int, int]) -> None:
    arrays, options = inputs(T, S), {"mask": masked(rule, (B, H), T, S, size)[0], "engine": LocalEngine(1)}
    with tracing():
        cqs.attention(*arrays, **options, memory="8 MiB")
        peak = tracemalloc.get_traced_memory()[1]
    assert peak <= cqs.plan(*arrays, **options, memory="8 MiB").projected_bytes


@pytest.mark.parametrize("bias", [None, ALiBi.standard(16)], ids=["no bias", "ALiBi"])
@pytest.mark.parametrize(("T", "S", "size"), [(66, 66, (64, 64)), (1, 20_000, (1, 4)), (12, 2000, (4, 64))], ids=str)
def test_huge_scores_are_rounded_alike_in_all_passes(
    T: int, S: int, size: tuple[int, int], bias: Any, monkeypatch
) -> None:
    monkeypatch.setattr("cqs.kernels.numba.kernel._pieces", lambda dtype: 0)  # AMX rounds in its own way
    rng = np.random.default_rng(0)
    q, k = rng.standard_normal((16, T, 64), np.float32) * 1e9, rng.standard_normal((2, S, 64), np.float32)
    layout = rng.random((2, -(-T // size[0]), -(-S // size[1]))) < 0.5
    layout[0, :, 0] = layout[1, :, 1] = True
    options = {"mask": Blocks(layout.repeat(8, axis=0), size), "bias": bias, "workers": 1}
    out, lse = cqs.attention(q, k, k, return_lse=True, **options)
    assert cqs.attention_backward(np.ones_like(q), q, k, k, out, lse, **options).dv[..., 0].sum() == 16 * T
    np.testing.assert_allclose(cqs.attention_map(q, k, lse, **options).sum(axis=-1), 1, rtol=1e-6)


@pytest.mark.parametrize("scattered", [0, 3, None])
def test_any_head_with_scattered_spans_keeps_all_from_sharing_blocks_of_rows(scattered: int | None) -> None:
    starts = np.tile(np.arange(100), (H, 1))
    if scattered is not None:
        starts[scattered] = np.random.default_rng(0).integers(0, 30_000, 100)
    region = Region.whole(100, 32_000, Ranges(starts, starts + 16) | Sinks(4))
    assert (Layouts.of(region, list(np.ndindex(H))) is None) == (scattered is not None)


def test_short_heads_with_low_blocks_are_evaluated_as_a_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(Layouts, "tables")
    (q, k, v), (mask, pairs) = inputs(16, 64), masked("causal", (B, H), 16, 64, (2, 2))
    assert_exact(cqs.attention(q, k, v, mask=mask), q, k, v, mask=pairs)


def test_maps_of_chosen_pages_in_bfloat16_leave_out_the_weight_of_sinks() -> None:
    (q, k, _), (mask, pairs) = (x.astype(bfloat16) for x in inputs(2, 3000)), masked("union", (B, G), 2, 3000, (1, 64))
    found = cqs.attention_map(q, k, columns=3000, mask=mask, sink_logits=np.arange(H, dtype=np.float32))
    np.testing.assert_allclose(found, weights_of(q, k, visible=pairs, sinks=np.arange(H)), rtol=1e-5)


@pytest.mark.parametrize("shape", [(H, 200, 200), (B, 1, 1, 200)], ids=str)
def test_a_bias_has_the_gradient_that_it_has_under_an_array(shape: tuple[int, ...]) -> None:
    (q, k, v), both = (x.astype(float) for x in inputs(200, 200)), masked("padded union", (B, G), 200, 200, (16, 16))
    bias = np.random.default_rng(0).standard_normal(shape)
    given = q, q, k, v, *cqs.attention(q, k, v, mask=both[1], bias=bias, return_lse=True)
    found, expected = (cqs.attention_backward(*given, mask=x, bias=bias, return_dbias=True).dbias for x in both)
    np.testing.assert_allclose(found, expected, atol=1e-11)
