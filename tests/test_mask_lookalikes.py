"""Masks that nearly qualify for a faster way, such as padding with a hole, and must not take it."""

import numpy as np
import pytest

import cqs
from cqs.errors import OptionError
from cqs.masks import Causal, Dense, Documents, KeyLengths, Mask, Ranges, SlidingWindow
from cqs.scores import Relative
from cqs.testing import assert_exact


def assert_sees(mask: Mask | np.ndarray, seen: np.ndarray, n_kv_heads: int = 1) -> None:
    """Compare with a bias of -inf outside of `seen`, `(*B, H, T, S)`, so that the oracle needs no mask."""
    rng = np.random.default_rng(0)
    q = rng.standard_normal((*seen.shape[:-1], 4), np.float32)
    k, v = rng.standard_normal((2, *seen.shape[:-3], n_kv_heads, seen.shape[-1], 4), np.float32)
    assert_exact(cqs.attention(q, k, v, mask=mask), q, k, v, bias=np.where(seen, np.float32(0), -np.inf))


def test_a_hole_after_many_keys_is_not_padding() -> None:
    seen = np.ones((64, 1, 1, 1100), bool)
    seen[..., 1050] = False
    assert_sees(seen, seen)


def test_an_array_that_is_true_for_padding_becomes_lengths_if_it_is_negated() -> None:
    is_padding = np.arange(5) >= np.array([3, 4])[:, None, None, None]
    assert (~Dense(is_padding)).bind((2,), 1, 5, 5) == KeyLengths([3, 4])


def test_heads_share_ranges_only_if_both_starts_and_stops_repeat() -> None:
    starts, stops, keys = np.repeat([0, 5], 4)[:, None], 20 + np.arange(8)[:, None], np.arange(40)
    assert_sees(Ranges(starts, stops), ((starts <= keys) & (keys < stops))[:, None], n_kv_heads=2)


def test_entries_may_differ_only_in_the_documents_of_their_keys() -> None:
    seen = np.array([[[[1, 0, 0], [0, 1, 1]]], [[[1, 1, 0], [0, 0, 1]]]], bool)
    assert_sees(Documents([1, 1], [[1, 2], [2, 1]]), seen)


def test_unaligned_documents_on_either_side_rule_out_a_bias_by_distance() -> None:
    x, documents = np.ones((1, 5, 4)), Documents([2, 3], [3, 2])
    for mask in documents & Causal(), Causal() & documents:
        with pytest.raises(OptionError, match="not depend on distances"):
            cqs.attention(x, x, x, mask=mask, bias=Relative(np.zeros(9)))


@pytest.mark.parametrize("shape", [(2, 1, 2048), (1, 2048, 2048)], ids=str)
def test_an_array_beside_global_queries_may_differ_between_heads_or_rows(shape: tuple[int, ...]) -> None:
    queries, keys = np.arange(2048)[:, None] == 7, np.random.default_rng(0).random(shape) < 0.002
    assert_sees(SlidingWindow(0) | queries | keys, np.eye(2048, dtype=bool) | queries | keys)
