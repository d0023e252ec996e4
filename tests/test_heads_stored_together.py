"""Plans keep heads together that can only be read together: in chunks, and in large maps of tokens-first files."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import zarr

import cqs
from cqs.backend import HostDevice
from cqs.masks import SlidingWindow
from cqs.sources import ArrayInput
from cqs.testing import assert_exact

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
