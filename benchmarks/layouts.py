"""Layouts in memory: attention over contiguous heads, and over the transposed views that models pass.

    python benchmarks/layouts.py             # a table, and benchmarks/results/layouts-<CPU>-<BLAS kernel>.json

A model projects each token to all heads at once, `(B, N, H, D)`, and swaps two axes without a copy. The keys of one
head are then H D numbers apart, usually a power of 2, so they compete for a few lines of each cache. Contestants take
turns as in cpu.py; figures are medians over rounds.
"""

import argparse
from functools import partial

import torch
from cpu import describe_machine, interleaved, save

import cqs
from cqs.machine import available_cpus

SHAPES = ((16, 12, 128, 64), (1, 16, 2048, 64), (1, 32, 1024, 128), (1, 8, 2048, 256), (1, 1, 4096, 512))  # B, H, N, D
FUNCTIONS = {"torch": torch.nn.functional.scaled_dot_product_attention, "cqs": cqs.attention}


def main() -> None:
    """Run the benchmark and report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    torch.set_num_threads(available_cpus())
    rows = []
    for shape in SHAPES:
        seconds = measured(*shape, options.rounds)
        rows.append({"shape": shape, "seconds": seconds})
        print(f"{shape!s:20}" + "; ".join(f"{name} {1e3 * median:.1f} ms" for name, median in seconds.items()))
    if options == parser.parse_args([]):  # smaller runs do not replace what is published
        save("layouts", describe_machine(), rows=rows)


def measured(B: int, H: int, N: int, D: int, rounds: int) -> dict[str, float]:
    """Return the median seconds of each function for each layout."""
    qkv = torch.randn(3, B, N, H, D, generator=torch.Generator().manual_seed(0)).transpose(2, 3)
    layouts = {"contiguous": qkv.contiguous(), "transposed": qkv}
    contestants = {
        f"{name}, {layout}": partial(function, *tensors)
        for layout, tensors in layouts.items()
        for name, function in FUNCTIONS.items()
    }
    return interleaved(contestants, rounds)


if __name__ == "__main__":
    main()
