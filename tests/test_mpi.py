"""The programs for MPI in `several-machines.md`, on processes of this machine: `pip install mpi4py mpich`."""

import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from systems import needs_unix

import cqs

pytest.importorskip("mpi4py")
_START = Path(sys.executable).with_name("mpiexec")  # of the package; another MPI may not fit `mpi4py`
pytestmark = [needs_unix, pytest.mark.skipif(not _START.exists(), reason="needs the package `mpich`")]

_PAGE = Path(__file__).parents[1] / "docs" / "how-to" / "several-machines.md"
_INPUTS = [np.random.default_rng(seed).standard_normal((2, 700, 8), dtype=np.float32) for seed in range(3)]

Start = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture
def start(tmp_path: Path) -> Start:
    """Return a function that starts processes of a program beside q.npy, k.npy and v.npy."""
    for name, x in zip("qkv", _INPUTS, strict=True):
        np.save(tmp_path / name, x)

    def start(n: int, module: str, program: str) -> subprocess.CompletedProcess[str]:
        (tmp_path / "script.py").write_text(program)
        command = [_START, "-n", str(n), sys.executable, "-m", module, "script.py"]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)

    return start


def program(of: str) -> str:
    """Return the block of the page that imports this."""
    [found] = [block for block in re.findall(r"```py\n(.*?)```", _PAGE.read_text(), re.DOTALL) if of in block]
    return found


def exact(is_causal: bool) -> np.ndarray:
    q, k, v = (x.astype(np.float64) for x in _INPUTS)
    scores = q @ k.mT / np.sqrt(q.shape[-1])
    weights = np.exp(np.where(np.tri(q.shape[-2], dtype=bool) | (not is_causal), scores, -np.inf))
    return weights @ v / weights.sum(-1, keepdims=True)


@pytest.mark.lengthy
def test_processes_share_a_job(start: Start, tmp_path: Path) -> None:
    run = start(3, "mpi4py", program("from mpi4py import MPI"))
    assert run.returncode == 0, run.stderr
    np.testing.assert_allclose(np.load(tmp_path / "out.npy"), exact(is_causal=True), atol=1e-5)
    assert len(list((tmp_path / "run.job" / "results").glob("*.npz"))) == 57


def test_an_error_in_one_process_ends_all(start: Start, tmp_path: Path) -> None:
    text = program("from mpi4py import MPI").replace('"k.npy"', '"k.npy" if world.rank != 1 else "missing.npy"')
    run = start(2, "mpi4py", text)  # without `-m mpi4py`, the others would wait for ever
    assert run.returncode != 0
    assert "missing.npy cannot be read" in run.stderr
    assert not (tmp_path / "out.npy").exists()


def test_a_pool_of_mpi_computes_tasks(start: Start, tmp_path: Path) -> None:
    run = start(3, "mpi4py.futures", program("MPIPoolExecutor"))
    assert run.returncode == 0, run.stderr
    out = np.load(tmp_path / "out.npy")
    np.testing.assert_allclose(out, exact(is_causal=False), atol=1e-5)
    assert out.tobytes() == cqs.attention(*_INPUTS, workers=57).tobytes()
