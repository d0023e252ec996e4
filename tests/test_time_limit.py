"""With `--until`, tests count as usual while there is time, and are reported as skipped afterwards."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import time

def test_fails(): assert False
def test_takes_all_the_time(): time.time = lambda: 4e10
def test_passes(): pass
"""


@pytest.mark.parametrize(
    ("options", "outcomes"),
    [([], "F.."), (["--until=30000000000"], "F.s"), (["--until=30000000002"], ".F."), (["--until=1"], "sss")],
)
def test_what_runs_and_in_which_order(tmp_path: Path, options: list[str], outcomes: str) -> None:
    (tmp_path / "test_it.py").write_text(TESTS)
    alone = {"PYTHONPATH": str(Path(__file__).parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", "-q", "--color=no", "-p", "time_limit", *options]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | alone, capture_output=True, text=True, check=False)
    assert (done.stdout.split()[0], done.returncode) == (outcomes, int("F" in outcomes))
