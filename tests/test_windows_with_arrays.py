"""A window that is intersected with an array or a function costs what the window costs, however long the sequence."""

from functools import reduce
from operator import and_
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from budgets import MIB, Call, measured
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.errors import OptionError
from cqs.masks import Causal, Dense, Documents, KeyLengths, Mask, Predicate, Random, Sinks, SlidingWindow
from cqs.sources import ShapeInput
from cqs.testing import assert_exact

N = 140_000
X = np.random.default_rng(0).standard_normal((1, N, 2), dtype=np.float32)
IS_KEPT = np.arange(N)[None] != N - 1000


@pytest.mark.lengthy
@pytest.mark.parametrize("options", [{}, {"workers": 7}, {"memory": "7 MiB"}], ids=str)
def test_a_function_is_asked_about_little_more_than_the_window(options: dict[str, Any]) -> None:
    asked = []

    def is_kept(b: int, h: int, i: np.ndarray, j: np.ndarray) -> np.ndarray:
        asked.append(i.size * j.size)
        return IS_KEPT[0, j]

    mask = SlidingWindow(9) & Predicate(is_kept)
    out = cqs.attention(X, X, X, mask=mask, **options)
    assert cqs.plan(X, X, X, mask=mask, **options).problem.n_pairs == 10 * N - 45 - 10
    assert sum(asked) < N * N / 20
    last = X[:, -2000:]
    assert_exact(out[:, -1500:], X[:, -1500:], last, last, mask=SlidingWindow(9, 0, 500) & IS_KEPT[:, -2000:])


def test_an_array_of_keys_is_classified_by_one_row() -> None:
    mask = Dense(IS_KEPT).bind((), 1, N, N)
    with patch.object(Dense, "block", autospec=True, side_effect=Dense.block) as read:
        assert mask.classify(range(N), range(N - 1000)) is cqs.masks.Coverage.FULL
    assert read.call_count < 9


@pytest.mark.lengthy
@pytest.mark.parametrize("other", [Random(0.9), IS_KEPT], ids=["random", "array"])
def test_a_budget_holds_with_streamed_keys(other: Any, tmp_path: Path) -> None:
    options = {"mask": SlidingWindow(9) & other, "memory": 6 * MIB}
    cqs.attention(X, X, X, **options | {"memory": None})  # loads code
    plan, peak = measured(Call(((1, N, 8),) * 3, "float32", False, "file", options), tmp_path)
    assert peak <= plan.projected_bytes <= 6 * MIB
    assert len(plan) < N / 500  # and not a few rows each, whose runs of keys would take less memory


def test_the_least_budget_does_not_grow_with_the_keys(tmp_path: Path) -> None:
    x = ShapeInput((1, 8_000_000, 8), "float32")
    assert len(cqs.plan(x, x, x, mask=SlidingWindow(9) & Random(0.9), memory="8 MiB", out=tmp_path / "o.npy")) < 2000


@given(numbers=st.lists(st.integers(0, 20), min_size=7, max_size=7), kind=st.integers(0, 3))
def test_entries_that_are_counted_together_have_the_sum_of_their_counts(numbers: list[int], kind: int) -> None:
    lengths, rows, cols = numbers[:3], range(*sorted(numbers[3:5])), range(*sorted(numbers[5:]))
    masks: list[Mask] = [
        KeyLengths(lengths, lengths[::-1]) & Causal(2),
        ~KeyLengths(lengths) & SlidingWindow(4),
        Causal([n - 10 for n in lengths]),
        Documents([[n, 20 - n] for n in lengths], is_causal=True),
    ]
    mask, cuts = masks[kind].bind((3,), 1, 20, 20), np.arange(cols.start, cols.stop + 1)
    of_keys = sum(mask.at((b, 0)).block(rows, cols).sum(axis=0) for b in range(3))
    assert mask.counts_before(rows, cols, cuts).tolist() == [0, *np.cumsum(of_keys)]
    assert mask.count(rows, cols) == of_keys.sum()


def test_a_union_with_sinks_is_planned_like_its_outline() -> None:
    x, function = (8, N, 64), Predicate(lambda b, h, i, j: j % 3 > 0)
    outline, mask = SlidingWindow(128) | Sinks(4), (SlidingWindow(128) & function) | Sinks(4)
    assert len({cqs.plan(x, x, x, mask=one).problem.most_flops for one in (outline, mask)}) == 1
    anywhere = cqs.plan(x, x, x, mask=SlidingWindow(128) | function).problem
    assert anywhere.most_flops == cqs.plan(x, x, x).problem.most_flops


def test_a_long_chain_with_a_function_has_an_outline() -> None:
    chain = reduce(and_, [SlidingWindow(n) for n in range(9, 1209)]) & Predicate(lambda b, h, i, j: j % 3 > 0)
    x = X[:, :40]
    assert len({cqs.plan(x, x, x, mask=one).problem.most_flops for one in (chain, SlidingWindow(9))}) == 1
    with pytest.raises(OptionError, match="must be left out when `is_causal=True`, got a combination of masks"):
        cqs.plan(x, x, x, mask=chain, is_causal=True)
