"""Longformer's mask with scattered global tokens: the time of each pass, and of two calls that gather the queries.

    python benchmarks/global_tokens.py                # a table, and benchmarks/results/global_tokens-<CPU>-<BLAS>.json
    python benchmarks/global_tokens.py --tokens 4096  # not saved, as with any other option

Medians of interleaved calls, for 2 heads of width 64 and a window of 64 keys on each side.
"""

import argparse
from functools import partial

import numpy as np
from cpu import describe_machine, interleaved, save
from sparse import passes

import cqs

WINDOW = cqs.masks.SlidingWindow(64, 64)


def main() -> None:
    """Run the benchmark and report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=32_768)
    parser.add_argument("--rounds", type=int, default=3)
    options, rng, rows = parser.parse_args(), np.random.default_rng(0), []
    dout, *qkv = rng.standard_normal((4, 2, options.tokens, 64), dtype=np.float32)
    for n_global in (8, 64, 256):
        is_global = rng.permutation(options.tokens)[None] < n_global
        calls = passes(WINDOW | is_global | is_global.T, dout, *qkv)
        del calls["blockwise"]
        calls |= {"two calls": partial(by_two_calls, is_global, *qkv), "no mask": partial(cqs.attention, *qkv)}
        seconds = interleaved(calls, options.rounds, calls=1)
        rows.append({"global": n_global, "seconds": seconds})
        print(f"{n_global:4} global tokens:", *(f" {way} {time:.2f} s" for way, time in seconds.items()))
    if options == parser.parse_args([]):
        save("global_tokens", describe_machine(), tokens=options.tokens, rows=rows)


def by_two_calls(is_global: np.ndarray, q: np.ndarray, k: np.ndarray, v: np.ndarray) -> None:
    out = cqs.attention(q, k, v, mask=WINDOW | is_global)
    out[:, is_global[0]] = cqs.attention(q[:, is_global[0]], k, v)


if __name__ == "__main__":
    main()
