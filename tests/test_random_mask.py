"""A random mask depends on its seed only, and its pairs are independent of each other."""

import json
import pickle
from itertools import combinations

import numpy as np
import pytest

import cqs
from cqs.errors import OptionError
from cqs.masks import Causal, Coverage, Random, mask_from_dict
from cqs.testing import assert_exact


def pairs_of(mask: Random, batch: tuple[int, ...], n_heads: int, n: int) -> np.ndarray:
    bound = mask.bind(batch, n_heads, n, n)
    return np.stack([bound.at(index).block(range(n), range(n)) for index in np.ndindex(*batch, n_heads)])


@pytest.mark.parametrize("probability", [0.0, 0.1, 0.5, 0.9, 1.0])
def test_pairs_are_seen_with_the_probability(probability: float) -> None:
    seen = pairs_of(Random(probability, 1), (2,), 3, 400)
    deviation = np.sqrt(probability * (1 - probability) / 400**2)
    assert np.abs(seen.mean(axis=(1, 2)) - probability).max() <= 5 * deviation


def test_heads_entries_seeds_rows_and_columns_are_independent() -> None:
    n = 500
    masks = [*pairs_of(Random(0.3, 7), (2,), 2, n), *pairs_of(Random(0.3, 6), (1,), 2, n)]
    masks += [*pairs_of(Random(0.3, 7 + 2**32), (1,), 1, n), *pairs_of(Random(0.3, 7 + 2**64), (1,), 1, n)]
    apart = [(a, b) for a, b in combinations(masks, 2)]
    apart += [(masks[0][i:], masks[0][: n - i]) for i in (1, 2, 3, 64)]
    apart += [(masks[0][:, i:], masks[0][:, : n - i]) for i in (1, 2, 3, 64)]
    apart += [(masks[0], masks[0].T)]
    for a, b in apart:
        assert abs(np.corrcoef(a.ravel(), b.ravel())[0, 1]) < 5 / n  # a standard deviation is 1 / n


def test_seeds_that_differ_in_one_bit_share_no_mask() -> None:
    masks = {Random(0.5, seed).bind((), 64, 9, 9).at((h,)) for seed in (*range(64), 2**32, 2**64) for h in range(64)}
    assert len(masks) == 66 * 64


def test_no_row_repeats_another_one_shifted() -> None:
    n = 4096
    seen = np.packbits(pairs_of(Random(0.5), (), 1, n)[0], axis=1)
    places: dict[bytes, int] = {}  # 64 pairs in a row are alike by chance in one of 2^64 cases
    for row in seen:
        for i in range(0, seen.shape[1] - 8, 8):
            places[row[i : i + 8].tobytes()] = i
    bits = np.unpackbits(seen[::16], axis=1)
    n_repeated = sum(np.packbits(row[s : s + 64]).tobytes() in places for row in bits for s in range(1, 64) if s % 8)
    assert n_repeated == 0


def test_rows_see_as_many_keys_as_by_chance() -> None:
    seen = pairs_of(Random(0.5, 3), (), 1, 2000)[0]
    for sums in (seen.sum(axis=0), seen.sum(axis=1)):  # binomial, with variance n / 4
        assert 0.85 < sums.var() / 500 < 1.15


def test_attention_is_the_same_for_any_number_of_workers() -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 2, 2, 300, 8), dtype=np.float32)
    mask = Random(0.4, 5) & Causal()
    for options in ({}, {"workers": 7}, {"workers": 8, "kernel": "blockwise"}, {"memory": "2 MiB"}):
        assert_exact(cqs.attention(q, k, v, mask=mask, **options), q, k, v, mask=mask)


def test_large_rectangles_are_partly_visible_without_evaluation(monkeypatch: pytest.MonkeyPatch) -> None:
    bound = Random(0.9, 1).bind((), 4, 10**6, 10**6)
    monkeypatch.setattr(Random, "visible", lambda *_: pytest.fail("evaluated"))
    assert bound.classify(range(10**6), range(10**6)) is Coverage.PARTIAL
    assert bound.at((2,)).classify(range(20), range(30)) is Coverage.PARTIAL
    assert bound.at((2,)).reach(range(20), range(30)) == (range(30),)


@pytest.mark.parametrize("probability", [0.0, 0.1, 0.3, 1.0])
def test_the_complement_sees_the_other_pairs(probability: float) -> None:
    mask = Random(probability, 4)
    seen = pairs_of(mask, (), 2, 200)
    assert np.array_equal(pairs_of(~mask, (), 2, 200), ~seen)
    assert np.array_equal(pairs_of(~~mask, (), 2, 200), seen)
    assert eval(repr(~mask)) == ~mask


def test_it_is_a_value() -> None:
    mask = Random(0.5, 2**70)
    bound = mask.bind((2,), 3, 5, 5)
    assert pickle.loads(pickle.dumps(bound.at((1, 2)))) == bound.at((1, 2))
    for own in (mask, bound, bound & Causal()):
        assert pickle.loads(pickle.dumps(own)) == own
        assert mask_from_dict(json.loads(json.dumps(own.to_dict()))) == own
    assert eval(repr(bound)) == mask


@pytest.mark.parametrize("probability", [-0.1, 1.1, float("nan"), "0.5", None, True, 2, 1j])
def test_what_is_no_probability_is_refused(probability: object) -> None:
    with pytest.raises(OptionError, match="`probability` must be a number from 0 to 1, got "):
        Random(probability)  # type: ignore[arg-type]


@pytest.mark.parametrize("seed", [-1, 0.5, None, True])
def test_what_is_no_seed_is_refused(seed: object) -> None:
    with pytest.raises(OptionError, match="`seed` must be a whole number of at least 0, got "):
        Random(0.5, seed)  # type: ignore[arg-type]


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("mask", [Random(0.3, seed=2**70 + 5), ~Random(0.9), Random(0), Random(1), ~Random(1)], ids=str)
@pytest.mark.parametrize("workers", [1, 7])
def test_the_compiled_kernel_draws_the_same_pairs(mask: Random, dtype: str, workers: int) -> None:
    """With equal scores, and the identity as values, the output shows which keys a query sees."""
    pytest.importorskip("numba")
    x, v = np.zeros((2, 4, 130, 8), dtype), np.broadcast_to(np.eye(130, dtype=dtype), (2, 2, 130, 130))
    out = cqs.attention(x, x[:, :2], v, mask=mask, workers=workers, kernel="numba")
    bound = mask.bind((2,), 4, 130, 130)
    for head in np.ndindex(2, 4):
        np.testing.assert_array_equal(out[head] > 0, bound.at(head).block(range(130), range(130)))
