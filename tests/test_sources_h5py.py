"""Datasets of h5py as inputs and as outputs."""

import io
import multiprocessing
import os
import pickle
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from systems import KILL_SELF, KILLED

import cqs
from cqs.backend import HostDevice
from cqs.engines import LocalEngine
from cqs.errors import BackendError, DTypeError, OptionError, OutputError, ShapeError, SourceError
from cqs.sources import SliceInput
from cqs.sources.hdf5 import holds_hdf5_lock, stamp_of
from cqs.sources.slices import SliceOutput

h5py = pytest.importorskip("h5py")

X = np.random.default_rng(0).standard_normal((2, 3, 50, 4)).astype(np.float32)
EXPECTED = cqs.attention(X, X, X, is_causal=True, workers=7)
LAYOUTS: dict[str, dict[str, Any]] = {
    "contiguous": {},
    "chunked": {"chunks": (1, 2, 13, 4)},
    "heads in chunks": {"chunks": (2, 3, 5, 3)},
    "compressed": {"chunks": (1, 1, 20, 4), "compression": "gzip", "shuffle": True},
    "checksums": {"chunks": (1, 1, 20, 4), "compression": "lzf", "fletcher32": True},
}


@pytest.mark.parametrize("name", LAYOUTS)
def test_any_slice_of_any_layout(tmp_path: Path, name: str) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        source = SliceInput.of(file.create_dataset("x", data=X, **LAYOUTS[name]), "q")
        for start, stop in [(0, 50), (12, 14), (49, 50), (20, 20)]:
            np.testing.assert_array_equal(source.read(None, start, stop), X[:, :, start:stop])
            np.testing.assert_array_equal(source.read((1, slice(0, 2)), start, stop), X[1, 0:2, start:stop])


@pytest.mark.parametrize("name", LAYOUTS)
@pytest.mark.parametrize("strategy", ["cqs", "tiles"])
def test_inputs_and_output_in_files(tmp_path: Path, name: str, strategy: str) -> None:
    with h5py.File(tmp_path / "in.h5", "w") as file:
        for key in "qkv":
            file.create_dataset(key, data=X, **LAYOUTS[name])
    before = (tmp_path / "in.h5").read_bytes()
    with h5py.File(tmp_path / "in.h5", "r") as file, h5py.File(tmp_path / "out.h5", "w") as other:
        out = other.create_dataset("out", X.shape, "f4", **LAYOUTS[name])
        options = {"is_causal": True, "memory": "16 MiB", "strategy": strategy}
        assert cqs.attention(file["q"], file["k"], file["v"], out=out, **options) is out
        np.testing.assert_allclose(out[...], EXPECTED, atol=1e-6)
        assert out.attrs["cqs"] == '{"complete": true}'
    assert (tmp_path / "in.h5").read_bytes() == before


def test_one_file_may_hold_inputs_and_output(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "all.h5", "w") as file:
        x, out = file.create_dataset("x", data=X), file.create_dataset("out", X.shape, "f8")
        with pytest.raises(OptionError, match="`out` must not be an input: `q`"):
            cqs.attention(x, X, X, out=file["x"])
        with pytest.raises(DTypeError, match="`out` must be of type float32, got float64"):
            cqs.attention(x, x, x, out=out)
        with pytest.raises(ShapeError, match="`out` must have the result's shape"):
            cqs.attention(x[..., :30, :], x, x, out=x)
        right = file.create_dataset("right", X.shape, "f4")
        cqs.attention(x, x, x, out=right, is_causal=True)
        np.testing.assert_allclose(right[...], EXPECTED, atol=1e-6)
    for arrays, out in (((x, X, X), None), ((X, X, X), x)):
        with pytest.raises(OptionError, match=r"`(q|out)` must be in a file that is open, .*; open it again"):
            cqs.attention(*arrays, out=out)
    for call in (cqs.attention_map, lambda q, k: cqs.verify.verify_rows(X, q, k, X)):
        with pytest.raises(OptionError, match="`q` must be in a file that is open"):
            call(x, X)


def test_big_endian_numbers_are_converted(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        x = file.create_dataset("x", data=X.astype(">f4"))
        np.testing.assert_allclose(cqs.attention(x, x, x, is_causal=True), EXPECTED, atol=1e-6)


def test_types_that_attention_is_not_defined_for(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        with pytest.raises(DTypeError, match=r"`k` must have one of the types .*, got int32"):
            cqs.attention(X, file.create_dataset("whole", data=X.astype("i4")), X)
        with pytest.raises(BackendError, match="`k`"):
            cqs.attention(X, file, X)


def test_an_output_that_may_not_be_written_to(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file.create_dataset("out", X.shape, "f4")
    with h5py.File(tmp_path / "x.h5", "r") as file, pytest.raises(OutputError, match="`out` cannot be written"):
        cqs.attention(X, X, X, out=file["out"])


def test_an_output_of_a_run_that_failed_is_not_taken_for_complete(tmp_path: Path) -> None:
    def stop(done: int, n: int) -> None:
        raise RuntimeError("stop")

    with h5py.File(tmp_path / "x.h5", "w") as file:
        out = file.create_dataset("out", X.shape, "f4")
        with pytest.raises(RuntimeError, match="stop"):
            cqs.attention(X, X, X, out=out, workers=7, progress=stop)
        assert out.attrs["cqs"] == '{"complete": false}'
        with pytest.raises(SourceError, match="`v` must be complete"):
            cqs.attention(X, X, out)
        cqs.attention(X, X, X, out=out, workers=7)
        cqs.attention(X, X, out)


def test_damaged_chunks_are_found_and_told(tmp_path: Path) -> None:
    path = tmp_path / "x.h5"
    with h5py.File(path, "w") as file:
        place = file.create_dataset("x", data=X, **LAYOUTS["checksums"]).id.get_chunk_info(5).byte_offset
    with path.open("r+b") as raw:
        raw.seek(place + 3)
        raw.write(b"damage")
    with h5py.File(path, "r") as file, pytest.raises(SourceError, match=r"`k` cannot be read: .*; check it"):
        cqs.attention(X, file["x"], X, out=tmp_path / "out.npy", workers=7)
    assert os.listdir(tmp_path) == ["x.h5"]


def test_a_file_that_changes_during_the_run(tmp_path: Path) -> None:
    path, changed = tmp_path / "x.h5", threading.Event()
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=X)

    def on_event(event: Any) -> None:
        if type(event).__name__ == "TaskDone" and not changed.is_set():
            changed.set()
            os.utime(path, ns=(5, 5))

    with h5py.File(path, "r") as file, pytest.raises(SourceError, match=r"`k` changed while it was read: .*x.h5"):
        cqs.attention(X, file["x"], X, workers=21, strategy="cqs", on_event=on_event)


def test_processes_open_the_file_again(processes: ProcessPoolExecutor, tmp_path: Path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file.create_dataset("x", data=X)
        with pytest.raises(SourceError, match=r"`k` cannot be read in another process: .*mode 'r'"):
            cqs.attention(X, file["x"], X, workers=7, engine=processes)
    with h5py.File(tmp_path / "x.h5", "r") as file:
        x = file["x"]
        found = cqs.attention(x, x, x, workers=7, is_causal=True, engine=processes)
        np.testing.assert_array_equal(found, EXPECTED)


class Strange:
    """Array that returns a row too few, or raises an error."""

    shape, dtype = X.shape, X.dtype

    def __init__(self, error: Exception | None = None) -> None:
        self.error = error

    def __getitem__(self, index: Any) -> np.ndarray:
        if self.error:
            raise self.error
        return X[index][..., :-1, :]


def test_anything_with_slices_that_fails_is_named() -> None:
    with pytest.raises(SourceError, match=r"`v` changed while it was read: of \d+ rows \d+ are there; run again"):
        cqs.attention(X, X, Strange())
    with pytest.raises(SourceError, match="`k` cannot be read: no; check it"):
        cqs.attention(X, Strange(LookupError("no")), X)


def test_a_file_may_be_in_memory_or_named_relative_to_another_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = io.BytesIO()
    monkeypatch.chdir(tmp_path)
    for place in (data, "x.h5"):
        with h5py.File(place, "w") as file:
            file["x"] = X
    with h5py.File(data, "r") as in_memory, h5py.File("x.h5", "r") as relative:
        monkeypatch.chdir("/")
        for file in (in_memory, relative):
            assert np.array_equal(cqs.attention(*[file["x"]] * 3, is_causal=True, workers=7), EXPECTED)


def test_processes_do_not_keep_a_file_locked(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file["x"] = X
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        with h5py.File(tmp_path / "x.h5", "r") as file:
            cqs.attention(*[file["x"]] * 3, workers=3, engine=pool)
        with h5py.File(tmp_path / "x.h5", "a") as file:
            file["y"] = X


def test_another_process_sees_that_a_file_has_changed(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file.create_dataset("x", data=np.zeros((1, 9, 4)))
    os.utime(tmp_path / "x.h5", (0, 0))  # the clock of files is coarse
    with h5py.File(tmp_path / "x.h5", "r") as file:
        sent = pickle.dumps(SliceInput.of(file["x"], "v"))
    with h5py.File(tmp_path / "x.h5", "r+") as file:
        file["x"][...] = 1
    with pytest.raises(SourceError, match="`v` changed while it was read"):
        pickle.loads(sent).read(None, 0, 9)


@pytest.mark.parametrize("layout", ["contiguous", "chunked"])
def test_processes_read_what_was_written_between_two_calls(
    processes: ProcessPoolExecutor, tmp_path: Path, layout: str
) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file.create_dataset("x", X.shape, X.dtype, **LAYOUTS[layout])
    for values in (2 * X, X):
        with h5py.File(tmp_path / "x.h5", "r+") as file:
            file["x"][...] = values
        with h5py.File(tmp_path / "x.h5", "r") as file:
            found = cqs.attention(X, X, file["x"], workers=7, is_causal=True, engine=processes)
    np.testing.assert_array_equal(found, EXPECTED)


def test_processes_do_not_read_a_file_whose_writes_they_may_miss(
    processes: ProcessPoolExecutor, tmp_path: Path
) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file["x"] = X
    with h5py.File(tmp_path / "x.h5", "r+") as file, pytest.raises(SourceError, match=r"open for writing; .*mode 'r'"):
        cqs.attention(X, X, file["x"], workers=7, engine=processes)


def test_another_process_opens_a_file_once_and_takes_a_copy_of_it(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file["x"] = X
    with h5py.File(tmp_path / "x.h5", "r") as file:
        sent = pickle.dumps(SliceInput.of(file["x"], "v"))
    shutil.copy2(tmp_path / "x.h5", tmp_path / "copy.h5").replace(tmp_path / "x.h5")
    first, second = pickle.loads(sent), pickle.loads(sent)
    np.testing.assert_array_equal(first.read(None, 0, 50), X)
    assert first._opened.array is second._opened.array  # and with it the chunks that were decompressed


class Tripled(h5py.Dataset):
    def __getitem__(self, index: Any) -> Any:
        return 3 * super().__getitem__(index)


class Forwarding:
    """Triples what it reads, and looks like a dataset otherwise."""

    def __init__(self, dataset: Any) -> None:
        self._dset = dataset

    def __getattr__(self, name: str) -> Any:
        return getattr(self._dset, name)

    def __getitem__(self, index: Any) -> Any:
        return 3 * self._dset[index]


@pytest.mark.parametrize("wrap", [lambda x: Tripled(x.id), Forwarding], ids=["subclass", "wrapper"])
def test_what_wraps_a_dataset_is_not_bypassed(wrap: Any, tmp_path: Path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file.create_dataset("x", data=X, chunks=(1, 1, 2, 4))  # so many that a dataset is read in pieces
    with h5py.File(tmp_path / "x.h5") as file:
        source = SliceInput.of(wrap(file["x"]), "k")
        assert np.array_equal(source.read(None, 0, 50), 3 * X)
        with pytest.raises(TypeError, match="cannot be pickled"):  # another process must not open the dataset instead
            pickle.dumps(source)


def test_another_process_does_not_take_a_file_for_its_copy_in_memory(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file["x"] = X
    with h5py.File(tmp_path / "x.h5", driver="core") as file:
        sent = pickle.loads(pickle.dumps(SliceInput.of(file["x"], "k")))
    with pytest.raises(SourceError, match="open with the driver 'core'"):
        sent.read(None, 0, 50)


@pytest.mark.parametrize(
    "options", [{"engine": LocalEngine(3)}, {"memory": "4 MiB"}, {"devices": [HostDevice(), HostDevice()]}]
)
def test_calls_in_a_loop_over_a_group_do_not_wait_for_its_lock(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def in_this_thread(kind: type, name: str) -> None:
        def method(*arguments: Any) -> Any:
            assert holds_hdf5_lock(), "this would wait for ever"
            return original(*arguments)

        original = getattr(kind, name)
        monkeypatch.setattr(kind, name, method)

    in_this_thread(SliceInput, "read")
    in_this_thread(SliceOutput, "write")
    options = {**options, "is_causal": True, "workers": 7}
    with h5py.File(tmp_path / "layers.h5", "w") as file:
        file["layer/x"], file["layer/out"] = X, np.zeros_like(X)
        for layer in file.values():
            for x in (X, layer["x"]):
                _, lse = cqs.attention(x, x, x, out=layer["out"], return_lse=True, **options)
                np.testing.assert_allclose(layer["out"], EXPECTED, atol=1e-5)
            if "devices" not in options:
                cqs.attention_backward(x, x, x, x, layer["out"], lse, **options)
                cqs.attention_map(x, x, **options)
    assert not holds_hdf5_lock()


def test_an_executor_is_refused_datasets_in_a_loop_over_a_group(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file, ThreadPoolExecutor(1) as pool:
        file["x"] = X
        for x in file.values():
            cqs.attention(X, X, x[...], mask=np.random.default_rng(0).random((X.shape[-2],) * 2) < 0.5, engine=pool)
            with pytest.raises(OptionError, match=r"h5py holds its lock.*`list\(file.items\(\)\)`"):
                cqs.attention(X, X, x, engine=pool)


def test_functions_may_read_the_group_of_a_loop(tmp_path: Path) -> None:
    def scaled(score: Any, *_: Any) -> Any:
        assert holds_hdf5_lock(), "this would wait for ever"
        return score * factor[()]

    x = np.ones((4, 1024, 16), np.float32)
    with h5py.File(tmp_path / "x.h5", "w") as file, ThreadPoolExecutor(1) as pool:
        factor = file.create_dataset("factor", data=np.float32(2))
        for _ in file.values():
            cqs.attention(x, x, x, score_mod=scaled, engine=LocalEngine(3))
            with pytest.raises(OptionError, match=r"h5py holds its lock.*`score_mod`"):
                cqs.attention(x, x, x, score_mod=scaled, engine=pool)


def test_another_process_follows_a_soft_link_to_another_file(tmp_path: Path) -> None:
    x = np.ones((1, 5, 4), np.float32)
    with h5py.File(tmp_path / "layers.h5", "w") as file:
        file["first/k"], file["last/k"] = x, 2 * x
    with h5py.File(tmp_path / "index.h5", "w") as file:
        file["outside"], file["first"] = h5py.ExternalLink("layers.h5", "/last"), h5py.SoftLink("/outside")
    with h5py.File(tmp_path / "index.h5") as file:
        sent = pickle.dumps(SliceInput.of(file["first"]["k"], "k"))
    np.testing.assert_array_equal(pickle.loads(sent).read(None, 0, 5), 2 * x)


def test_another_process_converts_as_astype_does(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file["k"] = np.ones((1, 5, 4), np.float16)
    with h5py.File(tmp_path / "x.h5") as file:
        sent = pickle.dumps(SliceInput.of(file["k"].astype("float64"), "k"))
    np.testing.assert_array_equal(pickle.loads(sent).read(None, 0, 5), np.ones((1, 5, 4)), strict=True)


def test_a_file_has_a_stamp_with_the_driver_of_windows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file["x"] = X
    monkeypatch.setattr(h5py.File, "driver", "windows")
    with h5py.File(tmp_path / "x.h5") as file:
        assert stamp_of(file["x"]) is not None


def test_a_killed_run_leaves_an_earlier_result_marked_as_incomplete(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        cqs.attention(X, X, X, out=file.create_dataset("out", X.shape, X.dtype))
    code = "import sys, h5py, cqs.sources.slices as s; f = h5py.File(sys.argv[1], 'r+'); x = s.SliceOutput(f['out'])"
    assert subprocess.call([sys.executable, "-c", f"{code}; x.begin(); {KILL_SELF}", tmp_path / "x.h5"]) == KILLED
    with h5py.File(tmp_path / "x.h5") as file, pytest.raises(SourceError, match="`k` must be complete"):
        cqs.attention(X, file["out"], X)
