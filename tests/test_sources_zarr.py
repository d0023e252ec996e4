"""Zarr arrays as inputs: any chunks, shards and codecs, as objects or paths. Damaged or changing arrays are refused."""

import json
import os
import pickle
import shutil
import subprocess
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import zarr
from hypothesis import given
from hypothesis import strategies as st
from systems import NO_FILE, needs_unix
from zarr.codecs import BloscCodec, BytesCodec, Crc32cCodec, GzipCodec, TransposeCodec, ZstdCodec

import cqs
from cqs.errors import BackendError, DTypeError, SourceError
from cqs.sources import ZarrInput
from cqs.sources.pieces import bounds_of, grown, pieces

X = np.random.default_rng(0).standard_normal((2, 3, 50, 4)).astype(np.float32)
LAYOUTS: dict[str, dict[str, Any]] = {
    "one chunk": {"chunks": X.shape},
    "tokens": {"chunks": (1, 1, 7, 4)},
    "heads": {"chunks": (2, 2, 50, 4)},
    "no axis evenly": {"chunks": (2, 2, 13, 3)},
    "one token": {"chunks": (1, 1, 1, 4)},
    "shards": {"chunks": (1, 1, 5, 4), "shards": (1, 3, 20, 4)},
    "not compressed": {"chunks": (1, 2, 16, 4), "compressors": None},
    "gzip": {"chunks": (1, 2, 16, 4), "compressors": GzipCodec()},
    "blosc and a checksum": {"chunks": (1, 2, 16, 4), "compressors": [BloscCodec(), Crc32cCodec()]},
    "transposed": {
        "chunks": (1, 2, 16, 4),
        "filters": [TransposeCodec(order=(3, 2, 1, 0))],
        "compressors": ZstdCodec(),
    },
    "big-endian on disk": {"chunks": (1, 2, 16, 4), "serializer": BytesCodec(endian="big")},
    "format 2": {"chunks": (1, 2, 16, 4), "zarr_format": 2},
}


def stored(path: Path | str, x: np.ndarray = X, **layout: Any) -> zarr.Array:
    array = zarr.create_array(str(path), shape=x.shape, dtype=x.dtype, **({"chunks": (1, 2, 16, 4)} | layout))
    array[...] = x
    return array


@pytest.mark.parametrize("name", LAYOUTS)
@pytest.mark.lengthy_in_part
def test_any_slice_of_any_layout(tmp_path: Path, name: str) -> None:
    source = ZarrInput.of(stored(tmp_path / "x.zarr", **LAYOUTS[name]), "q")
    assert (source.shape, source.dtype) == (X.shape, X.dtype)
    for start, stop in [(0, 50), (0, 1), (12, 14), (13, 39), (49, 50), (20, 20)]:
        np.testing.assert_array_equal(source.read(None, start, stop), X[:, :, start:stop])
        np.testing.assert_array_equal(source.read((1, slice(0, 2)), start, stop), X[1, 0:2, start:stop])
        np.testing.assert_array_equal(source.read((slice(0, 2), 2), start, stop), X[:, 2, start:stop])


def test_big_endian_numbers_are_converted(tmp_path: Path) -> None:
    source = ZarrInput.of(stored(tmp_path / "x.zarr", X.astype(">f4"), zarr_format=2), "q")
    rows = source.read(None, 12, 39)
    assert source.dtype == rows.dtype == X.dtype
    np.testing.assert_array_equal(rows, X[:, :, 12:39])


@given(data=st.data())
def test_pieces_are_every_element_of_a_slice_once_and_meet_few_chunks(data: st.DataObject) -> None:
    shape = tuple(data.draw(st.lists(st.integers(1, 12), min_size=3, max_size=4)))
    chunk = tuple(data.draw(st.integers(1, n + 3)) for n in shape)
    start = data.draw(st.integers(0, shape[-2]))
    stop = data.draw(st.integers(start, shape[-2]))
    lead = data.draw(
        st.sampled_from([None, tuple(n // 2 for n in shape[:-2]), (slice(0, shape[0]),) * (len(shape) - 2)])
    )
    most = data.draw(st.integers(1, 200))
    box, bounds = grown(chunk, shape, most), bounds_of(shape, lead, start, stop)
    assert all(n % c == 0 for n, c in zip(box, chunk, strict=True))
    assert np.prod(box) <= max(most, np.prod(chunk))
    seen, count = np.zeros(shape, int), np.zeros([len(axis) for axis in bounds], int)
    at_once = data.draw(st.integers(1, 9))
    for own, part in pieces(bounds, box, at_once):
        assert seen[own].shape == count[part].shape
        seen[own] += 1
        count[part] += 1
        assert np.prod([(s.stop - 1) // n + 1 - s.start // n for s, n in zip(own, box, strict=True)]) <= at_once
    assert (count == 1).all()
    assert seen.sum() == count.size
    assert (seen[(*((...,) if lead is None else lead), slice(start, stop), slice(None))] == 1).all()


@pytest.mark.parametrize("strategy", ["cqs", "tiles"])
def test_objects_paths_and_groups_are_inputs(tmp_path: Path, strategy: str) -> None:
    root = zarr.open_group(str(tmp_path / "all.zarr"), mode="w")
    for name in "kv":
        root.create_array(f"inner/{name}", data=X, chunks=(1, 2, 13, 4))
    q = stored(tmp_path / "q.zarr")
    options = {"is_causal": True, "memory": "16 MiB", "strategy": strategy}
    expected = cqs.attention(X, X, X, workers=7, is_causal=True)
    found = cqs.attention(q, tmp_path / "all.zarr" / "inner" / "k", str(tmp_path / "all.zarr/inner/v"), **options)
    np.testing.assert_allclose(found, expected, atol=1e-6)
    np.testing.assert_allclose(cqs.attention(q, root["inner/k"], X, **options), expected, atol=1e-6)


def test_arrays_in_memory_stores_are_inputs() -> None:
    array = zarr.create_array(zarr.storage.MemoryStore(), data=X, chunks=(1, 1, 13, 4))
    np.testing.assert_array_equal(cqs.attention(array, array, array, workers=7), cqs.attention(X, X, X, workers=7))


def test_a_chunk_that_was_never_written_holds_the_fill_value(tmp_path: Path) -> None:
    array = zarr.create_array(str(tmp_path / "x.zarr"), shape=X.shape, dtype="f4", chunks=(1, 1, 10, 4), fill_value=2.5)
    array[:, :, :10] = X[:, :, :10]
    rows = ZarrInput.of(array, "q").read(None, 5, 15)
    np.testing.assert_array_equal(rows[..., :5, :], X[..., 5:10, :])
    assert (rows[..., 5:, :] == 2.5).all()


def refused(path: Any, *words: str) -> None:
    for call in (cqs.attention, cqs.plan):
        with pytest.raises(SourceError) as caught:
            call(X, path, X)
        for word in (";", *words):
            assert word in str(caught.value), caught.value


def test_paths_without_an_array(tmp_path: Path) -> None:
    refused(tmp_path / "x.zarr", f"x.zarr cannot be read: {NO_FILE}", "check the path")
    refused(tmp_path / "all.zarr" / "k", f"cannot be read: {NO_FILE}")
    (tmp_path / "empty.zarr").mkdir()
    refused(tmp_path / "empty.zarr", "empty.zarr is a directory without zarr.json")
    zarr.open_group(str(tmp_path / "all.zarr"), mode="w").create_array("k", data=X)
    refused(tmp_path / "all.zarr", "is a Zarr group, with the arrays k; give one")


@pytest.mark.parametrize("text", ["", "{", "[]", '{"zarr_format": 3, "node_type": "array"}', '{"zarr_format": 9}'])
def test_damaged_descriptions(tmp_path: Path, text: str) -> None:
    stored(tmp_path / "x.zarr")
    (tmp_path / "x.zarr" / "zarr.json").write_text(text)
    refused(tmp_path / "x.zarr", "x.zarr is not a complete Zarr array", "write it again")


@pytest.mark.parametrize("dtype", ["int32", "complex64"])
def test_types_that_attention_is_not_defined_for(tmp_path: Path, dtype: str) -> None:
    stored(tmp_path / "x.zarr", X.astype(dtype))
    with pytest.raises(DTypeError, match=rf"`k` must have one of the types .*, got {dtype}; convert it"):
        cqs.attention(X, tmp_path / "x.zarr", X)


@pytest.mark.parametrize("layout", ["not compressed", "gzip", "shards", "blosc and a checksum"])
@pytest.mark.parametrize("kept", [0, 10, 0.5])
def test_chunks_that_are_truncated(tmp_path: Path, layout: str, kept: float) -> None:
    """The thread that reads ahead finds the damage, and the caller gets the error."""
    stored(tmp_path / "x.zarr", **LAYOUTS[layout])
    files = [path for path in (tmp_path / "x.zarr" / "c").rglob("*") if path.is_file()]
    chunk = max(files) if layout == "shards" else tmp_path / "x.zarr/c/1/0/2/0"  # later ones are mostly padding
    size = chunk.stat().st_size
    os.truncate(chunk, int(size * kept) if kept == 0.5 else int(kept))
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    with pytest.raises(SourceError, match=r"x.zarr` cannot be read at \[.*write it again"):
        cqs.attention(X, tmp_path / "x.zarr", X, out=tmp_path / "out.npy", workers=7)
    assert before == {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}


def test_an_array_that_is_marked_as_not_complete(tmp_path: Path) -> None:
    array = stored(tmp_path / "x.zarr", attributes={"cqs": {"complete": False}, "mine": 1})
    refused(tmp_path / "x.zarr", "must be complete", '"complete": false', "run it again")
    refused(array, "`k` must be complete")
    array.attrs["cqs"] = {"complete": True}
    cqs.attention(X, tmp_path / "x.zarr", array)


@pytest.mark.parametrize("change", ["written to", "removed", "directory removed"])
@needs_unix  # Windows refuses the changes while the next chunk is read
def test_a_chunk_that_changes_during_the_run(tmp_path: Path, change: str) -> None:
    array = stored(tmp_path / "x.zarr", chunks=(1, 1, 5, 4))
    changed = threading.Event()
    for path in [tmp_path / "x.zarr", *(tmp_path / "x.zarr").rglob("*")]:
        os.utime(path, ns=(10**18, 10**18))

    def on_event(event: Any) -> None:
        if type(event).__name__ == "TaskDone" and not changed.is_set():
            changed.set()
            if change == "written to":
                array[...] = X + 1
            elif change == "removed":
                for path in (tmp_path / "x.zarr" / "c").rglob("*"):
                    path.unlink() if path.is_file() else None
            else:
                shutil.rmtree(tmp_path / "x.zarr" / "c")

    with pytest.raises(SourceError, match=r"x.zarr` changed while it was read: .*; run again when it is complete"):
        cqs.attention(
            X, tmp_path / "x.zarr", X, workers=21, strategy="cqs", out=tmp_path / "out.zarr", on_event=on_event
        )
    assert changed.is_set()
    assert os.listdir(tmp_path) == ["x.zarr"]


def test_many_threads_read_one_array(tmp_path: Path) -> None:
    source, wrong = ZarrInput.of(stored(tmp_path / "x.zarr", chunks=(1, 2, 13, 4)), "q"), []

    def read(i: int) -> None:
        start = i % 40
        if not np.array_equal(source.read((i % 2, slice(None)), start, start + 9), X[i % 2, :, start : start + 9]):
            wrong.append(i)

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(read, range(200)))
    assert wrong == []


def test_processes_read_arrays(processes: ProcessPoolExecutor, tmp_path: Path) -> None:
    stored(tmp_path / "x.zarr")
    x = tmp_path / "x.zarr"
    assert len(pickle.dumps(ZarrInput.open(x))) < 5000
    expected = cqs.attention(X, X, X, workers=3)
    found = cqs.attention(x, x, x, workers=3, engine=processes, out=tmp_path / "out.zarr")
    np.testing.assert_array_equal(found[...], expected)


def test_another_process_sees_that_an_array_has_changed(tmp_path: Path) -> None:
    array = stored(tmp_path / "x.zarr", chunks=(1, 1, 5, 4))
    for path in [tmp_path / "x.zarr", *(tmp_path / "x.zarr").rglob("*")]:
        os.utime(path, ns=(10**18, 10**18))
    sent = pickle.dumps(ZarrInput.of(array, "v"))
    array[...] = X + 1
    with pytest.raises(SourceError, match="`v` changed while it was read"):
        pickle.loads(sent).read(None, 0, 9)


def test_without_zarr_the_message_says_what_to_install(tmp_path: Path) -> None:
    stored(tmp_path / "x.zarr")
    code = (
        "import sys; sys.modules['zarr'] = None\n"
        "import cqs, numpy; x = numpy.zeros((1, 5, 4), 'f4')\n"
        "for options in ({'k': sys.argv[1]}, {'k': x, 'out': sys.argv[1] + '/../out.zarr'}):\n"
        "    try: cqs.attention(x, v=x, **options)\n"
        "    except cqs.errors.BackendError as error: print(error)"
    )
    done = subprocess.run([sys.executable, "-c", code, tmp_path / "x.zarr"], capture_output=True, text=True, check=True)
    assert done.stdout.count('need the package zarr; `pip install "cqs-attention[zarr]"`') == 2
    assert os.listdir(tmp_path) == ["x.zarr"]


@pytest.mark.parametrize("version", ["2.18.3", "3.0.10"])
def test_an_old_zarr_is_refused(version: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    stored(tmp_path / "x.zarr")
    monkeypatch.setattr(zarr, "__version__", version)
    with pytest.raises(BackendError, match=f"zarr 3.1 or later, got {version}; `pip install"):
        cqs.attention(X, tmp_path / "x.zarr", X)


def test_the_mark_is_plain_json(tmp_path: Path) -> None:
    cqs.attention(X, X, X, out=tmp_path / "out.zarr")
    description = json.loads((tmp_path / "out.zarr" / "zarr.json").read_text())
    assert description["attributes"] == {"cqs": '{"complete": true}'}


@needs_unix  # Windows has no such names
def test_a_path_may_look_like_a_chain_of_addresses(tmp_path: Path) -> None:
    path = tmp_path / "a::b" / "x.zarr"
    path.parent.mkdir()
    out = cqs.attention(X, X, X, out=path)
    assert np.array_equal(cqs.attention(path, X, X), cqs.attention(out[...], X, X))


def test_another_process_reads_the_array_that_a_relative_path_means_here(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for folder, x in (("here", X), ("there", -X)):
        stored(tmp_path / folder / "x.zarr", x)
    monkeypatch.chdir(tmp_path / "here")
    sent = pickle.dumps(ZarrInput.of(zarr.open_array("x.zarr", mode="r"), "q"))
    monkeypatch.chdir(tmp_path / "there")
    np.testing.assert_array_equal(pickle.loads(sent).read(None, 0, X.shape[-2]), X)


def test_a_zip_file_that_is_open_for_writing_is_not_sent_to_a_process_that_would_empty_it(tmp_path: Path) -> None:
    with zarr.storage.ZipStore(tmp_path / "x.zip", mode="w") as store:
        opened = ZarrInput.of(zarr.create_array(store, data=X), "q")
        with pytest.raises(SourceError, match=r"`q` must be readable in other processes.*mode 'r'"):
            pickle.dumps(opened)


@needs_unix
def test_chunks_behind_a_link_are_part_of_the_fingerprint(tmp_path: Path) -> None:
    array = stored(tmp_path / "x.zarr")
    (tmp_path / "x.zarr" / "c").symlink_to((tmp_path / "x.zarr" / "c").rename(tmp_path / "large disk"))
    before = ZarrInput.of(array, "q").files()
    array[...] = 1
    assert ZarrInput.of(array, "q").files() != before
    assert (ZarrInput.of(array, "q").read(None, 0, 1) == 1).all()


def test_a_change_of_any_chunk_that_is_read_with_others_is_found(tmp_path: Path) -> None:
    array = stored(tmp_path / "x.zarr", chunks=(1, 1, 5, 4))
    for path in [tmp_path / "x.zarr", *(tmp_path / "x.zarr").rglob("*")]:
        os.utime(path, ns=(10**18, 10**18))
    source = ZarrInput.of(array, "v")
    source.read((0, 0), 0, 7)
    os.utime(tmp_path / "x.zarr/c/0/0/1/0")  # as a write in place does
    with pytest.raises(SourceError, match="`v` changed while it was read"):
        source.read((0, 0), 0, 7)


@pytest.mark.parametrize("dated", ["zarr.json", "c/0/0/0/0", "c/0/0/1", "**/*"])
def test_dates_in_the_future_hide_no_change(tmp_path: Path, dated: str) -> None:
    array = stored(tmp_path / "x.zarr", chunks=(1, 1, 5, 4))
    for path in [tmp_path / "x.zarr", *(tmp_path / "x.zarr").rglob("*")]:
        os.utime(path, ns=(10**18, 10**18))
    for n, path in enumerate((tmp_path / "x.zarr").glob(dated)):
        os.utime(path, (time.time() + 3600 + n,) * 2)
    source = ZarrInput.of(array, "v")
    np.testing.assert_array_equal(source.read(None, 0, 9), X[..., :9, :])
    os.utime(tmp_path / "x.zarr/c/0/0/1/0")
    for reader in (source, pickle.loads(pickle.dumps(source))):
        with pytest.raises(SourceError, match="`v` changed while it was read"):
            reader.read((0, 0), 0, 7)
