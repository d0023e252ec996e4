"""How much faster each pass gets with more threads, up to all CPUs of this machine.

    python benchmarks/threads.py    # a table, and benchmarks/results/threads-<CPU>-<BLAS kernel>.json

Medians of interleaved calls at width 64, with the plan that cqs chooses for each number of threads.
"""

from functools import partial

import numpy as np
from cpu import interleaved, save, started

import cqs
from cqs.engines import LocalEngine
from cqs.masks import Causal, SlidingWindow

CASES = {  # batch entries, heads and tokens; dtype; mask
    "one head": ((1, 1, 16384), "float32", Causal()),
    "batch": ((8, 12, 1024), "float32", Causal()),
    "batch in float16": ((8, 12, 1024), "float16", Causal()),
    "short texts": ((64, 12, 128), "float32", None),
    "short texts in float16": ((64, 12, 128), "float16", None),
    "window": ((1, 8, 32768), "float32", SlidingWindow(256)),
}


def main() -> None:
    """Run the benchmark and report."""
    rounds, machine = started(__doc__, rounds=7)
    rng, rows, most = np.random.default_rng(0), [], LocalEngine().threads
    counts = sorted({most, *(1 << n for n in range(most.bit_length()))})
    for name, (shape, dtype, mask) in CASES.items():
        dout, q, k, v = rng.standard_normal((4, *shape, 64), dtype=np.float32).astype(dtype)
        out, lse = cqs.attention(q, k, v, mask=mask, return_lse=True)
        passes = {
            "forward": partial(cqs.attention, q, k, v),
            "backward": partial(cqs.attention_backward, dout, q, k, v, out, lse),
            "map": partial(cqs.attention_map, q, k, lse, rows=32, columns=32),
        }
        for kind, run in passes.items():
            seconds = interleaved({n: partial(run, mask=mask, engine=LocalEngine(n)) for n in counts}, rounds, calls=1)
            rows.append({"case": name, "pass": kind, "seconds": seconds})
            gains = (f"{n} threads: {seconds[1] / seconds[n]:.2f}" for n in counts[1:])
            print(f"{name:24}{kind:10}{seconds[1]:6.3f} s", *gains, sep="   ", flush=True)
    save("threads", machine, rows=rows)


if __name__ == "__main__":
    main()
