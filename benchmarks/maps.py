"""Attention maps by compiled loops and by array code, beside the attention of the same inputs.

    python benchmarks/maps.py   # a table, and benchmarks/results/maps-<CPU>-<BLAS kernel>.json

Inputs are float32 of width 64, with 4 heads that share 2 key heads. Maps are given the log-sum-exp, except in "no lse".
"""

from functools import partial

import numpy as np
from cpu import interleaved, save, started

import cqs
from cqs.masks import Blocks, Causal, Sinks, SlidingWindow

RNG = np.random.default_rng(0)
CASES = {  # queries, keys, mask, rows and columns of the map
    "causal": (8192, 8192, Causal(), 256, 256),
    "causal, each key": (8192, 8192, Causal(), 1, 8192),
    "causal, each pair": (2048, 2048, Causal(), 2048, 2048),
    "window and sinks": (32768, 32768, SlidingWindow(256) | Sinks(4), 256, 256),
    "2 % of blocks of 64": (32768, 32768, Blocks(RNG.random((512, 512)) < 0.02, 64), 256, 256),
    "32 queries, each key": (32, 131072, None, 1, 131072),
}
ROUNDS = 7


def main() -> None:
    """Run the benchmark and report."""
    (rounds, machine), rows = started(__doc__, ROUNDS), []
    for case, (T, S, mask, n_rows, n_columns) in CASES.items():
        q, k, v = (RNG.standard_normal((heads, n, 64), np.float32) for heads, n in ((4, T), (2, S), (2, S)))
        attention = partial(cqs.attention, q, k, v, mask=mask, return_lse=True)
        lse, weights = attention()[1], partial(cqs.attention_map, q, k, mask=mask, rows=n_rows, columns=n_columns)
        maps = {kernel: partial(weights, lse, kernel=kernel) for kernel in ("numba", "blockwise")}
        np.testing.assert_allclose(*(compute() for compute in maps.values()), rtol=1e-4)
        seconds = interleaved({"attention": attention, **maps, "no lse": weights}, rounds, pause=0, calls=1)
        rows.append({"case": case, "keys": S, "seconds": seconds})
        print(f"{case:22}" + "  ".join(f"{name} {x:6.3f} s" for name, x in seconds.items()), flush=True)
    if rounds == ROUNDS:  # smaller runs do not replace what is published
        save("maps", machine, rows=rows)


if __name__ == "__main__":
    main()
