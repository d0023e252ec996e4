"""What a budget costs in the backward pass: the time of causal gradients, relative to that without a budget.

    python benchmarks/backward_budgets.py    # a table, and benchmarks/results/backward-budgets-<CPU>-<BLAS kernel>.json

Medians of interleaved calls, in float32 and at width 64. Gradients go to given arrays, which the budget does not count.
"""

from functools import partial

import numpy as np
from cpu import interleaved, save, started

import cqs

SHAPES = (1, 1, 32768), (4, 4, 8192), (8, 2, 8192)  # heads, key heads, tokens
BUDGETS = "8 MiB", "12 MiB", "16 MiB", "32 MiB", "64 MiB"


def main() -> None:
    """Run the benchmark and report."""
    rounds, machine = started(__doc__, rounds=7)
    rng, rows = np.random.default_rng(0), []
    for H, G, N in SHAPES:
        dout, *qkv = (rng.standard_normal((heads, N, 64), dtype=np.float32) for heads in (H, H, G, G))
        forward, into = cqs.attention(*qkv, is_causal=True, return_lse=True), list(map(np.empty_like, qkv))
        backward = partial(cqs.attention_backward, dout, *qkv, *forward, is_causal=True, into=into)
        seconds = interleaved({x: partial(backward, memory=x) for x in (None, *BUDGETS)}, rounds, calls=1)
        unlimited = seconds.pop(None)
        rows.append({"shape": (H, G, N), "unlimited": unlimited, "seconds": seconds})
        print((H, G, N), f"{unlimited:.2f} s;", *(f" {x}: {seconds[x] / unlimited:.2f};" for x in BUDGETS))
    save("backward-budgets", machine, rows=rows)


if __name__ == "__main__":
    main()
