"""The compiled loops give the same bits for any layout of their inputs in memory, and any dtype of a bias."""

from collections.abc import Callable

import ml_dtypes
import numpy as np
import pytest
from test_low_bias import all_passes

from cqs.testing import assert_exact

LAYOUTS: dict[str, Callable[[np.ndarray], np.ndarray]] = {
    "transposed": lambda x: x.mT.copy().mT,
    "Fortran": np.asfortranarray,
    "heads last": lambda x: np.moveaxis(np.moveaxis(x, 0, -1).copy(), -1, 0),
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
def test_layouts_and_dtypes_of_a_bias(layout: str, of_bias: type, dtype: type, workers: int) -> None:
    for T, S, width in SIZES:
        arrays, bias = inputs(T, S, width, dtype), np.random.default_rng(1).standard_normal((4, T, S)).astype(of_bias)
        expected = all_passes(*arrays, bias=bias.astype(dtype), workers=workers)
        assert_exact(expected[0], *arrays[1:], bias=bias.astype(dtype))
        for given in bias, LAYOUTS[layout](bias):
            assert_same_bits(all_passes(*arrays, bias=given, workers=workers), expected)
