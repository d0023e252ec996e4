"""Biases that are so low in places that weights are 0: masks of numbers, as many models make them, and ALiBi.

    python benchmarks/low_bias.py   # a table, and benchmarks/results/low_bias-<CPU>-<BLAS kernel>.json

Inputs are 8 heads of width 64 in float32. Each bias is compared with a *flat* one of the same form, under which all
tiles are computed. PyTorch gets the masks of numbers, too.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np
import torch
from cpu import interleaved, save, started

import cqs
from cqs.scores import ALiBi
from cqs.verify import verify_rows

HEADS, WIDTH, ROUNDS = 8, 64, 3


def main() -> None:
    """Run the benchmark and report."""
    (rounds, machine), rows = started(__doc__, ROUNDS), []
    for name, N, bias in cases():
        is_short = N <= 4096
        seconds = interleaved(contestants(N, bias), 3 * rounds if is_short else rounds, calls=1 + is_short)
        rows.append({"bias": name, "tokens": N, "seconds": seconds})
        print(name, N, *(f" {contestant} {x * 1e3:.0f} ms" for contestant, x in seconds.items()), flush=True)
    if rounds == ROUNDS:  # smaller runs do not replace what is published
        save("low_bias", machine, rows=rows)


def cases() -> Iterator[tuple[str, int, np.ndarray | ALiBi]]:
    """Yield names, numbers of tokens, and biases."""
    N, zero = 4096, np.float32(0)
    for n in 512, N:
        yield "causal, -inf", n, np.where(np.tri(n), zero, -np.inf)
    yield "window of 256, -3.4e38", N, np.where(np.tri(N) - np.tri(N, k=-256), zero, np.finfo(zero).min)
    yield "half is padding, -1e4", N, np.where(np.arange(N)[None] < N // 2, zero, -1e4)
    for n in N, 8 * N:
        yield "causal ALiBi", n, ALiBi.standard(HEADS)


def contestants(N: int, bias: np.ndarray | ALiBi) -> dict[str, Callable[[], Any]]:
    """Return the contestants, after checking the result."""
    q, k, v = np.random.default_rng(0).standard_normal((3, 1, HEADS, N, WIDTH), np.float32)
    is_alibi, calls = isinstance(bias, ALiBi), {}
    for name, given in ("flat", ALiBi([1e-6] * HEADS) if is_alibi else np.ones_like(bias)), ("low", bias):
        options = {"bias": given, "is_causal": is_alibi}
        calls[name] = partial(cqs.attention, q, k, v, return_lse=True, **options)
        out, lse = calls[name]()
        assert verify_rows(out, q, k, v, **options).passed
        calls[f"{name}, backward"] = partial(cqs.attention_backward, q, q, k, v, out, lse, **options)
    if not is_alibi:
        tensors = map(torch.from_numpy, (q, k, v, bias))
        calls["PyTorch"] = partial(torch.nn.functional.scaled_dot_product_attention, *tensors)
    return calls


if __name__ == "__main__":
    main()
