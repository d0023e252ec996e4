"""Tiny problems are exact although OpenBLAS with AVX-512 computes their formula with less than half the usual error."""

import numpy as np
import pytest

import cqs
from cqs.testing import assert_exact, assert_exact_gradients


@pytest.mark.parametrize(("library", "kernel"), [("numpy", "auto"), ("numpy", "numpy"), ("torch", "blockwise")])
@pytest.mark.parametrize(("T", "S"), [(1, 300), (4, 300), (12, 100)])  # too few rows for AMX, which has its own sums
@pytest.mark.lengthy_in_part
def test_peaked_scores_of_wide_heads(library: str, kernel: str, T: int, S: int) -> None:
    convert, of_gradients = pytest.importorskip(library).asarray, "auto" if kernel == "auto" else "blockwise"
    for rng in map(np.random.default_rng, range(4)):
        (dout, q), (k, v) = (rng.standard_normal((2, *shape, 128), np.float32) for shape in ((8, T), (2, S)))
        q *= 8
        given = list(map(convert, (dout, q, k, v)))
        out, lse = cqs.attention(*given[1:], kernel=kernel, return_lse=True)
        assert_exact(out, q, k, v)
        assert_exact_gradients(cqs.attention_backward(*given, out, lse, kernel=of_gradients), dout, q, k, v)


@pytest.mark.parametrize("workers", [1, 7])
def test_passes_agree_on_huge_scores_whatever_the_size_of_their_tasks(workers: int) -> None:
    pytest.importorskip("numba")
    for n in (34, 35):  # on both sides of the limit
        q, k = 300 * np.random.default_rng(n).standard_normal((2, 1, n, 128), np.float32)
        _, lse = cqs.attention(q, k, k, workers=8 - workers, return_lse=True)
        np.testing.assert_allclose(cqs.attention_map(q, k, lse, rows=n, columns=1, workers=workers), 1, rtol=1e-5)
