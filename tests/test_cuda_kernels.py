"""The CUDA kernels with what small and contiguous arrays do not reach: several warps, any strides, far addresses."""

import sys
from types import SimpleNamespace
from typing import Any

import cuda_on_cpu
import numpy as np
import pytest
from numpy.lib.stride_tricks import as_strided
from test_far_offsets import untouched
from test_gemm_kernel import Device, Inputs, device  # noqa: F401

from cqs.cuda import compiling, merge_rows, repair_rows, scan_values
from cqs.kernels import KeyChunk, Region, gemm
from cqs.kernels.gemm_products import is_ready
from cqs.masks import Causal, SlidingWindow
from cqs.testing import assert_exact


def normal(*shapes: tuple[int, ...]) -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    return [rng.standard_normal(shape, dtype=np.float32) for shape in shapes]


@pytest.mark.lengthy
@pytest.mark.parametrize(("n_keys", "dtype"), [(700, "float32"), (5000, "float64")])
def test_rows_may_be_longer_than_a_warp_and_than_a_block(device: Device, n_keys: int, dtype: str) -> None:  # noqa: F811
    inputs = Inputs(*(x.astype(dtype) for x in normal((1, 3, 4), (1, n_keys, 4), (1, n_keys, 2))))
    mask = Causal(n_keys - 3)
    inputs.check(inputs.attend(device, mask, block_bytes=1 << 24), mask)


def test_values_may_be_wider_than_a_block_and_not_finite_in_any_chunk(device: Device) -> None:  # noqa: F811
    q, k, wide = normal((1, 3, 4), (1, 200, 4), (1, 200, 304))
    inputs, mask = Inputs(q[:, :2], k, wide[..., :300]), Causal(197)
    poisoned = wide.copy()
    poisoned[:, -1] = np.nan  # which only the last row sees
    q, k, v = device.put(q, k, poisoned)
    chunks = [KeyChunk(k[:, cut], v[:, cut, :300]) for cut in (slice(1), slice(1, None))]
    region = Region((range(3),), (range(1), range(1, 200)), mask)
    for given, block_bytes in ((chunks, 500), ([KeyChunk(k, v[..., :300])], 1 << 20)):
        found = gemm.attend(q, given, scale=inputs.scale, region=region, block_bytes=block_bytes)
        inputs.check((found.out.get()[:, :2], found.lse.get()[:, :2]), mask)


def test_a_sum_of_many_values_that_are_not_the_largest_does_not_overflow(device: Device) -> None:  # noqa: F811
    zeros = np.zeros((1, 100, 4), np.float32)
    inputs = Inputs(zeros[:, :2], zeros, zeros + 2.0**123)
    np.testing.assert_array_equal(inputs.attend(device)[0], 2.0**123)  # `assert_exact` allows the formula's overflow


def test_an_infinite_key_is_noticed_with_a_scale_of_0(device: Device) -> None:  # noqa: F811
    inputs = Inputs(*normal((1, 2, 4), (1, 5, 4), (1, 5, 4)), scale=0.0)
    inputs.k[0, 1, 2] = np.inf
    assert np.isnan(inputs.attend(device)[0]).all()


@pytest.mark.parametrize("n_queries", [1, 3])
@pytest.mark.parametrize("strides", [(0, 0, 4), (16, 96, 4), (16, 0, 4)], ids=str)
def test_heads_that_share_keys_may_have_any_strides(
    device: Device,  # noqa: F811
    strides: tuple[int, ...],
    n_queries: int,
) -> None:
    flat, k, v = normal((80,), (1, 5, 4), (1, 5, 4))
    inputs, there = Inputs(as_strided(flat, (4, n_queries, 4), strides), k, v), device.put(flat, k, v)
    q = device.cupy.ndarray(inputs.q.shape, np.float32, there[0].data, strides)
    found = gemm.attend(q, [KeyChunk(*there[1:])], scale=inputs.scale)
    inputs.check((found.out.get(), found.lse.get()))


@pytest.mark.parametrize("strides", [(-64, 16, 4), (66, 16, 4), (64, 18, 4), (64, 4 << 31, 4)], ids=str)
def test_cublas_gets_no_strides_that_are_negative_odd_or_beyond_32_bits(strides: tuple[int, ...]) -> None:
    def matrices(strides: tuple[int, ...]) -> Any:
        return SimpleNamespace(shape=(2, 2, 4), strides=strides, itemsize=4)

    assert is_ready(matrices((64, 16, 4)))
    assert not is_ready(matrices(strides))


# first element, shape and steps, in elements; all but the first break one condition for reading 16 bytes at once
_VIEWS = {
    "aligned": (0, (2, 3, 8), (48, 12, 1)),
    "columns": (0, (2, 3, 4), (48, 12, 2)),
    "first element": (1, (2, 3, 8), (48, 12, 1)),
    "width": (0, (2, 3, 7), (48, 12, 1)),
    "rows": (0, (2, 3, 8), (48, 13, 1)),
    "matrices": (0, (2, 3, 8), (49, 12, 1)),
}


@pytest.mark.parametrize("name", _VIEWS)
def test_all_numbers_of_a_view_are_scanned_and_no_others(device: Device, name: str) -> None:  # noqa: F811
    first, shape, steps = _VIEWS[name]
    strides, flat = tuple(4 * step for step in steps), np.full(128, np.nan, np.float32)
    view = as_strided(flat[first:], shape, strides)
    view[...] = 1
    view[-1, -1, -1] = 3e38
    there, facts = device.put(flat, np.zeros(2, np.int32))
    scan_values(device.cupy.ndarray(shape, np.float32, there.data + 4 * first, strides), 3, facts)
    assert facts.get().tolist() == [0, 1]


# --------------------------------------------------------------------------------------- beyond 32 bits


@pytest.fixture
def on_numpy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the CUDA sources on NumPy arrays, without the fake CuPy, which would touch all of their memory."""
    if sys.platform != "linux" or not cuda_on_cpu.HAS_COMPILER:
        pytest.skip("needs g++, and addresses without memory")

    def kernel(*names: str) -> Any:
        return lambda grid, block, arguments, shared_mem: cuda_on_cpu.launch(*names, *grid, *block, arguments)

    monkeypatch.setattr(compiling, "_kernel", kernel)


def far(array: np.ndarray, axis: int, step: int = 2) -> np.ndarray:
    """Copy an array to elements that are a step apart, with 2^31 elements between neighbours along one axis."""
    moved = np.moveaxis(array, axis, 0)
    memory = untouched(len(moved), array.itemsize << 29).view(array.dtype)
    copy = memory[:, : step * moved[0].size : step].reshape(moved.shape)
    copy[...] = moved
    return np.moveaxis(copy, 0, axis)


@pytest.mark.usefixtures("on_numpy")
@pytest.mark.parametrize("axis", [0, 1, 2])
def test_results_that_are_far_apart_are_merged(axis: int) -> None:
    a, b = normal(*[(2, 2, 2, 3)] * 2)
    out, lse, part = (far(x, axis) for x in (a, a[..., 0], b))
    merge_rows(out, lse, part, a[..., 0].copy())
    np.testing.assert_allclose(out, (a + b) / 2, atol=1e-6)
    np.testing.assert_allclose(lse, a[..., 0] + np.log(2), atol=1e-6)


@pytest.mark.usefixtures("on_numpy")
@pytest.mark.parametrize("axis", [0, 1, 2])
@pytest.mark.lengthy_in_part
def test_rows_that_are_far_apart_are_repaired(axis: int) -> None:
    q, k, v = (x.astype(np.float16) for x in normal(*[(2, 2, 2, 8)] * 3))
    poisoned = k.copy()
    poisoned[-1, -1, -1, -1] = np.nan  # which the first row does not see
    out, lse = np.full(q.shape, np.nan, np.float16), np.zeros(q.shape[:-1], np.float32)
    repair_rows(*(far(x, axis, 1) for x in (q, poisoned, v)), out, lse, scale=0.25, band=(-1, 0))
    assert_exact(out[0], q[0], k[0], v[0], scale=0.25, is_causal=True, lse=lse[0])
    np.testing.assert_array_equal(out[1, :, 0], v[1, :, 0])


@pytest.mark.usefixtures("on_numpy")
@pytest.mark.parametrize(("left", "right"), [(0, 0), (3, 0), (2, 40), (60, 1)])
def test_rows_are_repaired_within_a_band(left: int, right: int) -> None:
    q, k, v = (x.astype(np.float16) for x in normal(*[(1, 2, 45, 8)] * 3))
    out, lse = np.full(q.shape, np.nan, np.float16), np.zeros(q.shape[:-1], np.float32)
    repair_rows(q, k, v, out, lse, scale=0.25, band=(-left, right))
    assert_exact(out, q, k, v, scale=0.25, mask=SlidingWindow(left, right), lse=lse)
