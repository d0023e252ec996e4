"""Plans keep heads together that can only be read together: in chunks, and in large maps of tokens-first files."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import zarr

import cqs
from cqs.backend import HostDevice
from cqs.engines import LocalEngine
from cqs.masks import Coverage, Dense, SlidingWindow
from cqs.sources import ArrayInput
from cqs.sources.tokens_first import TokensFirst
from cqs.testing import assert_exact, assert_exact_gradients

X = np.random.default_rng(0).standard_normal((8, 8192, 32), np.float32)
WINDOW = SlidingWindow(64)


class Counted:
    """X as if it had chunks of all heads. It counts how often it is read as a whole."""

    shape, dtype, chunks, times = X.shape, X.dtype, (8, 128, 32), 0.0

    def __getitem__(self, index: tuple[Any, ...]) -> np.ndarray:
        self.times += X[index].shape[-2] / X.shape[-2]
        return X[index].copy()


def test_devices_read_chunks_about_once() -> None:
    x, devices = Counted(), [HostDevice(), HostDevice()]
    out = cqs.attention(x, x, x, mask=WINDOW, devices=devices, memory="32 MiB")
    np.testing.assert_allclose(out, cqs.attention(X, X, X, mask=WINDOW), atol=1e-5)
    assert x.times < 3 * 1.1


def test_devices_write_all_heads_of_a_chunk_together() -> None:
    out = zarr.create_array({}, shape=X.shape, dtype=X.dtype, chunks=Counted.chunks)
    plan = cqs.plan(X, X, X, mask=WINDOW, devices=[HostDevice()], memory="32 MiB", out=out)
    assert len(plan) == plan.workers > 1


@pytest.mark.parametrize("name", ["dout", "out"])
def test_gradients_read_the_chunks_of_any_input_about_once(name: str) -> None:
    given, lse = {"dout": X, "out": X, name: Counted()}, cqs.attention(X, X, X, mask=WINDOW, return_lse=True)[1]
    cqs.attention_backward(q=X, k=X, v=X, lse=lse, **given, mask=WINDOW, memory="48 MiB")
    assert given[name].times < 1.1


@pytest.fixture
def mapped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> np.ndarray:
    """Return a map of X with tokens first, on a machine whose memory holds no more than that."""
    monkeypatch.setattr("cqs.sources.arrays.total_memory", lambda: X.nbytes)
    np.save(tmp_path / "x.npy", X.swapaxes(0, 1).copy())
    return np.load(tmp_path / "x.npy", mmap_mode="r").swapaxes(0, 1)


def test_a_large_map_with_tokens_first_is_swept_once(mapped: np.ndarray) -> None:
    inputs, out = (mapped, mapped[:4], mapped[:4]), np.empty_like(X)
    plan = cqs.plan(*inputs, mask=WINDOW, memory="8 MiB", out=out)
    assert len(plan) == plan.workers > 1
    cqs.attention(*inputs, mask=WINDOW, memory="8 MiB", out=out)
    assert_exact(out[:, :500], *(x[:, :500] for x in inputs), mask=WINDOW)


def test_other_arrays_are_not_swept(mapped: np.ndarray) -> None:
    in_memory, heads_first = np.array(mapped.swapaxes(0, 1)).swapaxes(0, 1), mapped.swapaxes(0, 1).reshape(X.shape)
    assert ArrayInput(mapped).is_swept
    assert not any(ArrayInput(x).is_swept for x in (in_memory, heads_first, mapped[:, :1000], mapped[:1]))


def test_a_large_map_in_fortran_order_is_swept(mapped: np.ndarray) -> None:
    assert ArrayInput(mapped.swapaxes(0, 1).reshape(X.shape[::-1]).T).is_swept


@pytest.mark.parametrize("name", ["mask", "bias"])
def test_heads_share_the_reading_of_a_large_map_of_pairs(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    np.save(x := tmp_path / "x.npy", X)
    pairs = np.lib.format.open_memmap(tmp_path / "pairs.npy", "w+", bool if name == "mask" else X.dtype, (8192, 8192))
    pairs[:, ::500], n_sweeps = 1, []
    for total in (1 << 40, pairs.nbytes):
        monkeypatch.setattr("cqs.sources.arrays.total_memory", lambda total=total: total)
        plan = cqs.plan(x, x, x, memory="16 MiB", out=tmp_path / "out.npy", **{name: pairs})
        n_sweeps.append(len(plan) // plan.workers)
    assert n_sweeps[1] < n_sweeps[0]
    assert cqs.Plan.from_json(replace(cqs.plan(X, X, X), setting=plan.setting).to_json()).setting == plan.setting


def test_tensors_take_memory_maps_as_they_take_files(tmp_path: Path) -> None:
    x = pytest.importorskip("torch").from_numpy(X[:2, :32])
    np.save(tmp_path / "bias.npy", X[0, :32])
    bias = np.load(tmp_path / "bias.npy", mmap_mode="r")
    out, lse = cqs.attention(x, x, x, bias=bias, out=tmp_path / "out.npy", return_lse=True)
    assert_exact_gradients(cqs.attention_backward(x, x, x, x, out, lse, bias=bias), x, x, x, x, bias=bias)
    with pytest.raises(cqs.CQSError, match="mmap_mode"):
        cqs.attention_backward(x, x, x, x, out, tmp_path / "lse.npy")
    with pytest.raises(cqs.CQSError, match="same library"):
        cqs.autograd.attention(x, x, x, bias=np.load(tmp_path / "bias.npy", mmap_mode="r+"))


def test_an_output_with_tokens_first_is_written_in_groups_of_queries() -> None:
    x = np.broadcast_to(np.ones(128, np.float32), (32, 1 << 15, 128))
    plan = cqs.plan(x, x, x, mask=WINDOW, out=TokensFirst(), engine=LocalEngine(2))
    assert len(plan) == plan.workers
    assert plan.projected_bytes < x.nbytes / 4


def test_a_transposed_mask_is_counted_and_classified() -> None:
    pairs = np.stack([np.tri(30, 50, n, bool) for n in (0, 5)])
    mask = Dense(np.asfortranarray(pairs)).bind((), 2, 30, 50)
    assert mask.count(range(3, 20), range(7, 45)) == pairs[:, 3:20, 7:45].sum()
    found = [mask.classify(range(10, 20), keys) for keys in (range(11), range(24, 50), range(25, 50))]
    assert found == [Coverage.FULL, Coverage.PARTIAL, Coverage.EMPTY]
