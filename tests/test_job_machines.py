"""Jobs that several machines work on: what others have computed is loaded, and all need the same kernel."""

import shutil
import tracemalloc
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from budgets import tracing
from job_cases import kept

import cqs
from cqs.engines import LocalEngine
from cqs.errors import BudgetError, OutputError, SourceError
from cqs.events import Event, TaskDone
from cqs.jobs import JobDirectory
from cqs.testing import assert_exact
from cqs.trace import Recorder

Arrays = list[np.ndarray]


@pytest.mark.parametrize("is_on_disk", [False, True])
def test_what_another_run_computes_meanwhile_is_loaded(
    qkv: Arrays, job: Path, tmp_path: Path, is_on_disk: bool
) -> None:
    files = [tmp_path / f"{name}.npy" for name in "qkv"]
    for file, x in zip(files, qkv, strict=True):
        np.save(file, x)
    recorder, others = Recorder(), slice(4, 11)

    def on_event(event: Event) -> None:
        recorder(event)
        if isinstance(event, TaskDone) and event.task == 2:
            cqs.work(*qkv, job=job, tasks=others)

    given, options = files if is_on_disk else qkv, {"memory": "8 MiB"} if is_on_disk else {}
    out = cqs.attention(*given, workers=13, job=job, engine=LocalEngine(1), on_event=on_event, **options)
    done = [e.task for e in recorder.events if isinstance(e, TaskDone)]
    assert done == [i for i in range(13) if i not in range(13)[others]]
    assert out.tobytes() == cqs.attention(*qkv, workers=13, engine=LocalEngine(1), **options).tobytes()


def test_a_complete_job_is_merged_within_a_budget_that_its_tasks_have_filled(
    job: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("zarr")
    x = np.random.default_rng(0).standard_normal((2, 6000, 64), np.float32)
    np.save(path := tmp_path / "x.npy", x)
    how = {"is_causal": True, "memory": 8 << 20, "job": job, "engine": LocalEngine(1)}
    cqs.attention(x[:, :9], x, x, out=tmp_path / "first.zarr")  # imports
    cqs.work(path, path, path, **how, tasks=slice(1, None))
    merge = partial(cqs.attention, path, path, path, **how, out=tmp_path / "out.zarr", return_lse=True)
    with pytest.raises(BudgetError):
        merge()
    cqs.work(path, path, path, **how)
    with tracing():
        out, _ = merge()
        assert tracemalloc.get_traced_memory()[1] <= how["memory"]
    assert_exact(out[...], x, x, x, is_causal=True)
    monkeypatch.setattr("cqs.api.counting", lambda *_: shutil.rmtree(job / "results"))  # after planning
    with pytest.raises(SourceError, match="results were removed"):
        merge()


def test_a_kernel_for_gpus_wants_one(qkv: Arrays, job: Path) -> None:
    cqs.work(*qkv, workers=7, job=job, tasks=[])
    begun = JobDirectory(job).manifest()
    (job / "job.json").write_text(replace(begun, kernel="gemm").to_json())
    with pytest.raises(cqs.errors.OptionError, match="`backend` must be 'cupy', as when the job was started"):
        cqs.attention(*qkv, job=job)


def test_a_job_that_was_started_with_numba_wants_it(qkv: Arrays, job: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cqs.work(*qkv, workers=7, job=job, tasks=[], kernel="numba")
    monkeypatch.setattr("cqs.jobs.job.unusable", lambda: "no numba")
    for kernel in ("auto", "numba"):
        with pytest.raises(
            cqs.errors.OptionError, match=r"must be 'numba', as when the job was started, got none \(no numba\); inst"
        ):
            cqs.attention(*qkv, job=job, kernel=kernel)


def test_a_job_may_be_started_where_numba_does_not_work(
    qkv: Arrays, job: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cqs.jobs.job.unusable", lambda: "no folder for compiled code")
    assert np.array_equal(cqs.attention(*qkv, workers=7, job=job), cqs.attention(*qkv, workers=7, kernel="numpy"))
    assert JobDirectory(job).manifest().kernel == "numpy"


def test_tasks_may_come_from_a_generator(qkv: Arrays, job: Path) -> None:
    assert cqs.work(*qkv, workers=7, job=job, tasks=(i for i in (1, 4))) == 5
    assert kept(job) == [1, 4]


def test_a_job_may_be_begun_while_another_run_looks_at_its_directory(
    job: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job.mkdir()
    listed = Path.iterdir

    def begun_just_before(path: Path) -> Any:
        (job / "job.json").touch()
        return listed(path)

    monkeypatch.setattr(Path, "iterdir", begun_just_before)
    JobDirectory(job).check_place()


def test_an_old_run_does_not_remove_the_results_of_a_new_job(qkv: Arrays, job: Path) -> None:
    def start_over(done: int, _: int) -> None:
        if done == 2:
            shutil.rmtree(job)
            cqs.work(*qkv, workers=7, job=job, scale=1.0)

    cqs.work(*qkv, workers=7, job=job)
    with pytest.raises(OutputError, match="belongs to another job now"):
        cqs.attention(*qkv, job=job, progress=start_over)
    assert kept(job) == list(range(7))
