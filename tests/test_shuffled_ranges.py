"""Ranges of queries that are not sorted: the compiled kernel computes each row alone, and not all keys between them."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from budgets import MIB, Call, measured

import cqs
from cqs.engines import LocalEngine
from cqs.kernels.numba import heads, seen, spans
from cqs.masks import KeyLengths, Mask, Ranges
from cqs.testing import assert_exact, assert_exact_gradients

pytest.importorskip("numba")

T, S, WIDTH = 1024, 6000, 20
STARTS = np.random.default_rng(0).integers(-30, S + 10, (2, 1, T))  # a few see nothing
SHARED = Ranges(STARTS[0], STARTS[0] + WIDTH)
MASKS = {"shared": SHARED, "by entry": Ranges(STARTS, STARTS + WIDTH), "padded": SHARED & KeyLengths([S - 9, S - 99])}


def inputs() -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    return [rng.standard_normal((2, 1, n, 4), dtype=np.float32) for n in (T, T, S, S)]


@pytest.mark.parametrize("mask", MASKS.values(), ids=MASKS)
def test_rows_compute_only_their_own_keys(mask: Mask) -> None:
    n_pairs = []

    def counted(*arguments: Any) -> Any:
        table = blocks, pieces, *_ = spans.table_of_spans(*arguments)
        n_pairs.extend((stop - start) * pieces[first:last, 2].sum() for start, stop, first, last in blocks)
        return table

    with patch.object(seen, "table_of_spans", counted), patch.object(heads, "table_of_spans", counted):
        cqs.attention(*inputs()[1:], mask=mask, workers=1)
    assert T < sum(n_pairs) <= 2 * T * WIDTH


@pytest.mark.lengthy
@pytest.mark.parametrize("mask", MASKS.values(), ids=MASKS)
def test_both_passes_are_exact_and_the_same_on_any_threads(mask: Mask) -> None:
    dout, *qkv = inputs()
    one, three = (cqs.attention(*qkv, mask=mask, workers=1, engine=LocalEngine(n), return_lse=True) for n in (1, 3))
    np.testing.assert_array_equal(one[0], three[0])
    assert_exact(one[0], *qkv, mask=mask)
    assert_exact_gradients(cqs.attention_backward(dout, *qkv, *one, mask=mask), dout, *qkv, mask=mask)


@pytest.mark.lengthy
@pytest.mark.parametrize("mib", [2, 16])
def test_budgets_hold(mib: int, tmp_path: Path) -> None:
    starts = np.random.default_rng(0).permutation(12_000)
    options = {"mask": Ranges(starts, starts + WIDTH), "memory": mib * MIB}
    cqs.attention(*inputs()[1:], mask=SHARED, memory="9 MiB")  # loads code
    plan, peak = measured(Call(((1, 12_000, 4),) * 3, "float32", False, "given", options), tmp_path)
    assert peak <= plan.projected_bytes <= mib * MIB


@pytest.mark.parametrize("starts", [0, np.sort(STARTS) * 999, np.sort(STARTS)[..., ::-1], STARTS.repeat(2, axis=-1)])
def test_sorted_queries_and_those_of_one_cache_stay_together(starts: Any) -> None:
    assert not Ranges(starts, starts + WIDTH).is_shuffled
