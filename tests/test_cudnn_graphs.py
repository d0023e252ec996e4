"""Graphs of the real cuDNN, built for a description of an H200: this needs its libraries and a `libcuda.so.1`, no GPU.

Without a driver, `libcuda.so.1` may be a stub whose functions all return an error, except `cuLibraryLoadData` and
`cuLibraryGetKernel`, which return 0 and a handle that is not null. Without it or `nvidia-cudnn-frontend`, as in CI,
these tests are skipped; `test_cudnn_kernel.py` runs the same construction on a fake. All graphs are built by cuDNN 9.19
with frontends 1.28 and 1.35, by 9.29 with 1.35, and by 9.30 with 1.36. That a graph is built does not show that its
code is right.
"""

import ctypes
import functools
import itertools
import json
import sys
from typing import Any

import pytest

from cqs.kernels.band_parts import Shape
from cqs.kernels.cudnn_graphs import Layout, Spec, build_graph

# in the format of `cudnn.create_device_properties(0).serialize()`, with values from the data sheet
H200 = {
    "deviceVer": 900,
    "smVersion": 900,
    "driverVer": 13000,
    "maxGridSize": [2147483647, 65535, 65535],
    "maxBlockSize": [1024, 1024, 64],
    "regsPerBlock": 65536,
    "multiProcessorCount": 132,
    "smCountOrigin": 0,
    "warpSize": 32,
    "maxSharedMemoryPerBlock": 49152,
    "maxSharedMemoryPerBlockOptin": 232448,
    "oversizedSharedMemoryPerBlock": 0,
    "reservedSharedMemoryPerBlock": 1024,
    "maxRegistersPerSM": 65536,
    "maxCtasPerSM": 32,
    "maxThreadsPerBlock": 1024,
    "maxThreadsPerSM": 2048,
    "pciDeviceId": 0,
    "isTccDriver": 0,
    "supportCoopLaunch": 1,
    "smClockRateKHz": 1980000,
    "memClockRateKHz": 3201000,
    "memoryBusWidth": 6144,
    "l2CacheSize": 62914560,
    "deviceName": "NVIDIA H200",
    "totalGlobalMem": 150000000000,
    "cudaDeviceId": 0,
}
# `Shape.first`, and how far `Shape.last` is beyond the corner
SHAPES = {
    "full": (None, None), "causal": (None, 0), "later": (0, None), "band": (0, 0), "causal window": (-1, 0),
    "window": (-1, 1), "full, then later": (-1, None), "causal, then full": (None, 1),
}  # fmt: skip


@functools.cache
def described_device() -> tuple[Any, dict[str, Any]]:
    """Return the frontend, and the options that build its graphs for an H200; skip the test if that is impossible."""
    cupy = pytest.importorskip("cupy", exc_type=ImportError)
    try:
        ctypes.CDLL("nvcuda.dll" if sys.platform == "win32" else "libcuda.so.1")
    except OSError:
        pytest.skip("needs a CUDA driver, or a stub of one")
    cupy.cuda.nvrtc.getVersion()
    cudnn = pytest.importorskip("cudnn", exc_type=ImportError)
    try:
        device = cudnn.create_device_properties(json.dumps(H200))
    except RuntimeError as error:
        pytest.skip(f"cuDNN knows no device: {error}")
    return cudnn, {"device_property": device, "sm_version": 90}


def spec(
    shape: str = "full",
    n: int = 1000,
    s: int = 1000,
    widths: tuple[int, int] = (128, 128),
    heads: tuple[int, int] = (8, 2),
    batch: int = 1,
    dtype: str = "bfloat16",
    order: str = "BHTD",
) -> Spec:
    """Describe a call."""
    (H, G), (D, E) = heads, widths

    def layout(*dims: int) -> Layout:
        _, heads, tokens, width = dims
        if order == "BTHD":
            return Layout(dims, (tokens * heads * width, width, heads * width, 1))
        return Layout(dims, (heads * tokens * width, tokens * width, width, 1))

    first, beyond = SHAPES[shape]
    band = Shape(first, None if beyond is None else s - n + beyond)
    return Spec(dtype, layout(batch, H, n, D), layout(batch, G, s, D), layout(batch, G, s, E), 0.088, band)


SPECS = {
    **{
        f"{dtype}, {shape}": spec(shape, dtype=dtype)
        for dtype, shape in itertools.product(("float16", "bfloat16"), SHAPES)
    },
    **{f"more keys, {shape}": spec(shape, s=1500) for shape in SHAPES},
    **{f"one more key, {shape}": spec(shape, 777, 778) for shape in SHAPES},
    **{f"three queries, {shape}": spec(shape, 3, 6) for shape in SHAPES},
    **{
        f"widths {D}, {E}, {shape}": spec(shape, 300, 400, widths=(D, E))
        for shape in SHAPES
        for D, E in ((8, 8), (32, 32), (64, 64), (72, 40), (64, 128), (128, 64), (192, 128), (8, 256), (256, 256))
    },
    **{f"two queries, {shape}": spec(shape, 2, 5) for shape in ("full", "causal", "later", "band")},
    "one query": spec(n=1),
    "one query, one key": spec(n=1, s=1),
    "fewer keys": spec(s=3),
    "no shared heads": spec(heads=(8, 8)),
    "one key head": spec(heads=(8, 1), batch=3),
    "tokens first": spec("causal", order="BTHD"),
    **{f"bundled strips, {shape}": spec(shape, 300, 400, order="BTHD") for shape in SHAPES},
    "a million tokens": spec("causal", 1 << 20, 1 << 20),
}


@pytest.mark.parametrize("name", SPECS)
def test_cudnn_builds_every_graph_that_the_kernel_asks_for(name: str) -> None:
    cudnn, where = described_device()
    graph = build_graph(cudnn, SPECS[name], **where)
    assert graph.get_workspace_size() <= 1 << 20
