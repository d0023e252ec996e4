"""Errors of float32 attention over repeated tokens, whose equal terms are all rounded in the same direction.

    python benchmarks/repeated_tokens.py   # a table, and benchmarks/results/repeated_tokens-<CPU>-<BLAS kernel>.json

An error is divided by what the rule of exactness allows, so results above 1 fail a check. The largest quotient of
several sizes and random problems is reported. It takes some minutes, and needs PyTorch.
"""

from itertools import product

import numpy as np
from accuracy import CONTESTANTS, SINK_SHARES, problem
from cpu import save, started

from cqs.verify import verify_rows

CASES = ("padding", "four tokens", "equal keys", "one token", "sink, one token", "ones")
NAMES = ("numba", "numpy", "blockwise", "torch")
LENGTHS, QUERIES = (100, 1000, 4096, 30_000, 200_000), (1, 8, 64)
ROUNDS = 2


def main() -> None:
    """Run the benchmark and report."""
    (rounds, machine), rows = started(__doc__, ROUNDS), []
    for case in CASES:
        problems = (repeated(case, *sizes) for sizes in product(QUERIES, LENGTHS, range(rounds)))
        found = np.array([[share_of_bound(CONTESTANTS[name](*qkv), qkv) for name in NAMES] for qkv in problems])
        worst = dict(zip(NAMES, found.max(axis=0).tolist(), strict=True))
        rows.append({"case": case, "share_of_bound": worst})
        print(f"{case:16}" + "".join(f"  {name} {x:5.1f}" for name, x in worst.items()), flush=True)
    if rounds == ROUNDS:  # smaller runs do not replace what is published
        save("repeated_tokens", machine, rows=rows)


def repeated(case: str, T: int, S: int, seed: int) -> tuple[np.ndarray, ...]:
    """Return q, k and v of one head. Padding is the last 7/8 of the keys, without a mask."""
    q, k, v = problem(T, S, SINK_SHARES["sink" if case.startswith("sink") else "no sink"], seed)
    if case == "ones":
        return q, np.ones_like(k), np.ones_like(v)
    if case == "equal keys":
        return q, k[:, :1].repeat(S, axis=1), v - 1
    tokens = {
        "padding": np.arange(S).clip(max=S // 8),
        "four tokens": np.random.default_rng(seed).integers(4, size=S),
        "one token": np.zeros(S, int),
        "sink, one token": np.arange(S).clip(max=1),
    }[case]
    return q, k[:, tokens], v[:, tokens]


def share_of_bound(out: np.ndarray, qkv: tuple[np.ndarray, ...]) -> float:
    """Return the error of an output, divided by the largest one that is allowed."""
    check = verify_rows(out, *qkv)
    return max(x.error / x.bound for x in (check.absolute, check.relative))


if __name__ == "__main__":
    main()
