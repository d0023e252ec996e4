"""Peak memory of calls without a budget, beside one task and PyTorch, for the tensors that layers of models pass.

    python benchmarks/memory.py    # a table, and benchmarks/results/memory-<CPU>-<BLAS kernel>.json; Linux with glibc

A peak is the growth of the resident memory of the process during a causal call, so it includes the results. Times are
medians of interleaved calls. PyTorch is not timed here; see sdpa.py.
"""

import ctypes
import re
from collections.abc import Callable
from functools import partial
from itertools import product
from pathlib import Path

import torch
from cpu import interleaved, save, started

from cqs.autograd import scaled_dot_product_attention

SHAPES = (1, 32, 8, 4096, 128), (32, 16, 16, 512, 64)  # B, H, G, N, D
WAYS = {
    "default": scaled_dot_product_attention,
    "one task": partial(scaled_dot_product_attention, workers=1),
    "PyTorch": torch.nn.functional.scaled_dot_product_attention,
}


def main() -> None:
    """Run the benchmark and report."""
    (rounds, machine), rows = started(__doc__, rounds=5), []
    for shape, dtype, is_trained in product(SHAPES, ("float32", "bfloat16"), (False, True)):
        B, H, G, N, D = shape
        drawn = (torch.randn(B, N, n, D, dtype=getattr(torch, dtype), requires_grad=is_trained) for n in (H, G, G))
        qkv = [x.transpose(1, 2) for x in drawn]
        calls = {way: partial(step, attend, *qkv) for way, attend in WAYS.items()}
        seconds = interleaved({way: calls[way] for way in ("default", "one task")}, rounds, calls=1)
        step(WAYS["PyTorch"], *(x[:, :, :64] for x in qkv))  # loads its code
        peaks = {way: peak_bytes(call) for way, call in calls.items()}
        rows.append({"shape": shape, "dtype": dtype, "gradients": is_trained, "seconds": seconds, "peak_bytes": peaks})
        cells, ratio = (f"{way} {n >> 20} MiB," for way, n in peaks.items()), seconds["default"] / seconds["one task"]
        print(shape, dtype, "gradients" if is_trained else "forward", *cells, f"{ratio:.2f} of the time of one task")
    save("memory", machine, rows=rows)


def step(attend: Callable[..., torch.Tensor], *qkv: torch.Tensor) -> None:
    out = attend(*qkv, is_causal=True, enable_gqa=True)
    if out.requires_grad:
        torch.autograd.grad(out, qkv, qkv[0])


def peak_bytes(call: Callable[[], object]) -> int:
    ctypes.CDLL(None).malloc_trim(0)  # else the call may use freed memory, which is still resident
    Path("/proc/self/clear_refs").write_text("5")  # forgets the peak so far
    before = status_bytes("VmRSS")
    call()
    return status_bytes("VmHWM") - before


def status_bytes(name: str) -> int:
    return int(re.findall(rf"{name}:\s*(\d+)", Path("/proc/self/status").read_text())[0]) << 10


if __name__ == "__main__":
    main()
