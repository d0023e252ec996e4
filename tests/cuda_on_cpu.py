"""Run the CUDA sources on the CPU, if g++ is installed; see `cuda_on_cpu.hpp`."""

import ctypes
import os
import re
import shutil
import subprocess
from functools import cache
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from cqs.cuda import cuda_source

HAS_COMPILER = shutil.which("g++") is not None
_FLAGS = ["-std=c++17", "-O1", "-shared", "-fPIC", "-ffp-contract=off", "-fno-strict-aliasing"]
_FLAGS += ["-fsanitize=alignment", "-fsanitize-undefined-trap-on-error"]  # misaligned loads fail, as on a GPU


@cache
def library(file: str, option: str) -> ctypes.CDLL:
    """Compile a source as C++, with a function `launch_NAME` for each kernel."""
    source = cuda_source(file).replace(cuda_source("instructions.cuh"), _header("instructions_on_cpu.hpp"))
    names = re.findall(r'extern "C" __global__ void (?:__launch_bounds__\(.*?\) )?(\w+)', source)
    launchers = [
        f'extern "C" void launch_{name}(int grid, int threads, void** arguments, char* shared)'
        f" {{ on_cpu::shared_bytes = shared; on_cpu::launch({name}, grid, threads, arguments); }}"
        for name in names
    ]
    return _compiled("\n".join([_header("cuda_on_cpu.hpp"), source, *launchers]), [*_FLAGS, *option.split()])


def _header(name: str) -> str:
    return Path(__file__).with_name(name).read_text(encoding="utf-8")


def _compiled(text: str, flags: list[str]) -> ctypes.CDLL:
    """Compile and load a library. Processes share it if `CQS_TEST_LIBRARIES` names a directory."""
    shared = os.environ.get("CQS_TEST_LIBRARIES")
    with TemporaryDirectory(prefix="cqs-cuda-", dir=shared) as folder:  # a loaded library no longer needs its file
        path = Path(shared or folder, sha256(repr((text, flags)).encode()).hexdigest() + ".so")
        if not path.exists():
            Path(folder, "kernel.cpp").write_text(text, encoding="utf-8")
            subprocess.run(["g++", *flags, "kernel.cpp", "-o", "kernel.so"], cwd=folder, check=True)
            Path(folder, "kernel.so").replace(path)  # others never see a part of it
        return ctypes.CDLL(str(path))


def launch(
    file: str, option: str, name: str, n_blocks: int, n_threads: int, arguments: tuple[Any, ...], shared_bytes: int = 0
) -> None:
    """Run a kernel; arrays are passed by the address of their first element, None as a null pointer."""
    boxes = [_boxed(argument) for argument in arguments]
    addresses = (ctypes.c_void_p * len(boxes))(*(box.ctypes.data for box in boxes))
    shared = np.full(shared_bytes + 4096, 0xFF, np.uint8)  # NaN in every type
    getattr(library(file, option), f"launch_{name}")(
        n_blocks, n_threads, addresses, ctypes.c_void_p(shared.ctypes.data)
    )
    assert (shared[shared_bytes:] == 0xFF).all(), "the kernel writes beyond its shared memory"


def _boxed(argument: Any) -> np.ndarray:
    """Store a parameter in an array, so that there is a pointer to it."""
    if argument is None:
        return np.zeros(1, np.uintp)
    if isinstance(argument, np.ndarray):
        return np.array([argument.ctypes.data], np.uintp)
    return np.array([argument])
