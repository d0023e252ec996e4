"""`cqs verify`: outputs that it accepts, errors that it finds, and inputs that it refuses."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from command_line import Run, assert_refused
from systems import link

import cqs


def test_verify_accepts_what_run_wrote(cli: Run, qkv: Any) -> None:
    assert cli("run inputs.npz -o out.npy --causal --scale 0.5")[0] == 0
    code, out, err = cli("verify q.npy k.npy v.npy out.npy --causal --scale 0.5")
    assert (code, err) == (0, "")
    assert " of 1,200 rows" in out
    assert out.splitlines()[-1].startswith("Passed")
    code, out, _ = cli("verify inputs.npz out.npy")  # another mask and scale
    assert code == 1
    assert out.splitlines()[-1].startswith("FAILED")


@pytest.mark.parametrize(("rows", "row"), [("64", 0), ("2", 299), ("300", 150)])
def test_verify_detects_a_corrupted_row(cli: Run, qkv: Any, tmp_path: Path, rows: str, row: int) -> None:
    out = cqs.attention(*qkv)
    out[3, row, 7] += 1e-5
    np.save(tmp_path / "out.npy", out)
    code, text, _ = cli(f"verify inputs.npz out.npy --rows {rows} --json")
    found = json.loads(text)
    assert code == 1
    assert found["passed"] is False
    assert found["worst"] == [3, row, 7]
    assert found["error"] == pytest.approx(1e-5, rel=0.1)
    assert found["ulps"] == pytest.approx(found["error"] / found["ulp"])
    assert found["n_rows_in_all"] == 1200


def test_verify_detects_a_small_error_of_16_bits(cli: Run, qkv: Any, tmp_path: Path) -> None:
    halves = [x.astype(np.float16) for x in qkv]
    v = halves[2].copy()
    v[:, 17] = 0  # a lost value among 300
    for name, x in zip(("q", "k", "v", "out"), (*halves, cqs.attention(*halves[:2], v)), strict=True):
        np.save(tmp_path / f"half_{name}.npy", x)
    line = "verify half_q.npy half_k.npy half_v.npy half_out.npy"
    code, text, _ = cli(line)
    assert code == 1
    assert "relative to rounding" in text
    found = json.loads(cli(f"{line} --json")[1])
    assert found["rounding"]["error"] > 3 * found["rounding"]["bound"]


def test_verify_detects_nan(cli: Run, qkv: Any, tmp_path: Path) -> None:
    out = cqs.attention(*qkv)
    out[0, -1] = np.nan
    np.save(tmp_path / "out.npy", out)
    code, text, _ = cli("verify inputs.npz out.npy")
    assert code == 1
    assert "FAILED: 24 numbers are NaN" in text


@pytest.mark.parametrize("side", [-1, 0])
@pytest.mark.parametrize(
    ("options", "border"),
    [
        ("--workers 7", 5 * 300 // 7),
        ("--workers 13 --causal", 300 // 13),
        ("--workers 5 --strategy ring", 4 * 300 // 5),
        ("--workers 2 --window 37 --causal", 37),  # first query whose window excludes a key
        ("--workers 1 --mask two.npy", 123),  # first query of a document
    ],
)
@pytest.mark.lengthy_in_part
def test_verify_finds_one_wrong_row_at_a_border(
    cli: Run, qkv: Any, tmp_path: Path, options: str, border: int, side: int
) -> None:
    documents = np.arange(300) >= 123
    np.save(tmp_path / "two.npy", documents[:, None] == documents)
    row = border + side
    assert cli(f"run q.npy k.npy v.npy -o out.npy -q {options}")[0] == 0
    out = np.load(tmp_path / "out.npy")
    out[2, row, 3] += 1e-4
    np.save(tmp_path / "wrong.npy", out)
    assert cli(f"verify q.npy k.npy v.npy out.npy --rows 2 {options}")[0] == 0
    code, text, err = cli(f"verify q.npy k.npy v.npy wrong.npy --rows 2 {options}")
    assert (code, err) == (1, "")
    assert f"(2, {row}, 3)" in text
    assert " ulp)" in text
    assert "FAILED: the largest error, at " in text.splitlines()[-1]
    code, text, err = cli(f"verify q.npy k.npy v.npy wrong.npy --rows 2 --json {options}")
    assert code == 1
    assert json.loads(text)["worst"] == [2, row, 3]
    assert err.startswith("cqs: wrong.npy: FAILED: ")


def test_verify_refuses_what_is_not_complete_by_name(cli: Run, qkv: Any, tmp_path: Path) -> None:
    np.save(tmp_path / "out.npy", cqs.attention(*qkv))
    (tmp_path / "out.npy").rename(tmp_path / "out.npy.unfinished")
    assert_refused(cli("verify q.npy k.npy v.npy out.npy.unfinished"), "`out.npy.unfinished`", "finished output")
    zarr = pytest.importorskip("zarr")
    array = zarr.save_array(tmp_path / "out.zarr", cqs.attention(*qkv))
    array = zarr.open_array(tmp_path / "out.zarr")
    assert cli("verify inputs.npz out.zarr")[0] == 0
    array.attrs["cqs"] = {"complete": False}
    assert_refused(cli("verify inputs.npz out.zarr"), "out.zarr", "complete")
    (tmp_path / "out.zarr").rename(tmp_path / "out.zarr.unfinished")
    assert_refused(cli("verify inputs.npz out.zarr.unfinished"), "`out.zarr.unfinished`", "finished output")


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("verify inputs.npz", ["hold the arrays q, k, v and out"]),
        ("verify q.npy k.npy v.npy", ["3 files"]),
        ("verify inputs.npz nope.npy", ["`OUT` must be a file that exists, got nope.npy"]),
        ("verify inputs.npz inputs.npz", ["be a .npy file"]),
        ("verify inputs.npz k.npy", ["`OUT`", "(4, 300, 24)"]),
        ("verify inputs.npz double.npy", ["`OUT`", "float64"]),
        ("verify inputs.npz out.npy --rows 0", ["`--rows`", "at least 1"]),
        ("verify inputs.npz out.npy --rows most", ["`--rows` must be all, or a whole number", "'most'"]),
        ("verify q.npy k.npy v.npy ./q.npy", ["`OUT` must be another file than the inputs"]),
        ("verify q.npy nope.npy v.npy out.npy", ["`K` must be a file that exists"]),
    ],
)
def test_verify_refuses(cli: Run, qkv: Any, line: str, words: list[str], tmp_path: Path) -> None:
    np.save(tmp_path / "double.npy", np.zeros((4, 300, 24)))
    np.save(tmp_path / "out.npy", np.zeros((4, 300, 24), np.float32))
    assert_refused(cli(line), *words)


def test_verify_can_check_every_row(cli: Run, qkv: Any, tmp_path: Path) -> None:
    np.save(tmp_path / "out.npy", cqs.attention(*qkv))
    assert "1,200 of 1,200 rows" in cli("verify inputs.npz out.npy --rows all")[1]


def test_a_log_sum_exp_is_checked(cli: Run, qkv: Any, tmp_path: Path) -> None:
    assert cli("run inputs.npz -o out.npy --lse lse.npy --causal")[0] == 0
    assert cli("verify inputs.npz out.npy --lse lse.npy --causal")[0] == 0
    np.save(tmp_path / "lse.npy", np.load(tmp_path / "lse.npy") + np.float32(1))
    code, out, _ = cli("verify inputs.npz out.npy --lse lse.npy --causal")
    assert "log-sum-exp 1.00e+00" in " ".join(out.split())
    assert code == 1
    assert "This is about the log-sum-exp" in " ".join(out.split())
    code, out, _ = cli("verify inputs.npz out.npy --lse lse.npy --causal --json")
    assert not json.loads(out)["lse"]["passed"]


def test_the_seed_chooses_the_rows(cli: Run, qkv: Any) -> None:
    np.save("out.npy", cqs.attention(*qkv) + np.sin(np.linspace(0, np.pi, 300, dtype=np.float32))[:, None])
    found = [json.loads(cli(f"verify inputs.npz out.npy --rows 3 --json --seed {n}")[1]) for n in (1, 2)]
    assert found[0]["worst"][1] != found[1]["worst"][1]


@pytest.mark.parametrize("name", ["out.npy", "out.zarr"])
def test_an_output_is_only_read(cli: Run, qkv: Any, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert cli(f"run inputs.npz -o {name} --kernel numpy")[0] == 0
    with monkeypatch.context() as patch:  # permissions would not stop root
        patch.setattr("os.access", lambda path, mode: Path(path).resolve() != Path.cwd().resolve())
        assert cli(f"verify inputs.npz {name}")[0] == 0
    link(Path(name), Path(name).rename("3f2a"))  # as in the caches of DVC and Hugging Face
    assert cli(f"verify inputs.npz {name} --memory 20MiB")[0] == 0


def test_an_error_beyond_float64_is_null_in_json(cli: Run, qkv: Any) -> None:
    q, k, v = (x.astype(np.float64) for x in qkv)
    np.savez("dump.npz", q=q, k=k, v=v, out=np.full((4, 300, 24), 1e300))  # as in memory that was never written
    code, text, _ = cli("verify dump.npz --json")
    assert (code, json.loads(text)["error"], json.loads(text)["ulps"]) == (1, 1e300, None)


def test_verify_takes_the_options_of_the_run_between_its_files(cli: Run, qkv: Any) -> None:
    options = "--causal --memory 2MiB --kernel numpy --threads 1"
    assert cli(f"run q.npy k.npy v.npy -o out.npy {options}")[0] == 0
    assert cli(f"verify q.npy k.npy v.npy {options} out.npy")[0] == 0
