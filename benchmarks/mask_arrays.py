"""Boolean arrays as masks: time of attention and of its gradients, against no mask and against PyTorch.

    python benchmarks/mask_arrays.py         # a table, and benchmarks/results/mask_arrays-<CPU>-<BLAS kernel>.json

It needs PyTorch, and takes four minutes. Contestants take turns as in cpu.py; figures are medians over rounds.
"""

import argparse
from collections.abc import Callable
from itertools import product

import numpy as np
from cpu import describe_machine, interleaved, save

import cqs
from cqs.machine import available_cpus

HEADS = 8
SHAPES = (1, 8, 2048, 2048), (1, 1, 2048, 2048), (4, 1, 1024, 1024), (64, 8, 64, 64), (2, 8, 1, 16384)  # of masks
PASSES = "forward", "backward"


def main() -> None:
    """Run the benchmark and report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=7)
    options, machine, rows = parser.parse_args(), describe_machine(), []
    print(f"{HEADS} heads of width 64; time as a multiple of that without a mask and of PyTorch's, for each pass")
    for shape, pattern in product(SHAPES, ("random", "causal")):
        seconds = interleaved(contestants_of(mask_of(shape, pattern)), options.rounds)
        rows.append({"shape": shape, "pattern": pattern, **{" ".join(key): time for key, time in seconds.items()}})
        ratios = (seconds[name, "cqs"] / seconds[name, who] for name in PASSES for who in ("unmasked", "torch"))
        print(f"{shape!s:20} {pattern}", *(f"{ratio:5.2f}" for ratio in ratios), flush=True)
    if options == parser.parse_args([]):  # smaller runs do not replace what is published
        save("mask_arrays", machine, heads=HEADS, rows=rows)


def mask_of(shape: tuple[int, ...], pattern: str) -> np.ndarray:
    """Return an array that hides a random half of all pairs, or the later keys."""
    *_, T, S = shape
    if pattern == "random":
        return np.random.default_rng(0).integers(2, size=shape, dtype=bool)
    return np.broadcast_to(np.tri(T, S, (S - T) // 2, dtype=bool), shape).copy()


def contestants_of(mask: np.ndarray) -> dict[tuple[str, str], Callable[[], object]]:
    """Return both passes of all contestants."""
    import torch

    torch.set_num_threads(available_cpus())
    (B, _, T, S), rng = mask.shape, np.random.default_rng(1)
    dout, *qkv = (rng.standard_normal((B, HEADS, n, 64), np.float32) for n in (T, T, S, S))
    masked, unmasked = (cqs.attention(*qkv, mask=x, return_lse=True) for x in (mask, None))
    tensors = [torch.tensor(x, requires_grad=True) for x in qkv]
    attend = torch.nn.functional.scaled_dot_product_attention
    out = attend(*tensors, torch.from_numpy(mask))
    np.testing.assert_allclose(masked[0], out.detach().numpy(), atol=1e-5)
    return {
        ("forward", "cqs"): lambda: cqs.attention(*qkv, mask=mask),
        ("forward", "unmasked"): lambda: cqs.attention(*qkv),
        ("forward", "torch"): lambda: attend(*tensors, torch.from_numpy(mask)),
        ("backward", "cqs"): lambda: cqs.attention_backward(dout, *qkv, *masked, mask=mask),
        ("backward", "unmasked"): lambda: cqs.attention_backward(dout, *qkv, *unmasked),
        ("backward", "torch"): lambda: torch.autograd.grad(out, tensors, torch.from_numpy(dout), retain_graph=True),
    }


if __name__ == "__main__":
    main()
