"""Budgets hold if the few numbers that masks and sinks need for each key or query would add up to more."""

from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from budgets import MIB, Call, measured
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.masks import Blocks, Dense, KeyLengths, Predicate, SlidingWindow
from cqs.masks.padding import padding_of
from cqs.masks.runs import merged, runs_around
from cqs.testing import assert_exact

S = 600_000
KEYS = np.arange(S)


@pytest.fixture(scope="module", autouse=True)
def code_is_loaded() -> None:
    """Load modules and compiled code before memory is measured."""
    x = np.full((1, 9, 2), np.nan, np.float32)
    cqs.attention(x, x, x, mask=Predicate(lambda b, h, i, j: j % 2 == 0), memory="9 MiB", workers=3)


def coins(*shape: int) -> np.ndarray:
    return np.random.default_rng(0).random(shape) < 0.5


MASKS: dict[str, Callable[[], Any]] = {
    "scattered": lambda: coins(1, S),
    "far apart": lambda: KEYS[None] % 70 == 0,
    "function": lambda: Predicate(lambda b, h, i, j: j % 2 == 0),
    "padding on the right": lambda: np.array([5, S - 7])[:, None, None, None] > KEYS,
    "padding on the left": lambda: np.array([5, S - 7])[:, None, None, None] < KEYS,
    "blocks of each query": lambda: Blocks(coins(3, S // 64), (1, 64)),
    "blocks of single keys": lambda: Blocks(coins(1, S), (3, 1)),
}


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("kernel", "value", "name"), [*product(["auto", "numpy"], [1.0], MASKS), ("auto", np.nan, "scattered")]
)
def test_masks_of_many_keys(kernel: str, value: float, name: str, tmp_path: Path) -> None:
    options = {"mask": MASKS[name](), "kernel": kernel, "memory": 6 * MIB}
    call = Call(((2, 1, 3, 2), (2, 1, S, 2), (2, 1, S, 2)), "float32", False, "given", options, value)
    plan, peak = measured(call, tmp_path)
    assert peak <= plan.projected_bytes <= 6 * MIB


def test_runs_of_keys_are_counted_for_many_queries(tmp_path: Path) -> None:
    options = {"mask": KEYS[None] % 66 == 0, "kernel": "numpy", "memory": 9 * MIB}
    plan, peak = measured(Call(((1, 16, 2), (1, S, 2), (1, S, 2)), "float32", False, "given", options), tmp_path)
    assert peak <= plan.projected_bytes <= 9 * MIB


@pytest.mark.parametrize("strategy", ["auto", "tiles"])
def test_sinks_of_many_queries(strategy: str, tmp_path: Path) -> None:
    options = {"sink_logits": np.ones(1, np.float32), "memory": 12 * MIB, "strategy": strategy}
    call = Call(((1, S, 2), (1, 9, 2), (1, 9, 2)), "float32", False, "given", options)
    plan, peak = measured(call, tmp_path)
    assert peak <= plan.projected_bytes <= 12 * MIB


@pytest.mark.parametrize("kernel", ["numpy", "blockwise"])
def test_keys_in_gaps_that_are_closed_stay_hidden(kernel: str) -> None:
    q, k, v = (np.random.default_rng(n).standard_normal((1, n, 2), dtype=np.float32) for n in (3, 150_000, 150_000))
    mask, sinks = KEYS[None, :150_000] % 70 == 0, np.ones(1, np.float32)
    out = cqs.attention(q, k, np.where(mask.T, v, np.nan), mask=mask, kernel=kernel, sink_logits=sinks)
    assert_exact(out, q, k[:, ::70], v[:, ::70], sink_logits=sinks)


@given(seen=st.lists(st.booleans(), max_size=40), step=st.integers(1, 40), gap=st.integers(0, 4))
def test_runs_are_exact_if_they_are_few_and_otherwise_have_no_small_gaps(seen: list[bool], step: int, gap: int) -> None:
    flags = np.array(seen, bool)
    parts = [(7 + n, flags[n : n + step]) for n in range(0, len(seen), step)]
    keys = [range(key, key + 1) for key in 7 + np.flatnonzero(flags)]
    assert runs_around(parts, gap) == merged(keys)
    assert runs_around(parts, gap, few=0) == merged(keys, gap)


def test_keys_that_are_far_apart_are_reached_without_the_gaps() -> None:
    mask = Dense(KEYS[None] % 128 < 4).bind((), 1, 64, S)
    assert sum(map(len, mask.reach(range(64), range(S)))) == mask.count(range(1), range(S))


def test_padding_is_recognised_by_all_of_its_keys() -> None:
    seen = np.array([[S - 9], [70_000]]) > KEYS
    assert padding_of(seen) == KeyLengths([S - 9, 70_000])
    assert padding_of(~seen) == ~KeyLengths([S - 9, 70_000])
    seen[0, [-1, -12]] = True, False
    assert padding_of(seen) is None


@pytest.mark.lengthy
@pytest.mark.parametrize("kernel", ["numpy", "blockwise"])
def test_many_rows_are_merged_a_part_at_a_time(kernel: str, tmp_path: Path) -> None:
    options = {"workers": 3, "mask": SlidingWindow(3), "kernel": kernel, "memory": 64 * MIB}
    plan, peak = measured(
        Call(((40, 9000, 1), (1, 9000, 1), (1, 9000, 1)), "float32", False, "given", options), tmp_path
    )
    assert peak <= plan.projected_bytes
    q, k = (np.random.default_rng(n).standard_normal((3, n, 2), dtype=np.float32) for n in (50_000, 9))
    assert_exact(cqs.attention(q, k, k, workers=2, strategy="tree", kernel=kernel), q, k, k)
