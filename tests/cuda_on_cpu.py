"""Run the CUDA sources on the CPU, if g++ is installed; see `cuda_on_cpu.hpp`."""

import ctypes
import re
import shutil
import subprocess
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from cqs.cuda import cuda_source

HAS_COMPILER = shutil.which("g++") is not None


@cache
def library(file: str, option: str) -> ctypes.CDLL:
    """Compile a source as C++, with a function `launch_NAME` for each kernel."""
    emulated = Path(__file__).with_name("instructions_on_cpu.hpp")
    source = cuda_source(file).replace(cuda_source("instructions.cuh"), f'#include "{emulated}"')
    names = re.findall(r'extern "C" __global__ void (?:__launch_bounds__\(.*?\) )?(\w+)', source)
    launchers = [
        f'extern "C" void launch_{name}(int grid, int threads, void** arguments, char* shared)'
        f" {{ on_cpu::shared_bytes = shared; on_cpu::launch({name}, grid, threads, arguments); }}"
        for name in names
    ]
    header = Path(__file__).with_name("cuda_on_cpu.hpp")
    text = "\n".join([f'#include "{header}"', source, *launchers])
    command = ["g++", "-std=c++17", "-O1", "-shared", "-fPIC", "-ffp-contract=off", "kernel.cpp", "-o", "it.so"]
    command += [
        *option.split(),
        "-fno-strict-aliasing",
        "-fsanitize=alignment",
        "-fsanitize-undefined-trap-on-error",
    ]  # as on a GPU
    with TemporaryDirectory(prefix="cqs-cuda-") as folder:  # a library that is loaded no longer needs its file
        (Path(folder) / "kernel.cpp").write_text(text, encoding="utf-8")
        subprocess.run(command, cwd=folder, check=True)
        return ctypes.CDLL(str(Path(folder) / "it.so"))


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
