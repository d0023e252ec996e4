"""Zarr arrays and h5py datasets under a budget: measured memory <= projection <= budget."""

import ctypes
import sys
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import zarr
from budgets import tracing
from zarr.codecs import BloscCodec, Crc32cCodec, GzipCodec, TransposeCodec, ZstdCodec

import cqs
from cqs.errors import BudgetError
from cqs.sources import ZarrInput, ZarrOutput

MIB = 1 << 20
X = np.random.default_rng(0).standard_normal((2, 5000, 64)).astype(np.float32)
LAYOUTS: dict[str, dict[str, Any]] = {
    "1 MiB": {"chunks": (1, 4096, 64)},
    "1 MiB, not compressed": {"chunks": (1, 4096, 64), "compressors": None},
    "64 KiB": {"chunks": (1, 256, 64)},
    "16 KiB": {"chunks": (1, 128, 32)},
    "all heads": {"chunks": (2, 1000, 64)},
    "no axis evenly": {"chunks": (2, 777, 33)},
    "gzip": {"chunks": (1, 1024, 64), "compressors": GzipCodec(level=1)},
    "more codecs": {
        "chunks": (1, 1024, 64),
        "filters": [TransposeCodec(order=(2, 1, 0))],
        "compressors": [BloscCodec(), ZstdCodec(), Crc32cCodec()],
    },
    "shards": {"chunks": (1, 256, 64), "shards": (1, 2048, 64)},
}


@pytest.fixture(scope="module", params=LAYOUTS)
def layout(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, Any]]:
    """A directory with q, k and v."""
    folder = tmp_path_factory.mktemp("layout")
    for name in "qkv":
        array = zarr.create_array(str(folder / f"{name}.zarr"), shape=X.shape, dtype="f4", **LAYOUTS[request.param])
        array[...] = X
    cqs.attention(*(folder / f"{name}.zarr" for name in "qkv"), memory="64 MiB")  # loads lazily imported modules
    return folder, LAYOUTS[request.param]


def holds_what_it_says(inputs: list[Any], **options: Any) -> cqs.Plan:
    plan = cqs.plan(*inputs, **options)
    with tracing():
        cqs.attention(*inputs, **options)
        peak = tracemalloc.get_traced_memory()[1]
    assert peak <= plan.projected_bytes, f"{peak / MIB:.2f} of {plan.projected_bytes / MIB:.2f} MiB: {plan.footprint}"
    assert plan.projected_bytes <= options["memory"]
    return plan


@pytest.mark.thinned(8)
@pytest.mark.parametrize("strategy", ["cqs", "tiles"])
@pytest.mark.parametrize("mib", [20, 64])
@pytest.mark.parametrize("kind", ["path", "like the inputs"])
@pytest.mark.lengthy_in_part
def test_zarr(layout: tuple[Path, dict[str, Any]], tmp_path: Path, strategy: str, mib: int, kind: str) -> None:
    folder, how = layout
    out: Any = tmp_path / "out.zarr"
    if kind != "path":
        out = zarr.create_array(str(tmp_path / "given.zarr"), shape=X.shape, dtype="f4", **how)
    inputs = [folder / f"{name}.zarr" for name in "qkv"]
    holds_what_it_says(inputs, memory=mib * MIB, strategy=strategy, is_causal=True, out=out)


@pytest.mark.lengthy
def test_one_slice_and_one_piece_hold_what_they_say(layout: tuple[Path, dict[str, Any]], tmp_path: Path) -> None:
    folder, how = layout
    source = ZarrInput.open(folder / "q.zarr")
    output = ZarrOutput.of(zarr.create_array(str(tmp_path / "x.zarr"), shape=X.shape, dtype="f4", **how))
    output.write((slice(0, 1),), 0, 1999, source.read((slice(0, 1),), 0, 1999))  # imports modules, starts threads
    rng = np.random.default_rng(0)
    with tracing():
        for _ in range(10):
            start = int(rng.integers(0, 4500))
            stop = int(rng.integers(start + 1, 5001))
            tracemalloc.reset_peak()
            before = tracemalloc.get_traced_memory()[0]
            rows = source.read((slice(0, 1),), start, stop)
            assert tracemalloc.get_traced_memory()[1] - before <= rows.nbytes + source.read_bytes
            if stop - start < 2000:
                tracemalloc.reset_peak()
                before = tracemalloc.get_traced_memory()[0]
                output.write((slice(0, 1),), start, stop, rows)
                assert tracemalloc.get_traced_memory()[1] - before <= output.write_bytes
            del rows


def test_what_hdf5_keeps_counts_once_for_each_dataset(tmp_path: Path, h5py: Any) -> None:
    with h5py.File(tmp_path / "x.h5", "w", rdcc_nbytes=2 * MIB) as file:
        x, y = (file.create_dataset(name, data=X, chunks=(1, 500, 64)) for name in "xy")
        each = 16 * (128_000 + 400) + 20 * 640  # the chunks that fit in the cache, and the index of all 20
        assert (X.nbytes, cqs.plan(x, x, x).setting.cached_bytes) == (2_560_000, each)
        assert cqs.plan(x, file["y"], y).setting.cached_bytes == 2 * each
        out = file.create_dataset("out", X.shape, "f4", chunks=(1, 500, 64))
        assert cqs.plan(x, x, x, out=out).setting.cached_bytes == 2 * each
        without = cqs.plan(X, X, X, memory="64 MiB").projected_bytes
        assert cqs.plan(x, x, x, memory="64 MiB").projected_bytes > without + 2 * MIB
        least = []
        for inputs in ((X, X, X), (x, x, x)):
            with pytest.raises(BudgetError) as caught:
                cqs.attention_backward(X, *inputs, X, X[..., 0], memory="1 MiB")
            least.append(float(str(caught.value).split("at least ")[1].split(" MiB")[0]))
        assert least[1] > least[0] + 2


class MallocInfo(ctypes.Structure):
    """What `mallinfo2` of glibc returns."""

    _fields_ = (("counts", ctypes.c_size_t * 10),)


def allocated() -> int:
    """Return the bytes that are allocated by `malloc`. `tracemalloc` does not see those of HDF5."""
    info = getattr(ctypes.CDLL(None), "mallinfo2", None) if sys.platform == "linux" else None
    if info is None:
        pytest.skip("needs glibc")
    info.restype = MallocInfo
    counts = info().counts
    return counts[4] + counts[7]  # mapped, and on the heap


@pytest.mark.parametrize(
    ("shape", "how"),
    [
        pytest.param((32, 100, 64), {"chunks": (1, 1024, 64), "maxshape": (32, None, 64)}, id="chunks pass the edge"),
        pytest.param((4, 2500, 8), {"chunks": (1, 1, 8)}, id="tiny chunks"),
        pytest.param((2, 8192, 64), {"chunks": (1, 32, 64), "compression": "gzip"}, id="gzip"),
        pytest.param((2, 8192, 64), {"chunks": (1, 32, 64), "compression": "gzip", "shuffle": True}, id="shuffled"),
    ],
)
def test_hdf5_keeps_no_more_than_is_counted(
    tmp_path: Path, h5py: Any, shape: tuple[int, ...], how: dict[str, Any]
) -> None:
    x, steps = np.random.default_rng(0).standard_normal(shape, np.float32), range(0, shape[1], 50)
    with h5py.File(tmp_path / "x.h5", "w") as file:
        dataset = file.create_dataset("x", shape, "f4", **how)
        for i in steps:
            dataset[:, i : i + 50] = x[:, i : i + 50]
    with h5py.File(tmp_path / "x.h5", rdcc_nbytes=8 * MIB) as file:
        dataset = file["x"]
        counted, before = cqs.plan(dataset, x, x).setting.cached_bytes, allocated()
        for i in steps:
            dataset[:, i : i + 50]
        assert allocated() - before <= counted + MIB // 2  # buffers of constant size


class CountingStore(zarr.storage.MemoryStore):
    """A store that counts the chunks that are read."""

    n_reads = 0

    async def get(self, key: str, *arguments: Any, **options: Any) -> Any:
        self.n_reads += "/c/" in f"/{key}"
        return await super().get(key, *arguments, **options)


@pytest.mark.parametrize(("chunks", "mib"), [((16, 250, 64), 30), ((16, 4000, 64), 120), ((1, 4000, 64), 30)], ids=str)
@pytest.mark.lengthy_in_part
def test_chunks_are_read_few_times(tmp_path: Path, chunks: tuple[int, ...], mib: int) -> None:
    shape, store = (16, 4000, 64), CountingStore()
    x = zarr.create_array(store, shape=shape, chunks=chunks, dtype="f4")
    x[...] = np.ones(shape, np.float32)
    store.n_reads = 0
    mask = cqs.masks.SlidingWindow(32)
    cqs.attention(x, x, x, mask=mask, memory=mib * MIB, out=tmp_path / "out.npy")
    assert 3 * x.nchunks <= store.n_reads <= 8 * x.nchunks


@pytest.mark.lengthy
def test_what_identifies_a_job_is_read_in_small_parts(tmp_path: Path) -> None:
    shape = 8, 8192, 64
    layout = {"chunks": (1, 1024, 64), "shards": shape, "compressors": None}
    x = zarr.create_array(zarr.storage.MemoryStore(), shape=shape, dtype="f4", **layout)
    x[...] = np.ones(shape, np.float32)
    cqs.attention(X, X, X, memory="64 MiB", job=tmp_path / "other")  # loads lazily imported modules
    options = {"mask": cqs.masks.SlidingWindow(32), "out": tmp_path / "out.npy", "job": tmp_path / "job"}
    holds_what_it_says([x, x, x], memory=12 * MIB, **options)


@pytest.mark.parametrize("suffix", ["in", "out"])
def test_a_chunk_that_is_larger_than_the_budget_is_refused(tmp_path: Path, suffix: str) -> None:
    x = np.zeros((1, 40_000, 64), np.float32)
    array = zarr.create_array(str(tmp_path / "x.zarr"), shape=x.shape, dtype="f4", chunks=x.shape)
    inputs, out = ([array, x, x], tmp_path / "out.npy") if suffix == "in" else ([x, x, x], array)
    with pytest.raises(BudgetError, match=r"`memory` must be at least \d+\.\d MiB .*, got 12.0 MiB; raise it"):
        cqs.attention(*inputs, memory="12 MiB", out=out)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["x.zarr"]
    assert "cqs" not in array.attrs


@pytest.mark.parametrize("strategy", ["cqs", "tiles"])
@pytest.mark.parametrize(
    "how", [{}, {"chunks": (1, 1024, 64)}, {"chunks": (2, 777, 33), "compression": "gzip", "compression_opts": 1}]
)
@pytest.mark.lengthy_in_part
def test_h5py(tmp_path: Path, h5py: Any, strategy: str, how: dict[str, Any]) -> None:
    with h5py.File(tmp_path / "x.h5", "w", rdcc_nbytes=MIB if "compression" in how else None) as file:
        inputs = [file.create_dataset(name, data=X, **how) for name in "qkv"]
        out = file.create_dataset("out", X.shape, "f4", **how)
        holds_what_it_says(inputs, memory=16 * MIB, strategy=strategy, is_causal=True, out=out)
