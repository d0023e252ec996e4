"""Masks and results take no memory that a plan does not know of: for copies, padded edges or counts."""

import tracemalloc
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from allocations import traced

import cqs
from cqs.masks import Blocks, Dense, KeyLengths, SlidingWindow


def peak_of(function: Callable[[], object]) -> int:
    function()  # imports and compiles
    with traced():
        function()
        return tracemalloc.get_traced_memory()[1]


def test_blocks_of_each_query_are_counted_within_the_budget() -> None:
    mask = Blocks(np.broadcast_to([True, False], (32, 32768, 2)), (1, 64))
    assert peak_of(lambda: mask.count(range(32768), range(3, 128))) < 2**17
    assert mask.count(range(32768), range(3, 128)) == 32 * 32768 * 61


@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize("n_ragged", [1, 2000])
def test_rows_with_many_edges_take_no_more_than_their_layout(size: int, n_ragged: int) -> None:
    layout = np.eye(2000, dtype=bool)
    layout[:n_ragged, ::2] = True
    assert peak_of(lambda: Blocks(layout, size)) < 1.5 * layout.nbytes
    x = np.random.default_rng(0).standard_normal((1, 2000 * size, 4), np.float32)
    expected = cqs.attention(x, x, x, mask=layout.repeat(size, 0).repeat(size, 1))
    np.testing.assert_allclose(cqs.attention(x, x, x, mask=Blocks(layout, size)), expected, atol=1e-5)
    assert isinstance(Blocks(layout, size).bind((), 1, 2000 * size, 2000 * size), Dense) == (size == 1)


@pytest.mark.parametrize(("has_graph", "n_copies"), [(False, 0), (True, 1)])
def test_layers_share_the_copy_of_a_mask_and_inference_makes_none(has_graph: bool, n_copies: int) -> None:
    torch = pytest.importorskip("torch")
    x, seen = torch.randn(1, 4000, 4, requires_grad=True), torch.ones(4000, 4000, dtype=torch.bool)

    def layers() -> Any:
        with torch.set_grad_enabled(has_graph):
            return [cqs.autograd.attention(x, x, x, mask=SlidingWindow(9) & seen, memory="6 MiB") for _ in range(3)]

    assert peak_of(layers) // seen.numel() == n_copies


@pytest.mark.parametrize("dtype", ["float32", "float16"])
@pytest.mark.parametrize("options", [{}, {"workers": 3}, {"memory": "8 MiB"}, {"mask": KeyLengths([9, 200])}], ids=str)
@pytest.mark.parametrize(("forward", "backward"), [("auto", "auto"), ("numpy", "blockwise")])
def test_large_results_are_aligned_as_jax_needs_to_take_them_without_a_copy(
    dtype: str, options: dict[str, Any], forward: str, backward: str
) -> None:
    x = np.ones((2, 2, 256, 32), dtype)
    out, lse = cqs.attention(x, x, x, return_lse=True, kernel=forward, **options)
    results = out, *cqs.attention_backward(x, x, x, x, out, lse, kernel=backward, **options)
    assert [result.ctypes.data % 64 for result in results] == [0] * 4
