"""Kernels give the same bits for any layout of their inputs in memory, and any dtype of a bias."""

from collections.abc import Callable
from concurrent.futures import Executor

import ml_dtypes
import numpy as np
import pytest
from test_low_bias import all_passes

import cqs
from cqs.engines import LocalEngine
from cqs.masks import Causal, Dense, Sinks, SlidingWindow
from cqs.testing import assert_exact

LAYOUTS: dict[str, Callable[[np.ndarray], np.ndarray]] = {
    "transposed": lambda x: x.mT.copy().mT,
    "Fortran": np.asfortranarray,
    "heads last": lambda x: np.moveaxis(np.moveaxis(x, 0, -1).copy(), -1, 0),
    "with gaps": lambda x: x.repeat(2, axis=-1)[..., ::2],
    "reversed": lambda x: x[:, ::-1, ::-1].copy()[:, ::-1, ::-1],
    "transposed and reversed": lambda x: x[..., ::-1].mT.copy().mT[..., ::-1],
}
DTYPES = np.float32, np.float64, np.float16, ml_dtypes.bfloat16
SIZES = (1, 205, 32), (19, 40, 21), (150, 150, 3)  # T, S and the width


def inputs(T: int, S: int, width: int, dtype: type) -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    return [rng.standard_normal((*shape, width)).astype(dtype) for shape in [(4, T)] * 2 + [(2, S)] * 2]


def assert_same_bits(these: list[np.ndarray], those: list[np.ndarray]) -> None:
    assert [x.tobytes() for x in these] == [x.tobytes() for x in those]


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("dtype", DTYPES)
def test_layouts_of_queries_keys_and_values(layout: str, dtype: type) -> None:
    for sizes in SIZES:
        dout, *qkv = inputs(*sizes, dtype)
        assert_same_bits(all_passes(dout, *map(LAYOUTS[layout], qkv)), all_passes(dout, *qkv))


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("of_bias", DTYPES)
@pytest.mark.parametrize(("dtype", "workers"), [(np.float32, 1), (np.float32, 13), (np.float64, 1)])
@pytest.mark.lengthy
def test_layouts_and_dtypes_of_a_bias(layout: str, of_bias: type, dtype: type, workers: int) -> None:
    for T, S, width in SIZES:
        arrays, bias = inputs(T, S, width, dtype), np.random.default_rng(1).standard_normal((4, T, S)).astype(of_bias)
        expected = all_passes(*arrays, bias=bias.astype(dtype), workers=workers)
        assert_exact(expected[0], *arrays[1:], bias=bias.astype(dtype))
        for given in bias, LAYOUTS[layout](bias):
            assert_same_bits(all_passes(*arrays, bias=given, workers=workers), expected)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("share", [0.0003, 0.5, 0.999])
@pytest.mark.parametrize(("n_masks", "workers"), [(1, 1), (4, 1), (1, 7)])
@pytest.mark.lengthy
def test_layouts_of_a_boolean_mask(layout: str, share: float, n_masks: int, workers: int) -> None:
    for T, S, width in *SIZES, (330, 330, 8):
        arrays, seen = inputs(T, S, width, np.float32), np.random.default_rng(1).random((n_masks, T, S)) < share
        for combined in Dense, lambda x: (x | SlidingWindow(5) | Sinks(2)) & Causal(20):
            expected = all_passes(*arrays, mask=combined(seen), workers=workers)
            assert_exact(expected[0], *arrays[1:], mask=combined(seen))
            assert_same_bits(all_passes(*arrays, mask=combined(LAYOUTS[layout](seen)), workers=workers), expected)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(("T", "workers"), [(1, 1), (1100, 1), (1100, 3)])
@pytest.mark.lengthy
def test_other_processes_compute_a_mask_alike(layout: str, T: int, workers: int, processes: Executor) -> None:
    arrays, random = inputs(T, 1100, 8, np.float32), np.random.default_rng(1).random((4, T, 1100))
    for seen in random < 0.005, random[:1] < 0.6, ~np.tri(T, 1100, 77, bool)[None]:
        options = {"mask": LAYOUTS[layout](seen), "workers": workers}
        assert_same_bits(*(all_passes(*arrays, engine=x, **options) for x in (LocalEngine(1), processes)))


def by_array_code(dout: np.ndarray, q: np.ndarray, k: np.ndarray, v: np.ndarray) -> list[np.ndarray]:
    options = {"mask": Sinks(1500) | ~Sinks(2100), "workers": 1}
    forward = cqs.attention(q, k, v, kernel="numpy", return_lse=True, **options)
    return [*forward, *cqs.attention_backward(dout, q, k, v, *forward, kernel="blockwise", **options)]


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("dtype", DTYPES)
def test_layouts_in_array_code(layout: str, dtype: type) -> None:
    arrays = inputs(3, 3000, 21, dtype)
    assert_same_bits(by_array_code(*map(LAYOUTS[layout], arrays)), by_array_code(*arrays))


@pytest.mark.parametrize("width", [1, 2, 3, 8, 9])
@pytest.mark.parametrize("T", [1, 50])
def test_array_code_rounds_some_columns_of_a_table_as_their_copy(width: int, T: int) -> None:
    columns = [x[..., :width] for x in inputs(T, 300, 12, np.float32)]
    assert_same_bits(by_array_code(*columns), by_array_code(*map(np.copy, columns)))
