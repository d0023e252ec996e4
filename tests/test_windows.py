"""Files on Windows, which is simulated elsewhere: `os` lacks functions, and open files cannot be renamed or removed.

The simulation needs Linux, where /proc tells which files are open.
"""

import os
import shutil
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import zarr
from systems import IS_WINDOWS

import cqs
from cqs.cli.files import read_array
from cqs.errors import OptionError, OutputError
from cqs.sources.npy_output import NpyOutput
from cqs.sources.overlap import is_same_file
from cqs.sources.unfinished import rename
from cqs.testing import assert_exact

X = np.random.default_rng(0).standard_normal((2, 600, 8)).astype(np.float32)

TAKEN = "used by another process|denied|Sharing violation" if IS_WINDOWS else "used by another process"
pytestmark = pytest.mark.skipif(
    not (IS_WINDOWS or Path("/proc/self/fd").is_dir()), reason="needs Windows, or Linux, which tells what is open"
)


def is_open(path: Any) -> bool:
    """Return whether this process has a file open, or any file in a directory."""
    places = []
    for number in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):  # closed meanwhile, by another thread
            places.append(Path(os.readlink(f"/proc/self/fd/{number}")))
    return any(place.is_relative_to(os.path.realpath(path)) for place in places)


def closed_only(call: Callable[..., Any]) -> Callable[..., Any]:
    def guarded(path: Any, *others: Any, **options: Any) -> Any:
        if any(map(is_open, [path, *others])):
            raise PermissionError(13, "The process cannot access the file because it is being used by another process")
        if call.__name__ == "rename" and os.path.lexists(others[0]):
            raise FileExistsError(17, "Cannot create a file when that file already exists")
        return call(path, *others, **options)

    return guarded


def lock(file: int, mode: int, n_bytes: int) -> None:
    """Lock a file as Windows does, for one opening of it."""
    import fcntl

    assert (mode, n_bytes) == (2, 1)
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise PermissionError(13, "Permission denied") from None


@pytest.fixture(autouse=True)
def _windows(monkeypatch: pytest.MonkeyPatch) -> None:
    if IS_WINDOWS:
        return
    opened, synced = os.open, os.fsync

    def open_file(path: Any, flags: int, *others: Any, **options: Any) -> int:
        if os.path.isdir(path):
            raise PermissionError(13, "Permission denied")
        return opened(path, flags, *others, **options)

    def sync_written(file: int) -> None:
        if not int(Path(f"/proc/self/fdinfo/{file}").read_text().split()[3], 8) & (os.O_RDWR | os.O_WRONLY):
            raise OSError(9, "Bad file descriptor")
        synced(file)

    for name in ("preadv", "pwrite", "posix_fallocate", "sched_getaffinity"):
        monkeypatch.delattr(os, name)
    monkeypatch.setattr(os, "process_cpu_count", os.cpu_count, raising=False)  # that of Linux asks for the affinity
    for name in ("rename", "replace", "unlink"):
        monkeypatch.setattr(os, name, closed_only(getattr(os, name)))
    monkeypatch.setattr(os, "open", open_file)
    monkeypatch.setattr(os, "fsync", sync_written)
    monkeypatch.setattr(shutil, "_use_fd_functions", False)
    monkeypatch.setattr(shutil, "_rmtree_impl", shutil._rmtree_unsafe)
    monkeypatch.setitem(sys.modules, "msvcrt", SimpleNamespace(LK_NBLCK=2, locking=lock))
    for module in ("files", "unfinished"):
        monkeypatch.setattr(f"cqs.sources.{module}._IS_WINDOWS", True)


def test_files_are_read_and_written(tmp_path: Path) -> None:
    paths = [str(tmp_path / f"{name}.npy") for name in "qkv"]
    for path in paths:
        np.save(path, X)
    for _ in range(2):  # the second run replaces the output of the first
        out = cqs.attention(*paths, out=tmp_path / "out.npy", memory="2 MiB")
        assert_exact(np.array(out), X, X, X)
        del out
    assert {path.name for path in tmp_path.iterdir()} == {"q.npy", "k.npy", "v.npy", "out.npy"}


def test_a_name_that_is_taken_is_said(tmp_path: Path) -> None:
    np.save(tmp_path / "out.npy", X)
    seen: list[int] = []
    with open(tmp_path / "out.npy", "rb"), pytest.raises(OutputError, match=TAKEN):
        cqs.attention(X, X, X, out=tmp_path / "out.npy", progress=lambda done, n: seen.append(done))
    assert not seen  # it is said before anything is computed
    assert [path.name for path in tmp_path.iterdir()] == ["out.npy"]


def test_zarr_arrays_are_written(tmp_path: Path) -> None:
    zarr.create_array(str(tmp_path / "q.zarr"), data=X)
    for _ in range(2):
        out = cqs.attention(*3 * [tmp_path / "q.zarr"], out=tmp_path / "out.zarr")
        assert_exact(out[...], X, X, X)
    assert {path.name for path in tmp_path.iterdir()} == {"q.zarr", "out.zarr"}


def test_jobs_resume(tmp_path: Path) -> None:
    for _ in range(2):
        assert_exact(cqs.attention(X, X, X, job=tmp_path / "run.job", workers=7), X, X, X)
    assert len(list((tmp_path / "run.job" / "results").iterdir())) == 7


@pytest.mark.parametrize("name", ["out.npy", "out.zarr"])
def test_two_runs_do_not_write_one_output_at_once(tmp_path: Path, name: str) -> None:
    def again(done: int, n: int) -> None:
        if done == 3:
            with pytest.raises(OutputError, match="another run is writing it"):
                cqs.attention(X, X, X + 1, out=tmp_path / name)

    out = cqs.attention(X, X, X, out=tmp_path / name, workers=7, progress=again)
    assert_exact(np.array(out[...]), X, X, X)
    assert [path.name for path in tmp_path.iterdir()] == [name]


def test_a_file_that_another_program_reads_for_a_moment_is_replaced(tmp_path: Path) -> None:
    """As virus scanners do with new files."""
    path = tmp_path / "out.npy"
    np.save(path, X)
    with open(path, "rb") as file:
        timer = threading.Timer(0.2, file.close)
        timer.start()
        assert_exact(np.array(cqs.attention(X, X, X, out=path)), X, X, X)
        timer.join()


def test_a_run_that_waits_to_rename_its_output_still_holds_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file is closed by then, and another run could write to it."""
    path, refused = tmp_path / "out.npy", []

    def waiting(unfinished: Path, target: Path) -> None:
        with pytest.raises(OutputError, match="another run is writing it"):
            NpyOutput.create(path, X.shape, X.dtype)
        refused.append(target)
        rename(unfinished, target)

    monkeypatch.setattr("cqs.sources.unfinished.rename", waiting)
    assert_exact(np.array(cqs.attention(X, X, X, out=path)), X, X, X)
    assert refused == [path]


def test_files_without_numbers_are_told_apart_by_their_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    one, other = tmp_path / "one", tmp_path / "other"
    monkeypatch.setattr(Path, "stat", lambda *_, **__: os.stat_result((0,) * 10))
    assert is_same_file(one, other / ".." / "one")
    assert not is_same_file(one, other)


def test_a_truncated_array_of_an_option_is_not_taken_for_a_lack_of_memory(tmp_path: Path) -> None:
    np.save(path := tmp_path / "bias.npy", X)
    os.truncate(path, 1000)
    with pytest.raises(OptionError, match=r"be a complete \.npy file"):
        read_array("--bias", str(path))


def test_nothing_remains_of_a_longer_output_of_a_killed_run(tmp_path: Path) -> None:
    (tmp_path / "out.npy.unfinished").write_bytes(bytes(1 << 20))
    out = cqs.attention(X, X, X, out=tmp_path / "out.npy")
    assert (tmp_path / "out.npy").stat().st_size == out.offset + out.nbytes


def test_a_result_is_kept_where_a_killed_run_has_left_a_longer_one(job: Path) -> None:
    cqs.work(X, X, X, workers=7, job=job, tasks=[0])
    (job / "results" / "000003.npz.unfinished").write_bytes(bytes(1 << 20))
    assert cqs.work(X, X, X, job=job) == 0
