"""What a kernel has dumped, in its own dtype and layout, is checked as it is; and failures name likely reasons."""

import json
import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from command_line import Run, assert_refused
from ml_dtypes import bfloat16
from safetensors import numpy as safetensors

import cqs
from cqs.testing import assert_exact

NAMES = "q", "k", "v", "out"


def dumped(dtype: Any = bfloat16, tokens_first: bool = False) -> dict[str, np.ndarray]:
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((2, heads, 150, 8)).astype(dtype) for heads in (2, 2, 2))
    out, lse = cqs.attention(q, k, v, is_causal=True, return_lse=True)
    arrays = (np.ascontiguousarray(x.swapaxes(1, 2) if tokens_first else x) for x in (q, k, v, out))
    return dict(zip(NAMES, arrays, strict=True)) | {"lse": lse}


def save(path: Path, arrays: dict[str, np.ndarray]) -> None:
    if path.suffix == ".npz":
        np.savez(path, **arrays)
    else:
        safetensors.save_file(arrays, path, metadata={"kernel": "mine"})


@pytest.mark.parametrize("dtype", [bfloat16, np.float16, np.float32, np.float64])
@pytest.mark.parametrize("name", ["dump.safetensors", "dump.npz"])
def test_one_file_is_checked_and_run(cli: Run, tmp_path: Path, name: str, dtype: Any) -> None:
    arrays = dumped(dtype)
    save(tmp_path / name, arrays | {"steps": np.arange(3)})
    code, text, _ = cli(f"verify {name} --causal --json")
    assert (code, json.loads(text)["lse"]["passed"]) == (0, True)
    assert cli(f"verify {name}")[0] == 1
    assert cli(f"run {name} -o again.npy --causal")[0] == 0
    assert_exact(np.load(tmp_path / "again.npy").astype(dtype), *(arrays[x] for x in "qkv"), is_causal=True)


@pytest.mark.parametrize("files", ["dump.safetensors", "q.npy k.npy v.npy out.npy --lse lse.npy"])
def test_tokens_may_come_before_heads(cli: Run, tmp_path: Path, files: str) -> None:
    arrays = dumped(tokens_first=True)
    save(tmp_path / "dump.safetensors", arrays)
    for name, x in arrays.items():
        np.save(tmp_path / name, x)
    assert cli(f"verify {files} --causal --tokens-first")[0] == 0
    assert cli(f"verify {files} --tokens-first")[0] == 1
    assert_refused(cli(f"verify {files} --causal"), "if tokens come first")


@pytest.mark.parametrize("option", ["", "--tokens-first"])
def test_gradients_in_a_dump_are_checked(cli: Run, tmp_path: Path, option: str) -> None:
    arrays = dumped(np.float32)
    arrays["dout"] = arrays["v"] ** 2
    gradients = cqs.attention_backward(**arrays, is_causal=True)
    arrays |= zip(("dq", "dk", "dv"), gradients, strict=True)
    arrays = {name: x.swapaxes(1, 2).copy() if option and name != "lse" else x for name, x in arrays.items()}
    command = f"verify dump.npz --causal {option}"
    save(tmp_path / "dump.npz", arrays)
    assert cli(command)[0] == 0
    save(tmp_path / "dump.npz", arrays | {"dk": arrays["dk"] * np.float32(1.001)})
    code, text, error = cli(f"{command} --json")
    found = json.loads(text)
    assert (code, found["passed"], found["dq"]["passed"], found["dk"]["passed"]) == (1, False, True, False)
    assert "FAILED: dk: the largest error" in error
    save(tmp_path / "dump.npz", {name: x for name, x in arrays.items() if name not in ("dv", "lse")})
    assert_refused(cli(command), "got no dv, lse")
    save(tmp_path / "dump.npz", {name: x for name, x in arrays.items() if name not in ("dq", "dk", "dv")})
    assert cli(command)[0] == 0


@pytest.mark.parametrize(
    ("mistake", "hint"),
    [
        ("axes", "150 heads of 2 queries"),
        ("bfloat16", "rounded to bfloat16"),
        ("float16", "rounded to float16"),
        ("base", "to base 2"),
        ("scale", None),
    ],
)
def test_a_failure_names_its_likely_reason(cli: Run, tmp_path: Path, mistake: str, hint: str | None) -> None:
    arrays = dumped({"bfloat16": bfloat16, "float16": np.float16}.get(mistake, np.float32), mistake == "axes")
    arrays = {name: x.astype(np.float32) for name, x in arrays.items() if name != "lse" or mistake != "axes"}
    if mistake in ("base", "scale"):
        arrays["lse" if mistake == "base" else "q"] /= np.log(np.float32(2))
    save(tmp_path / "dump.npz", arrays)
    code, text, _ = cli("verify dump.npz --causal --json")
    hints = json.loads(text)["hints"]
    assert (code, len(hints)) == (1, hint is not None)
    assert all(hint in found for found in hints)
    with pytest.raises(AssertionError, match=hint or r"heads$"):
        assert_exact(arrays["out"], *(arrays[x] for x in "qkv"), lse=arrays.get("lse"), is_causal=True)


def test_arrays_at_odd_addresses(cli: Run, tmp_path: Path) -> None:
    whole = safetensors.save(dumped(np.float32))
    n = int.from_bytes(whole[:8], "little")
    (tmp_path / "odd.safetensors").write_bytes((n + 1).to_bytes(8, "little") + whole[8 : 8 + n] + b" " + whole[8 + n :])
    assert cli("run odd.safetensors -o again.npy --causal")[0] == 0
    assert cli("verify odd.safetensors again.npy --causal")[0] == 0


@pytest.mark.parametrize("damage", ["empty", "header", "data", "no JSON", "a list", "shape"])
def test_damaged_files_are_refused(cli: Run, tmp_path: Path, damage: str) -> None:
    whole = safetensors.save(dumped())
    damaged = {
        "empty": b"",
        "header": whole[:50],
        "data": whole[:-1],
        "no JSON": whole.replace(b"{", b"?", 1),
        "a list": (3).to_bytes(8, "little") + b"[1]",
        "shape": whole.replace(b"150,8]", b"149,8]"),
    }
    (tmp_path / "dump.safetensors").write_bytes(damaged[damage])
    assert_refused(cli("verify dump.safetensors"), "must be a complete .safetensors file")


def test_other_names_and_dtypes_are_refused(cli: Run, tmp_path: Path) -> None:
    arrays = dumped()
    save(tmp_path / "few.safetensors", {"q": arrays["q"], "o": arrays["out"]})
    assert_refused(cli("verify few.safetensors"), "hold the arrays q, k, v and out, got o, q")
    save(tmp_path / "whole.safetensors", arrays | {"k": np.zeros(3, np.int8)})
    assert_refused(cli("verify whole.safetensors"), "`k` must have one of the types", "I8")
    assert_refused(cli("run few.safetensors few.safetensors few.safetensors -o x.npy"), "give it alone")


def test_gradients_that_follow_from_a_wrong_forward_pass_fail(cli: Run, tmp_path: Path) -> None:
    arrays = dumped(np.float32)
    arrays |= {"dout": arrays["v"] ** 2, "lse": arrays["lse"] + np.float32(0.01)}
    arrays |= zip(("dq", "dk", "dv"), cqs.attention_backward(**arrays, is_causal=True), strict=True)
    save(tmp_path / "dump.npz", arrays)
    code, text, _ = cli("verify dump.npz --causal --json")
    assert (code, json.loads(text)["passed"], json.loads(text)["dk"]["passed"]) == (1, False, True)


def test_a_safetensors_file_must_not_change_during_a_run(
    cli: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(tmp_path / "x.safetensors", dumped(np.float32))
    os.utime("x.safetensors", (0, 0))  # the clock of files is coarse

    def change(*_: object) -> None:
        with open("x.safetensors", "r+b") as file:
            file.seek(-4, os.SEEK_END)
            file.write(np.float32(5).tobytes())

    monkeypatch.setattr("cqs.cli.run.load_kernel", change)
    code, _, err = cli("run x.safetensors -o out.npy")
    assert (code, Path("out.npy").exists()) == (2, False)
    assert "changed while it was read" in " ".join(err.split())


def test_offsets_before_the_data_are_refused(cli: Run, tmp_path: Path) -> None:
    entry = {"dtype": "F32", "shape": [1, 2, 2], "data_offsets": [-32, -16]}
    header = json.dumps(dict.fromkeys("qkv", entry)).encode()
    (tmp_path / "x.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + bytes(32))
    assert_refused(cli("run x.safetensors -o out.npy"), "must be a complete .safetensors file")


def test_arrays_that_are_not_checked_are_named(cli: Run, tmp_path: Path) -> None:
    arrays = dumped(np.float32)
    save(tmp_path / "dump.npz", arrays | {"dout": arrays["out"], "dQ": 0 * arrays["q"]})
    assert json.loads(cli("verify dump.npz --causal --json")[1])["not_checked"] == ["dout", "dQ"]
    assert "not checked dout, dQ" in " ".join(cli("verify dump.npz --causal")[1].split())
    np.save(tmp_path / "lse.npy", arrays["lse"])
    assert_refused(cli("verify dump.npz --causal --lse lse.npy"), "`--lse`", "has an lse")
