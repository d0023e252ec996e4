"""What a kernel has dumped, in its own dtype and layout, is checked as it is; and failures name likely reasons."""

import json
import os
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from allocations import traced
from command_line import Run, assert_refused
from ml_dtypes import bfloat16
from safetensors import numpy as safetensors

import cqs
from cqs.cli.files import read_archive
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
@pytest.mark.lengthy_in_part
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
    assert_refused(cli("run few.safetensors few.safetensors few.safetensors -o x.npy"), "all of them, alone")


def test_gradients_that_follow_from_a_wrong_forward_pass_fail(cli: Run, tmp_path: Path) -> None:
    arrays = dumped(np.float32)
    arrays |= {"dout": arrays["v"] ** 2, "lse": arrays["lse"] + np.float32(0.01)}
    arrays |= zip(("dq", "dk", "dv"), cqs.attention_backward(**arrays, is_causal=True), strict=True)
    save(tmp_path / "dump.npz", arrays)
    code, text, _ = cli("verify dump.npz --causal --json")
    assert (code, json.loads(text)["passed"], json.loads(text)["dk"]["passed"]) == (1, False, True)


def test_an_archive_that_was_loaded_may_change(cli: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    np.savez_compressed("x.npz", **dumped())
    monkeypatch.setattr("cqs.cli.run.load_kernel", lambda plan, _: os.truncate("x.npz", 0) or plan)
    assert cli("run x.npz -o out.npy")[0] == 0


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


@pytest.mark.parametrize("options", ["", "--workers 7 --job j", "--memory 2MiB", "--strategy tiles --workers 9"])
@pytest.mark.parametrize(("batch", "dtype"), [((), np.float16), ((3,), bfloat16), ((2, 2), np.float64)])
def test_a_run_with_tokens_first_writes_them_first(cli: Run, batch: tuple[int, ...], dtype: Any, options: str) -> None:
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((*batch, 200, *sizes)).astype(dtype) for sizes in ((4, 16), (2, 16), (2, 24)))
    np.savez("x.npz", q=q, k=k, v=v)
    common = f"x.npz --tokens-first --causal --json {options}"
    planned = json.loads(cli(f"plan {common} --lse")[1])
    report, out = json.loads(cli(f"run {common} -o out.npy --lse lse.npy")[1]), np.load("out.npy")
    assert report["plan"].items() <= planned.items()
    assert planned["setting"]["out_chunk"][-2:] == [4, 1]
    assert tuple(report["shape"]) == out.shape == (*batch, 200, 4, 24)
    assert_exact(*(x.swapaxes(-3, -2) for x in (out, q, k, v)), is_causal=True, lse=np.load("lse.npy"))


def test_tokens_first_refuses_what_it_cannot_swap_and_leaves_nothing(cli: Run, tmp_path: Path) -> None:
    arrays = dumped(np.float32, tokens_first=True)
    save(tmp_path / "x.npz", arrays | {"out": arrays["out"].reshape(2, 150, 16)})
    assert_refused(cli("verify x.npz --tokens-first"), "4 axes", "(2, 150, 16)")
    assert_refused(cli("run x.npz --tokens-first -o out.zarr"), "end in .npy with --tokens-first")
    assert cli("run x.npz --tokens-first --job j --tasks 0")[0] == 0
    save(tmp_path / "y.npz", arrays | {"q": arrays["k"]})
    assert_refused(cli("run y.npz --tokens-first --job j -o out.npy"), "another `q`")
    assert not list(tmp_path.glob("out*"))


@pytest.mark.parametrize(("dtype", "order"), [(np.float32, "C"), (np.float64, "F"), (bfloat16, "C")])
def test_large_arrays_of_an_npz_are_not_loaded(tmp_path: Path, dtype: Any, order: Any) -> None:
    k = np.random.default_rng(0).standard_normal((2, 20_000, 64)).astype(dtype, order=order)
    arrays = {"q": k[:, :3], "k": k, "v": -k}
    save(tmp_path / "x.npz", arrays)
    with traced():
        read, _ = read_archive(str(tmp_path / "x.npz"), "qkv")
        assert tracemalloc.get_traced_memory()[1] < 3 << 20
    for name, x in arrays.items():
        assert (read[name].shape, read[name].dtype, read[name].tobytes()) == (x.shape, x.dtype, x.tobytes())


def test_a_large_npz_keeps_its_checksum_and_a_compressed_one_says_that_it_is_loaded(cli: Run) -> None:
    k = np.ones((1, 8192, 64), np.float32)
    for name, write in (("plain", np.savez), ("packed", np.savez_compressed)):
        write(name, q=k[:, :3], k=k, v=k)
        code, _, err = cli(f"run {name}.npz -o {name}.npy --memory 2MiB")
        assert (code, "loaded beside --memory" in err) == (0, name == "packed")
    rotten = bytearray(Path("plain.npz").read_bytes())
    rotten[1 << 20] ^= 1
    Path("rotten.npz").write_bytes(rotten)
    assert_refused(cli("run rotten.npz -o out.npy"), "CRC")


def with_gradients(dtype: Any) -> dict[str, np.ndarray]:
    arrays = dumped(dtype)
    gradients = cqs.attention_backward(arrays["v"], *arrays.values(), is_causal=True)
    return arrays | dict(zip(("dq", "dk", "dv"), gradients, strict=True)) | {"dout": arrays["v"]}


@pytest.mark.parametrize("number", [np.nan, np.inf])
@pytest.mark.parametrize("name", ["out", "lse", "dq", "dk", "dv"])
def test_one_row_that_is_not_finite_is_found_however_few_are_drawn(cli: Run, name: str, number: float) -> None:
    arrays = with_gradients(bfloat16)
    arrays[name][1, 0, 77] = number
    np.savez("x.npz", **arrays)
    code, text, err = cli("verify x.npz --causal --rows 2 --json")
    found = json.loads(text)
    assert (code, found.get(name, found)["n_broken"]) == (1, arrays[name][1, 0, 77].size)
    assert "the first at (1, 0, 77" in err


@pytest.mark.parametrize(
    ("name", "factor", "hint"),
    [("dq", 1, "dq seems to be rounded"), ("dv", 1.0001, "rounds its weights"), ("out", 1.0001, "rounds its weights")],
)
def test_wide_results_of_a_narrow_kernel_get_a_hint(cli: Run, name: str, factor: float, hint: str) -> None:
    arrays = with_gradients(bfloat16)
    np.savez("x.npz", **arrays | {name: arrays[name].astype(np.float32) * factor})
    assert hint in cli("verify x.npz --causal --json")[2]


def test_gradients_are_not_simply_blamed_for_a_row_that_was_not_checked(cli: Run) -> None:
    arrays = with_gradients(np.float32)
    arrays["lse"][1, 0, 77] -= 3
    np.savez("x.npz", **arrays)
    assert "check all rows" in cli("verify x.npz --causal --rows 2 --json")[2]
    assert "This is about the log-sum-exp" in cli("verify x.npz --causal --rows all --json")[2]


def test_queries_that_are_aligned_with_the_last_keys_get_hints(cli: Run) -> None:
    q = dumped(np.float32)["q"]
    k = q[:, :, :100]
    out, lse = cqs.attention(q, k, k, mask=cqs.masks.Causal(-50), return_lse=True)
    np.savez("x.npz", q=q, k=k, v=k, out=out, lse=np.where(lse == -np.inf, np.inf, lse))
    assert "the offset is -50" in cli("verify x.npz --causal --json")[2]
    assert "some kernels write +inf" in cli("verify x.npz --causal --offset -50 --json")[2]
    for options in ("--causal", "--window 9", "--window 9 --causal --sinks 2"):
        assert "the offset is -50" in cli(f"run x.npz -o a.npy --force {options}")[2]
    assert "offset" not in cli("run x.npz -o b.npy --causal --offset 0")[2]
    assert "the offset is" not in cli("verify x.npz --window 9 --offset -50 --json")[2]
    np.save("lengths.npy", [40, 60])  # the last queries are padding
    assert cli("run x.npz -o c.npy --causal --documents lengths.npy --json")[::2] == (0, "")


def test_gradients_below_the_errors_that_are_not_counted_get_a_warning(cli: Run) -> None:
    q, k, v, dout = np.random.default_rng(0).uniform(2, 3, (4, 1, 600, 64)).astype(bfloat16)
    out, lse = cqs.attention(q, k, v, return_lse=True)
    dq, dk, dv = cqs.attention_backward(dout, q, k, v, out, lse)
    arrays = {"q": q, "k": k, "v": v, "dout": dout, "out": out, "lse": lse, "dq": dq, "dk": dk, "dv": dv}
    safetensors.save_file(arrays, "dump.safetensors")
    code, printed, remarks = cli("verify dump.safetensors")
    assert code == 0
    assert "dq, error not counted" in printed
    assert remarks.startswith("cqs: warning: the check of dq")
    found = json.loads(cli("verify dump.safetensors --json")[1])
    assert found["dq"]["slack"] > abs(dq).max()
    assert (found["dq"]["passes_zeros"], found["dv"]["passes_zeros"]) == (True, False)
