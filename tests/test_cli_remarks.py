"""What the command line says about likely mistakes, and its exit codes if it cannot say anything."""

import json
import os
import shlex
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
import pytest
from command_line import Run, assert_refused

X = np.random.default_rng(0).standard_normal((2, 200, 4), np.float32)


def test_tokens_in_place_of_heads_give_a_warning_although_the_check_passes(cli: Run) -> None:
    np.save("x.npy", X.swapaxes(0, 1).copy())
    for command in ("run x.npy x.npy x.npy -o out.npy", "verify x.npy x.npy x.npy out.npy"):
        code, _, err = cli(command)
        assert code == 0
        assert "warning: there are 200 heads of 2 queries" in err


def test_arrays_of_an_archive_that_are_not_read_are_named(cli: Run) -> None:
    np.savez("x.npz", q=X, k=X, v=X, out=X, attn_mask=np.tri(200, dtype=bool))
    assert "`attn_mask` of the archive is not used" in cli("run x.npz -o out.npy")[2]
    assert json.loads(cli("verify x.npz out.npy --json")[1])["not_checked"] == ["out", "attn_mask"]
    np.save("bias.npy", np.zeros((1, 200), np.float32))
    assert "`attn_mask` of the archive is not used" in cli("run x.npz -o biased.npy --bias bias.npy")[2]


def test_the_reported_dtype_is_that_of_the_file(cli: Run) -> None:
    np.save("x.npy", X.astype(ml_dtypes.bfloat16))
    assert json.loads(cli("run x.npy x.npy x.npy -o out.npy --json")[1])["dtype"] == np.load("out.npy").dtype.name


def test_the_output_of_a_gpu_is_checked_without_one(cli: Run, qkv: Any) -> None:
    cli("run inputs.npz -o out.npy")
    assert cli("verify inputs.npz out.npy --kernel cudnn")[0] == 0


def test_tasks_may_be_given_as_a_job_lists_them(cli: Run, qkv: Any) -> None:
    assert json.loads(cli("run inputs.npz --workers 7 --job j --tasks 0,2-4 --json")[1])["counters"]["n_tasks"] == 4
    assert_refused(cli("run inputs.npz --workers 7 --job j --tasks 4-2"), "`--tasks`")


def test_wrong_files_are_called_what_they_are(cli: Run, qkv: Any) -> None:
    with zipfile.ZipFile("saved.bin", "w") as archive:
        archive.writestr("saved/data.pkl", "")
    os.mkdir("mask.zarr")
    assert_refused(cli("run saved.bin -o out.npy"), "a file of PyTorch")
    assert_refused(cli("run inputs.npz -o out.npy --mask mask.zarr"), "`--mask` must be a .npy file")
    assert_refused(cli("verify inputs.npz --causal missing.npy"), "a file that exists")


@pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")
@pytest.mark.parametrize(
    ("command", "code"),
    [("quorum 7 --json >/dev/full", 2), ("verify missing 2>/dev/full", 2), ("verify inputs.npz q.npy --json 2>&-", 1)],
)
def test_exit_codes_hold_if_a_stream_cannot_be_written(tmp_path: Path, command: str, code: int) -> None:
    np.savez(tmp_path / "inputs.npz", q=X, k=X, v=X)
    np.save(tmp_path / "q.npy", X)
    line = f"PYTHONUNBUFFERED= {shlex.quote(sys.executable)} -m cqs {command}"
    done = subprocess.run(["sh", "-c", line], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == code
    assert "cqs:" not in done.stdout


def test_options_that_an_archive_seems_to_hold_are_named(cli: Run) -> None:
    np.savez("x.npz", q=X, k=X, v=X, cu_seqlens=[0, 200], softmax_scale=0.1, Causal=True, step=3)
    err = cli("run x.npz -o out.npy --scale 0.1")[2]
    assert [line.split()[-1] for line in err.splitlines() if "warning" in line] == ["--documents", "--causal"]


def test_a_check_of_nothing_but_nan_says_so(cli: Run) -> None:
    np.savez("x.npz", q=X * np.nan, k=X, v=X, out=X * np.nan)
    assert "warning: all outputs that were checked are 0, NaN" in cli("verify x.npz")[2]


def test_bits_of_bfloat16_are_not_simply_to_be_converted(cli: Run) -> None:
    np.save("x.npy", X.astype(ml_dtypes.bfloat16).view(np.uint16))
    assert_refused(cli("run x.npy x.npy x.npy -o out.npy"), "`view` it as bfloat16")


def test_a_job_may_not_take_the_name_of_the_unfinished_output(cli: Run) -> None:
    np.savez("x.npz", q=X, k=X, v=X)
    assert_refused(cli("run x.npz -o out.npy --job out.npy.unfinished"), "directory of its own")
