"""Any combination with block-sparse masks equals its two cases, and is counted and computed exactly by them."""

from operator import and_, invert, or_
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.masks import Blocks, Causal, Documents, KeyLengths, Mask, NoMask, Sinks, SlidingWindow
from cqs.masks.algebra import cases_of
from cqs.masks.cases import Cases
from cqs.schedule.layout import _visible_pairs
from cqs.schedule.task import group
from cqs.scores import ALiBi
from cqs.testing import assert_exact, assert_exact_gradients

B, H, N = 2, 2, 200


def random_blocks(seed: int, lead: tuple[int, ...], size: tuple[int, int]) -> Blocks:
    return Blocks(np.random.default_rng(seed).random((*lead, *(-(-N // n) for n in size))) < 0.4, size)


sizes = st.tuples(st.sampled_from([1, 5, 32, 64, 70]), st.integers(7, 70))
blocks = st.builds(random_blocks, st.integers(0, 99), st.sampled_from([(), (1,), (H,), (B, 1)]), sizes)
rules = st.sampled_from([Causal(), SlidingWindow(20), Sinks(3), NoMask(), Documents([90, 110]), KeyLengths([N, 77])])
parts = st.recursive(
    blocks | rules, lambda x: st.builds(and_, x, x) | st.builds(or_, x, x) | x.map(invert), max_leaves=3
)
unions = st.builds(or_, blocks, parts) | st.builds(and_, parts, blocks)
masks = unions | st.builds(and_, unions, rules) | st.builds(or_, rules, unions) | unions.map(invert)
runs = st.tuples(st.integers(0, N), st.integers(0, N)).map(lambda ends: range(*sorted(ends)))


def pairs(mask: Mask | None) -> np.ndarray:
    """Return what each query sees, `(B, H, N, N)`."""
    if mask is None:
        return np.zeros((B, H, N, N), bool)
    queries, keys = np.ogrid[:N, :N]
    return np.reshape([mask.at(index).visible(queries, keys) for index in np.ndindex(B, H)], (B, H, N, N))


@given(mask=masks, rows=runs, cols=runs)
def test_a_mask_is_its_cases_and_they_count_its_pairs(mask: Mask, rows: range, cols: range) -> None:
    mask = mask.bind((B,), H, N, N)
    cases, seen = cases_of(mask), pairs(mask)
    assert cases is not None
    assert np.array_equal(np.where(pairs(cases.blocks), pairs(cases.inside), pairs(cases.outside)), seen)
    assert mask.count(rows, cols) * B * H == seen[..., rows, :][..., cols].sum() * np.prod(mask.lead)


@given(mask=masks, workers=st.sampled_from([1, 3]), bias=st.sampled_from([None, ALiBi([0.05, 0.01])]))
def test_attention_and_its_gradients_are_exact(mask: Mask, workers: int, bias: Any) -> None:
    q, k, v, dout = np.random.default_rng(0).standard_normal((4, B, H, N, 8), dtype=np.float32)
    seen = pairs(mask.bind((B,), H, N, N))
    out, lse = cqs.attention(q, k, v, mask=mask, bias=bias, workers=workers, return_lse=True)
    assert_exact(out, q, k, v, mask=seen, bias=bias, lse=lse)
    gradients = cqs.attention_backward(dout, q, k, v, out, lse, mask=mask, bias=bias, workers=workers)
    assert_exact_gradients(gradients, dout, q, k, v, mask=seen, bias=bias)


def test_a_window_under_a_causal_mask_is_what_remains_outside_the_blocks() -> None:
    layout, window = random_blocks(0, (), (64, 64)), SlidingWindow(20, 20)
    assert cases_of((layout | window) & Causal()) == Cases(layout, Causal(), window & Causal())
    assert cases_of(window & Causal()) is cases_of(layout & np.ones((N, N), bool)) is None


@pytest.mark.parametrize("join", [and_, or_])
def test_counting_asks_one_query_of_a_block_for_its_edges(join: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    n, size, asked, edges = 20_000, 100, [], Blocks.edges
    layout = np.random.default_rng(0).random((n // size,) * 2) < 0.3
    monkeypatch.setattr(Blocks, "edges", lambda self, queries: asked.append(len(queries)) or edges(self, queries))
    below, diagonal = np.tril(layout, -1).sum() * size**2, layout.trace() * size * (size + 1) // 2
    expected = below + diagonal if join is and_ else layout.sum() * size**2 + n * (n + 1) // 2 - below - diagonal
    assert join(Blocks(layout, size), Causal()).count(range(n), range(n)) == expected
    assert sum(asked) < 3 * n // size


@given(mask=masks | st.builds(or_, rules, rules.map(invert)), W=st.integers(2, 9))
def test_tiles_are_balanced_by_their_visible_pairs(mask: Mask, W: int) -> None:
    mask, groups = mask.bind((B,), H, N, N), [group(g, W, N) for g in range(W)]
    seen = pairs(mask).sum((0, 1)) * np.prod(mask.lead) // (B * H)
    assert _visible_pairs(mask, groups).tolist() == [
        [seen[g.tokens][:, h.tokens].sum() for h in groups] for g in groups
    ]


@given(rule=st.sampled_from([Causal(), Causal(-7), SlidingWindow(20, 3, 5)]), rows=runs, cols=runs)
def test_a_block_of_a_band_has_the_pairs_of_its_diagonals(rule: Mask, rows: range, cols: range) -> None:
    assert np.array_equal(rule.block(rows, cols), pairs(rule)[0, 0][rows][:, cols])
