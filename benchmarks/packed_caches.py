"""Decoding with caches that are packed into one sequence, against the same numbers as a batch.

    python benchmarks/packed_caches.py  # a table, and benchmarks/results/packed_caches-<CPU>-<BLAS kernel>.json

Medians of interleaved calls, for 32 query heads and 8 key heads of width 128.
"""

from functools import partial

import numpy as np
from cpu import describe_machine, interleaved, save

import cqs
from cqs.masks import Causal, Documents


def main() -> None:
    """Run the benchmark and report."""
    rng, rows = np.random.default_rng(0), []
    for B, T, S in (8, 1, 1024), (64, 1, 1024), (64, 4, 1024), (256, 1, 128):
        packed = [rng.standard_normal((H, B * n, 128), dtype=np.float32) for H, n in ((32, T), (8, S), (8, S))]
        batch = [x.reshape(len(x), B, -1, 128).swapaxes(0, 1) for x in packed]
        calls = {
            "packed": partial(cqs.attention, *packed, mask=Documents([T] * B, [S] * B, is_causal=True)),
            "batch": partial(cqs.attention, *batch, mask=Causal(S - T)),
        }
        calls |= {f"{name}, numpy": partial(call, kernel="numpy") for name, call in calls.items()}
        seconds = interleaved(calls, 5, calls=1)
        rows.append({"texts": B, "queries": T, "keys": S, "seconds": seconds})
        print(B, T, S, *(f" {way} {1e3 * time:.1f} ms" for way, time in seconds.items()))
    save("packed_caches", describe_machine(), rows=rows)


if __name__ == "__main__":
    main()
