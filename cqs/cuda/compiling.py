"""CUDA sources and their compilation: CuPy compiles a kernel when it is first launched, and caches it on disk."""

import re
from functools import cache
from typing import Any

import numpy as np

from cqs.backend.cuda_libraries import import_cupy
from cqs.cuda.tile_shapes import TILE_SHAPES

__all__ = ["SOURCES", "cuda_source", "launch"]

_USUAL_SHARED_BYTES = 48 << 10  # that a block may have without asking

# file -> compiler options, each of which makes a variant
SOURCES: dict[str, tuple[str, ...]] = {
    "attend_rows.cu": ("-DFLOAT16", "-DBFLOAT16", "-DFLOAT16 -DWIDE", "-DBFLOAT16 -DWIDE", "-DFLOAT32 -DWIDE"),
    "attend_tiles.cu": tuple(shape.options for shape in TILE_SHAPES),
    "merge_rows.cu": ("-DREAL=float", "-DREAL=double"),
    "softmax_block.cu": ("-DREAL=float", "-DREAL=double"),
    "scan_values.cu": ("-DWORD_BYTES=2", "-DWORD_BYTES=4", "-DWORD_BYTES=8"),
}


def cuda_source(file: str) -> str:
    """Return the text of a source file in this folder, with those that it includes. NVRTC needs no other headers."""
    from importlib import resources  # slow to import, and not needed by `import cqs`

    text = resources.files("cqs.cuda").joinpath(file).read_text(encoding="utf-8")
    return re.sub(r'^#include "(.+)"$', lambda line: cuda_source(line[1]), text, flags=re.MULTILINE)


def launch(
    file: str, option: str, name: str, n_blocks: int, n_threads: int, *arguments: Any, shared_bytes: int = 0
) -> None:
    """Launch a kernel on the current stream of the current device.

    Parameters
    ----------
    file, option, name : str
        Source file, one of its options in `SOURCES`, and name of the kernel.
    n_blocks, n_threads : int
        Number of blocks, and of threads per block.
    *arguments
        Arguments of the kernel. Python integers are passed as `long long`, arrays and NumPy scalars as they are.
    shared_bytes : int
        Bytes of dynamic shared memory.
    """
    values = tuple(np.int64(x) if isinstance(x, int) else x for x in arguments)
    kernel = _kernel(file, option, name)
    if shared_bytes > _USUAL_SHARED_BYTES:
        kernel.max_dynamic_shared_size_bytes = shared_bytes  # for the current device
    kernel((n_blocks,), (n_threads,), values, shared_mem=shared_bytes)


@cache
def _kernel(file: str, option: str, name: str) -> Any:
    """Return a kernel. CuPy compiles it for each device that it is launched on."""
    assert option in SOURCES[file]
    return import_cupy().RawModule(code=cuda_source(file), options=tuple(option.split())).get_function(name)
