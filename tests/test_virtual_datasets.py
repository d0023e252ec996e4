"""The sources of HDF5's virtual datasets are found as HDF5 finds them, and are neither overwritten nor missing."""

import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.errors import OptionError, SourceError
from cqs.sources.opening import open_input
from cqs.testing import assert_exact

h5py = pytest.importorskip("h5py")
X = np.random.default_rng(0).standard_normal((2, 8, 8), np.float32)


@pytest.fixture(autouse=True)
def _beside_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    with h5py.File("data/k.h5", "w") as file:
        file["k"] = X


def view_of(source: Any, file: Any, name: str = "view") -> Any:
    layout = h5py.VirtualLayout(X.shape, X.dtype)
    layout[...] = h5py.VirtualSource(source, "k", X.shape) if isinstance(source, str) else h5py.VirtualSource(source)
    return file.create_virtual_dataset(name, layout)


def test_an_output_that_is_a_view_of_an_input_is_refused(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file["k"] = X
        with pytest.raises(OptionError, match="must not be an input: `k`"):
            cqs.attention(X, file["k"], X, out=view_of(file["k"], file))


def test_views_are_followed_into_the_file_of_the_output(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file, h5py.File(tmp_path / "y.h5", "w") as other:
        file["k"] = X
        with pytest.raises(OptionError, match="must not be an input: `k`"):
            cqs.attention(X, view_of(view_of(file["k"], file), other), X, out=file["k"])


def test_another_process_does_not_keep_the_sources_of_a_view_open(tmp_path: Path) -> None:
    for x in (X, -X):
        (tmp_path / "k.h5").unlink(missing_ok=True)
        with h5py.File(tmp_path / "k.h5", "w") as file:
            file["k"] = x
            if x is X:
                with h5py.File(tmp_path / "all.h5", "w") as other:
                    view_of(file["k"], other)
                with h5py.File(tmp_path / "all.h5") as other:
                    sent = pickle.dumps(open_input("k", other["view"]))
        assert np.array_equal(pickle.loads(sent).read(None, 0, 8), x)


@pytest.mark.parametrize("path", ["k.h5", "data/k.h5", str(Path("/moved/away/k.h5").absolute())])
def test_a_source_is_found_through_a_third_file(path: str) -> None:
    with h5py.File("data/between.h5", "w") as between:
        view_of(path, between, "k")
    with h5py.File("data/k.h5", "r+") as file, h5py.File("data/all.h5", "w") as other:
        k = view_of("between.h5", other)
        assert_exact(cqs.attention(X, k, X), X, X, X)
        for read, written in ((k, file["k"]), (file["k"], k)):
            with pytest.raises(OptionError, match="must not be an input: `k`"):
                cqs.attention(X, read, X, out=written)


def test_a_missing_source_is_refused_until_a_prefix_leads_to_it(monkeypatch: pytest.MonkeyPatch) -> None:
    with h5py.File("all.h5", "w") as file:
        k = view_of("k.h5", file)
        with pytest.raises(SourceError, match=r"got no k\.h5.k,"):
            cqs.attention(X, k, X)
        monkeypatch.setenv("HDF5_VDS_PREFIX", "data")
        assert_exact(cqs.attention(X, k, X), X, X, X)


def test_an_unfinished_source_is_refused() -> None:
    with h5py.File("data/k.h5", "r+") as file:
        file["k"].attrs["cqs"] = '{"complete": false}'
        with pytest.raises(SourceError, match="must be complete"):
            cqs.attention(X, view_of(file["k"], file), X)


def test_a_worker_in_another_directory_does_not_read_zeros(monkeypatch: pytest.MonkeyPatch) -> None:
    with h5py.File("data/all.h5", "w") as file:
        view_of("data/k.h5", file)
    with h5py.File("data/all.h5") as file:
        sent = pickle.dumps(open_input("k", file["view"]))
    monkeypatch.chdir("data")
    with pytest.raises(SourceError, match="all the sources"):
        pickle.loads(sent).read(None, 0, 8)


@pytest.mark.parametrize("has_namesake", [False, True])
def test_the_directory_may_change_after_a_file_is_opened(monkeypatch: pytest.MonkeyPatch, has_namesake: bool) -> None:
    with h5py.File("data/all.h5", "w") as file, h5py.File("data/k.h5", "r+") as source:
        monkeypatch.chdir("data")
        if has_namesake:
            Path("data").mkdir()
            Path("data/all.h5").touch()
        assert_exact(cqs.attention(X, k := view_of("k.h5", file), X), X, X, X)
        with pytest.raises(OptionError, match="must not be an input: `k`"):
            cqs.attention(X, k, X, out=source["k"])
