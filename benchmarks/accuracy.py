"""Rounding errors of float32 attention as the number of keys grows: cqs, PyTorch, and the plain formula.

    python benchmarks/accuracy.py   # a table, and benchmarks/results/accuracy-<CPU>-<BLAS kernel>.json

An error is the largest difference to float64, divided by the largest element of the output, in units of 2^-23. The
largest one of several random problems is reported. It takes some minutes, 4 GiB of memory, and 2 GiB on disk.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch
from cpu import save, started

import cqs

LENGTHS, QUERIES, WIDTH = (1 << 10, 1 << 14, 1 << 18, 1 << 22), (1, 32), 64
SINK_SHARES = {"no sink": 0.0, "sink": 0.99}  # weight of the first key
ROUNDS = 3


def by_torch(*qkv: np.ndarray) -> np.ndarray:
    """Return the output of PyTorch's attention."""
    return torch.nn.functional.scaled_dot_product_attention(*(torch.from_numpy(x)[None] for x in qkv))[0].numpy()


def from_files(q: np.ndarray, k: np.ndarray, v: np.ndarray, memory: str) -> np.ndarray:
    """Return the output of cqs for keys and values that it reads part by part."""
    with TemporaryDirectory() as folder:
        paths = [Path(folder, name) for name in ("k.npy", "v.npy")]
        for path, array in zip(paths, (k, v), strict=True):
            np.save(path, array)
        return cqs.attention(q, *paths, memory=memory)


def by_formula(q: np.ndarray, k: np.ndarray, v: np.ndarray) -> np.ndarray:
    """Return the output of the plain formula in NumPy."""
    scores = q @ k.mT / WIDTH**0.5
    weights = np.exp(scores - scores.max(axis=-1, keepdims=True))
    return weights / weights.sum(axis=-1, keepdims=True) @ v


CONTESTANTS: dict[str, Callable[..., np.ndarray]] = {
    **{kernel: partial(cqs.attention, kernel=kernel) for kernel in ("numba", "numpy", "blockwise")},
    "1000 tasks": partial(cqs.attention, workers=1000),
    **{memory: partial(from_files, memory=memory) for memory in ("64 MiB", "4 MiB")},
    "formula": by_formula,
    "torch": by_torch,
}


def main() -> None:
    """Run the benchmark and report."""
    (rounds, machine), rows = started(__doc__, ROUNDS), []
    for case, share in SINK_SHARES.items():
        for T in QUERIES:
            for S in LENGTHS:
                found = [errors_of(*problem(T, S, share, seed)) for seed in range(rounds)]
                errors = {name: max(of_round[name] for of_round in found) for name in found[0]}
                rows.append({"case": case, "queries": T, "keys": S, "errors": errors})
                print(f"{case:8}{T:3}{S:9}" + "".join(f"  {name} {e:7.1f}" for name, e in errors.items()), flush=True)
    if rounds == ROUNDS:  # smaller runs do not replace what is published
        save("accuracy", machine, rows=rows)


def problem(T: int, S: int, sink_share: float, seed: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return q, k and v of one head. Scores have a deviation of 1, and values a mean of 1, so that they add up."""
    rng = np.random.default_rng(seed)
    q, k, v = (rng.standard_normal((1, n, WIDTH), dtype=np.float32) for n in (T, S, S))
    v += 1
    if sink_share:  # the first number of a key is added to its scores; other keys have a mean weight of e^0.5
        q[..., 0], k[..., 0], k[:, 0] = WIDTH**0.5, 0, 0
        k[:, 0, 0] = np.log(S * sink_share / (1 - sink_share)) + 0.5
    return q, k, v


def errors_of(q: np.ndarray, k: np.ndarray, v: np.ndarray) -> dict[str, float]:
    """Return the error of each contestant."""
    sums, total = 0.0, 0.0
    for keys, values in zip(*(np.array_split(x, 64, axis=-2) for x in (k, v)), strict=True):
        weights = np.exp(q.astype(np.float64) @ keys.mT / WIDTH**0.5)
        sums, total = sums + weights @ values, total + weights.sum(axis=-1, keepdims=True)
    exact = sums / total
    return {name: abs(f(q, k, v) - exact).max() / abs(exact).max() * 2**23 for name, f in CONTESTANTS.items()}


if __name__ == "__main__":
    main()
