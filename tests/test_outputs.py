"""Outputs on disk: each row is written once, a file is complete or absent, has one writer, and is never an input."""

import errno
import os
import signal
import subprocess
import sys
from contextlib import closing, nullcontext
from itertools import pairwise
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
import pytest
import zarr
from hypothesis import given
from hypothesis import strategies as st
from systems import IS_WINDOWS, KILL_SELF, KILLED, link, needs_unix

import cqs
from cqs.errors import BackendError, DTypeError, OptionError, OutputError, ShapeError, SourceError
from cqs.sources import NpyOutput, ZarrFileOutput, ZarrOutput
from cqs.sources.unfinished import hold
from cqs.sources.zarr_output import output_chunks

RNG = np.random.default_rng(0)
X = RNG.standard_normal((2, 3, 50, 4)).astype(np.float32)
EXPECTED = cqs.attention(X, X, X, workers=7)
KINDS = {".npy": NpyOutput, ".zarr": ZarrFileOutput}


def content(path: Path) -> np.ndarray:
    return np.load(path) if path.suffix == ".npy" else zarr.open_array(str(path), mode="r")[...]


def stop(done: int, n: int) -> None:
    raise RuntimeError("stop")


@pytest.mark.parametrize("suffix", KINDS)
@pytest.mark.parametrize("strategy", ["cqs", "tiles"])
@pytest.mark.parametrize("dtype", ["float16", "float32", "float64", "bfloat16"])
def test_the_output_is_what_an_array_would_be(tmp_path: Path, suffix: str, strategy: str, dtype: str) -> None:
    x = X.astype(ml_dtypes.bfloat16 if dtype == "bfloat16" else dtype)
    path = tmp_path / f"out{suffix}"
    found = cqs.attention(x, x, x, workers=7, strategy=strategy, out=path, is_causal=True)
    wide = np.empty(X.shape, np.float32) if dtype == "bfloat16" else None  # no file format has bfloat16
    expected = cqs.attention(x, x, x, workers=7, strategy=strategy, is_causal=True, out=wide)
    np.testing.assert_array_equal(content(path), expected)
    np.testing.assert_array_equal(found[...], expected)
    assert content(path).dtype == expected.dtype
    assert os.listdir(tmp_path) == [path.name]


@pytest.mark.parametrize("chunks", [(1, 1, 7, 4), (2, 2, 13, 3), (2, 3, 50, 4), (1, 1, 1, 4)])
@pytest.mark.parametrize("shards", [False, True])
def test_zarr_arrays_that_are_given(tmp_path: Path, chunks: tuple[int, ...], shards: bool) -> None:
    sharded = {"shards": tuple(2 * n for n in chunks)} if shards else {}
    out = zarr.create_array(str(tmp_path / "x.zarr"), shape=X.shape, dtype="f4", chunks=chunks, **sharded)
    out.attrs["mine"] = [1, 2]
    assert cqs.attention(X, X, X, workers=7, out=out) is out
    np.testing.assert_array_equal(out[...], EXPECTED)
    assert dict(out.attrs) == {"mine": [1, 2], "cqs": '{"complete": true}'}


@given(data=st.data())
def test_slices_in_any_order_add_up_to_the_array(tmp_path_factory: Any, data: st.DataObject) -> None:
    """Rows that share a chunk are written one after the other, and none is lost."""
    shape = (2, data.draw(st.integers(1, 60)), 3)
    chunks = tuple(data.draw(st.integers(1, n)) for n in shape)
    edges = sorted({0, shape[1], *data.draw(st.lists(st.integers(0, shape[1]), max_size=8))})
    blocks = [(head, rows) for rows in pairwise(edges) for head in (0, 1)]
    order = data.draw(st.permutations(blocks))
    x = np.arange(np.prod(shape), dtype=np.float64).reshape(shape)
    array = zarr.create_array(zarr.storage.MemoryStore(), shape=shape, dtype="f4", chunks=chunks, fill_value=np.nan)
    outputs = [
        ZarrOutput.of(array).begin(),
        NpyOutput.create(tmp_path_factory.getbasetemp() / "x.npy", shape, np.dtype("f4")),
    ]
    for output in outputs:
        for head, (start, end) in order:
            output.write((slice(head, head + 1),), start, end, x[head : head + 1, start:end])
        np.testing.assert_array_equal(output.finish()[...], x)


def test_arrays_that_are_made_have_chunks_of_a_mebibyte_and_are_not_compressed(tmp_path: Path) -> None:
    assert output_chunks((2, 8, 100_000, 64), 4) == (1, 1, 4096, 64)
    assert output_chunks((8, 1000, 64), 4) == (1, 1000, 64)
    assert output_chunks((8, 100, 64), 4) == (8, 100, 64)
    assert output_chunks((8, 100, 1 << 20), 8) == (1, 1, 1 << 20)
    made = ZarrFileOutput.create(tmp_path / "x.zarr", (2, 5000, 64), np.dtype("f4"))
    assert (made.array.chunks, made.array.compressors) == ((1, 4096, 64), ())
    assert np.isnan(made.array[...]).all()
    made.abandon()
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("suffix", KINDS)
def test_what_was_there_is_replaced_at_the_end_and_not_before(tmp_path: Path, suffix: str) -> None:
    path = tmp_path / f"out{suffix}"
    cqs.attention(X, X, X, out=path, workers=7)
    before = content(path)
    with pytest.raises(RuntimeError, match="stop"):
        cqs.attention(X + 1, X, X + 1, out=path, workers=7, progress=stop)
    np.testing.assert_array_equal(content(path), before)
    seen = []
    cqs.attention(X, X, X + 1, out=path, workers=7, progress=lambda done, n: seen.append(content(path)))
    assert all((x == before).all() for x in seen)
    np.testing.assert_allclose(content(path), before + 1, atol=1e-5)
    assert os.listdir(tmp_path) == [path.name]


@pytest.mark.parametrize("suffix", KINDS)
def test_a_link_is_followed(tmp_path: Path, suffix: str) -> None:
    (tmp_path / "there").mkdir()
    link(tmp_path / f"link{suffix}", tmp_path / "there" / f"out{suffix}")
    cqs.attention(X, X, X, out=tmp_path / f"link{suffix}", workers=7)
    assert (tmp_path / f"link{suffix}").is_symlink()
    np.testing.assert_array_equal(content(tmp_path / "there" / f"out{suffix}"), EXPECTED)


@pytest.mark.parametrize("suffix", KINDS)
def test_two_runs_do_not_write_one_output_at_once(tmp_path: Path, suffix: str) -> None:
    """The second run is refused, and the first is not disturbed."""
    path, told = tmp_path / f"out{suffix}", []

    def again(done: int, n: int) -> None:
        if done == 3:
            with pytest.raises(OutputError, match="another run is writing it; wait for it, or") as e:
                cqs.attention(X, X, X + 1, out=path, workers=7)
            told.append(str(e.value))

    cqs.attention(X, X, X, out=path, workers=7, progress=again)
    assert len(told) == 1
    assert path.name in told[0]
    np.testing.assert_array_equal(content(path), EXPECTED)
    assert os.listdir(tmp_path) == [path.name]


@pytest.mark.parametrize("suffix", KINDS)
def test_to_abandon_again_does_not_remove_what_another_run_has_begun(tmp_path: Path, suffix: str) -> None:
    path = tmp_path / f"out{suffix}"
    first = KINDS[suffix].create(path, X.shape, X.dtype)
    first.abandon()
    second = KINDS[suffix].create(path, X.shape, X.dtype)
    first.abandon()
    second.write(None, 0, 50, X)
    second.finish()
    second.abandon()
    np.testing.assert_array_equal(content(path), X)


PROGRAM = f"""
import sys, numpy as np, cqs
x = np.ones((2, 300, 8), np.float32)
def die(done, n):
    if done == int(sys.argv[2]): {KILL_SELF}
cqs.attention(x, x, x, workers=13, memory="8 MiB", out=sys.argv[1], progress=die)
"""


@pytest.mark.thinned(2)
@pytest.mark.parametrize("suffix", KINDS)
@pytest.mark.parametrize("tasks", [1, 7, 13])
@pytest.mark.lengthy_in_part
def test_a_run_that_is_killed_leaves_nothing_under_the_name(tmp_path: Path, suffix: str, tasks: int) -> None:
    path = tmp_path / f"out{suffix}"
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, path, str(tasks)], capture_output=True, text=True, check=False
    )
    assert done.returncode == KILLED, done.stderr
    lock = {f"{path.name}.unfinished.lock"} if IS_WINDOWS or suffix == ".zarr" else set()
    assert set(os.listdir(tmp_path)) == {f"{path.name}.unfinished"} | lock
    if suffix == ".zarr":  # still marked as incomplete if it is renamed
        with pytest.raises(SourceError, match="must be complete"):
            cqs.attention(X, X, tmp_path / f"{path.name}.unfinished")
    cqs.attention(X, X, X, out=path, workers=7)  # takes over the unfinished output
    np.testing.assert_array_equal(content(path), EXPECTED)
    assert os.listdir(tmp_path) == [path.name]


def test_a_zarr_array_of_a_run_that_failed_is_not_taken_for_complete(tmp_path: Path) -> None:
    out = zarr.create_array(str(tmp_path / "x.zarr"), shape=X.shape, dtype="f4", chunks=(1, 1, 7, 4))
    with pytest.raises(RuntimeError, match="stop"):
        cqs.attention(X, X, X, workers=7, out=out, progress=stop)
    assert '"complete": false' in out.attrs["cqs"]
    with pytest.raises(SourceError, match=r"x.zarr` must be complete"):
        cqs.attention(X, X, tmp_path / "x.zarr")
    cqs.attention(X, X, X, workers=7, out=out)
    cqs.attention(X, X, tmp_path / "x.zarr")


def refused(out: Any, *words: str, error: type[Exception] = OptionError, inputs: Any = (X, X, X)) -> None:
    for call in (cqs.attention, cqs.plan):
        with pytest.raises(error) as caught:
            call(*inputs, out=out)
        for word in ("`out` must", ", got ", ";", *words):
            assert word in str(caught.value), caught.value


def test_places_that_an_output_cannot_have(tmp_path: Path) -> None:
    (tmp_path / "dir.npy").mkdir()
    (tmp_path / "dir.zarr").mkdir()
    (tmp_path / "dir.zarr" / "mine.txt").write_text("keep me")
    zarr.open_group(str(tmp_path / "group.zarr"), mode="w").create_array("x", data=X)
    refused(tmp_path / "out.bin", "end in .npy or .zarr", "write")
    refused(tmp_path / "no" / "out.npy", "directory that exists", "make")
    refused(tmp_path / "no" / "out.zarr", "directory that exists", "make")
    refused(tmp_path / "dir.npy", "regular file")
    refused(tmp_path / "dir.zarr", "be new, or a Zarr array")
    refused(tmp_path / "group.zarr", "be new, or a Zarr array")
    assert (tmp_path / "dir.zarr" / "mine.txt").read_text() == "keep me"


def test_arrays_that_do_not_fit(tmp_path: Path) -> None:
    wrong = zarr.create_array(str(tmp_path / "x.zarr"), shape=(2, 3, 50, 5), dtype="f4")
    refused(wrong, "the result's shape (2, 3, 50, 4)", "(2, 3, 50, 5)", error=ShapeError)
    wide = zarr.create_array(str(tmp_path / "y.zarr"), shape=X.shape, dtype="f8")
    refused(wide, "of type float32", "float64", error=DTypeError)


def test_files_take_numpy_arrays(tmp_path: Path) -> None:
    import array_api_strict

    x = array_api_strict.asarray(X)
    refused(tmp_path / "out.npy", "the inputs' library", "array_api_strict", error=BackendError, inputs=(x, x, x))


def test_an_output_that_is_an_input(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", X)
    link(tmp_path / "link.npy", tmp_path / "x.npy")
    os.link(tmp_path / "x.npy", tmp_path / "hard.npy")
    group = zarr.open_group(str(tmp_path / "all"), mode="w")
    for name in ("q", "out"):
        group.create_array(name, data=X)
    zarr.create_array(str(tmp_path / "x.zarr"), data=X)
    before = (tmp_path / "x.npy").read_bytes()
    mapped = np.load(tmp_path / "x.npy", mmap_mode="r+")
    files, q = (X, tmp_path / "x.npy", X), group["q"]
    for out in (tmp_path / "x.npy", tmp_path / "link.npy", tmp_path / "hard.npy", mapped):
        refused(out, "not be an input: `k`", inputs=files)
    refused(tmp_path / "x.npy", "not be an input: `q`", inputs=(mapped[:], X, X))
    refused(tmp_path / "x.zarr", "not be an input: `v`", inputs=(X, X, tmp_path / "x.zarr"))
    refused(zarr.open_array(str(tmp_path / "all" / "q")), "not be an input: `q`", inputs=(q, X, X))
    refused(q, "not be an input: `k`", inputs=(X, tmp_path / "all" / "q", X))
    assert (tmp_path / "x.npy").read_bytes() == before
    cqs.attention(q, q, X, out=group["out"])


@needs_unix
@pytest.mark.parametrize("name", ["out.npy", "out.zarr"])
def test_a_directory_that_may_not_be_written_to(tmp_path: Path, name: str) -> None:
    """Runs as an unprivileged user, since root may write everywhere."""
    code = (
        "import os, sys; import zarr, numpy, cqs; x = numpy.zeros((1, 5, 4), 'f4'); cqs.attention(x, x, x)\n"
        "if os.geteuid() == 0: os.setuid(65534)\n"
        "try: cqs.attention(x, x, x, out=sys.argv[1])\n"
        "except cqs.errors.OptionError as error: print(error)\n"
    )
    done = subprocess.run([sys.executable, "-c", code, f"/usr/{name}"], capture_output=True, text=True, check=True)
    assert "`out` must be in a directory that may be written to" in done.stdout, done.stdout


@pytest.mark.parametrize("suffix", KINDS)
def test_an_input_with_the_name_of_the_unfinished_output_is_refused(tmp_path: Path, suffix: str) -> None:
    path, own = tmp_path / f"out{suffix}", tmp_path / f"out{suffix}.unfinished"
    if suffix == ".npy":
        with open(own, "wb") as file:
            np.save(file, X)
    else:
        zarr.create_array(str(own), data=X)
    opened = closing(cqs.sources.NpyInput(own)) if suffix == ".npy" else nullcontext(own)  # its path is refused anyway
    with opened as k, pytest.raises(OptionError, match=r"`out` must not be an input: `k` .*unfinished"):
        cqs.attention(X, k, X, out=path)
    np.testing.assert_array_equal(np.load(own) if suffix == ".npy" else zarr.open_array(str(own), mode="r")[...], X)


@needs_unix
def test_a_hard_link_in_place_of_the_unfinished_output_keeps_its_data(tmp_path: Path) -> None:
    kept = tmp_path / "kept.npy"
    np.save(kept, X)
    os.link(kept, tmp_path / "out.npy.unfinished")
    cqs.attention(X, X, X, workers=7, out=tmp_path / "out.npy")
    np.testing.assert_array_equal(np.load(kept), X)
    np.testing.assert_array_equal(np.load(tmp_path / "out.npy"), EXPECTED)


@needs_unix
def test_an_output_that_cannot_get_its_name_is_kept(tmp_path: Path) -> None:
    path = tmp_path / "out.npy"

    def take_the_name(done: int, n: int) -> None:
        path.mkdir(exist_ok=True)

    with pytest.raises(OutputError, match=r"the complete output is .*out\.npy\.unfinished, and may be renamed"):
        cqs.attention(X, X, X, out=path, workers=7, progress=take_the_name)
    with open(tmp_path / "out.npy.unfinished", "rb") as file:
        np.testing.assert_array_equal(np.load(file), EXPECTED)


def test_files_are_read_and_written_in_parts_that_every_system_takes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cqs.sources.files._MOST_AT_ONCE", 100)  # macOS takes less than 2 GiB
    np.save(tmp_path / "x.npy", X)
    cqs.attention(*3 * [tmp_path / "x.npy"], out=tmp_path / "out.npy", workers=7)
    np.testing.assert_array_equal(np.load(tmp_path / "out.npy"), EXPECTED)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="processes are not forked")
def test_a_child_of_a_killed_run_does_not_keep_its_output(tmp_path: Path) -> None:
    code = """
import os, signal, time
from pathlib import Path
from cqs.sources.unfinished import hold
hold(Path("out.npy").absolute())
end, start = os.pipe()
child = os.fork()
if child == 0:
    os.write(start, b".")
    time.sleep(100)
os.read(end, 1)  # otherwise this process may end before the child has begun
Path("child").write_text(str(child))
os.kill(os.getpid(), signal.SIGKILL)
"""
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, stdout=subprocess.DEVNULL, timeout=60, check=False)
    try:
        hold(tmp_path / "out.npy").release()
    finally:
        os.kill(int((tmp_path / "child").read_text()), signal.SIGKILL)


def test_a_name_that_is_too_long_is_refused(tmp_path: Path) -> None:
    said = r"`out` must be the name of a file|n\.npy cannot be written: .*; choose another path"
    with pytest.raises((OptionError, OutputError), match=said):
        cqs.attention(X, X, X, out=tmp_path / f"{'n' * 300}.npy")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("dtype", [np.float32, "float32"])
def test_the_dtype_of_a_file_may_be_spelt_as_in_numpy(dtype: Any, tmp_path: Path) -> None:
    assert ZarrFileOutput.create(tmp_path / "out.zarr", (1, 5, 2), dtype).finish().dtype == np.float32
    assert NpyOutput.create(tmp_path / "out.npy", (1, 5, 2), dtype).finish().dtype == np.float32


def test_without_locks_a_second_run_does_not_spoil_the_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some file systems of clusters have no locks, or only between processes of the same machine."""
    fcntl = pytest.importorskip("fcntl")

    def flock(*_: object) -> None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr(fcntl, "flock", flock)
    rows, target = np.ones((1, 5, 2), np.float32), tmp_path / "out.npy"
    first = NpyOutput.create(target, rows.shape, rows.dtype)
    first.write(None, 0, 5, rows)
    second = NpyOutput.create(target, rows.shape, rows.dtype)
    with pytest.raises(OutputError, match="was removed or replaced, perhaps by another run"):
        first.finish()
    assert not target.exists()
    second.write(None, 0, 5, rows)
    assert np.array_equal(second.finish(), rows)
    assert np.array_equal(np.load(target), rows)


def test_a_path_into_a_zarr_group_is_refused_with_what_to_give(tmp_path: Path) -> None:
    with pytest.raises(OptionError, match="member of a Zarr group, give an array"):
        cqs.attention(X, X, X, out=tmp_path / "group.zarr" / "out")


@pytest.mark.parametrize("name", ["mask", "bias"])
@pytest.mark.parametrize("is_path", [True, False])
def test_the_file_of_a_mask_or_bias_is_no_output(tmp_path: Path, name: str, is_path: bool) -> None:
    path = tmp_path / "x.npy"
    np.save(path, X)
    numbers = np.load(path, mmap_mode="r").reshape(1, -1)[:, :50]
    option = {name: numbers.view(bool)[:, :50] if name == "mask" else numbers}
    with pytest.raises(OptionError, match=f"`out` must not be an input: `{name}`"):
        cqs.attention(X, X, X, out=path if is_path else np.load(path, mmap_mode="r+"), **option)
    np.testing.assert_array_equal(np.load(path), X)
