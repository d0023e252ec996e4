"""Arrays in object stores and in other files than their own: what they are compared with, and what errors say."""

import errno
import os
import pickle
import shutil
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import zarr
from systems import link, needs_unix

import cqs
from cqs.errors import CQSError, OptionError, OutputError, SourceError
from cqs.sources import NpyOutput

Q, K, V = np.random.default_rng(0).standard_normal((3, 2, 3000, 32), dtype=np.float32)
EXACT = cqs.attention(Q, K, V)


class Unsteady(zarr.storage.MemoryStore):
    """A store whose requests for chunks fail."""

    async def get(self, key: str, *arguments: Any, **options: Any) -> Any:
        if "/c/" in key:
            raise ConnectionError("503 Slow Down")
        return await super().get(key, *arguments, **options)


def stored(store: Any, **options: Any) -> zarr.Group:
    """Return a group with q, k and v, which are other objects each time they are asked for."""
    for name, x in zip("qkv", (Q, K, V), strict=True):
        zarr.create_array(store, name=name, data=x, chunks=(1, 500, 32), **options)
    return zarr.open_group(store, mode="r+")


def test_an_output_that_is_an_input_is_found_in_any_store() -> None:
    group = stored(zarr.storage.MemoryStore())
    with pytest.raises(OptionError, match="`out` must not be an input: `k` is still read while it is written"):
        cqs.attention(group["q"], group["k"], group["v"], out=group["k"], memory="4 MiB")
    assert np.array_equal(group["k"][:], K)


@pytest.mark.parametrize("version", [2, 3])
@pytest.mark.parametrize("is_in_dask", [False, True])
def test_an_output_that_is_an_input_is_found_at_another_address(version: int, is_in_dask: bool, tmp_path: Path) -> None:
    stored(tmp_path / "inner", zarr_format=version, attributes={"mine": 1})
    k = zarr.open_array(Renaming(zarr.storage.LocalStore(tmp_path)), path="k", mode="r+")
    k = pytest.importorskip("dask.array").from_zarr(k) if is_in_dask else k
    with pytest.raises(OptionError, match="`out` must not be an input: `k` is still read while it is written"):
        cqs.attention(Q, k, V, out=zarr.open_array(tmp_path / "inner" / "k"))
    kept = zarr.open_array(tmp_path / "inner" / "k")
    assert np.array_equal(kept[:], K)
    assert dict(kept.attrs) == {"mine": 1}
    np.testing.assert_allclose(cqs.attention(Q, k, V, out=zarr.open_array(tmp_path / "inner" / "v")), EXACT, atol=1e-5)


def test_an_output_that_is_an_input_is_found_under_other_names_of_hdf5(tmp_path: Path, h5py: Any) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        for name, x in zip("qkv", (Q, K, V), strict=True):
            file[name] = x
        file["linked"] = file["k"]
        layout = h5py.VirtualLayout(K.shape, K.dtype)
        layout[...] = h5py.VirtualSource(file["k"])
        view = file.create_virtual_dataset("view", layout)
        for keys, out in ((file["k"], file["linked"]), (view, file["k"])):
            with pytest.raises(OptionError, match="`out` must not be an input: `k` is still read"):
                cqs.attention(file["q"], keys, file["v"], out=out, memory="4 MiB")


@pytest.mark.filterwarnings("ignore:Consolidated metadata is currently not part")
def test_an_unfinished_output_is_refused_even_if_its_group_has_older_metadata() -> None:
    store = zarr.storage.MemoryStore()
    group = stored(store)
    group.create_array("out", shape=V.shape, dtype=V.dtype, chunks=(1, 500, 32))
    zarr.consolidate_metadata(store)
    group["out"].attrs["cqs"] = {"complete": False}
    later = zarr.open_group(store, mode="r")["out"]
    assert "cqs" not in later.attrs
    with pytest.raises(SourceError, match="`q` must be complete"):
        cqs.attention(later, K, V)


def test_two_runs_that_write_one_array_are_noticed() -> None:
    store = zarr.storage.MemoryStore()
    zarr.create_array(store, shape=V.shape, dtype=V.dtype, chunks=(1, 500, 32))

    def other(event: object) -> None:
        if not others:
            others.append(None)
            cqs.attention(Q, K, V, out=zarr.open_array(store), scale=0.3)

    others: list[None] = []
    with pytest.raises(OutputError, match="was written to by another run at the same time; run one after the other"):
        cqs.attention(Q, K, V, out=zarr.open_array(store), on_event=other)
    assert '"complete": false' in zarr.open_array(store).attrs["cqs"]


def test_a_store_that_fails_is_tried_again_later_and_not_written_again() -> None:
    group = stored(Unsteady())
    with pytest.raises(SourceError, match=r"`k` cannot be read at .*: 503 Slow Down; run again"):
        cqs.attention(Q, group["k"], V)


def test_an_attribute_may_be_set_during_a_run(tmp_path: Path) -> None:
    group, n_events = stored(str(tmp_path / "x.zarr"), zarr_format=2), []
    lock = threading.Lock()  # events come from several threads, and Zarr 3.1.0 writes a file in place

    def annotate(event: object) -> None:
        with lock:
            n_events.append(None)
            zarr.open_group(str(tmp_path / "x.zarr"))["v"].attrs["n"] = len(n_events)

    found = cqs.attention(group["q"], group["k"], group["v"], memory="4 MiB", on_event=annotate)
    np.testing.assert_allclose(found, EXACT, atol=1e-5)


class Lazy:
    """An array that lists the sizes of all its chunks, as Dask and xarray do."""

    shape, dtype, chunks = K.shape, K.dtype, ((1, 1), (1000, 1000, 1000), (32,))

    def __getitem__(self, index: Any) -> Any:
        return K[index]


def test_arrays_that_list_the_sizes_of_all_chunks_are_read() -> None:
    np.testing.assert_allclose(cqs.attention(Q, Lazy(), V, memory="8 MiB"), EXACT, atol=1e-5)


@pytest.mark.parametrize("name", ["q", "out", "job"])
def test_addresses_are_no_paths(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    call = {"q": Q, "k": K, "v": V, name: "s3://bucket/x.zarr"}
    with pytest.raises(OptionError, match=f"`{name}` must be a path on this machine, got s3://bucket/x.zarr"):
        cqs.attention(**call)
    assert not any(tmp_path.iterdir())


@pytest.mark.skipif(not hasattr(os, "mkfifo"), reason="there are no named pipes")
def test_a_pipe_is_refused(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "q.npy")
    with pytest.raises(CQSError, match="a pipe; write it to a file"):
        cqs.attention(tmp_path / "q.npy", K, V)


def test_maps_of_one_file_are_compared_by_their_places_in_it(tmp_path: Path) -> None:
    np.stack([Q, K, V]).tofile(path := tmp_path / "all.bin")
    whole, second = np.memmap(path, "f4", "r", shape=(3, *K.shape)), np.memmap(path, "f4", "r+", K.nbytes, K.shape)
    with pytest.raises(OptionError, match="`out` must not be an input: `k`"):
        cqs.attention(Q, whole[1], V, out=second, workers=7)
    cqs.attention(whole[0], K, whole[2], out=second, workers=7)
    np.testing.assert_allclose(second, cqs.attention(Q, K, V), atol=1e-6)


def test_an_output_that_an_input_in_another_file_is_a_view_of_is_refused(tmp_path: Path, h5py: Any) -> None:
    with h5py.File(tmp_path / "k.h5", "w") as file, h5py.File(tmp_path / "view.h5", "w") as other:
        file["k"] = K
        layout = h5py.VirtualLayout(K.shape, K.dtype)
        layout[...] = h5py.VirtualSource("k.h5", "k", K.shape)
        with pytest.raises(OptionError, match="`out` must not be an input: `k`"):
            cqs.attention(Q, other.create_virtual_dataset("view", layout), V, out=file["k"], memory="4 MiB")


def test_an_output_that_is_an_input_is_found_behind_a_link_to_its_file(tmp_path: Path, h5py: Any) -> None:
    with h5py.File(tmp_path / "k.h5", "w") as file:
        file["k"] = K
        link(tmp_path / "link.h5", tmp_path / "k.h5")
        layout = h5py.VirtualLayout(K.shape, K.dtype)
        layout[...] = h5py.VirtualSource("link.h5", "k", K.shape)
        with pytest.raises(OptionError, match="`out` must not be an input: `k`"):
            cqs.attention(Q, file.create_virtual_dataset("view", layout), V, out=file["k"], memory="4 MiB")


@needs_unix
def test_a_run_that_fails_leaves_the_file_of_a_run_that_took_over(tmp_path: Path) -> None:
    first = NpyOutput.create(tmp_path / "out.npy", V.shape, V.dtype)
    (tmp_path / "out.npy.unfinished").unlink()  # as a second run does where locks have no effect
    second = NpyOutput.create(tmp_path / "out.npy", V.shape, V.dtype)
    second.write(None, 0, V.shape[1], V)
    first.abandon()
    assert np.array_equal(second.finish(), V)


@pytest.mark.parametrize(("given", "out"), [("view of view", "k"), ("view", "link"), ("view of view", "view")])
def test_an_output_is_found_behind_several_views_and_under_another_name(
    tmp_path: Path, h5py: Any, given: str, out: str
) -> None:
    with h5py.File(tmp_path / "k.h5", "w") as file:
        file["k"], file["other"] = K, K
        file["link"] = file["k"]
        for name, source in (("view", "k"), ("view of view", "view")):
            layout = h5py.VirtualLayout(K.shape, K.dtype)
            layout[...] = h5py.VirtualSource(file[source])
            file.create_virtual_dataset(name, layout)
        with pytest.raises(OptionError, match="`out` must not be an input: `k`"):
            cqs.attention(Q, file[given], V, out=file[out])
        np.testing.assert_allclose(cqs.attention(Q, file[given], V, out=file["other"]), EXACT, atol=1e-6)


def test_an_output_is_found_behind_other_strides(tmp_path: Path) -> None:
    np.save(path := tmp_path / "k.npy", K)
    k = np.lib.stride_tricks.as_strided(np.load(path, mmap_mode="r"))
    with pytest.raises(OptionError, match="`out` must not be an input: `k`"):
        cqs.attention(Q, k, V, out=np.load(path, mmap_mode="r+"))


def test_a_dataset_is_guarded_behind_a_view_of_another_dtype(tmp_path: Path, h5py: Any) -> None:
    with h5py.File(tmp_path / "k.h5", "w") as file:
        narrow = file.create_dataset("k", data=K).astype("f2")
        with pytest.raises(OptionError, match="`out` must not be an input: `q`"):
            cqs.attention(narrow, narrow, narrow, out=file["k"])
    os.utime(tmp_path / "k.h5", (0, 0))  # the clock of files is coarse
    with h5py.File(tmp_path / "k.h5", "r") as file:
        source = cqs.sources.open_input("k", file["k"].astype("f2"))
        os.utime(tmp_path / "k.h5")
        with pytest.raises(SourceError, match="changed while it was read"):
            source.read(None, 0, 1)


def test_an_array_in_the_memory_of_fsspec_is_not_sent_to_other_processes(tmp_path: Path) -> None:
    pytest.importorskip("fsspec")
    k = zarr.create_array(f"memory://{tmp_path.name}", data=K)
    np.testing.assert_allclose(cqs.attention(Q, k, V), EXACT, atol=1e-5)
    with pytest.raises(SourceError, match="`k` must be readable in other processes, got an array at memory://"):
        pickle.dumps(cqs.sources.open_input("k", k))


class Renaming(zarr.storage.WrapperStore):
    """A store whose files are not where those of the store inside it would be."""

    async def get(self, key: str, *arguments: Any, **options: Any) -> Any:
        return await self._store.get(f"inner/{key}", *arguments, **options)


def indirect(kind: str, path: Path) -> Any:
    if kind == "fsspec":
        pytest.importorskip("fsspec")
        return zarr.storage.FsspecStore.from_url(f"local://{path}")
    return zarr.storage.WrapperStore(zarr.storage.LocalStore(path))


@pytest.mark.parametrize("kind", ["wrapper", "fsspec"])
def test_a_directory_is_guarded_behind_another_store(kind: str, tmp_path: Path) -> None:
    group = stored(tmp_path / "x")
    for path in (tmp_path / "x").rglob("*"):
        os.utime(path, (0, 0))  # the clock of files is coarse
    k = zarr.open_array(indirect(kind, tmp_path / "x"), path="k")
    with pytest.raises(OptionError, match="`out` must not be an input: `k`"):
        cqs.attention(Q, k, V, out=group["k"])
    sent = pickle.dumps(cqs.sources.open_input("k", k))
    np.testing.assert_array_equal(pickle.loads(sent).read(None, 0, 9), K[:, :9])
    group["k"][...] = V
    with pytest.raises(SourceError, match="`k` changed while it was read"):
        pickle.loads(sent).read(None, 0, 9)
    shutil.rmtree(tmp_path / "x")  # as on a machine that does not share the disk
    with pytest.raises(SourceError, match="`k` cannot be read: there is no"):
        pickle.loads(sent).read(None, 0, 9)


def test_a_path_of_fsspec_may_begin_with_a_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("fsspec")
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path))
    group = stored(tmp_path / "x")
    k = zarr.open_array(zarr.storage.FsspecStore(indirect("fsspec", tmp_path).fs, path="~/x"), path="k")
    np.testing.assert_allclose(cqs.attention(Q, k, V), EXACT, atol=1e-5)
    with pytest.raises(OptionError, match="`out` must not be an input: `k`"):
        cqs.attention(Q, k, V, out=group["k"])


@pytest.mark.parametrize("version", [2, 3])
def test_a_process_that_does_not_see_a_store_does_not_read_fill_values(version: int, tmp_path: Path) -> None:
    stored(tmp_path / "inner", zarr_format=version)
    k = zarr.open_array(Renaming(zarr.storage.LocalStore(tmp_path)), path="k", mode="r+")
    sent = pickle.dumps(cqs.sources.open_input("k", k))
    np.testing.assert_array_equal(pickle.loads(sent).read(None, 0, 9), K[:, :9])
    shutil.rmtree(tmp_path / "inner")
    with pytest.raises(SourceError, match=r"`k` cannot be read: .* has no array that .* can open; store it where"):
        pickle.loads(sent).read(None, 0, 9)


def test_a_process_says_why_a_store_does_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    async def expired(*arguments: Any, **options: Any) -> None:
        raise PermissionError("the token has expired")

    sent = pickle.dumps(cqs.sources.open_input("k", stored(zarr.storage.MemoryStore())["k"]))
    monkeypatch.setattr(zarr.storage.MemoryStore, "get", expired)
    with pytest.raises(SourceError, match="`k` cannot be read: the token has expired; run again"):
        pickle.loads(sent).read(None, 0, 9)


@pytest.mark.parametrize("name", ["k", "out"])
def test_chunks_of_several_shapes_are_refused(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def irregular(array: zarr.Array) -> None:  # as in the versions of Zarr that have such arrays
        raise NotImplementedError

    array = stored(zarr.storage.MemoryStore())["k"]
    monkeypatch.setattr(zarr.Array, "shards", property(irregular))
    with pytest.raises(SourceError, match=f"`{name}` must have a regular grid of chunks"):
        cqs.attention(**{"q": Q, "k": K, "v": V, name: array})


@pytest.mark.parametrize("failing", ["out.zarr", "out.zarr.unfinished"])
def test_a_complete_array_is_kept_if_only_renaming_fails(
    failing: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def rename(path: Path, target: Path) -> None:  # as where an object store is mounted
        if path == tmp_path / failing:
            raise OSError(errno.EIO, "Input/output error")
        path.replace(target)

    zarr.create_array(tmp_path / "out.zarr", data=V)
    monkeypatch.setattr("cqs.sources.zarr_output.rename", rename)
    with pytest.raises(OutputError, match=r"Input/output error; the complete output is .*out\.zarr\.unfinished"):
        cqs.attention(Q, K, V, out=tmp_path / "out.zarr")
    assert sorted(os.listdir(tmp_path)) == ["out.zarr", "out.zarr.unfinished"]
    np.testing.assert_array_equal(zarr.open_array(tmp_path / "out.zarr"), V)
    np.testing.assert_allclose(zarr.open_array(tmp_path / "out.zarr.unfinished"), EXACT, atol=1e-5)


def test_a_file_system_that_cannot_seek_is_named_as_the_cause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def write_at(*arguments: Any) -> None:
        raise OSError(errno.ESPIPE, "Illegal seek")

    monkeypatch.setattr("cqs.sources.npy_output.write_at", write_at)
    with pytest.raises(OutputError, match="only writes files from start to end; choose a path on a local disk"):
        cqs.attention(Q, K, V, out=tmp_path / "out.npy")
