"""Numbers of tokens and strides beyond 32 bits, in arrays of which only a few pages exist."""

import mmap
import sys
from math import prod
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.kernels import gemm_products
from cqs.masks import Causal, Documents, KeyLengths, Predicate, SlidingWindow
from cqs.scores import ALiBi

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs addresses without memory")


def untouched(*shape: int) -> np.ndarray:
    """Return float32 zeros whose pages take memory only when they are written."""
    try:
        pages = mmap.mmap(-1, 4 * prod(shape), flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_NORESERVE)
    except OSError:
        pytest.skip("the system gives no more addresses than it has memory")
    return np.frombuffer(pages, np.float32).reshape(shape)


def options_of(name: str, T: int, S: int) -> dict[str, Any]:
    """Return options that show only the last keys, in the same way for any S."""
    window = SlidingWindow(200, 0, S - T)
    return {
        "ALiBi": {"mask": window, "bias": ALiBi([0.01, 0.002], S - T), "workers": 7},
        "lengths": {"mask": Causal(S - T) & ~KeyLengths(S - 300)},
        "documents": {"mask": Documents([0, T], [S - 300, 300], is_causal=True)},
        "function": {"mask": window & Predicate(lambda b, h, i, j: (S - j) % 3 == 0), "memory": "64 MiB"},
    }[name]


@pytest.mark.parametrize("kernel", ["auto", "numpy"])
@pytest.mark.parametrize("n_queries", [1, 70])
@pytest.mark.parametrize("name", ["ALiBi", "lengths", "documents", "function"])
def test_the_last_of_four_billion_keys(name: str, n_queries: int, kernel: str) -> None:
    rng, S = np.random.default_rng(0), (1 << 32) + 100
    q, last = (rng.standard_normal(shape, dtype=np.float32) for shape in ((2, n_queries, 2), (1, 400, 2)))
    k = untouched(1, S, 2)
    k[:, -400:] = last
    out = cqs.attention(q, k, k, kernel=kernel, **options_of(name, n_queries, S))
    same = {key: x for key, x in options_of(name, n_queries, 400).items() if key in ("mask", "bias")}
    cqs.testing.assert_exact(out, q, last, last, **same)


@pytest.mark.parametrize("strides", [(1 << 32, 8, 1), (8, 1 << 31, 1), (20, 1, 1 << 31)])
def test_strides_of_gigabytes_change_no_bit(strides: tuple[int, int, int]) -> None:
    pytest.importorskip("numba")  # whose kernel gives the same bits for any layout
    near = np.random.default_rng(0).standard_normal((2, 20, 8), dtype=np.float32)
    numbers = untouched(1 + sum((n - 1) * stride for n, stride in zip(near.shape, strides, strict=True)))
    far = np.lib.stride_tricks.as_strided(numbers, near.shape, [4 * stride for stride in strides])
    far[...] = near
    results = []
    for x in (near, far):
        out, lse = cqs.attention(x, x, x, return_lse=True)
        results.append(np.stack([out, *cqs.attention_backward(x, x, x, x, out, lse)]))
    np.testing.assert_array_equal(*results)


@pytest.mark.parametrize(("stride", "n_rows"), [((1 << 31) - 1, 2), (1 << 31, 1)])
def test_single_queries_of_far_heads_are_rows_only_if_cublas_can_step_between_them(stride: int, n_rows: int) -> None:
    q = untouched(2, 1, stride)[..., :8]  # two heads that share their keys, with one query each
    left, _, product = gemm_products._folded(np, q, np.zeros((8, 5), np.float32), np.zeros((2, 1, 5), np.float32))
    assert left.shape[-2] == product.shape[-2] == n_rows
    assert gemm_products.is_ready(left)
