"""Combinations of rules under which queries see many runs of keys, so that the compiled kernel needs flags."""

from functools import reduce
from operator import or_
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
from budgets import MIB, Call, measured
from problems import dout_for

import cqs
from cqs.engines import LocalEngine
from cqs.kernels import Region
from cqs.masks import Blocks, Causal, Documents, Mask, Ranges, SlidingWindow
from cqs.scores import ALiBi
from cqs.testing import assert_exact, assert_exact_gradients

pytest.importorskip("numba")

N = 2100
IS_GLOBAL = np.arange(N) % 300 == 7
MASKS = {
    "global tokens": SlidingWindow(40, 40) | Blocks(IS_GLOBAL[None], (N, 1)) | Ranges(0, N * IS_GLOBAL),
    "diagonals": reduce(or_, [SlidingWindow(0, 0, -(2**n)) for n in range(11)]),
    "holes": Causal(900) & ~SlidingWindow(5, 0, -300) & ~Documents([700, 1400]),
    "stripes": reduce(or_, [SlidingWindow(20, 0, n) for n in range(-N, N, 250)]),
}


def inputs_of(n_heads: int) -> list[np.ndarray]:
    return list(np.random.default_rng(0).standard_normal((3, n_heads, N, 8), dtype=np.float32))


@pytest.mark.lengthy
@pytest.mark.thinned(3)
@pytest.mark.parametrize("mask", MASKS.values(), ids=MASKS)
@pytest.mark.parametrize(("n_heads", "workers"), [(1, 1), (8, 1), (3, 3)])
def test_results_are_exact_and_the_same_on_any_threads(n_heads: int, workers: int, mask: Mask) -> None:
    inputs, options = inputs_of(n_heads), {"mask": mask, "bias": ALiBi([0.01] * n_heads) if workers > 1 else None}
    one, three = (cqs.attention(*inputs, workers=workers, engine=LocalEngine(n), **options) for n in (1, 3))
    np.testing.assert_array_equal(one, three)
    last = {"bias": ALiBi([0.01]) if workers > 1 else None}
    assert_exact(one[-1:], *(x[-1:] for x in inputs), **options | last)


@pytest.mark.parametrize("mask", MASKS.values(), ids=MASKS)
@pytest.mark.lengthy_in_part
def test_gradients_are_exact(mask: Mask) -> None:
    q, k, v = inputs_of(1)
    dout, results = dout_for(q, v), cqs.attention(q, k, v, mask=mask, return_lse=True)
    assert_exact_gradients(cqs.attention_backward(dout, q, k, v, *results, mask=mask), dout, q, k, v, mask=mask)


@pytest.mark.parametrize("mask", MASKS.values(), ids=MASKS)
def test_heads_share_the_evaluation_of_the_mask(mask: Mask) -> None:
    with patch.object(Region, "evaluated", autospec=True, side_effect=Region.evaluated) as evaluated:
        cqs.attention(*inputs_of(8), mask=mask, workers=1)
    assert sum(len(call.args[1]) * len(call.args[2]) for call in evaluated.call_args_list) < 1.5 * N * N


@pytest.mark.lengthy
@pytest.mark.parametrize("mask", MASKS.values(), ids=MASKS)
@pytest.mark.parametrize("mib", [3, 16])
def test_budgets_hold(mib: int, mask: Mask, tmp_path: Path) -> None:
    call = Call(((4, N, 8),) * 3, "float32", False, "given", {"mask": mask, "memory": mib * MIB})
    cqs.attention(*inputs_of(1), mask=mask, memory="9 MiB")  # loads code
    plan, peak = measured(call, tmp_path)
    assert peak <= plan.projected_bytes <= mib * MIB
