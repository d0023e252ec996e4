"""benchmarks/gpu.py runs to completion on a fake GPU, with sizes too small to measure anything."""

import ast
import importlib
import importlib.util
import json
import runpy
import sys
from functools import partial
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import cuda_emulation  # noqa: F401  # registers emulations of the library's CUDA kernels
import fake_cudnn
import numpy as np
import pytest
from fake_cupy import install

SOURCE = Path(__file__).parents[1] / "benchmarks" / "gpu.py"


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    install(monkeypatch, n_devices=1, memory=1 << 28, eager=True)
    fake_cudnn.install(monkeypatch)
    spec = importlib.util.spec_from_file_location("benchmark_gpu", SOURCE)
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, spec.name, module)
    spec.loader.exec_module(module)
    monkeypatch.setattr(module, "BUDGETS", (0.01, 0.1))
    monkeypatch.setattr(module, "WORKERS", (1, 3))
    return module


def run(script: ModuleType, folder: Path, *options: str) -> dict[str, Any]:
    path = folder / "new" / "gpu.json"
    script.main([*options, "--rounds", "1", "--out", str(path)])
    found: dict[str, Any] = json.loads(path.read_text())
    return found


def test_it_runs_to_its_end(script: ModuleType, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    found = run(script, tmp_path, "--shortest", "16", "--longest", "64")
    printed = capsys.readouterr().out
    assert found["machine"]["gpu"] == "cuda:0 Fake GPU"
    assert found["machine"]["cudnn"] == sys.modules["cudnn"].backend_version()
    assert found["left_out"] == []
    assert {row["part"] for row in found["rows"]} == {"resident", "host", "float"}
    own = [row for row in found["rows"] if row["name"].startswith("cqs")]
    assert {row["name"] for row in own} >= {"cqs W=1", "cqs resident", "cqs 0.1 GiB"}
    assert all(row["seconds"] > 0 and row["tflops"] > 0 for row in own), own
    assert all(row["strategy"] and 0 <= row["hidden"] <= 1 for row in own if "GiB" in row["name"])
    assert {target["what"].split(":")[0] for target in found["targets"]} == {"host N=64 D=64 float16 causal"}
    for text in (
        "resident: H=16 N=16 D=64 bfloat16 causal",
        "cqs W=3",
        "TFLOP/s",
        "of copying hidden",
        "gpu: cuda:0 Fake GPU",
        "wanted",
    ):
        assert text in printed


def test_contestants_that_are_missing_or_fail_are_named(
    script: ModuleType, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(script, "WORKERS", (1, -1))
    monkeypatch.setattr(script, "torch_with_cuda", lambda: None)
    found = run(script, tmp_path, "--shortest", "16", "--longest", "64", "--parts", "host", "float")
    errors = {(row["part"], row["name"]): row["error"] for row in found["rows"] if "error" in row}
    peers = {("float", "torch"), ("host", "stream-cqsa 0.01 GiB"), ("host", "stream-cqsa 0.1 GiB")}
    assert set(errors) == {("float", "cqs W=-1"), *peers}
    assert "OptionError: `workers` must be" in errors["float", "cqs W=-1"]
    assert "torch with CUDA is not installed" in errors["float", "torch"]
    assert "torch with CUDA is not installed" in capsys.readouterr().out


def test_stream_cqsa_is_compared_under_the_same_budget(script: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without one, it calls PyTorch's attention for all that fits on the device."""
    budgets = []

    def attention(q: Any, k: Any, v: Any, *, is_causal: bool, hardware: dict[str, str]) -> Any:
        budgets.append(hardware["cuda:0"])
        return SimpleNamespace(cpu=lambda: q)

    monkeypatch.setitem(sys.modules, "stream_cqsa", SimpleNamespace(attention=attention))
    monkeypatch.setattr(script, "torch_with_cuda", lambda: SimpleNamespace(from_numpy=lambda x: x))
    monkeypatch.setattr(script, "give_back_memory", lambda: None)
    monkeypatch.setattr(script, "BUDGETS", (0.01, 0.05, 0.1))
    rows = script.measure(script.Case("host", 2, 32, 64, "float16", True), 1)
    assert budgets == ["0.01GiB", "0.1GiB", "0.1GiB", "0.01GiB"]  # the warm-up, and a round that is shuffled
    seconds = {row["name"]: row["seconds"] for row in rows}
    found = [target["got"] for target in script.targets(rows) if "stream-cqsa" in target["what"]]
    assert found == [seconds[f"stream-cqsa {gib} GiB"] / seconds[f"cqs {gib} GiB"] for gib in (0.01, 0.1)]


def test_inputs_that_do_not_fit_are_not_the_end(
    script: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*args: Any) -> Any:
        raise MemoryError("no room")

    monkeypatch.setattr(script.Case, "numbers", full)
    found = run(script, tmp_path, "--shortest", "32", "--longest", "32", "--parts", "float")
    assert {row["error"] for row in found["rows"]} == {"LookupError: no inputs for them: MemoryError: no room"}


def test_what_was_measured_is_kept_if_it_is_stopped(
    script: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    measure, measured = script.measure, []

    def stopped(case: Any, rounds: int) -> Any:
        if measured:
            raise KeyboardInterrupt
        measured.append(case)
        return measure(case, rounds)

    monkeypatch.setattr(script, "measure", stopped)
    with pytest.raises(KeyboardInterrupt):
        run(script, tmp_path, "--shortest", "32", "--longest", "64", "--parts", "float")
    rows = json.loads((tmp_path / "new" / "gpu.json").read_text())["rows"]
    assert {row["dtype"] for row in rows} == {"float32"}


def test_an_error_that_no_later_call_survives_ends_it_with_a_report(
    script: ModuleType, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    give_back, n_calls = script.give_back_memory, iter(range(9))

    def broken() -> None:
        if next(n_calls):
            raise RuntimeError("an illegal memory access was encountered")
        give_back()

    monkeypatch.setattr(script, "give_back_memory", broken)
    found = run(script, tmp_path, "--shortest", "32", "--longest", "64", "--parts", "float")
    assert ({row["dtype"] for row in found["rows"]}, len(found["left_out"])) == ({"float32"}, 3)
    assert "left out after RuntimeError: an illegal memory access" in capsys.readouterr().out


def test_a_contestant_that_fails_late_does_not_count_as_fast(
    script: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    n_runs = {"failing": 0, "slow": 0}

    def timed(name: str) -> float:
        n_runs[name] += 1
        if name == "failing" and n_runs[name] == 2:
            raise MemoryError
        return 6.0

    contestants = {name: script.Contestant(partial(timed, name)) for name in n_runs}
    monkeypatch.setattr(script, "contestants_of", lambda case: contestants)
    monkeypatch.setattr(script, "timed", lambda contestant: contestant.run())
    rows = script.measure(script.Case("float", 1, 8, 8, "float32", False), 5)
    assert n_runs == {"failing": 2, "slow": 2}
    assert [("error" in row, row["name"]) for row in rows] == [(True, "failing"), (False, "slow")]


def test_what_is_long_is_even_for_every_number_of_workers(script: ModuleType) -> None:
    sizes = {case.n_tokens for case in script.cases(["resident"], 131072)}
    assert len(sizes) == 6
    assert all(n % W == 0 for n in sizes for W in (1, 7, 31, 133))
    long = next(case for case in script.cases(["host"], 1 << 22, 1 << 22 >> 2) if case.n_tokens == 1 << 22)
    assert 100 < long.least_seconds < 400
    small = script.Case("host", 2, 100, 8, "bfloat16", True).numbers(3)
    assert (small.shape, small.dtype.name) == ((2, 100, 8), "bfloat16")


def test_what_there_is_no_time_for_is_listed(
    script: ModuleType, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    found = run(script, tmp_path, "--shortest", "32", "--longest", "64", "--parts", "float", "--seconds", "0")
    assert (found["rows"], len(found["left_out"])) == ([], 4)
    assert "left out for lack of time" in capsys.readouterr().out


def test_without_a_gpu_it_says_so(
    script: ModuleType, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.modules["cupy"].cuda.runtime, "getDeviceCount", lambda: 0)
    with pytest.raises(SystemExit) as stopped:
        run(script, tmp_path)
    assert stopped.value.code == 2
    assert "must have a CUDA device" in capsys.readouterr().err


def test_kernels_are_compared_under_masks(script: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "gpu", script)
    names = runpy.run_path(str(SOURCE.with_name("gpu_kernels.py")))
    names["main"](["--tokens", "48", "--rounds", "1", "--out", str(tmp_path / "found.json")])
    rows = json.loads((tmp_path / "found.json").read_text())["rows"]
    assert set(rows["32 documents"]) == {"cudnn", "fused", "gemm"}
    assert set(rows["causal, float32"]) == {"fused", "gemm"}
    for problem in names["problems"](48):  # FlexAttention gets the same mask
        i, j = np.ix_(range(problem.n_queries), range(48))
        assert (problem.sees(i, j, names["documents_of"](48)) == problem.mask.visible(i, j)).all()


@pytest.mark.parametrize("path", sorted(SOURCE.parent.glob("*.py")), ids=lambda path: path.name)
def test_benchmarks_import_what_there_is(path: Path) -> None:
    """Everything that benchmarks import from `cqs` exists, even in branches that this machine does not take."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and node.module.partition(".")[0] == "cqs":
            module = importlib.import_module(node.module)
            assert not [name.name for name in node.names if not hasattr(module, name.name)]
