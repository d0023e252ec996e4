"""Budgets hold for what a call does beside its tasks: copies from and to a device, hashes, sink logits."""

import gc
import tracemalloc
from functools import partial
from pathlib import Path
from typing import Any

import cuda_emulation  # noqa: F401  # what the library's CUDA kernels do, for the fake
import numpy as np
import pytest
from budgets import MIB, tracing
from fake_cupy import install

import cqs
from cqs.backward import sink_logits_backward
from cqs.engines import LocalEngine
from cqs.jobs.identity import contents_of
from cqs.masks import SlidingWindow
from cqs.sources import ArrayInput
from cqs.sources.opening import open_input

ones = partial(np.ones, dtype=np.float32)
attention = partial(cqs.attention, engine=LocalEngine(1), kernel="numpy")


def peak_of(call: Any) -> int:
    with tracing():
        call()
        return tracemalloc.get_traced_memory()[1]


class Computed:
    """An input whose slices are new arrays."""

    def __init__(self, array: np.ndarray, chunks: tuple[int, ...] | None = None) -> None:
        self._array, self.shape, self.dtype, self.chunks = array, array.shape, array.dtype, chunks

    def __getitem__(self, index: Any) -> np.ndarray:
        return self._array[index].copy()


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("shapes", "options"),
    [
        ([(16, 2600, 2), (1, 2600, 2), (1, 2600, 256)], {"memory": "57 MiB", "workers": 13, "mask": SlidingWindow(2)}),
        ([(64, 26, 2), (1, 26, 2), (1, 26, 4096)], {"memory": "20 MiB", "workers": 13}),
        ([(256, 32, 1, 2), (256, 32, 1, 2), (256, 32, 1, 512)], {"memory": "20 MiB", "strategy": "tiles"}),
    ],
    ids=["sums are brought back", "strips are downloaded", "slots for one token"],
)
def test_a_device(monkeypatch: pytest.MonkeyPatch, shapes: list[tuple[int, ...]], options: dict[str, Any]) -> None:
    machine, qkv = install(monkeypatch, n_devices=1), [ones(shape) for shape in shapes]
    options = {"backend": "cupy", "strategy": "cqs"} | options
    assert np.allclose(cqs.attention(*qkv, **options), 1)
    gc.collect()
    machine.check()
    assert machine.peak_bytes(0) <= cqs.plan(*qkv, **options).projected_bytes


def test_a_job_hashes_a_file(tmp_path: Path) -> None:
    np.save(path := tmp_path / "k.npy", np.ones((1, 4096, 128)))
    call = partial(attention, np.ones((1, 1, 128)), path, np.ones((1, 4096, 1)), memory="1.6 MiB")
    call(job=tmp_path / "first")
    assert peak_of(partial(call, job=tmp_path / "second")) <= 1.6 * MIB


@pytest.mark.parametrize(
    ("shape", "chunks"), [((1, 8192, 128), (1, 8192, 8)), ((2048, 4, 1, 2), (2048, 1, 1, 2))], ids=["narrow", "heads"]
)
def test_hashes_of_chunks(shape: tuple[int, ...], chunks: tuple[int, ...]) -> None:
    array = np.random.default_rng(0).standard_normal(shape, dtype=np.float32)
    hashed = partial(contents_of, open_input("k", Computed(array, chunks)), MIB)
    assert hashed() == contents_of(ArrayInput(array))
    assert peak_of(hashed) <= MIB


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
@pytest.mark.parametrize("shape", [(1023, 8, 1, 512), (8, 1 << 18, 1), (8, 1000, 256)])
@pytest.mark.lengthy_in_part
def test_the_gradient_of_sink_logits(shape: tuple[int, ...], dtype: str) -> None:
    out, logits = ones(shape, dtype=dtype), np.linspace(0, 1, 8, dtype=np.float32)
    call = partial(sink_logits_backward, out, out, ones(shape[:-1], dtype=np.promote_types(dtype, "f4")), logits)
    assert np.allclose(call(), -np.exp(logits - 1) * out.size / 8, rtol=1e-3)
    assert peak_of(call) <= 6 * MIB
    for memory in (2 * MIB, 4 * MIB):
        assert peak_of(partial(call, memory=memory)) <= memory
    assert peak_of(partial(call, memory=0)) <= 1.4 * MIB  # less than any budget of a backward pass


def test_the_gradient_of_sink_logits_takes_small_slices_where_they_are_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    jnp = pytest.importorskip("jax.numpy")
    out, lse, sizes = jnp.ones((2, 2, 8192, 64)), jnp.ones((2, 2, 8192)), []
    sliced = type(out).__getitem__

    def counted(x: Any, index: Any) -> Any:
        part = sliced(x, index)
        sizes.append(part.nbytes)
        return part

    monkeypatch.setattr(type(out), "__getitem__", counted)
    assert np.allclose(sink_logits_backward(out, out, lse, jnp.ones(2), 2 * lse), -2 * 8192 * (64 - 2))
    assert max(sizes) <= MIB


@pytest.mark.filterwarnings("ignore:Combining a")
def test_a_compressed_shard_of_tiny_chunks(tmp_path: Path) -> None:
    zarr = pytest.importorskip("zarr")
    codecs = {"serializer": zarr.codecs.ShardingCodec(chunk_shape=(1, 1, 8)), "compressors": zarr.codecs.ZstdCodec()}
    k = open_input("k", zarr.create_array(tmp_path, data=ones((1, 256, 8)), chunks=(1, 256, 8), **codecs))
    assert peak_of(partial(k.read, None, 0, 256)) <= k.read_bytes + 256 * 8 * 4


def test_chunks_that_span_the_batch_are_hashed_in_few_reads_each(monkeypatch: pytest.MonkeyPatch) -> None:
    x, met, read = Computed(ones((64, 16, 2, 4)), (64, 1, 2, 4)), [], Computed.__getitem__
    monkeypatch.setattr(Computed, "__getitem__", lambda x, index: met.extend(range(16)[index[1]]) or read(x, index))
    assert contents_of(open_input("k", x), MIB) == contents_of(ArrayInput(ones(x.shape)))
    assert len(met) <= 2 * 16


class Stored(Computed):
    """An output whose slices are new arrays."""

    def __setitem__(self, index: Any, rows: np.ndarray) -> None:
        self._array[index] = rows


@pytest.mark.parametrize("wrap", [np.asarray, Stored])
def test_looking_for_an_overlap_with_one_token_of_many_heads(wrap: Any) -> None:
    x, out = Computed(ones((512, 32, 1, 128))), wrap(ones((512, 32, 1, 128)))
    call = partial(attention, x, x, x, out=out, memory="4 MiB")
    call()
    assert peak_of(call) <= 4 * MIB
