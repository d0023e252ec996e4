"""A million tokens under local masks: time and memory of the backward pass, by groups of queries and by quorums.

    python benchmarks/local.py    # a table, and benchmarks/results/local-<CPU>-<BLAS kernel>.json; needs 5 GiB

Medians of interleaved calls, for one head of width 64. Gradients go to given arrays. The peak of all other memory is
traced in a call of its own.
"""

import tracemalloc
from collections.abc import Callable
from functools import partial

import numpy as np
from cpu import interleaved, save, started

import cqs
from cqs.masks import Documents, KeyLengths, Sinks, SlidingWindow

N = 1 << 20
WAYS = {
    "default": {},
    "one task": {"workers": 1},
    "128 MiB": {"memory": "128 MiB"},
    "the same, quorums": {"memory": "128 MiB", "strategy": "cqs"},
}


def main() -> None:
    """Run the benchmark and report."""
    rounds, machine = started(__doc__, rounds=5)
    rng, rows = np.random.default_rng(0), []
    dout, *qkv = rng.standard_normal((4, 1, N, 64), dtype=np.float32)
    into = [np.empty_like(x) for x in qkv]
    masks = {
        "window of 256": SlidingWindow(256),
        "the same, 4 sinks": SlidingWindow(256) | Sinks(4),
        "16 global tokens": SlidingWindow(256) | Sinks(16) | KeyLengths(N, 16),
        "causal documents": Documents.from_segments(np.cumsum(rng.random(N) < 1 / 300), is_causal=True),
    }
    for name, mask in masks.items():
        forward = cqs.attention(*qkv, mask=mask, return_lse=True)
        backward = partial(cqs.attention_backward, dout, *qkv, *forward, mask=mask, into=into)
        calls = {way: partial(backward, **options) for way, options in WAYS.items()}
        seconds, peaks = interleaved(calls, rounds, calls=1), {way: peak_bytes(call) for way, call in calls.items()}
        rows.append({"mask": name, "seconds": seconds, "peak_bytes": peaks})
        print(f"{name:18}", *(f" {way}: {seconds[way]:.1f} s, {peaks[way] >> 20} MiB;" for way in WAYS))
    save("local", machine, tokens=N, rows=rows)


def peak_bytes(call: Callable[[], object]) -> int:
    tracemalloc.start()
    call()
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return peak


if __name__ == "__main__":
    main()
