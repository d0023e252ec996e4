"""Files are read rightly whichever byte of a number comes first, in the file and in the machine."""

import json
from pathlib import Path

import numpy as np
import pytest

from cqs.cli import main
from cqs.testing import assert_exact

X = np.random.default_rng(0).standard_normal((3, 2, 30, 4), dtype=np.float32)


def check_run(out: Path, *inputs: Path) -> None:
    assert main(["run", *map(str, inputs), "-o", str(out), "--kernel", "numpy", "--quiet"]) == 0
    assert_exact(np.load(out), *X)


@pytest.mark.parametrize("dtype", ["<f4", ">f4"])
def test_files_of_numpy(tmp_path: Path, dtype: str) -> None:
    arrays = dict(zip("qkv", X.astype(dtype), strict=True))
    for name, array in arrays.items():
        np.save(tmp_path / name, array)
    check_run(tmp_path / "out.npy", *(tmp_path / f"{name}.npy" for name in arrays))


def test_safetensors_are_little_endian(tmp_path: Path) -> None:
    size = X[0].nbytes
    entries = ({"dtype": "F32", "shape": X.shape[1:], "data_offsets": [i * size, (i + 1) * size]} for i in range(3))
    header = json.dumps(dict(zip("qkv", entries, strict=True))).encode().ljust(256)
    path = tmp_path / "all.safetensors"
    path.write_bytes(len(header).to_bytes(8, "little") + header + X.astype("<f4").tobytes())
    check_run(tmp_path / "out.npy", path)
