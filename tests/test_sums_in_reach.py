"""Under a narrow mask, rows clear and add only the part of the gradient of a long bias that they reach."""

from typing import Any

import numpy as np
import pytest

import cqs
from cqs.backward.items import sums_in_reach
from cqs.kernels import Region
from cqs.masks import Documents, Mask, Sinks, SlidingWindow
from cqs.scores import Relative, Scores

N = 5000
MASKS = {
    "window": SlidingWindow(9, 4),
    "sinks": SlidingWindow(20) | Sinks(3),
    "texts": Documents([2048, 2048, 904]),
    "array": SlidingWindow(30) & (np.arange(N)[None] % 3 > 0),
}


@pytest.mark.parametrize("is_relative", [False, True])
@pytest.mark.parametrize("how", [{}, {"workers": 7, "strategy": "cqs"}], ids=str)
@pytest.mark.parametrize("mask", MASKS.values(), ids=MASKS)
def test_no_term_is_lost(mask: Mask, how: dict[str, Any], is_relative: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = np.random.default_rng(0)
    (dout, *qkv), numbers = rng.standard_normal((4, 1, N, 8), np.float32), rng.random((1, 2 * N - 1), np.float32)
    options = {"mask": mask, "bias": Relative(numbers) if is_relative else numbers[:, :N], **how}
    arguments = dout, *qkv, *cqs.attention(*qkv, return_lse=True, **options)
    of_all = cqs.attention_backward(*arguments, return_dbias=True, **options)[3]
    monkeypatch.setattr("cqs.backward.items._FEW_SUMS", 0)
    np.testing.assert_array_equal(cqs.attention_backward(*arguments, return_dbias=True, **options)[3], of_all)


def test_a_window_reaches_few_of_a_million_sums() -> None:
    n, rows = 10**6, range(500, 600)
    by_distance = Scores(bias=Relative(np.zeros((1, 2 * n - 1), np.float32)), n_queries=n)
    of_keys, of_distances = (Region((range(n),), (range(n),), SlidingWindow(9), scores=x) for x in (None, by_distance))
    assert sums_in_reach(of_keys, rows, n) == [slice(491, 600)]
    assert sums_in_reach(of_distances, rows, 2 * n - 1) == [slice(n - 1 - 108, n + 99)]
