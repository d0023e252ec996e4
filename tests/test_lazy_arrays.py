"""Zarr arrays inside arrays of Dask and xarray get the checks that they get by themselves."""

import pickle
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import dask
import dask.array as da
import numpy as np
import pandas as pd
import pytest
import xarray as xr
import zarr

import cqs
from cqs.errors import BackendError, OptionError, ShapeError, SourceError
from cqs.sources import SliceInput

pytestmark = pytest.mark.filterwarnings("ignore:Consolidated metadata")

X = np.random.default_rng(0).standard_normal((2, 50, 8)).astype(np.float32)
WAYS: dict[str, Callable[[Any], Any]] = {
    "Dask": lambda path: da.from_zarr(zarr.open_group(path, mode="r")["x"]),
    "xarray": lambda path: xr.open_zarr(path, chunks=None).x,
    "Dask in xarray": lambda path: xr.open_zarr(path).x,
    "xarray in Dask": lambda path: xr.open_zarr(path).x.data * 1,
}


@pytest.fixture(params=WAYS)
def opened(request: pytest.FixtureRequest) -> Callable[[Any], Any]:
    return WAYS[request.param]


@pytest.fixture
def group(tmp_path: Path) -> Path:
    xr.Dataset({"x": (("head", "token", "width"), X)}).to_zarr(tmp_path / "group.zarr", consolidated=True)
    return tmp_path / "group.zarr"


def sent(array: Any) -> Any:
    return pickle.loads(pickle.dumps(SliceInput.of(array, "k")))


def test_they_are_read_here_and_elsewhere(opened: Any, group: Path) -> None:
    np.testing.assert_array_equal(cqs.attention(X, opened(group), X, workers=7), cqs.attention(X, X, X, workers=7))
    np.testing.assert_array_equal(sent(opened(group)).read(None, 3, 9), X[:, 3:9])


def test_an_output_that_is_read_is_refused(opened: Any, group: Path) -> None:
    with pytest.raises(OptionError, match="`out` must not be an input: `v`"):
        cqs.attention(X, X, opened(group), out=zarr.open_array(group / "x"))
    np.testing.assert_array_equal(zarr.open_array(group / "x"), X)


def test_an_unfinished_output_is_refused_whatever_the_consolidated_metadata_says(opened: Any, group: Path) -> None:
    zarr.open_array(group / "x").attrs["cqs"] = {"complete": False}
    with pytest.raises(SourceError, match="`k` must be complete"):
        cqs.attention(X, opened(group), X)


def test_a_store_may_grow_but_not_be_rewritten_with_other_chunks(opened: Any, group: Path) -> None:
    lazy, dataset = opened(group), xr.Dataset({"x": (("head", "token", "width"), X)})
    dataset.to_zarr(group, append_dim="token")
    np.testing.assert_array_equal(cqs.attention(X, lazy, X, workers=7), cqs.attention(X, X, X, workers=7))
    dataset.to_zarr(group, mode="w", encoding={"x": {"chunks": (2, 25, 8)}})
    with pytest.raises(SourceError, match="`k` was resized or replaced since it was opened"):
        cqs.attention(X, lazy, X)


def test_an_array_that_was_moved_is_not_read_as_its_fill_value(opened: Any, group: Path) -> None:
    here, elsewhere = opened(group), sent(opened(group))
    (group / "x").rename(group / "y")
    with pytest.raises(SourceError, match=r"`k` cannot be read: .* has no array .* whether it was moved"):
        cqs.attention(X, here, X)
    with pytest.raises(SourceError, match=r"`k` cannot be read: .* has no array .* where all workers can read it"):
        elsewhere.read(None, 0, 5)


def test_a_relative_path_is_refused_in_another_folder(group: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(group.parent)
    elsewhere = sent(WAYS["Dask"](group.name))
    np.testing.assert_array_equal(sent(WAYS["Dask"](group.name)).read(None, 0, 5), X[:, :5])
    monkeypatch.chdir(group)
    with pytest.raises(SourceError, match="`k` must have been opened by an absolute path"):
        elsewhere.read(None, 0, 5)


def test_an_empty_array_has_a_job_and_a_map(tmp_path: Path) -> None:
    empty = da.from_array(X[None][:0], chunks=16)
    assert cqs.attention(empty, empty, empty, job=tmp_path / "job").shape == empty.shape
    assert cqs.attention_map(empty, empty).size == 0


def test_a_store_may_have_grown_since_it_was_opened(opened: Any, group: Path) -> None:
    k = opened(group)
    zarr.open_array(group / "x").append(X, axis=1)
    np.testing.assert_array_equal(cqs.attention(X, k, X, workers=7), cqs.attention(X, X, X, workers=7))


def test_a_process_looks_for_a_store_once_for_all_tasks(group: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    k, requests = SliceInput.of(WAYS["Dask"](group), "k"), []
    monkeypatch.setattr("cqs.sources.zarr_stores._open_again", requests.append)
    for _ in range(3):
        pickle.loads(pickle.dumps(k)).read(None, 0, 5)
    assert len(requests) == 1


def test_dask_may_read_by_an_older_zarr(group: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    k = WAYS["Dask"](group)
    monkeypatch.setattr(zarr, "__version__", "3.0.10")
    np.testing.assert_array_equal(sent(k).read(None, 0, 5), X[:, :5])


def test_another_part_of_a_file_that_xarray_maps_may_be_the_output(tmp_path: Path) -> None:
    both = np.lib.format.open_memmap(tmp_path / "both.npy", "w+", X.dtype, (2, *X.shape))
    both[0] = X
    cqs.attention(X, xr.DataArray(both[0]), X, out=both[1], workers=7)
    np.testing.assert_array_equal(both[1], cqs.attention(X, X, X, workers=7))


def test_a_zip_file_that_another_process_would_empty_is_not_sent(tmp_path: Path) -> None:
    with zarr.storage.ZipStore(tmp_path / "x.zip", mode="w") as store:
        k = SliceInput.of(da.from_array(zarr.create_array(store, data=X), name=False), "k")
        with pytest.raises(SourceError, match="a ZIP file that is being created"):
            pickle.dumps(k)


@pytest.mark.parametrize("way", ["xarray", "Dask in xarray"])
def test_an_output_that_xarray_would_not_write_to_its_file_is_refused(way: str, group: Path) -> None:
    out = WAYS[way](group)
    with pytest.raises(OptionError, match=r"`out` must be writable in place, got a lazy DataArray.*out.load\(\)"):
        cqs.attention(X, X, X, out=out)
    cqs.attention(X, X, X, out=out.load(), workers=7)
    np.testing.assert_array_equal(out, cqs.attention(X, X, X, workers=7))


def test_xarray_can_copy_an_output_to_netcdf(group: Path, tmp_path: Path) -> None:
    pytest.importorskip("scipy")  # which writes the file
    out = cqs.attention(X, X, X, out=zarr.open_array(group / "x"))
    xr.open_zarr(group, chunks=None, consolidated=False).to_netcdf(tmp_path / "x.nc", engine="scipy")
    np.testing.assert_array_equal(xr.load_dataset(tmp_path / "x.nc", engine="scipy").x, out[...])


def test_a_large_mask_is_not_loaded(opened: Any, tmp_path: Path) -> None:
    xr.Dataset({"x": (("query", "key"), np.ones((1100, 1100), bool))}).to_zarr(tmp_path / "mask.zarr")
    with pytest.raises(BackendError, match="`mask` must be an array in memory, or a memory map"):
        cqs.masks.Dense(opened(tmp_path / "mask.zarr"))


def test_a_worker_does_not_wait_for_the_pool_of_dask_which_a_fork_empties(opened: Any, group: Path) -> None:
    with ThreadPoolExecutor(1) as gone:
        pass
    received = sent(opened(group))
    with dask.config.set(pool=gone):
        np.testing.assert_array_equal(received.read(None, 3, 9), X[:, 3:9])


def test_a_small_mask_is_loaded(opened: Any, tmp_path: Path) -> None:
    xr.Dataset({"x": (("query", "key"), np.tri(50, dtype=bool))}).to_zarr(tmp_path / "mask.zarr")
    np.testing.assert_array_equal(cqs.masks.Dense(opened(tmp_path / "mask.zarr") > 0).array, np.tri(50))


def test_a_lazy_bias_is_told_to_be_computed() -> None:
    with pytest.raises(BackendError, match=r"give `bias.compute\(\)`"):
        cqs.attention(da.from_array(X), X, X, bias=da.zeros((50, 50), dtype=X.dtype))


def named(axes: str, dtype: type = float) -> xr.DataArray:
    """Return an array whose axes are all equally long, so that only their names can be wrong."""
    return xr.DataArray(np.ones((3,) * len(axes), dtype), dims=list(axes))


@pytest.mark.parametrize(("name", "axes"), [("k", "hbsd"), ("k", "bhds"), ("mask", "st"), ("mask", "bts")])
def test_axes_whose_names_are_in_another_order_are_refused(name: str, axes: str) -> None:
    x, lse = named("bhtd"), np.zeros((3, 3, 3))
    given = {"q": x, "k": named("bhsd"), name: named(axes, bool if name == "mask" else float)}
    for function, more in (
        (cqs.attention, {"v": x}),
        (cqs.attention_map, {}),
        (cqs.attention_backward, {"dout": x, "v": x, "out": x, "lse": lse}),
    ):
        with pytest.raises(ShapeError, match=f"`{name}` must have its axes in the order"):
            function(**given, **more)


def test_values_whose_tokens_are_in_another_place_are_refused() -> None:
    with pytest.raises(ShapeError, match="`v` must have its axes in the order"):
        cqs.attention(named("bhtd"), named("bhsd"), named("bhes"))


def labelled(reverse: str = "") -> dict[str, xr.DataArray]:
    """Return the arguments of attention with labels along all axes; `reverse` is an argument and one of its axes."""
    arrays = {"q": named("bhtd"), "k": named("bhsd"), "v": named("bhse"), "mask": named("ts", bool)}
    arrays["out"] = named("bhte")
    return {
        name: x.assign_coords({axis: list("zyx" if reverse == f"{name} {axis}" else "xyz") for axis in x.dims})
        for name, x in arrays.items()
    }


@pytest.mark.parametrize("reverse", ["k b", "k h", "k d", "v b", "v s", "mask t", "mask s", "out b", "out t"])
def test_labels_in_another_order_are_refused(reverse: str) -> None:
    with pytest.raises(ShapeError, match=f"`{reverse[:-2]}` must have its labels in the order of `[qk]`"):
        cqs.attention(**labelled(reverse))


def test_values_may_have_other_labels_and_keys_any_order() -> None:
    q, k, v, *_ = labelled().values()
    k, v = (x.rename(s="t").sortby("t", ascending=False) for x in (k, v))
    assert cqs.attention(q, k, v).all()
    assert cqs.attention(q, k, v.assign_coords(t=list("yxw"))).all()
    assert cqs.attention(q.variable, k, v.drop_vars("t")).all()
    with pytest.raises(ShapeError, match="`v` must have its labels in the order of `k`"):
        cqs.attention(q.data, k, v.sortby("t"))


TIMES = pd.date_range("2020", periods=3, tz="UTC")
OVERLAPPING = pd.IntervalIndex.from_tuples([(0, 2), (1, 3), (2, 4)])


@pytest.mark.parametrize(
    ("of_keys", "of_values"),
    [
        (TIMES, TIMES.tz_convert("Asia/Tokyo")),
        (TIMES, TIMES.tz_localize(None)),
        (TIMES, TIMES.shift(1)),
        (pd.Index([1, 2, 3]), pd.Index([1, 2, 3], dtype="Int64")),
        (pd.Index([1, 1, 2]), pd.Index([1, 2, 2])),
        (pd.Index([1, 2, 3]), pd.Index(["1", "2", "3"])),
        (pd.Index([{3}, {2}, {1}]), pd.Index([{2}, {3}, {4}])),
        (OVERLAPPING, pd.IntervalIndex.from_tuples([(0, 2), (1, 4), (2, 4)])),
    ],
    ids=["zones", "no zone", "later", "dtypes", "repeated", "texts", "unhashable", "intervals"],
)
def test_labels_that_are_not_reordered_are_accepted(of_keys: Any, of_values: Any) -> None:
    k, v = named("bhsd").assign_coords(s=of_keys), named("bhse").assign_coords(s=of_values)
    assert cqs.attention(named("bhtd"), k, v).all()
    assert cqs.attention(named("bhtd"), k[..., ::-1, :], v[..., ::-1, :]).all()


@pytest.mark.parametrize(
    "labels", [TIMES, OVERLAPPING, [1, 1, 2], [1, 2, np.nan]], ids=["times", "intervals", "repeated", "NaN"]
)
def test_reordered_labels_of_any_kind_are_refused(labels: Any) -> None:
    k, v = (named(axes).assign_coords(s=labels) for axes in ("bhsd", "bhse"))
    with pytest.raises(ShapeError, match="`v` must have its labels in the order of `k`"):
        cqs.attention(named("bhtd"), k, v[..., ::-1, :])


def test_an_index_that_is_not_of_pandas_is_left_alone() -> None:
    class Own(xr.Index):
        @classmethod
        def from_variables(cls, variables: Any, *, options: Any) -> Own:
            return cls()

    x = named("bhtd").assign_coords(place=("t", [1, 2, 3])).set_xindex("place", Own)
    assert cqs.attention(x, x, x).all()


def test_axes_may_have_other_names_or_none() -> None:
    for keys, pairs in ("bgsd", "ts"), ("bhtd", "tu"), ("bhtd", "ut"), ("wxyz", "bhts"):
        assert cqs.attention(named("bhtd"), named(keys), named(keys), mask=named(pairs, bool)).all()
    x = xr.DataArray(np.ones((3, 3, 3)))
    assert cqs.attention(named("htd"), x.data, x.data, mask=named("hut", bool)).all()
    assert cqs.attention(x, x, x, mask=xr.DataArray(np.tri(3, dtype=bool))).all()
