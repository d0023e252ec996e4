"""The options that the guide to ring attention gives for a block add up to those of the whole sequence."""

from collections.abc import Callable
from functools import reduce
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.masks import Causal, Random, SlidingWindow
from cqs.scores import Relative
from cqs.testing import assert_exact

T = 300
SHARDS = slice(0, 70), slice(70, 190), slice(190, T)
TABLE = np.random.default_rng(0).standard_normal(2 * T - 1, dtype=np.float32)
BIAS = np.random.default_rng(1).standard_normal((T, T), dtype=np.float32)
SINKS = np.float32([3, 0, -3, 6])


def of_table(rows: slice, columns: slice) -> dict[str, Any]:
    first, n_numbers = T - rows.stop + columns.start, rows.stop - rows.start + columns.stop - columns.start - 1
    return {"bias": Relative(TABLE[first : first + n_numbers])}


@pytest.mark.parametrize(
    ("whole", "of_block"),
    [
        ({"is_causal": True}, lambda rows, columns: {"mask": Causal(rows.start - columns.start)}),
        (
            {"mask": SlidingWindow(50)},
            lambda rows, columns: {"mask": SlidingWindow(50, offset=rows.start - columns.start)},
        ),
        ({"bias": Relative(TABLE)}, of_table),
        ({"bias": BIAS}, lambda rows, columns: {"bias": BIAS[rows, columns]}),
        ({"mask": BIAS[:1] > 0}, lambda rows, columns: {"mask": BIAS[:1, columns] > 0}),
        ({"scale": 0.5, "softcap": 2.0}, lambda rows, columns: {"scale": 0.5, "softcap": 2.0}),
        ({"sink_logits": SINKS}, lambda rows, columns: {"sink_logits": SINKS if rows == columns else None}),
    ],
    ids=["causal", "window", "relative", "bias", "mask", "softcap", "sinks"],
)
def test_blocks_merge_into_the_whole(
    qkv: tuple[np.ndarray, ...], whole: dict[str, Any], of_block: Callable[[slice, slice], dict[str, Any]]
) -> None:
    q, k, v = qkv

    def block(rows: slice, columns: slice) -> cqs.Partial:
        inputs = q[:, rows], k[:, columns], v[:, columns]
        return cqs.Partial(*cqs.attention(*inputs, return_lse=True, **of_block(rows, columns)))

    merged = [reduce(cqs.merge, (block(rows, columns) for columns in SHARDS)) for rows in SHARDS]
    out, lse = (np.concatenate([getattr(x, name) for x in merged], axis=1) for name in ("out", "lse"))
    assert_exact(out, q, k, v, lse=lse, **whole)


def test_random_masks_with_one_seed_hide_the_same_pairs_in_every_block() -> None:
    q, v = np.zeros((1, 40, 4)), np.eye(40)[None]  # the output is the weights
    first, same, other = (cqs.attention(q + n, q, v, mask=Random(0.5, seed)) > 0 for n, seed in enumerate((1, 1, 2)))
    assert (first == same).all()
    assert 0.4 < (first == other).mean() < 0.6


def test_rows_that_a_bias_hides_count_blocks_and_not_keys() -> None:
    q, v, bias = np.zeros((1, 4, 2), np.float32), np.eye(4, dtype=np.float32)[None], np.float32([[-1e9]])
    parts = [cqs.attention(q, q[:, x], v[:, x], bias=bias, return_lse=True) for x in (slice(1), slice(1, 4))]
    np.testing.assert_allclose(cqs.attention(q, q, v, bias=bias), 1 / 4)
    np.testing.assert_allclose(cqs.merge(*(cqs.Partial(*x) for x in parts)).out[..., 0], 1 / 2)
