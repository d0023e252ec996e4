"""Masks that Python evaluates, against the equal boolean array, which the compiled kernel reads by itself.

    python benchmarks/mask_functions.py   # a table, and benchmarks/results/mask_functions-<CPU>-<BLAS kernel>.json

Inputs have width 64 and are float32. It needs PyTorch, whose `create_block_mask` gets the numbers of entries and heads.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from cpu import interleaved, save, started
from torch.nn.attention.flex_attention import create_block_mask, create_mask

import cqs

CLUSTERS = torch.randint(4, (32768,), generator=torch.Generator().manual_seed(0))
FUNCTIONS = {
    "clusters": lambda b, h, i, j: CLUSTERS[i] == CLUSTERS[j],
    "causal": lambda b, h, i, j: j <= i,
    "window by head": lambda b, h, i, j: (j <= i) & (i - 32 * (h + 1) < j),
}
CASES = (  # kind of mask, function, and (B, H, T, S)
    ("Predicate", "clusters", (1, 1, 4096, 4096)),
    ("Predicate", "clusters", (1, 8, 4096, 4096)),
    ("Predicate", "clusters", (1, 8, 512, 32768)),
    ("BlockMask", "causal", (4, 8, 1024, 1024)),
    ("BlockMask", "window by head", (8, 8, 256, 256)),
    ("BlockMask", "window by head", (4, 8, 1024, 1024)),
)
WIDTH, ROUNDS = 64, 9


def main() -> None:
    """Run the benchmark and report."""
    (rounds, machine), rows = started(__doc__, ROUNDS), []
    for kind, name, shape in CASES:
        seconds = interleaved(contestants(kind, FUNCTIONS[name], *shape), rounds)
        rows.append({"kind": kind, "function": name, "shape": shape, "seconds": seconds})
        print(kind, name, shape, *(f" {what} {x * 1e3:.0f} ms" for what, x in seconds.items()))
    if rounds == ROUNDS:  # smaller runs do not replace what is published
        save("mask_functions", machine, rows=rows)


def contestants(kind: str, function: Any, B: int, H: int, T: int, S: int) -> dict[str, Callable[[], object]]:
    """Return both passes with the function and with its array."""
    dout, *qkv = (torch.randn(B, H, n, WIDTH) for n in (T, T, S, S))
    mask = cqs.masks.Predicate(function) if kind == "Predicate" else create_block_mask(function, B, H, T, S, "cpu")
    masks = {"function": mask, "array": create_mask(function, B, H, T, S, "cpu")}
    out, lse = cqs.attention(*qkv, mask=mask, return_lse=True)
    torch.testing.assert_close(out, cqs.attention(*qkv, mask=masks["array"]))
    passes = {
        "forward": partial(cqs.attention, *qkv),
        "backward": partial(cqs.attention_backward, dout, *qkv, out, lse),
    }
    return {f"{name} {form}": partial(run, mask=x) for name, run in passes.items() for form, x in masks.items()}


if __name__ == "__main__":
    main()
