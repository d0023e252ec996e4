"""Compile CUDA sources with NVRTC, through its C interface, on machines without a GPU or a driver."""

import ctypes
import re
from functools import cache
from importlib import metadata
from typing import NamedTuple

_PACKAGE = "nvidia-cuda-nvrtc"


class Compiled(NamedTuple):
    """Resources of a kernel, as the compiler reports them."""

    registers: int
    spilled: int  # bytes of stores and loads
    stack: int  # bytes


@cache
def nvrtc() -> ctypes.CDLL | None:
    """Return the library of the wheel, or None if the wheel is not installed."""
    try:
        files = metadata.files(_PACKAGE) or []
    except metadata.PackageNotFoundError:
        return None
    for file in files:
        if file.name.startswith("libnvrtc-builtins.so"):  # version 13.0 does not look for it in its own directory
            ctypes.CDLL(str(file.locate()))
    found = [file for file in files if re.fullmatch(r"libnvrtc\.so\.\d+", file.name)]
    return ctypes.CDLL(str(found[0].locate())) if found else None


def compiled(source: str, options: tuple[str, ...]) -> dict[str, Compiled]:
    """Compile a source; return its kernels by name, or raise with the compiler's log."""
    library, program = nvrtc(), ctypes.c_void_p()
    assert library is not None
    _check(library.nvrtcCreateProgram(ctypes.byref(program), source.encode(), b"kernel.cu", 0, None, None))
    # the options of CuPy, and one that makes ptxas report on each kernel
    words = [option.encode() for option in (*options, "-std=c++17", "--ptxas-options=-v")]
    status = library.nvrtcCompileProgram(program, len(words), (ctypes.c_char_p * len(words))(*words))
    size = ctypes.c_size_t()
    _check(library.nvrtcGetProgramLogSize(program, ctypes.byref(size)))
    log = ctypes.create_string_buffer(size.value)
    _check(library.nvrtcGetProgramLog(program, log))
    _check(library.nvrtcDestroyProgram(ctypes.byref(program)))
    text = log.value.decode()
    assert status == 0, text
    assert "warning" not in text, text
    return _kernels(text)


def _kernels(log: str) -> dict[str, Compiled]:
    """Parse the report of ptxas on each kernel."""
    pattern = (
        r"Compiling entry function '(?P<name>\w+)'.*?(?P<stack>\d+) bytes stack frame, "
        r"(?P<stores>\d+) bytes spill stores, (?P<loads>\d+) bytes spill loads.*?Used (?P<registers>\d+) registers"
    )
    return {
        m["name"]: Compiled(int(m["registers"]), int(m["stores"]) + int(m["loads"]), int(m["stack"]))
        for m in re.finditer(pattern, log, re.DOTALL)
    }


def _check(status: int) -> None:
    assert status == 0, f"NVRTC's status is {status}"
