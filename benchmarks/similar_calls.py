"""Pairs of calls with the same visible pairs, of which the first could easily be many times slower.

    python benchmarks/similar_calls.py  # a table, and benchmarks/results/similar_calls-<CPU>-<BLAS kernel>.json

Medians of interleaved calls. Needs PyTorch and JAX.
"""

from collections.abc import Callable
from functools import partial
from tempfile import TemporaryDirectory
from typing import Any

import jax.numpy as jnp
import numpy as np
import torch
from cpu import describe_machine, interleaved, save

import cqs
from cqs.autograd import attention
from cqs.masks import Documents, Ranges, SlidingWindow
from cqs.scores import Relative

Calls = dict[str, Callable[[], object]]
WINDOW, RNG = SlidingWindow(128), np.random.default_rng(0)


def rare_events() -> Calls:
    """Return moving averages of a million values that are nearly all 0, or nearly all 1."""
    events = (RNG.random((1, 1 << 20, 1)) < 0.001).astype(np.float32)
    mean = partial(cqs.attention, 0 * events, 0 * events, mask=WINDOW)
    return {"zeros": partial(mean, events), "ones": partial(mean, events + 1)}


def with_table(shape: tuple[int, ...], table: torch.Tensor, function: Callable[..., Any]) -> Calls:
    """Return both passes with a `score_mod` whose first argument is a table."""
    x = torch.randn(*shape, 16, requires_grad=True)

    def step(table: torch.Tensor) -> None:
        attention(x, x, x, mask=WINDOW, score_mod=partial(function, table)).sum().backward()

    return {"trained": partial(step, table.clone().requires_grad_()), "constant": partial(step, table)}


def with_jax(are_new: bool) -> Calls:
    """Return calls with a `score_mod`, for texts whose lengths are new in each call, or always 197."""
    x = RNG.standard_normal((2, 40 * 197, 32), np.float32)

    def step(xp: Any) -> None:
        texts = Documents(RNG.multinomial(40 * 197, RNG.dirichlet([3] * 40)) if are_new else [197] * 40)
        cqs.attention(x, x, x, mask=texts, score_mod=lambda s, b, h, i, j: xp.tanh(s) - xp.abs(i - j) / 9)

    return {"jnp": partial(step, jnp), "np": partial(step, np)}


def by_distance() -> Calls:
    """Return gradients of four million tokens, with and without those of a bias."""
    x = RNG.standard_normal((1, 1 << 22, 16), np.float32)
    options = {"mask": WINDOW, "bias": Relative(np.zeros((1, (2 << 22) - 1), np.float32))}
    results = cqs.attention(x, x, x, return_lse=True, **options)
    backward = partial(cqs.attention_backward, x, x, x, x, *results, **options)
    return {"trained": partial(backward, return_dbias=True), "constant": backward}


def shuffled_ranges() -> Calls:
    """Return calls in which each query sees 128 keys somewhere."""
    x, starts = RNG.standard_normal((2, 1 << 15, 64), np.float32), RNG.permutation(1 << 15)
    orders = {"shuffled": starts, "sorted": np.sort(starts)}
    return {name: partial(cqs.attention, x, x, x, mask=Ranges(first, first + 128)) for name, first in orders.items()}


def tiny_gradients() -> Calls:
    """Return the gradient of a bias for all pairs, most of whose numbers are subnormal in float16."""

    def backward(dtype: str) -> Callable[[], object]:
        q, k, v, dout = RNG.standard_normal((4, 2, 4096, 64)).astype(dtype)
        bias = np.ones((2, 4096, 4096), dtype)
        results = cqs.attention(q, k, v, bias=bias, return_lse=True)
        return partial(cqs.attention_backward, dout / 1000, q, k, v, *results, bias=bias, return_dbias=True)

    return {dtype: backward(dtype) for dtype in ("float16", "float32")}


def few_queries() -> Calls:
    """Return jobs of 500 queries and many keys."""
    q, k = (RNG.standard_normal((*x, 64), np.float32) for x in ((16, 500), (2, 320_000)))

    def job(workers: int | None) -> None:
        with TemporaryDirectory() as folder:
            cqs.attention(q, k, k, workers=workers, job=f"{folder}/job")

    return {"resumable": partial(job, None), "one task": partial(job, 1)}


CASES = {
    "rare events": rare_events,
    "a gate for each token": lambda: with_table(
        (8, 1 << 17), torch.randn(8, 1 << 17), lambda x, s, b, h, i, j: s + x[h, i] - x[h, j]
    ),
    "a number for each pair": lambda: with_table(
        (16, 8, 1024), torch.randn(16, 8, 1024, 129), lambda x, s, b, h, i, j: s + x[b, h, i, (i - j).clamp(0, 128)]
    ),
    "a decay that overflows": lambda: with_table(
        (4, 2048), torch.full((4,), 0.5), lambda x, s, b, h, i, j: s * x[h] ** (i - j)
    ),
    "a bias by distance": by_distance,
    "a bias of 16 bits": tiny_gradients,
    "a job of few queries": few_queries,
    "ranges in any order": shuffled_ranges,
    "JAX, new lengths": partial(with_jax, are_new=True),
    "JAX, equal lengths": partial(with_jax, are_new=False),
}


def main() -> None:
    """Run the benchmark and report."""
    rows = []
    for case, calls_of in CASES.items():
        seconds = interleaved(calls_of(), 3, calls=1)
        first, second = seconds.values()
        rows.append({"case": case, "seconds": seconds})
        print(f"{case:24}{first / second:5.1f} times:", *(f" {way} {time:.2f} s" for way, time in seconds.items()))
    save("similar_calls", describe_machine(), rows=rows)


if __name__ == "__main__":
    main()
