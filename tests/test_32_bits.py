"""Where NumPy's default integers have 32 bits, as in browsers. tests/test_pyodide.py runs these tests there."""

from typing import Any

import numpy as np
import pytest

import cqs
from cqs.masks import Blocks, Causal, Dense, Documents, Mask, PrefixLM, Ranges, Sinks, SlidingWindow
from cqs.scores import ALiBi
from cqs.testing import assert_exact

T = 40
X = np.random.default_rng(0).standard_normal((1, T, 4))
SOME = Dense(np.random.default_rng(1).random((T, T)) < 0.8)
FAR = [2**31 - 1, 2**40]  # the first is `sys.maxsize` there


def far_masks(n: int) -> list[Mask]:
    return [Causal(n), SlidingWindow(3, n), SlidingWindow(n, 2, -5), SlidingWindow(3, n) & SOME, PrefixLM(n) & SOME]


@pytest.mark.parametrize("options", [{}, {"workers": 7}, {"kernel": "blockwise"}], ids=str)
@pytest.mark.parametrize("n", FAR)
def test_a_huge_number_in_a_mask_means_no_limit(n: int, options: dict[str, Any]) -> None:
    for far, near in zip(far_masks(n), far_masks(100), strict=True):
        out = cqs.attention(X, X, X, mask=far, **options)
        assert_exact(out, X, X, X, mask=near)
        assert_exact(out, X, X, X, mask=far)


@pytest.mark.parametrize("workers", [1, 7])
@pytest.mark.parametrize("offset", [*FAR, 1 - 2**31])
def test_alibi_of_far_keys(offset: int, workers: int) -> None:
    tokens = np.arange(T, dtype=np.int64)
    bias = -abs(tokens[:, None] + offset - tokens) / 2**30
    out = cqs.attention(X, X, X, bias=ALiBi([2**-30], offset), mask=SOME, workers=workers)
    assert_exact(out, X, X, X, bias=bias, mask=SOME)
    assert_exact(out, X, X, X, bias=ALiBi([2**-30], offset), mask=SOME)


@pytest.mark.parametrize(
    "mask",
    [SlidingWindow(50) | Sinks(4), Documents([200, 400]), Ranges(0, np.arange(600) // 2 + 1)],
    ids=lambda mask: type(mask).__name__,
)
def test_masks_of_spans(mask: Mask) -> None:
    """Before version 2.6, NumPy refuses counts of 64 bits there."""
    x = np.random.default_rng(2).standard_normal((1, 600, 4))
    assert_exact(cqs.attention(x, x, x, mask=mask), x, x, x, mask=mask)


def test_a_cover_that_is_constructed() -> None:
    assert len(cqs.difference_cover(218).base) < 20


def test_blocks_of_all_queries() -> None:
    out = cqs.attention(X, X, X, mask=Blocks(np.array([[False, True]]), (2**40, T // 2)))
    assert_exact(out, X, X[:, T // 2 :], X[:, T // 2 :])


N, LAST = 2**24, 2**13  # tokens, and the last queries, which are asked about
TRIANGLE = LAST * (LAST - 1) // 2  # pairs above their diagonal


@pytest.mark.parametrize(
    ("mask", "n_pairs"),
    [
        (Causal(N), LAST * N),
        (~Causal(), TRIANGLE),
        (Documents([N // 2] * 2), LAST * N // 2),
        (Blocks(np.tile([False, True], (N // 16, 2)), (16, N // 4)) & Causal(), LAST * N // 2 - TRIANGLE),
    ],
    ids=["all", "complement", "documents", "blocks"],
)
def test_counts_of_pairs_do_not_wrap_around(mask: Mask, n_pairs: int) -> None:
    mask, rows = mask.bind((), 1, N, N), range(N - LAST, N)
    assert mask.count(rows, range(N)) == n_pairs
    assert mask.counts_before(rows, range(N), np.array([N])).tolist() == [n_pairs]
