"""Guards of the caller's data: no input is overwritten or misread, and no incomplete output looks complete."""

import io
import os
import shutil
import signal
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from command_line import Run
from test_sources_slices import Sliced

import cqs
from cqs.cli.files import MappedFiles, check_output, read_archive, read_array, refuse_unfinished
from cqs.errors import BackendError, CQSError, OptionError, OutputError, SourceError
from cqs.sources import NpyOutput, file_locks, unfinished, zarr_output
from cqs.sources.opening import open_input

h5py, zarr = pytest.importorskip("h5py"), pytest.importorskip("zarr")
X = np.random.default_rng(0).standard_normal((2, 8, 8), np.float32)
posix = pytest.mark.skipif(os.name == "nt", reason="needs links, pipes or locks of POSIX")


def aged(directory: Path) -> None:
    for path in (directory, *directory.rglob("*")):
        os.utime(path, (1e9, 1e9))


@pytest.mark.parametrize("name", ["lse", "dlse", "mask"])
def test_gradients_are_not_summed_in_the_other_arrays_that_are_read(name: str) -> None:
    into = list(np.zeros((3, *X.shape), np.float32))
    shared = into[1].view(bool)[..., :8] if name == "mask" else into[1][..., 0]
    with pytest.raises(OptionError, match=f"must not share memory with `{name}"):
        cqs.attention_backward(X, X, X, X, X, **{"lse": X[..., 0], name: shared}, into=into)


def test_gradients_are_not_summed_in_masked_arrays() -> None:
    with pytest.raises(CQSError, match=r"into\[0\]"):
        cqs.attention_backward(X, X, X, X, X, X[..., 0], into=list(np.ma.zeros((3, *X.shape), np.float32)))


def test_only_numpy_sums_in_given_arrays() -> None:
    x = pytest.importorskip("array_api_strict").asarray(X)
    with pytest.raises(BackendError, match="unless NumPy computes"):
        cqs.attention_backward(x, x, x, x, x, x[..., 0], into=list(np.zeros((3, *X.shape), np.float32)))


def test_an_object_that_returns_copies_is_not_its_own_output() -> None:
    class Stored:
        shape, dtype = X.shape, X.dtype

        def __getitem__(self, index: Any) -> np.ndarray:
            return X[index].copy()

    with pytest.raises(OptionError, match="must not be an input: `k`"):
        cqs.attention(X, stored := Stored(), X, out=stored)


def test_a_plan_refuses_a_zarr_output_that_is_an_input_or_was_resized() -> None:
    k = zarr.create_array(store := zarr.storage.MemoryStore(), data=X)
    with pytest.raises(OptionError, match="must not be an input: `k`"):
        cqs.plan(X, k, X, out=zarr.open_array(store))
    zarr.open_array(store).resize((2, 9, 8))
    with pytest.raises(OutputError, match="resized or replaced"):
        cqs.plan(X, X, X, out=k)


@posix
def test_a_link_with_the_name_of_the_unfinished_array_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    (tmp_path / "out.zarr.unfinished").symlink_to(tmp_path / "mine")
    with pytest.raises(OSError, match="unfinished"):  # otherwise `hold` would try for ever
        file_locks._opened_directory(tmp_path / "out.zarr.unfinished")


@posix
def test_a_pipe_is_not_replaced(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "out.npy")
    with pytest.raises(OptionError, match="be a regular file"):
        cqs.attention(X, X, X, out=tmp_path / "out.npy")


@posix
def test_a_file_that_is_removed_before_it_is_locked_is_made_again(tmp_path: Path, monkeypatch: Any) -> None:
    def remove(_: int) -> None:
        monkeypatch.undo()
        (tmp_path / "out.npy.unfinished").unlink()

    monkeypatch.setattr(file_locks, "_lock", remove)
    NpyOutput.create(tmp_path / "out.npy", X.shape, X.dtype).finish()


def test_a_group_that_takes_the_place_of_an_earlier_array_is_kept(tmp_path: Path) -> None:
    zarr.create_array(path := tmp_path / "out.zarr", data=X)
    output = zarr_output.ZarrFileOutput.create(path, X.shape, X.dtype)
    zarr.create_group(path, overwrite=True).create_array("mine", data=X)
    with pytest.raises(OutputError, match="something else has taken this name"):
        output.finish()
    assert np.array_equal(zarr.open_array(path / "mine"), X)


def test_chunks_are_on_the_disk_before_the_mark_and_that_before_the_name(tmp_path: Path, monkeypatch: Any) -> None:
    def sync(descriptor: int) -> None:
        saved.append((os.fstat(descriptor).st_ino, "true" in zarr.open_array(f"{out}.unfinished").attrs["cqs"]))

    out, saved = tmp_path / "out.zarr", []
    monkeypatch.setattr(os, "fsync", sync)
    assert np.isnan(cqs.attention(X, X, X, out=out).fill_value)
    assert ((out / "c/0/0/0").stat().st_ino, False) in saved
    assert ((out / "zarr.json").stat().st_ino, True) in saved


def test_a_dataset_is_flushed_before_and_after_it_is_marked_as_complete(tmp_path: Path, monkeypatch: Any) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        out, seen = file.create_dataset("out", X.shape, X.dtype), []
        monkeypatch.setattr(h5py.File, "flush", lambda _: seen.append((out[...].any(), "true" in out.attrs["cqs"])))
        cqs.attention(X, X, X, out=out)
    assert seen == [(False, False), (True, False), (True, True)]


@pytest.mark.parametrize("how", ["astype", "dask", "bytes"])
def test_an_unfinished_dataset_is_refused_in_any_form(tmp_path: Path, how: str) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        k = file.create_dataset("k", data=X.astype(float))
        k.attrs["cqs"] = (np.bytes_ if how == "bytes" else str)('{"complete": false}')
        given = pytest.importorskip("dask.array").from_array(k) if how == "dask" else k.astype("f4")
        with pytest.raises(SourceError, match="must be complete"):
            open_input("k", given)


def test_a_zarr_input_that_is_replaced_by_a_newer_folder_of_old_chunks_is_noticed(tmp_path: Path) -> None:
    for name, x in (("k", X), ("other", -X)):
        zarr.create_array(tmp_path / name, data=x)
    aged(tmp_path)
    (k := open_input("k", tmp_path / "k")).read(None, 0, 8)
    shutil.rmtree(tmp_path / "k")
    os.utime((tmp_path / "other").rename(tmp_path / "k"))
    with pytest.raises(SourceError, match="was replaced"):
        k.read(None, 0, 8)


def test_the_size_of_a_chunk_is_part_of_the_fingerprint(tmp_path: Path) -> None:
    k, seen = zarr.create_array(tmp_path / "k", data=X), []
    for x in (X, 1):
        k[...] = x
        aged(tmp_path)
        seen.append(open_input("k", k).files())
    assert seen[0] != seen[1]


def test_nothing_is_written_into_an_input_of_version_2(tmp_path: Path) -> None:
    zarr.create_array(tmp_path / "k", data=X, zarr_format=2)
    with pytest.raises(OptionError, match="not be one of the inputs"):
        check_output("--trace", str(tmp_path / "k/zarr.json"), [str(tmp_path / "k")], True, [".json"])


def test_an_unfinished_folder_is_refused_as_a_shell_completes_it() -> None:
    with pytest.raises(OptionError, match="be a finished output"):
        refuse_unfinished(f"out.zarr.unfinished{os.sep}")


def test_a_mapped_file_may_be_replaced(tmp_path: Path) -> None:
    for name in "ab":
        np.save(tmp_path / name, X)
    mapped = MappedFiles([str(tmp_path / "a.npy")])
    (tmp_path / "b.npy").replace(tmp_path / "a.npy")
    mapped.check()


@pytest.mark.parametrize(("descr", "n_missing"), [("<f8", 8), ("|O", 0)])
def test_a_large_member_that_is_short_or_of_objects_is_not_mapped(tmp_path: Path, descr: str, n_missing: int) -> None:
    header = io.BytesIO()
    np.lib.format.write_array_header_1_0(header, {"descr": descr, "fortran_order": False, "shape": (1 << 18,)})
    with zipfile.ZipFile(tmp_path / "x.npz", "w") as archive:
        archive.writestr("q.npy", header.getvalue() + bytes((8 << 18) - n_missing))
    with pytest.raises(OptionError, match="be a complete"):
        read_archive(str(tmp_path / "x.npz"), ["q"])


@pytest.mark.parametrize("is_created", [False, True])
@pytest.mark.parametrize("fill", [0, np.nan])
def test_an_output_that_is_emptied_during_a_run_is_not_complete(tmp_path: Path, is_created: bool, fill: float) -> None:
    options = {"store": tmp_path / "out", "shape": X.shape, "dtype": X.dtype, "fill_value": fill}
    output = zarr_output.ZarrOutput.of(zarr.create_array(**options)).begin()
    output.write(None, 0, 4, X[:, :4])
    shutil.rmtree(tmp_path / "out")
    if is_created:
        zarr.create_array(**options)
    output.write(None, 4, 8, X[:, 4:])
    with pytest.raises(OutputError, match="removed or created anew"):
        output.finish()
    with pytest.raises(SourceError, match="must be complete"):
        open_input("k", tmp_path / "out")


def test_an_interrupt_between_two_renames_leaves_an_array(tmp_path: Path, monkeypatch: Any) -> None:
    def interrupted(*paths: Path) -> None:
        monkeypatch.undo()
        unfinished.rename(*paths)
        signal.raise_signal(signal.SIGINT)

    zarr.create_array(tmp_path / "out.zarr", data=X)
    monkeypatch.setattr(zarr_output, "rename", interrupted)
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            cqs.attention(X, X, X, out=tmp_path / "out.zarr")
    finally:
        signal.signal(signal.SIGINT, handler)
    assert os.listdir(tmp_path) == ["out.zarr"]


@posix
def test_the_parent_of_a_link_is_that_of_its_target(tmp_path: Path) -> None:
    (tmp_path / "far/run").mkdir(parents=True)
    (tmp_path / "latest").symlink_to(tmp_path / "far/run")
    for name, x in (("far/k.zarr", X), ("k.zarr", -X)):
        zarr.create_array(tmp_path / name, data=x)
    assert np.array_equal(open_input("k", tmp_path / "latest/../k.zarr").read(None, 0, 8), X)
    np.save(k := tmp_path / "latest/../k.npy", X)
    with pytest.raises(OptionError, match="must not be an input: `k`"):
        cqs.attention(X, k, X, out=k)


def test_a_map_is_recognised_inside_a_wrapper(tmp_path: Path) -> None:
    np.save(path := tmp_path / "k.npy", X)
    read, written = np.load(path, "r"), np.load(path, "r+")
    for k, out in ((Sliced(read), written), (Sliced(read), path), (read, Sliced(written)), (path, Sliced(written))):
        with pytest.raises(OptionError, match="must not be an input: `k`"):
            cqs.attention(X, k, X, out=out)
    for bias in (read, written):
        with pytest.raises(OptionError, match="`bias`"):
            cqs.attention(X, X, X, bias=bias, out=Sliced(written))


@pytest.mark.parametrize("n_tokens", [3000, 30_000])
def test_a_member_whose_shape_has_shrunk_is_refused(tmp_path: Path, n_tokens: int) -> None:
    np.savez(path := tmp_path / "x.npz", q=np.ones((2, n_tokens, 8), np.float32))
    path.write_bytes(path.read_bytes().replace(b"(2, 3", b"(2, 2", 1))
    with pytest.raises(OptionError, match="bytes more than its header says"):
        read_archive(str(path), ["q"])


def test_mapped_files_that_are_too_long_are_refused(tmp_path: Path) -> None:
    header = b'{"q": {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]}}'
    (tmp_path / "x.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + bytes(12))
    with pytest.raises(OptionError, match="have 8 bytes, but 12 follow"):
        read_archive(str(tmp_path / "x.safetensors"), ["q"])
    np.save(path := tmp_path / "x.npy", X)
    path.write_bytes(2 * path.read_bytes())
    with pytest.raises(OptionError, match="must end where its header says"):
        read_array("--bias", str(path))


def test_a_dataset_without_a_shape_is_refused(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file, pytest.raises(CQSError, match="`k`"):
        cqs.attention(X, file.create_dataset("k", dtype="f4"), X)


def test_an_unfinished_file_is_no_input(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", X)
    path = (tmp_path / "x.npy").rename(tmp_path / "x.npy.unfinished")
    with pytest.raises(SourceError, match="is the output of a run that has not ended"):
        cqs.attention(X, X, path)
    with pytest.raises(OptionError, match="be a finished output"):
        read_array("--bias", str(path))


def test_a_store_inside_a_lazy_array_that_is_moved_is_not_read_as_zeros(tmp_path: Path) -> None:
    v = open_input("v", 2 * pytest.importorskip("dask.array").from_zarr(zarr.create_array(tmp_path / "v", data=X)))
    assert np.array_equal(v.read(None, 0, 8), 2 * X)
    (tmp_path / "v").rename(tmp_path / "elsewhere")
    with pytest.raises(SourceError, match="was moved or removed"):
        v.read(None, 0, 8)


@pytest.mark.parametrize(("failing", "is_kept"), [("out.npy", True), ("lse.npy", False)])
def test_an_old_lse_lasts_as_long_as_its_output(
    cli: Run, qkv: Any, monkeypatch: pytest.MonkeyPatch, failing: str, is_kept: bool
) -> None:
    def write(self: NpyOutput, *rows: Any, write: Any = NpyOutput.write) -> None:
        if self.path.name == failing:
            raise OutputError("the disk fails")
        write(self, *rows)

    assert cli("run inputs.npz -o out.npy --lse lse.npy")[0] == 0
    old = np.load("out.npy")
    monkeypatch.setattr(NpyOutput, "write", write)
    assert "the disk fails" in cli("run inputs.npz -o out.npy --lse lse.npy --causal --force")[2]
    assert np.array_equal(np.load("out.npy"), old) == Path("lse.npy").exists() == is_kept


@pytest.mark.parametrize(
    "line",
    [
        "inputs.npz -o out.npy",
        "inputs.npz -o out.zarr --workers 7 --causal --offset=-100",
        "q.npy k.npy v.npy -o out.npy --memory 3MiB --window 20",
        "q.npy q.npy q.npy -o out.npy --tokens-first",
    ],
)
def test_an_old_lse_is_gone_before_its_output_is_replaced(
    cli: Run, qkv: Any, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    """The process may be killed at any moment."""

    def result(self: cqs.Tiler, result: Any = cqs.Tiler.result) -> Any:
        was_there.append(Path("lse.npy").exists())
        return result(self)

    was_there: list[bool] = []
    Path("lse.npy").write_text("old")
    monkeypatch.setattr(cqs.Tiler, "result", result)
    assert cli(f"run {line} --lse lse.npy --force")[0] == 0
    assert not was_there[-1]
    assert np.load("lse.npy").ndim == 2
