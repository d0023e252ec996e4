"""`cqs run --job`, `--tasks`, and `cqs job`."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import cuda_emulation  # noqa: F401  # what the library's CUDA kernels do, for the fake
import numpy as np
import pytest
from command_line import Run
from job_cases import kept

import cqs
from cqs.cli.files import MappedFiles

pytestmark = pytest.mark.usefixtures("qkv")
RUN = "run q.npy k.npy v.npy"


def test_shares_are_put_together(cli: Run, tmp_path: Path) -> None:
    for i in range(3):
        code, out, err = cli(f"{RUN} --workers 13 --causal --job run.job --tasks {i}::4")
        assert (code, err) == (0, "")
    assert "computed 3 tasks; 10 of 13 results in run.job" in " ".join(out.split())
    assert "3 tasks missing: 3, 7, 11" in " ".join(out.split())
    assert not (tmp_path / "out.npy").exists()
    code, out, err = cli(f"{RUN} --causal --job run.job -o out.npy --lse lse.npy")
    assert (code, err) == (0, "")
    assert "computed 3 tasks; 13 of 13 results in run.job" in " ".join(out.split())
    q, k, v = (np.load(f"{name}.npy") for name in "qkv")
    expected, lse = cqs.attention(q, k, v, workers=13, is_causal=True, return_lse=True)
    assert np.load("out.npy").tobytes() == expected.tobytes()
    assert np.load("lse.npy").tobytes() == lse.tobytes()


def test_verify_checks_the_borders_of_a_job(cli: Run) -> None:
    assert cli(f"{RUN} -o out.npy --causal --workers 7 --job run.job")[0] == 0
    verify, out = "verify q.npy k.npy v.npy out.npy --causal --rows 1", np.load("out.npy")
    assert cli(f"{verify} --job run.job")[0] == 0
    out[..., 3 * out.shape[-2] // 7, :] += 1
    np.save("out.npy", out)
    assert [cli(line)[0] for line in (verify, f"{verify} --job run.job")] == [0, 1]
    assert "`--job` must be the directory of a job, got typo.job" in cli(f"{verify} --job typo.job")[2]


@pytest.mark.usefixtures("machine")
@pytest.mark.parametrize("how", ["--backend cupy --kernel gemm", "--memory 2MiB"])
def test_verify_takes_a_job_that_could_not_be_continued(how: str, cli: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    assert cli(f"{RUN} -o out.npy --softcap 5 --job run.job {how}")[0] == 0
    monkeypatch.setattr("os.access", lambda path, mode: not mode & os.W_OK)
    verify = "verify q.npy k.npy v.npy out.npy --rows 8 --job run.job"
    assert cli(f"{verify} --softcap 5")[0] == 0
    assert "must be of this call" in cli(verify)[2]
    assert "as when the job was started" in cli(f"{verify} --softcap 5 --workers 99")[2]


def test_a_job_says_how_far_it_has_come(cli: Run) -> None:
    cli(f"{RUN} --workers 7 --window 20 --job run.job --tasks 1,2,6 -q")
    code, out, _ = cli("job run.job")
    said = " ".join(out.split())
    assert code == 0
    assert "3 of 7 results in run.job" in said
    assert "4 tasks missing: 0, 3-5" in said
    assert "SlidingWindow" in said
    assert "7 tasks: cqs, 7 workers" in said
    assert "q.npy" in said
    code, out, _ = cli("job run.job --json")
    found = json.loads(out)
    assert (found["n_tasks"], found["n_done"], found["missing"]) == (7, 3, "0, 3-5")
    assert found["manifest"]["cut"]["workers"] == 7
    cli(f"{RUN} --window 20 --job run.job -o out.npy -q")
    assert "7 of 7 results in run.job" in cli("job run.job")[1]


def test_json_says_what_was_computed(cli: Run) -> None:
    code, out, _ = cli(f"{RUN} --workers 7 --job run.job --tasks :2 --json")
    found = json.loads(out)
    assert code == 0
    assert (found["counters"]["n_tasks"], found["job"]["n_done"], found["out"]) == (2, 2, None)
    assert 0 < found["counters"]["saved"] == found["job"]["n_bytes"]


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (RUN, "the following arguments are required: -o/--out; see `cqs run --help`"),
        (f"{RUN} --tasks 0", "`--tasks` must be given with --job, got no --job; it keeps the results of these tasks"),
        (f"{RUN} --job j --tasks 0 -o out.npy", "`-o` must be left out with --tasks, got out.npy; give it to the run"),
        (f"{RUN} --job j --tasks 0 --lse lse.npy", "`--lse` must be left out with --tasks"),
        (f"{RUN} --job j --tasks x", "`--tasks` must be numbers such as 4,7 or a slice such as 3::64, got 'x'"),
        (f"{RUN} --job j --tasks 1:2:3:4", "`--tasks` must be numbers"),
        (f"{RUN} --job j --tasks ::0", "`--tasks` must be numbers"),
        (f"{RUN} --workers 7 --job j --tasks 7", "`--tasks` must be among 0..6, got 7"),
        (f"{RUN} --job q.npy -o out.npy", "`--job` must be new, or the directory of a job, got"),
        (f"{RUN} --job out.npy -o out.npy", "`-o` must not be in --job"),
        ("job run.job", "`DIR` must be the directory of a job, got run.job; give what --job was given"),
        ("job .", "`DIR` must be the directory of a job, got ."),
        ("job q.npy", "`DIR` must be the directory of a job, got q.npy"),
    ],
)
def test_what_is_wrong_is_told_in_options(cli: Run, line: str, said: str) -> None:
    code, out, err = cli(line)
    assert (code, out) == (2, "")
    assert said in err


def test_another_call_is_told_apart(cli: Run) -> None:
    cli(f"{RUN} --workers 7 --causal --job run.job --tasks 0 -q")
    code, _, err = cli(f"{RUN} --job run.job -o out.npy")
    assert code == 2
    assert "`--job` must be of this call: it was started with `--mask` Causal(offset=0), got NoMask()" in err
    code, _, err = cli(f"{RUN} --causal --workers 13 --job run.job -o out.npy")
    assert "`--workers` must be 7, as when the job was started, got 13; leave it out, or start another job" in err


@pytest.mark.skipif(os.name != "posix", reason="signals of POSIX")
def test_an_interrupted_job_says_how_to_go_on(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", np.zeros((4, 20_000, 64), np.float32))
    line = "x.npy x.npy x.npy --workers 91 --threads 1 --job run.job -o out.npy"
    command = [sys.executable, "-m", "cqs", "run", *line.split()]
    process = subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE)
    job = tmp_path / "run.job"
    while not kept(job):
        assert process.poll() is None
    process.send_signal(signal.SIGTERM)
    _, err = process.communicate(timeout=60)
    assert process.returncode == 128 + signal.SIGTERM
    assert b"results in run.job are safe: run the same command again to resume" in err
    assert 0 < len(kept(job)) < 91


@pytest.mark.parametrize("name", ["v.npy", "bias.npy"])
def test_no_result_of_a_mapped_file_that_has_changed_is_kept(
    cli: Run, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    np.save("v.npy", np.asfortranarray(np.load("v.npy")))
    np.save("bias.npy", np.zeros((1, 300), np.float32))
    os.utime(name, (0, 0))  # the clock of files is coarse

    def change(*_: object) -> None:
        with open(name, "r+b") as file:
            file.seek(-4, os.SEEK_END)
            file.write(np.float32(5).tobytes())

    monkeypatch.setattr("cqs.cli.run.load_kernel", change)
    code, _, err = cli(f"{RUN} --bias bias.npy --workers 7 --job run.job -o out.npy")
    assert (code, kept(Path("run.job"))) == (2, [])
    assert f"{name} changed while it was read" in " ".join(err.split())


def interrupt(*_: object) -> None:
    raise KeyboardInterrupt


def test_a_command_with_a_trace_resumes(cli: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    line = f"{RUN} -o out.npy --workers 7 --kernel numpy --job run.job --trace"
    with monkeypatch.context() as patch:
        patch.setattr("cqs.cli.files.MappedFiles.check", interrupt)
        assert cli(f"{line} trace.json")[0] == 130
    Path("other.json").write_text("[]")
    assert "`--trace` must not exist yet" in cli(f"{line} other.json")[2]
    assert "`--trace` must not exist yet" in cli(f"{line} trace.json --job new.job")[2]
    assert cli(f"{line} trace.json")[0] == 0
    assert sum(entry.get("cat") == "TaskDone" for entry in json.loads(Path("trace.json").read_text())) == 7


def test_a_command_with_a_trace_runs_again_if_its_job_had_not_begun(cli: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    line = f"{RUN} -o out.npy --job run.job --trace trace.json"
    with monkeypatch.context() as patch:
        patch.setattr("cqs.jobs.job.contents_of", interrupt)
        assert cli(line)[0] == 130
    assert cli(line)[0] == 0


def test_sink_logits_take_no_memory_of_a_run_that_only_computes_tasks(cli: Run) -> None:
    np.save("sinks.npy", np.zeros(np.load("q.npy").shape[-3], np.float32))
    line = f"{RUN} --workers 7 --memory 16MiB --job run.job --tasks 0 --json"
    with_sinks, without = (json.loads(cli(line + more)[1])["plan"] for more in (" --sink-logits sinks.npy", ""))
    assert with_sinks == without


def test_a_run_with_other_inputs_than_its_job_leaves_the_trace(cli: Run) -> None:
    line = f"{RUN} --workers 7 --job run.job --trace trace.json --tasks"
    assert cli(f"{line} 0")[0] == 0
    before = Path("trace.json").read_bytes()
    np.save("q.npy", np.load("q.npy") + 1)
    assert cli(f"{line} 1")[0] == 2
    assert Path("trace.json").read_bytes() == before


def test_a_new_job_does_not_replace_the_trace_of_another_run(cli: Run, tmp_path: Path) -> None:
    assert cli(f"{RUN} -o a.npy --trace trace.json")[0] == 0
    (tmp_path / "run.job").mkdir()
    code, _, err = cli(f"{RUN} -o b.npy --trace trace.json --job run.job")
    assert code == 2
    assert "--force" in err


def test_a_result_whose_header_is_no_python_is_computed_again(cli: Run, tmp_path: Path) -> None:
    assert cli(f"{RUN} --workers 1 --job run.job -o a.npy")[0] == 0
    (result,) = (tmp_path / "run.job" / "results").iterdir()
    result.write_bytes(result.read_bytes().replace(b"}", b"|", 1))
    assert "is damaged" in " ".join(cli(f"{RUN} --job run.job -o b.npy")[2].split())
    assert cli(f"{RUN} --job run.job -o b.npy")[0] == 0


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux dates a file by the first write to a saved page")
def test_mapped_files_are_saved_so_that_later_writes_change_their_time(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    saved = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: saved.append(os.fstat(descriptor).st_ino))
    MappedFiles([None, str(tmp_path / "q.npy")])
    assert saved == [(tmp_path / "q.npy").stat().st_ino]
