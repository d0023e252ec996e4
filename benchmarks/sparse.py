"""Sparse patterns of models: the time of each pass and kernel, relative to the same under a causal mask.

    python benchmarks/sparse.py              # a table, and benchmarks/results/sparse-<CPU>-<BLAS kernel>.json
    python benchmarks/sparse.py --tokens 4096  # not saved, as with any other option

Medians of interleaved calls, for 2 heads of width 64. Layouts show 3 % of their blocks, at random.
"""

import argparse
from collections.abc import Callable
from functools import partial, reduce
from operator import or_

import numpy as np
from cpu import describe_machine, interleaved, save

import cqs
from cqs.masks import Blocks, Causal, Mask, Ranges, Sinks, SlidingWindow


def main() -> None:
    """Run the benchmark and report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=16_384)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    N, masks = options.tokens, patterns(options.tokens)
    arrays = np.random.default_rng(0).standard_normal((4, 2, N, 64), dtype=np.float32)
    calls = {(name, way): call for name, mask in masks.items() for way, call in passes(mask, *arrays).items()}
    seconds, rows = interleaved(calls, options.rounds, calls=1), []
    for name, mask in masks.items():
        own = {way: time for (of, way), time in seconds.items() if of == name}
        rows.append({"mask": name, "visible": mask.count(range(N), range(N)) / N**2, "seconds": own})
        print(f"{name:24}", *(f" {way} {time / seconds['causal', way]:.2f}" for way, time in own.items()))
    if options == parser.parse_args([]):
        save("sparse", describe_machine(), tokens=N, rows=rows)


def patterns(N: int) -> dict[str, Mask]:
    rng, window = np.random.default_rng(0), SlidingWindow(256)
    local_and_global = SlidingWindow(128, 128) | Sinks(4) | Ranges(0, np.where(np.arange(N) < 4, N, 0))

    def blocks(*size: int) -> Blocks:
        return Blocks(rng.random([-(-N // n) for n in size]) < 0.03, size)

    def ranges(starts: np.ndarray, length: int) -> Mask:
        return reduce(or_, [Ranges(first, first + length) for first in starts])

    return {
        "causal": Causal(),
        "window and sinks": window | Sinks(4),
        "BigBird, blocks of 64": blocks(64, 64) | local_and_global,
        "BigBird, blocks of 16": blocks(16, 16) | local_and_global,
        "blocks for each query": blocks(1, 64) & Causal(),
        "the same, and a window": blocks(1, 64) & Causal() | window,
        "7 x 7 pixels": ranges(np.arange(N) - 3 + 128 * np.arange(-3, 4)[:, None], 7),  # in rows of 128
        "16 random keys": ranges(rng.integers(0, N, (16, N)), 1),
    }


def passes(mask: Mask, dout: np.ndarray, *qkv: np.ndarray) -> dict[str, Callable[[], object]]:
    forward = partial(cqs.attention, *qkv, mask=mask)
    backward = partial(cqs.attention_backward, dout, *qkv, *forward(return_lse=True), mask=mask)
    return {
        "forward": forward,
        "backward": backward,
        "W = 13": partial(forward, workers=13),
        "numpy": partial(forward, kernel="numpy"),
        "blockwise": partial(backward, kernel="blockwise"),
    }


if __name__ == "__main__":
    main()
