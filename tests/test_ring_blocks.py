"""The options that the guide to ring attention gives for a block add up to those of the whole sequence."""

from collections.abc import Callable
from functools import reduce
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.masks import Causal, SlidingWindow
from cqs.scores import Relative
from cqs.testing import assert_exact

T = 300
SHARDS = slice(0, 70), slice(70, 190), slice(190, T)
TABLE = np.random.default_rng(0).standard_normal(2 * T - 1, dtype=np.float32)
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
        ({"scale": 0.5, "softcap": 2.0}, lambda rows, columns: {"scale": 0.5, "softcap": 2.0}),
        ({"sink_logits": SINKS}, lambda rows, columns: {"sink_logits": SINKS if rows == columns else None}),
    ],
    ids=["causal", "window", "relative", "softcap", "sinks"],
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
