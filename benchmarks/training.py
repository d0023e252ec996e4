"""Training on batches of short texts: time of attention with its gradients, compared with PyTorch.

    python benchmarks/training.py                # a table, and benchmarks/results/training-<CPU>-<BLAS kernel>.json
    python benchmarks/training.py --no-numba     # as if Numba were not installed; saved as training-no-numba-...
    python benchmarks/training.py --rounds 1     # quick; not saved

Inputs are float32, with 12 heads of width 64. Masks and biases differ between texts or heads, so Python code for each
of them would take longer than computing them. Contestants take turns as in cpu.py, and times are medians.
"""

import argparse
import os
from collections.abc import Callable
from typing import Any

import torch
from cpu import describe_machine, interleaved, save

import cqs
from cqs.machine import available_cpus

ROUNDS = 9
SIZES = ((64, 32), (32, 128), (8, 512))  # texts, tokens
HEADS, WIDTH = 12, 64


def main() -> None:
    """Run the benchmark and report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--no-numba", action="store_true")
    arguments = parser.parse_args()
    if arguments.no_numba:
        os.environ["NUMBA_DISABLE_JIT"] = "1"
    torch.set_num_threads(available_cpus())
    torch.manual_seed(0)
    machine, rows = describe_machine(), []
    print(", ".join(f"{name}: {value}" for name, value in machine.items()))
    for n_texts, n_tokens in SIZES:
        for name, options in cases(n_texts, n_tokens).items():
            seconds = interleaved(contestants(n_texts, n_tokens, options), arguments.rounds, pause=0.1)
            rows.append({"texts": n_texts, "tokens": n_tokens, "case": name, "seconds": seconds})
            cells = (f" {by} {1e3 * time:7.1f} ms" for by, time in seconds.items())
            print(f"{n_texts:3} x {n_tokens:3} {name:28}" + "".join(cells), flush=True)
    if arguments.rounds == ROUNDS:
        save("training-no-numba" if arguments.no_numba else "training", machine, rows=rows)


def cases(n_texts: int, n_tokens: int) -> dict[str, dict[str, Any]]:
    """Return options of `cqs.autograd.attention`, by name."""
    padding = torch.arange(n_tokens) < torch.randint(n_tokens // 2, n_tokens + 1, (n_texts, 1, 1, 1))
    return {
        "no mask": {},
        "padding": {"mask": padding},
        "padding and dropout": {"mask": padding, "dropout_p": 0.1},
        "an array for each text": {"mask": padding & torch.ones(n_tokens, n_tokens, dtype=torch.bool).tril()},
        "an array for each head": {"mask": torch.rand(n_texts, HEADS, n_tokens, n_tokens) < 0.8},
        "a trained bias for each head": {"bias": torch.randn(1, HEADS, n_tokens, n_tokens, requires_grad=True)},
    }


def contestants(n_texts: int, n_tokens: int, options: dict[str, Any]) -> dict[str, Callable[[], object]]:
    """Return calls that compute the output and all gradients."""
    q, k, v, dout = (torch.randn(n_texts, HEADS, n_tokens, WIDTH, requires_grad=True) for _ in range(4))
    trained = (q, k, v, *([options["bias"]] if "bias" in options else []))
    of_torch = {"attn_mask" if name in ("mask", "bias") else name: value for name, value in options.items()}
    sdpa = torch.nn.functional.scaled_dot_product_attention
    return {
        "torch": lambda: torch.autograd.grad(sdpa(q, k, v, **of_torch), trained, dout),
        "cqs": lambda: torch.autograd.grad(cqs.autograd.attention(q, k, v, **options), trained, dout),
    }


if __name__ == "__main__":
    main()
