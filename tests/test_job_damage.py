"""Jobs: damaged files, full disks and denied access do no harm, and results that are there stay there."""

import errno
import io
import json
import shutil
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from job_cases import Arrays, kept, usage
from systems import IS_WINDOWS

import cqs
from cqs import ArraySource
from cqs.engines import LocalEngine
from cqs.errors import OptionError, SourceError
from cqs.events import Event, TaskDone
from cqs.jobs import JobDirectory, records
from cqs.jobs.manifest import _hash
from cqs.sources.unfinished import hold
from cqs.testing import assert_exact
from cqs.worker import Worker

pytestmark = pytest.mark.usefixtures("nothing_is_left_behind")


def test_a_result_that_was_cut_off_is_computed_again(qkv: Arrays, job: Path) -> None:
    expected = cqs.attention(*qkv, workers=7, job=job)
    for name, size in (("000002", 0), ("000005", 1000)):
        with (job / "results" / f"{name}.npz").open("r+b") as file:
            file.truncate(size)
    assert kept(job) == [0, 1, 3, 4, 6]
    assert cqs.attention(*qkv, job=job).tobytes() == expected.tobytes()


@pytest.mark.parametrize("where", [0.3, 0.6, 0.95])
def test_results_that_are_damaged_are_removed_and_named(qkv: Arrays, job: Path, where: float) -> None:
    expected = cqs.attention(*qkv, workers=7, job=job)
    for name in ("000002.npz", "000004.npz"):
        path = job / "results" / name
        damaged = bytearray(path.read_bytes())
        damaged[int(len(damaged) * where)] ^= 1
        path.write_bytes(damaged)
    with pytest.raises(cqs.errors.SourceError, match=r"000002\.npz is damaged.*; removed 2 results: run again"):
        cqs.attention(*qkv, job=job)
    assert kept(job) == [0, 1, 3, 5, 6]
    assert cqs.attention(*qkv, job=job).tobytes() == expected.tobytes()


def test_a_result_that_lacks_a_byte_is_removed_as_well(qkv: Arrays, job: Path) -> None:
    expected = cqs.attention(*qkv, workers=7, job=job)
    path = job / "results" / "000003.npz"
    path.write_bytes(path.read_bytes()[1:])  # the archive's directory then points to before the start
    with pytest.raises(cqs.errors.SourceError, match=r"000003\.npz is damaged.*; removed 1 result: run again"):
        cqs.attention(*qkv, job=job)
    assert cqs.attention(*qkv, job=job).tobytes() == expected.tobytes()


def test_results_of_a_plan_with_another_balance_are_refused(job: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    x, distances = np.ones((1, 1024, 4), np.float32), np.arange(1, 1024, 2)[:, None] - np.arange(1024)
    layout = (distances >= 0) & (distances <= 500)
    layout[-1, ::2] = True
    cqs.attention(x, x, x, mask=cqs.masks.Blocks(layout, (2, 1)), workers=3, job=job)
    monkeypatch.setattr("cqs.masks.blocks._MOST_PADDING", 1000)  # as another version might
    with pytest.raises(SourceError, match=r"npz has other tiles than its task.*finish the job with that") as caught:
        cqs.attention(x, x, x, mask=cqs.masks.Blocks(layout, (2, 1)), workers=3, job=job)
    assert not any(word in str(caught.value) for word in ("damaged", "disk", "delete"))
    assert kept(job) == [0, 1, 2]


def test_results_of_other_tasks_and_other_jobs_are_none_of_this_one(job: Path) -> None:
    x, y = np.random.default_rng(0).standard_normal((2, 2, 700, 8), dtype=np.float32)  # groups of equal size
    expected = cqs.attention(x, x, x, workers=7, job=job)
    cqs.attention(y, y, y, workers=7, job=(other := job.with_name("other.job")))
    (job / "results" / "000004.npz").replace(job / "results" / "000003.npz")
    (other / "results" / "000005.npz").replace(job / "results" / "000005.npz")
    assert kept(job) == [0, 1, 2, 6]
    assert cqs.attention(x, x, x, job=job).tobytes() == expected.tobytes()


def test_a_run_whose_job_was_begun_anew_by_another_writes_nothing_to_it(job: Path) -> None:
    x, y = np.random.default_rng(0).standard_normal((2, 2, 700, 8), dtype=np.float32)

    def begin_anew(event: Event) -> None:
        if isinstance(event, TaskDone) and event.task == 2:
            shutil.rmtree(job)
            cqs.work(y, y, y, workers=7, job=job, tasks=[0])

    with pytest.raises(cqs.errors.OutputError, match="it was removed, belongs to another job now"):
        cqs.work(x, x, x, workers=7, job=job, engine=LocalEngine(1), on_event=begin_anew)
    assert kept(job) == [0]
    assert cqs.attention(y, y, y, job=job).tobytes() == cqs.attention(y, y, y, workers=7).tobytes()


def test_anyone_can_read_a_result(qkv: Arrays, job: Path) -> None:
    cqs.work(*qkv, workers=7, job=job, tasks=[3])
    plan, found = cqs.plan(*qkv, job=job), []
    worker = Worker.of(plan, ArraySource(*qkv))
    with np.load(job / "results" / "000003.npz") as arrays:
        assert sorted(arrays) == ["lse", "out", "rest", "tiles.sha256"]
        found = [arrays[name] for name in ("out", "lse", "rest")]
    partials = worker.run(plan.task(3)).partials
    np.testing.assert_array_equal(found[0], np.concatenate([p.out for p in partials], axis=-2))
    np.testing.assert_array_equal(found[1], np.concatenate([p.lse for p in partials], axis=-1))
    np.testing.assert_array_equal(found[2], np.concatenate([p.rest for p in partials], axis=-1))


@pytest.mark.parametrize(
    ("manifest", "message"),
    [
        ("", "Expecting value"),
        ("[]", "not in the format cqs.job/6"),
        ('{"format": "cqs.job/2"}', "not in the format cqs.job/6"),
        ("7", "TypeError"),
        ("[" * 100_000, "RecursionError"),
        ('{"format": "cqs.job/9"}', "not in the format"),
        ('{"format": "cqs.job/6"}', "KeyError"),
        (None, "Permission denied" if IS_WINDOWS else "Is a directory"),
    ],
)
def test_a_manifest_that_cannot_be_read_is_refused(qkv: Arrays, job: Path, manifest: str | None, message: str) -> None:
    cqs.work(*qkv, job=job, workers=7, tasks=[])
    (job / "job.json").unlink()
    if manifest is None:
        (job / "job.json").mkdir()
    else:
        (job / "job.json").write_text(manifest)
    with pytest.raises(cqs.errors.OptionError, match=rf"`job` must have a job\.json that can be read, .*{message}"):
        cqs.attention(*qkv, job=job)


@pytest.mark.parametrize("novelty", ["format", "value", "value of the grain"])
def test_a_job_of_another_version_is_not_said_to_be_removed(qkv: Arrays, job: Path, novelty: str) -> None:
    cqs.work(*qkv, job=job, workers=7, tasks=[0])
    values = json.loads((job / "job.json").read_text())
    del values["sha256"]
    if novelty == "format":
        values["format"] = "cqs.job/99"
    else:
        (values if novelty == "value" else values["cut"]["grain"])["novel"] = True
    (job / "job.json").write_text(json.dumps(values | {"sha256": _hash(values)}))
    with pytest.raises(OptionError, match=r"(job/99|novel).*finish it with the version of cqs that began") as refusal:
        cqs.attention(*qkv, job=job)
    assert "remove the" not in str(refusal.value)
    assert len(list((job / "results").iterdir())) == 1


def test_a_manifest_that_was_edited_is_refused(qkv: Arrays, job: Path) -> None:
    cqs.attention(*qkv, job=job, workers=7)
    text = (job / "job.json").read_text()
    assert '"n_tasks": 7,' in text
    (job / "job.json").write_text(text.replace('"n_tasks": 7,', '"n_tasks": 3,'))
    with pytest.raises(cqs.errors.OptionError, match=r"job\.json .*: it was changed after it was written"):
        cqs.attention(*qkv, job=job)


def test_results_that_cannot_be_read_are_not_removed(qkv: Arrays, job: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = cqs.attention(*qkv, job=job, workers=7).tobytes()
    denied, damaged = (job / "results" / f"{i:06}.npz" for i in (3, 1))
    damaged.write_bytes(damaged.read_bytes()[:-900] + bytes(900))
    opened = records.zipfile.ZipFile

    def open_or_deny(path: Any, *mode: str) -> Any:
        if path == denied:
            raise PermissionError(errno.EACCES, "Permission denied")
        return opened(path, *mode)

    directory = JobDirectory(job)
    with monkeypatch.context() as patch:
        patch.setattr("cqs.jobs.records.zipfile.ZipFile", open_or_deny)
        assert directory.drop_damaged(directory.manifest()) == [1]
    assert denied.exists()
    assert cqs.attention(*qkv, job=job).tobytes() == expected


def test_a_disk_without_room_is_found_out_at_the_start(qkv: Arrays, job: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    needed = cqs.plan(*qkv, workers=7).traffic.results
    monkeypatch.setattr("shutil.disk_usage", lambda _: usage(needed // 2))
    with pytest.raises(cqs.errors.OutputError, match=r"needs .* for results, .* are free; free some"):
        cqs.attention(*qkv, job=job, workers=7)
    assert not job.exists()
    monkeypatch.undo()
    cqs.work(*qkv, job=job, workers=7, tasks=range(4))
    monkeypatch.setattr("shutil.disk_usage", lambda _: usage(needed // 2))
    cqs.attention(*qkv, job=job)  # only three results are left to write


def test_an_output_on_the_same_disk_counts(qkv: Arrays, job: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    traffic, out = cqs.plan(*qkv, workers=7).traffic, job.parent / "out.npy"
    monkeypatch.setattr("shutil.disk_usage", lambda _: usage(traffic.results, reserved=1 << 30))
    with pytest.raises(cqs.errors.OutputError, match=r"needs .* for results, .* are free beside the output; free some"):
        cqs.attention(*qkv, job=job, workers=7, out=out)
    assert not job.exists()
    out.with_name("out.npy.unfinished").write_bytes(bytes(traffic.written))  # a killed run has left its space
    cqs.attention(*qkv, job=job, workers=7, out=out)


def test_a_disk_that_fills_up_leaves_what_was_kept(qkv: Arrays, job: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write = records._write

    def fail(archive: Any, name: str, *args: Any, **options: Any) -> None:
        if len(kept(job)) == 2 and name == "lse":
            raise OSError(errno.ENOSPC, "No space left on device")
        write(archive, name, *args, **options)

    monkeypatch.setattr(records, "_write", fail)
    with pytest.raises(cqs.errors.OutputError, match=r"000002\.npz cannot be written: No space left .* are safe"):
        cqs.attention(*qkv, workers=7, job=job, engine=LocalEngine(1))
    assert sorted(path.name for path in (job / "results").iterdir()) == ["000000.npz", "000001.npz"]
    monkeypatch.undo()
    assert cqs.attention(*qkv, job=job).tobytes() == cqs.attention(*qkv, workers=7).tobytes()


def test_what_a_killed_run_has_left_of_a_result_is_taken_over(qkv: Arrays, job: Path) -> None:
    cqs.work(*qkv, workers=7, job=job, tasks=[0])
    (job / "results" / "000003.npz.unfinished").write_bytes(b"of a run that was killed" * 100_000)
    cqs.work(*qkv, job=job)
    assert sorted(path.name for path in (job / "results").iterdir()) == [f"{i:06}.npz" for i in range(7)]


def test_a_result_that_another_run_is_writing_is_left_to_it(qkv: Arrays, job: Path) -> None:
    cqs.work(*qkv, workers=7, job=job, tasks=[0])
    held = hold(job / "results" / "000003.npz")
    try:
        assert cqs.work(*qkv, job=job) == 1
    finally:
        held.release()
    assert cqs.work(*qkv, job=job) == 0


def test_a_result_that_is_exchanged_during_a_run_is_not_merged(qkv: Arrays, job: Path) -> None:
    cqs.attention(*qkv, workers=7, job=job)
    cqs.attention(*qkv, workers=7, scale=1.0, job=(other := job.with_name("other.job")))

    def exchange(event: object) -> None:
        if isinstance(event, cqs.events.ResultLoaded) and event.task == 0:
            shutil.copy(other / "results" / "000006.npz", job / "results")

    with pytest.raises(SourceError, match="of another job"):
        cqs.attention(*qkv, job=job, on_event=exchange)


def test_without_links_a_run_that_is_overtaken_leaves_the_manifest(
    qkv: Arrays, job: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cqs.work(*qkv, workers=7, job=(first := job.with_name("first.job")), tasks=[0])

    def overtake(*args: Any) -> None:
        shutil.copy(first / "job.json", job)
        raise OSError(errno.EPERM, "a file system without links")

    monkeypatch.setattr("os.link", overtake)
    with pytest.raises(OptionError, match="started with `scale`"):
        cqs.work(*qkv, workers=7, scale=1.0, job=job)
    assert JobDirectory(job).manifest() == JobDirectory(first).manifest()


def test_a_run_that_was_killed_before_its_manifest_does_not_block_the_job(qkv: Arrays, job: Path) -> None:
    (job / "results").mkdir(parents=True)
    (job / ".job.json.0123").write_text("{")
    assert cqs.work(*qkv, workers=7, job=job) == 0


def test_a_job_stays_where_it_is_if_the_directory_changes(
    qkv: Arrays, job: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def leave(event: object) -> None:
        if isinstance(event, cqs.events.ResultSaved):
            monkeypatch.chdir(job)

    monkeypatch.chdir(job.parent)
    assert_exact(cqs.attention(*qkv, workers=7, job=job.name, on_event=leave), *qkv)


def test_results_outlast_a_disk_that_cannot_read(qkv: Arrays, job: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Failing(io.FileIO):
        def read(self, size: int = -1) -> bytes:
            raise OSError(errno.EIO, "Input/output error")

    def opened(path: Any, *how: Any, usual: Any = io.open, **more: Any) -> Any:
        return Failing(path) if str(path).endswith(".npz") else usual(path, *how, **more)

    cqs.work(*qkv, workers=7, job=job)
    with monkeypatch.context() as disk, pytest.raises(SourceError, match="check the disk"):
        cqs.attention(*qkv, job=job, on_event=lambda e: e.kind == "ResultLoaded" and disk.setattr(io, "open", opened))
    assert kept(job) == list(range(7))


@pytest.mark.usefixtures("ctrl_c_is_heard")
def test_ctrl_c_waits_for_a_result_that_is_being_saved(qkv: Arrays, job: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(path: Path, try_hold: Any = records.try_hold) -> Any:
        held = try_hold(path)
        signal.raise_signal(signal.SIGINT)
        return held

    monkeypatch.setattr(records, "try_hold", interrupted)
    with pytest.raises(KeyboardInterrupt):
        cqs.work(*qkv, workers=7, job=job, engine=LocalEngine(1))
    assert kept(job) == [0]
