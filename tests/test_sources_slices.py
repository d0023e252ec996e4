"""Objects that return arrays for slices, such as those of netCDF4 and xarray, as inputs."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.errors import OptionError, SourceError
from cqs.sources.slices import SliceInput

X = np.random.default_rng(0).standard_normal((2, 50, 8)).astype(np.float32)


class Sliced:
    """An array that is read by slices, each of which is changed by a function."""

    def __init__(self, array: np.ndarray, change: Callable[[Any], Any] = lambda rows: rows) -> None:
        self._array, self._change, self.shape, self.dtype = array, change, array.shape, array.dtype

    def __getitem__(self, index: Any) -> Any:
        return self._change(self._array[index])


@pytest.mark.parametrize(
    ("attributes", "chunk"),
    [
        ({"chunking": lambda _: [2, 10, 8]}, (2, 10, 8)),
        ({"chunking": lambda _: "contiguous"}, None),
        ({"chunkshape": tuple(np.int64([2, 10, 8]))}, (2, 10, 8)),
    ],
)
def test_chunks_are_found_as_netcdf4_and_pytables_name_them(attributes: dict[str, Any], chunk: Any) -> None:
    assert SliceInput.of(type("Stored", (Sliced,), attributes)(X), "k").chunk == chunk


def test_xarray_has_the_chunks_of_its_file_until_it_is_loaded(tmp_path: Path) -> None:
    xr = pytest.importorskip("xarray")
    stored = xr.Dataset({"k": (("token", "head", "width"), X.swapaxes(0, 1))})
    stored.to_zarr(tmp_path / "k.zarr", encoding={"k": {"chunks": (10, 2, 8)}}, consolidated=False)
    k = xr.open_zarr(tmp_path / "k.zarr", chunks=None, consolidated=False).k.transpose("head", ...)
    assert SliceInput.of(k, "k").chunk == SliceInput.of(k.rename(token="key"), "k").chunk == (2, 10, 8)
    assert SliceInput.of(k.load(), "k").chunk is None


def test_slices_are_read() -> None:
    out = cqs.attention(X, Sliced(X), Sliced(X), workers=7)
    assert np.array_equal(out, cqs.attention(X, X, X, workers=7))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda rows: rows[..., :4], r"`k` returned a slice \(2, 50, 4\) of float32 where .* promise \(2, 50, 8\)"),
        (lambda rows: rows.astype(float), "`k` returned a slice .* of float64 where .* of float32; convert it"),
        (lambda rows: np.ma.masked_less(rows, -1), "`k` has missing values among tokens 0..49; fill them"),
    ],
    ids=["shape", "dtype", "missing values"],
)
def test_slices_of_another_kind_than_promised_are_refused(change: Callable[[Any], Any], message: str) -> None:
    with pytest.raises(SourceError, match=message):
        cqs.attention(X, Sliced(X, change), X)


def test_the_output_may_not_be_a_view_of_what_is_read() -> None:
    x = X.copy()
    with pytest.raises(OptionError, match="`out` must not share memory with `q`"):
        cqs.attention(Sliced(x), X, X, out=x)
    assert np.array_equal(x, X)


def test_the_output_may_not_be_a_view_of_later_heads() -> None:
    x = np.concatenate([X, X])
    with pytest.raises(OptionError, match="`out` must not share memory with `q`"):
        cqs.attention(Sliced(x[:2]), X, X, out=x[1:3])


class Written(Sliced):
    """An array that is also written by slices."""

    def __setitem__(self, index: Any, rows: np.ndarray) -> None:
        self._array[index] = rows


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_an_output_that_wraps_an_input_is_refused(is_wrapped: bool) -> None:
    v = X.copy()
    with pytest.raises(OptionError, match="`out` must not share memory with `v`"):
        cqs.attention(X, X, Sliced(v) if is_wrapped else v, out=Written(v))
    assert np.array_equal(v, X)


def test_an_output_need_not_be_readable() -> None:
    out = np.empty_like(X)
    cqs.attention(X, X, X, out=Written(out, change=lambda _: 1 / 0))
    np.testing.assert_allclose(out, cqs.attention(X, X, X), atol=1e-6)


def test_there_may_be_no_keys_to_slice() -> None:
    assert not cqs.attention(X, Sliced(X[:, :0]), Sliced(X[:, :0]), out=np.ones_like(X)).any()


def test_gradients_may_not_be_summed_in_what_is_read() -> None:
    k, (out, lse) = X.copy(), cqs.attention(X, X, X, return_lse=True)
    with pytest.raises(OptionError, match=r"`into\[1\]` must .*`k`"):
        cqs.attention_backward(X, X, Sliced(k), X, out, lse, into=[0 * X, k, 0 * X])
    assert np.array_equal(k, X)


@pytest.mark.parametrize("module", ["netCDF4._netCDF4", "tables.array"])
def test_libraries_that_are_not_thread_safe_are_called_by_one_thread_at_a_time(module: str) -> None:
    busy = threading.Lock()

    def alone(result: Any) -> Any:
        assert busy.acquire(blocking=False)
        time.sleep(0.001)
        busy.release()
        return result

    class Variable(Sliced):
        __module__ = module

        def __setitem__(self, index: Any, rows: Any) -> None:
            self._array[index] = alone(rows)

    out = np.empty_like(X)
    with ThreadPoolExecutor(4) as pool:
        cqs.attention(*(Variable(X, alone) for _ in "qkv"), workers=7, engine=pool, out=Variable(out))
    np.testing.assert_array_equal(out, cqs.attention(X, X, X, workers=7))
