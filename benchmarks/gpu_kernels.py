"""Speed of each kernel on a GPU, under masks and in decoding, compared with PyTorch's FlexAttention.

    python benchmarks/gpu_kernels.py     # a table, and benchmarks/results/gpu_kernels.json, in about a minute

Arrays are on the device, with 16 heads of width 128. Times are medians by the device's clock, from before the call, so
they include Python. "first" is the wall time of the first call for a mask, in which cuDNN builds its graphs, and CuPy
compiles what is not in its cache. FlexAttention gets a `BlockMask` that was made before, and is compiled by
`torch.compile`.
"""

import argparse
import json
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from gpu import Case, Contestant, describe_machine, timed, torch_with_cuda

import cqs
from cqs.backend.cuda_libraries import import_cupy
from cqs.backend.dlpack import cupy_as_tensor
from cqs.errors import CQSError
from cqs.masks import Causal, Documents, Mask, NoMask, SlidingWindow

KERNELS = ("cudnn", "fused", "gemm")


class Problem(NamedTuple):
    """A mask, the same as a function of a query, a key and the document of each token, and the number of queries."""

    name: str
    mask: Mask
    sees: Callable[[Any, Any, Any], Any]
    n_queries: int
    dtype: str = "bfloat16"


def documents_of(n: int) -> np.ndarray:
    """Return the document of each of n tokens: up to 32, of random lengths."""
    return np.searchsorted(np.unique(np.random.default_rng(0).integers(1, n, 31)), np.arange(n), side="right")


def problems(n: int) -> Iterator[Problem]:
    """Yield the problems for n keys."""
    packed = Documents(np.bincount(documents_of(n)).tolist()) & Causal()
    yield Problem("causal", Causal(), lambda i, j, _: j <= i, n)
    for left in (n // 8, n // 256):
        yield Problem(f"window of {left}", SlidingWindow(left), lambda i, j, _, w=left: (j <= i) & (i - j <= w), n)
    yield Problem("32 documents", packed, lambda i, j, of: (j <= i) & (of[i] == of[j]), n)
    yield Problem("one query", NoMask(), lambda i, j, _: j >= 0, 1)
    yield Problem("causal, float32", Causal(), lambda i, j, _: j <= i, n, "float32")


def contestants(problem: Problem, n: int) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yield a function for each kernel, and for FlexAttention if there is a PyTorch for CUDA."""
    cupy, torch = import_cupy(), torch_with_cuda()
    q, k, v = (cupy.asarray(Case("", 16, n, 128, problem.dtype, False).numbers(seed)[None]) for seed in range(3))
    q = q[:, :, : problem.n_queries]
    for kernel in KERNELS:
        yield kernel, partial(cqs.attention, q, k, v, mask=problem.mask, kernel=kernel)
    if torch is not None:
        from torch.nn.attention.flex_attention import create_block_mask, flex_attention

        documents, tensors = torch.from_numpy(documents_of(n)).cuda(), [cupy_as_tensor(x) for x in (q, k, v)]
        blocks = create_block_mask(lambda b, h, i, j: problem.sees(i, j, documents), None, None, problem.n_queries, n)
        yield "flex", partial(torch.compile(flex_attention, dynamic=False), *tensors, block_mask=blocks)


def measure(problem: Problem, n: int, rounds: int) -> dict[str, dict[str, float]]:
    """Return the seconds of the first call and of later ones, for each contestant that takes the problem."""
    runs, first = {}, {}
    for name, run in contestants(problem, n):
        start = time.perf_counter()
        try:
            timed(Contestant(run))
        except CQSError:  # the kernel refuses it
            continue
        runs[name], first[name] = run, time.perf_counter() - start
    times = [{name: timed(Contestant(run)) for name, run in runs.items()} for _ in range(rounds)]
    return {name: {"first": first[name], "seconds": statistics.median(x[name] for x in times)} for name in runs}


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the benchmark and report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=32768)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--out", type=Path, default=Path(__file__).parent / "results" / "gpu_kernels.json")
    options = parser.parse_args(arguments)
    try:
        result: dict[str, Any] = {"machine": describe_machine(), "tokens": options.tokens, "rows": {}}
    except CQSError as error:
        parser.exit(2, f"{error}\n")
    options.out.parent.mkdir(parents=True, exist_ok=True)
    for problem in problems(options.tokens):
        row = result["rows"][problem.name] = measure(problem, options.tokens, options.rounds)
        print(problem.name)
        for name, x in row.items():
            print(f"  {name:6} {1e3 * x['seconds']:9.2f} ms, first {x['first']:6.2f} s", flush=True)
        options.out.write_text(json.dumps(result, indent=1) + "\n")


if __name__ == "__main__":
    main()
