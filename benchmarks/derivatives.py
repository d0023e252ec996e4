"""Forward mode, second derivatives and per-sample gradients: time and memory, compared with PyTorch.

    python benchmarks/derivatives.py    # a table, and benchmarks/results/derivatives-<CPU>-<BLAS kernel>.json

Of PyTorch's kernels, only `SDPBackend.MATH` has the first two. "jvp" is the output and its tangent. "penalty" is
the output, its gradients, and the gradients of their squared norm. "samples" is the gradients of each text of 32
tokens, by `torch.vmap`. Inputs are float32, with 4 heads of width 64. Each run is a new process, which warms up with
256 tokens. The fastest of three calls counts, and memory is the growth of the resident set during them.
"""

import multiprocessing
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from itertools import product
from pathlib import Path

import torch
from cpu import describe_machine, save
from huggingface import memory
from torch.nn.attention import SDPBackend, sdpa_kernel

import cqs

LENGTHS = (256, 1024, 4096)
CONTESTANTS = {"torch": torch.nn.functional.scaled_dot_product_attention, "cqs": cqs.autograd.attention}


def jvp(attend: Callable[..., torch.Tensor], inputs: tuple[torch.Tensor, ...]) -> None:
    """Compute the output and its tangent."""
    torch.func.jvp(attend, inputs, inputs)


def penalty(attend: Callable[..., torch.Tensor], inputs: tuple[torch.Tensor, ...]) -> None:
    """Compute the gradients of a gradient penalty."""
    inputs = tuple(x.detach().requires_grad_() for x in inputs)
    gradients = torch.autograd.grad(attend(*inputs).square().sum(), inputs, create_graph=True)
    sum(x.square().sum() for x in gradients).backward()


def samples(attend: Callable[..., torch.Tensor], inputs: tuple[torch.Tensor, ...]) -> None:
    """Compute the gradients of each text."""
    texts = (x.unflatten(2, (-1, 32)) for x in inputs)
    torch.vmap(torch.func.grad(lambda *x: attend(*x).square().sum(), (0, 1, 2)), in_dims=2)(*texts)


def main() -> None:
    """Run the benchmark and report."""
    machine, rows = describe_machine(), []
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as pool:
        for case, n, by in product((jvp, penalty, samples), LENGTHS, CONTESTANTS):
            rows.append({"case": case.__name__, "tokens": n, "by": by, **pool.submit(measured, case, n, by).result()})
            print(rows[-1], flush=True)
    save("derivatives", machine, rows=rows)


def measured(case: Callable[..., None], n_tokens: int, by: str) -> dict[str, float]:
    """Return the time in seconds and the growth of memory in bytes of one contestant."""
    small, inputs = (tuple(torch.randn(1, 4, n, 64) for _ in range(3)) for n in (256, n_tokens))
    times = []
    with sdpa_kernel(SDPBackend.MATH):
        case(CONTESTANTS[by], small)
        Path("/proc/self/clear_refs").write_text("5")  # reset the peak
        before = memory("VmRSS")
        for _ in range(3):
            start = time.perf_counter()
            case(CONTESTANTS[by], inputs)
            times.append(time.perf_counter() - start)
    return {"seconds": min(times), "bytes": memory("VmHWM") - before}


if __name__ == "__main__":
    main()
