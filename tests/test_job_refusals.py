"""Jobs: calls with other arguments are refused."""

import os
import sys
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import zarr
from budgets import MIB, least_named
from job_cases import Arrays, files, kept, saved
from systems import link

import cqs
from cqs.engines import Accept, LocalEngine
from cqs.errors import BudgetError, OptionError
from cqs.jobs import JobDirectory, Manifest
from cqs.masks import Causal, Dense, Documents, SlidingWindow
from cqs.schedule import Plan
from cqs.scores import ALiBi
from cqs.sources import NpyInput
from cqs.sources.overlap import is_in
from cqs.units import parse_bytes
from cqs.worker import Worker

pytestmark = pytest.mark.usefixtures("nothing_is_left_behind")


# Other calls are refused


OTHERS: dict[str, tuple[dict[str, Any], str]] = {
    "mask": ({"is_causal": False}, r"with `mask` Causal\(offset=0\), got NoMask\(\)"),
    "window": ({"is_causal": False, "mask": SlidingWindow(5)}, "with `mask`"),
    "scale": ({"scale": 0.5}, "with `scale` 0.25, got 0.5"),
    "softcap": ({"softcap": 2.0}, "with `softcap` none, got 2.0"),
    "bias": ({"bias": ALiBi.standard(4)}, "with `bias` none"),
    "workers": ({"workers": 13}, "`workers` must be 7, as when the job was started, got 13"),
    "strategy": ({"strategy": "tiles"}, "`strategy` must be 'cqs', as when"),
    "kernel": ({"kernel": "reference"}, "`kernel` must be '.*', as when"),
}


@pytest.mark.parametrize(("options", "message"), OTHERS.values(), ids=OTHERS)
def test_other_options_are_refused(qkv: Arrays, job: Path, options: dict[str, Any], message: str) -> None:
    cqs.work(*qkv, workers=7, is_causal=True, job=job, tasks=[0])
    for call in (cqs.attention, cqs.work, cqs.plan):
        with pytest.raises(cqs.errors.OptionError, match=message):
            call(*qkv, **{"is_causal": True} | options, job=job)
    assert kept(job) == [0]


@pytest.mark.parametrize("name", ["q", "k", "v"])
def test_other_numbers_are_refused(qkv: Arrays, job: Path, name: str) -> None:
    cqs.work(*qkv, workers=7, job=job, tasks=[0])
    others = [x.copy() for x in qkv]
    others["qkv".index(name)][-1, -1, -1] += 1e-6
    with pytest.raises(cqs.errors.OptionError, match=f"it was started with another `{name}`"):
        cqs.attention(*others, job=job)
    with pytest.raises(cqs.errors.OptionError, match="it was started with `q`"):
        cqs.attention(*[x.astype(np.float64) for x in qkv], job=job)


def test_the_numbers_of_masks_and_biases_count(qkv: Arrays, job: Path) -> None:
    mask, bias = np.ones((300, 300), bool), np.zeros((4, 1, 300), np.float32)
    cqs.work(*qkv, workers=7, mask=mask, bias=bias, job=job, tasks=[0])
    cqs.work(*qkv, mask=Dense(mask.copy()), bias=bias.copy(), job=job, tasks=[1])
    for changed in (mask, bias):
        changed[..., 0, 7] = 0.5
    mask[5, 5] = False
    with pytest.raises(cqs.errors.OptionError, match="with `mask`"):
        cqs.work(*qkv, mask=mask, bias=np.zeros_like(bias), job=job)
    with pytest.raises(cqs.errors.OptionError, match="with `bias`"):
        cqs.work(*qkv, mask=np.ones_like(mask), bias=bias, job=job)


def test_axes_that_stand_for_all_are_told_apart(qkv: Arrays, job: Path) -> None:
    seen, shift = np.arange(300) < 200, np.arange(300, dtype=np.float32)
    cqs.work(*qkv, workers=7, mask=seen[None, :], bias=shift[None, :], job=job, tasks=[0])
    with pytest.raises(cqs.errors.OptionError, match="with `mask`"):
        cqs.work(*qkv, mask=seen[:, None], bias=shift[None, :], job=job)
    with pytest.raises(cqs.errors.OptionError, match="with `bias`"):
        cqs.work(*qkv, mask=seen[None, :], bias=shift[:, None], job=job)


def test_another_call_that_begins_the_job_at_the_same_moment_is_told_apart(
    qkv: Arrays, job: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = JobDirectory.create

    def late(self: JobDirectory, values: Manifest) -> Manifest:
        monkeypatch.undo()
        cqs.work(*qkv, workers=7, mask=Causal(-2), job=job, tasks=[0])
        return real(self, values)

    monkeypatch.setattr(JobDirectory, "create", late)
    with pytest.raises(cqs.errors.OptionError, match=r"it was started with `mask` Causal\(offset=-2\)"):
        cqs.work(*qkv, workers=7, job=job)
    assert kept(job) == [0]


def test_many_numbers_of_a_mask_are_short_in_the_manifest(job: Path) -> None:
    x = np.zeros((1, 20_000, 4), np.float32)
    cqs.work(x, x, x, mask=Documents([10] * 2000), job=job, workers=2, tasks=[])
    assert (job / "job.json").stat().st_size < 3000
    with pytest.raises(cqs.errors.OptionError, match="with `mask`"):
        cqs.work(x, x, x, mask=Documents([10] * 1998 + [9, 11]), job=job)


def test_a_budget_that_is_too_small_for_the_tasks_is_refused(job: Path) -> None:
    x = np.zeros((4, 3000, 32), np.float32)
    cqs.work(x, x, x, workers=1, job=job, tasks=[])
    with pytest.raises(cqs.errors.BudgetError, match="`memory` must be at least"):
        cqs.attention(x, x, x, job=job, memory="3 MiB")


def test_files_that_have_not_changed_are_not_read_as_a_whole_to_see_it(
    tmp_path: Path, qkv: Arrays, job: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths = files(tmp_path)
    cqs.attention(*paths, workers=7, job=job)
    monkeypatch.setattr("cqs.jobs.job.contents_of", lambda *args: pytest.fail("it was read"))
    cqs.attention(*paths, job=job)


def test_a_copy_of_a_file_will_do_and_a_changed_file_will_not(tmp_path: Path, qkv: Arrays, job: Path) -> None:
    paths = files(tmp_path)
    cqs.work(*paths, workers=7, job=job, tasks=[0])
    (elsewhere := tmp_path / "elsewhere").mkdir()
    cqs.work(*saved(elsewhere, qkv), job=job, tasks=[1])
    cqs.work(*qkv, job=job, tasks=[2])
    os.utime(paths[1])
    cqs.work(*paths, job=job, tasks=[3])
    np.save(paths[2], qkv[2] + 1)
    with pytest.raises(cqs.errors.OptionError, match="another `v`"):
        cqs.work(*paths, job=job)
    assert kept(job) == [0, 1, 2, 3]


def test_strides_do_not_matter(qkv: Arrays, job: Path) -> None:
    cqs.work(*qkv, workers=7, job=job, tasks=[0])
    cqs.work(*[np.asfortranarray(x) for x in qkv], job=job, tasks=[1])
    wide = [np.repeat(x, 2, axis=-1)[..., ::2] for x in qkv]
    assert cqs.attention(*wide, job=job).tobytes() == cqs.attention(*qkv, workers=7).tobytes()


# Bad arguments


def test_masks_of_ones_own_are_refused(qkv: Arrays, job: Path) -> None:
    @dataclass(frozen=True)
    class Causal(cqs.masks.Causal):
        """A mask with the name of another."""

    with pytest.raises(cqs.errors.OptionError, match=r"must not contain a function .* take masks of `cqs\.masks`"):
        cqs.attention(*qkv, mask=Causal(), job=job)


def test_slopes_of_alibi_count(qkv: Arrays, job: Path) -> None:
    cqs.work(*qkv, workers=7, bias=ALiBi.standard(4), job=job, tasks=[0])
    with pytest.raises(cqs.errors.OptionError, match=r"with `bias` ALiBi\(slopes=\[0\.25,"):
        cqs.work(*qkv, bias=ALiBi((1, 1, 1, 1)), job=job)


@pytest.mark.parametrize("chunks", [(1, 300, 16), (4, 7, 16), (2, 100, 5)])
def test_zarr_arrays_are_known_by_their_numbers_and_their_files(
    tmp_path: Path, qkv: Arrays, job: Path, chunks: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    zarr = pytest.importorskip("zarr")
    expected = cqs.attention(*qkv, workers=7, job=job)  # with arrays in memory
    array = zarr.create_array(tmp_path / "q.zarr", data=qkv[0], chunks=chunks)
    given = tmp_path / "q.zarr", *qkv[1:]
    assert cqs.attention(*given, job=job).tobytes() == expected.tobytes()
    cqs.work(*given, workers=7, job=(other := job.with_name("other.job")))
    monkeypatch.setattr("cqs.sources.zarrs.ZarrInput.read", lambda *args: pytest.fail("it was read"))
    cqs.attention(*given, job=other)
    monkeypatch.undo()
    array[3, 200, 2] = 7
    with pytest.raises(cqs.errors.OptionError, match="another `q`"):
        cqs.attention(*given, job=other)


def places(tmp_path: Path) -> dict[str, tuple[Any, str]]:
    (tmp_path / "file").touch()
    (tmp_path / "full" / "results").mkdir(parents=True)
    (tmp_path / "full" / "thesis.tex").touch()
    return {
        "nowhere": (tmp_path / "none" / "run.job", "be in a directory that exists"),
        "a file": (tmp_path / "file", "be new, or the directory of a job"),
        "somebody's": (tmp_path / "full", "be new, or the directory of a job"),
        "no path": (7, "be a path, got 7"),
        "nothing": ("", "be a path, got ''"),
    }


@pytest.mark.parametrize("what", ["nowhere", "a file", "somebody's", "no path", "nothing"])
def test_what_is_no_place_for_a_job_is_refused(qkv: Arrays, tmp_path: Path, what: str) -> None:
    place, message = places(tmp_path)[what]
    for call in (cqs.attention, cqs.work, cqs.plan):
        with pytest.raises(cqs.errors.OptionError, match=message):
            call(*qkv, job=place)


def test_an_empty_directory_will_do(qkv: Arrays, job: Path) -> None:
    job.mkdir()
    cqs.attention(*qkv, job=job)
    assert kept(job)


def test_the_output_has_another_name(tmp_path: Path, qkv: Arrays) -> None:
    (tmp_path / "run.npy").mkdir()
    for out in (tmp_path / "run.npy", tmp_path / "run.npy" / "out.npy"):
        with pytest.raises(cqs.errors.OptionError, match=r"`(job|out)` must"):
            cqs.attention(*qkv, job=tmp_path / "run.npy", out=out)
    zarr.create_array(str(tmp_path / "out.zarr"), shape=(1,), dtype="f4")  # would be replaced, with the job
    with pytest.raises(
        cqs.errors.OptionError, match=r"`job` must not be `out`, nor be in it or contain it, got .*zarr;"
    ):
        cqs.attention(*qkv, job=tmp_path / "out.zarr" / "run.job", out=tmp_path / "out.zarr")


def double(score: Any, b: int, h: int, q_idx: Any, k_idx: Any) -> Any:
    return score * 2


@pytest.mark.parametrize(
    "options",
    [{"score_mod": double}, {"mask": cqs.masks.Predicate(lambda b, h, q, k: k <= q)}],
    ids=["score_mod", "Predicate"],
)
def test_functions_are_refused(qkv: Arrays, job: Path, options: dict[str, Any]) -> None:
    with pytest.raises(cqs.errors.OptionError, match="whether a function has changed cannot be checked"):
        cqs.attention(*qkv, **options, job=job)
    assert not job.exists()


def test_arrays_of_other_libraries_are_refused(qkv: Arrays, job: Path) -> None:
    xp = pytest.importorskip("array_api_strict")
    with pytest.raises(cqs.errors.BackendError, match="unless inputs are NumPy arrays or files"):
        cqs.attention(*[xp.asarray(x) for x in qkv], job=job)


def test_an_engine_that_runs_only_all_tasks_is_refused(qkv: Arrays, job: Path) -> None:
    class OldEngine:
        def run(self, plan: Plan, worker: Worker, accept: Accept) -> None:
            """Run all tasks."""

    with pytest.raises(cqs.errors.OptionError, match="`engine` must be able to run some"):
        cqs.attention(*qkv, job=job, engine=OldEngine())


@pytest.mark.parametrize("tasks", [7, "0", [0, 7], [-1], [0.5], slice("a"), slice(0, 1, 0), [True]])
def test_what_is_no_choice_of_tasks_is_refused(qkv: Arrays, job: Path, tasks: Any) -> None:
    with pytest.raises(cqs.errors.OptionError, match="`tasks` must be"):
        cqs.work(*qkv, workers=7, job=job, tasks=tasks)
    assert not job.exists()


def test_work_needs_a_job(qkv: Arrays) -> None:
    with pytest.raises(cqs.errors.OptionError, match="`job` must be a path, got None"):
        cqs.work(*qkv, job=None)
    with pytest.raises(TypeError, match="`score_mod` must be an option of `work`"):
        cqs.work(*qkv, job="x", score_mod=double)


def test_a_file_that_is_rewritten_through_a_memory_map_is_another_input(tmp_path: Path) -> None:
    path, rng = tmp_path / "q.npy", np.random.default_rng(0)
    np.save(path, rng.standard_normal((2, 300, 8), dtype=np.float32))
    call: dict[str, Any] = {"workers": 3, "job": tmp_path / "run.job"}
    cqs.attention(path, path, path, **call)
    times = path.stat()
    mapped = np.load(path, mmap_mode="r+")
    mapped[...] = rng.standard_normal(mapped.shape)
    mapped.flush()
    del mapped
    os.utime(path, ns=(times.st_atime_ns, times.st_mtime_ns))  # as on file systems that do not notice the write
    with pytest.raises(OptionError, match="`job` must be of this call: it was started with another `q`"):
        cqs.attention(path, path, path, **call)


@pytest.mark.skipif(sys.platform != "linux", reason="other systems set the time of a mapped file when they like")
def test_one_token_that_is_written_through_an_open_memory_map_is_noticed(tmp_path: Path) -> None:
    path = tmp_path / "x.npy"
    x = np.lib.format.open_memmap(path, "w+", np.float32, (2, 600, 4))
    x[...] = 2
    x.flush()
    os.utime(path, (0, 0))
    x[...] = 1  # from now on, the system does not notice writes to these pages
    if path.stat().st_mtime == 0:
        pytest.skip("this file system has no disk, and never notices")
    os.utime(path, (0, 0))
    cqs.attention(path, path, path, job=tmp_path / "job")
    x[:, 5] = 100
    with pytest.raises(OptionError, match="started with another `q`"):
        cqs.attention(path, path, path, job=tmp_path / "job")


def test_the_bias_of_every_head_counts(qkv: Arrays, job: Path) -> None:
    bias = np.zeros((4, 1, 300), np.float32)
    cqs.work(*qkv, workers=7, bias=bias, job=job, tasks=[0])
    bias[-1, 0, 7] = 5
    with pytest.raises(OptionError, match="with `bias`"):
        cqs.attention(*qkv, bias=bias, job=job)


@pytest.mark.parametrize("name", ["softcap", "bias"])
def test_an_option_that_is_left_out_later_is_refused(qkv: Arrays, job: Path, name: str) -> None:
    options: dict[str, Any] = {"softcap": 2.0, "bias": ALiBi.standard(4)}
    cqs.work(*qkv, workers=7, **options, job=job, tasks=[0])
    with pytest.raises(OptionError, match=f"with `{name}` .*, got none"):
        cqs.attention(*qkv, **options | {name: None}, job=job)


def test_a_file_that_is_read_in_another_way_is_another_input(tmp_path: Path, qkv: Arrays, job: Path) -> None:
    class Patched(NpyInput):
        def read(self, lead: Any, start: int, stop: int, *more: Any, **options: Any) -> np.ndarray:
            return super().read(lead, start, stop, *more, **options) * (np.arange(start, stop) != 5)[:, None]

    cqs.work(tmp_path / "q.npy", *qkv[1:], workers=7, job=job, tasks=[0])
    with closing(Patched(tmp_path / "q.npy")) as q, pytest.raises(OptionError, match="another `q`"):
        cqs.attention(q, *qkv[1:], job=job)


def test_the_last_head_of_a_file_may_be_rewritten_without_a_new_time(tmp_path: Path, qkv: Arrays, job: Path) -> None:
    path = tmp_path / "q.npy"
    cqs.work(path, *qkv[1:], workers=7, job=job, tasks=[0])
    times, mapped = path.stat(), np.load(path, mmap_mode="r+")
    mapped[-1] += 1
    mapped.flush()
    del mapped
    os.utime(path, ns=(times.st_atime_ns, times.st_mtime_ns))
    with pytest.raises(OptionError, match="another `q`"):
        cqs.attention(path, *qkv[1:], job=job)


def test_a_directory_with_results_of_somebody_else_is_refused(qkv: Arrays, job: Path) -> None:
    (job / "results").mkdir(parents=True)
    np.savez(job / "results" / "000000.npz", losses=[3, 2, 1])
    with pytest.raises(OptionError, match="be new, or the directory of a job"):
        cqs.attention(*qkv, job=job)
    assert list(np.load(job / "results" / "000000.npz")) == ["losses"]


def test_axes_that_were_broadcast_by_the_caller_are_told_apart(qkv: Arrays, job: Path) -> None:
    shift = np.arange(300, dtype=np.float32)
    cqs.work(*qkv, workers=7, bias=np.broadcast_to(shift, (300, 300)), job=job, tasks=[0])
    with pytest.raises(OptionError, match="with `bias`"):
        cqs.attention(*qkv, bias=np.broadcast_to(shift[:, None], (300, 300)), job=job)


def test_the_budget_that_is_named_for_the_tasks_of_a_job_is_the_least(job: Path) -> None:
    x, engine = np.zeros((4, 3000, 32), np.float32), LocalEngine(4)
    cqs.work(x, x, x, workers=7, job=job, tasks=[])
    with pytest.raises(BudgetError, match="for tasks of this size") as refused:
        cqs.plan(x, x, x, job=job, engine=engine, memory="1 MiB")
    least = parse_bytes("memory", least_named(refused.value))
    assert cqs.plan(x, x, x, job=job, engine=engine, memory=least).projected_bytes <= least
    with pytest.raises(BudgetError):
        cqs.plan(x, x, x, job=job, engine=engine, memory=least - MIB // 10 - 1)


def test_a_bias_of_the_same_bytes_and_another_type_is_refused(qkv: Arrays, job: Path) -> None:
    bias = np.eye(300, dtype=np.float16)
    cqs.work(*qkv, bias=bias, workers=7, job=job, tasks=[0])
    with pytest.raises(OptionError, match="started with `bias`"):
        cqs.attention(*qkv, bias=bias.view(pytest.importorskip("ml_dtypes").bfloat16), job=job)


def test_an_argument_of_a_mask_that_is_left_out_later_is_refused(qkv: Arrays, job: Path) -> None:
    cqs.work(*qkv, mask=Documents([100, 200], is_causal=True, window=20), workers=7, job=job, tasks=[0])
    with pytest.raises(OptionError, match="started with `mask`"):
        cqs.attention(*qkv, mask=Documents([100, 200], is_causal=True), job=job)


def test_a_link_to_a_file_in_a_directory_is_in_it(tmp_path: Path) -> None:
    (out := tmp_path / "out.zarr").mkdir()
    (out / "k.npy").touch()
    link(tmp_path / "k.npy", out / "k.npy")
    link(tmp_path / "other.zarr", out)
    assert is_in(tmp_path / "k.npy", out)
    assert is_in(tmp_path / "k.npy", tmp_path / "other.zarr")
