"""Combinations of windows, sinks and causal masks are counted in closed form."""

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from cqs.masks import And, Causal, Coverage, Mask, Not, Or, Sinks, SlidingWindow
from cqs.masks.straight import count_by_trapezoids

SIZES, OFFSETS = st.integers(0, 30) | st.just(10**30), st.integers(-30, 30)
RULES = st.builds(Causal, OFFSETS) | st.builds(Sinks, SIZES) | st.builds(SlidingWindow, SIZES, SIZES, OFFSETS)
MASKS = st.recursive(RULES, lambda x: st.builds(And, x, x) | st.builds(Or, x, x) | st.builds(Not, x), max_leaves=6)
TOKENS = st.builds(lambda first, n: range(first, first + n), st.integers(0, 20), st.integers(1, 70))


@given(MASKS, TOKENS, TOKENS)
def test_trapezoids_have_the_visible_pairs(mask: Mask, rows: range, cols: range) -> None:
    assert count_by_trapezoids(mask, rows, cols) == mask.visible(np.array(rows)[:, None], np.array(cols)).sum()


def test_a_hundred_billion_rows_are_not_looked_at() -> None:
    tokens = range(10**11)
    assert ((SlidingWindow(5) | Sinks(4)) & Causal()).count(tokens, tokens) == 10 * len(tokens) - 45
    assert (SlidingWindow(5) & Causal(-6)).classify(tokens, tokens) is Coverage.EMPTY
