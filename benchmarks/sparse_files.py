"""Block-sparse masks over files: seconds under a budget and from arrays in memory, and how much is read.

    python benchmarks/sparse_files.py    # a table, and benchmarks/results/sparse-files-<CPU>-<BLAS kernel>.json

Medians of interleaved calls, with their planning, in float32 and at width 64. The files are in the system's cache. The
output goes to a given array.
"""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from cpu import interleaved, save, started

import cqs
from cqs.masks import Blocks, Causal, Mask

BUDGETS = "32 MiB", "128 MiB"
N, CACHE = 1 << 16, 1 << 19  # tokens of a text, and keys for one query


def cases(rng: np.random.Generator) -> Iterator[tuple[str, tuple[int, int, int, int], Mask | None]]:
    """Yield names, the numbers of heads, key heads, queries and keys, and masks."""
    i, j = np.ogrid[: N // 64, : N // 64]
    layout = (abs(i - j) <= 1) | (np.minimum(i, j) < 2) | (rng.random((i.size, j.size)) < 3 / j.size)
    yield "BigBird", (4, 2, N, N), Blocks(layout, 64)
    i, j = np.ogrid[: N // 128, : N // 128]
    layout = (i == j) | (rng.random((i.size, j.size)) < 8 / (i + 1))
    yield "8 earlier blocks of 128", (4, 2, N, N), Blocks(layout, 128) & Causal()
    one_query = 4, 4, 1, CACHE
    yield "one query, all keys", one_query, None
    yield "2% of pages of 64", one_query, Blocks(rng.random((1, CACHE // 64)) < 0.02, 64)
    yield "others for each head", one_query, Blocks(rng.random((4, 1, CACHE // 64)) < 0.02, 64)


def main() -> None:
    """Run the benchmark and report."""
    rounds, machine = started(__doc__, rounds=7)
    rng, rows = np.random.default_rng(0), []
    for name, (H, G, T, S), mask in cases(rng):
        qkv = [rng.standard_normal((*shape, 64), dtype=np.float32) for shape in ((H, T), (G, S), (G, S))]
        options = {"mask": mask, "out": np.empty_like(qkv[0])}
        with TemporaryDirectory() as folder:
            paths = [Path(folder, f"{x}.npy") for x in "qkv"]
            for path, array in zip(paths, qkv, strict=True):
                np.save(path, array)
            calls = {x: partial(cqs.attention, *paths, memory=x, **options) for x in BUDGETS}
            seconds = interleaved({"in memory": partial(cqs.attention, *qkv, **options), **calls}, rounds, calls=1)
            read = {x: cqs.plan(*paths, memory=x, **options).traffic.read / sum(a.nbytes for a in qkv) for x in BUDGETS}
        rows.append({"name": name, "shape": (H, G, T, S), "seconds": seconds, "read": read})
        print(f"{name:24}", *(f"{x}: {s:.3f} s;" for x, s in seconds.items()), *(f"{x:.2f}" for x in read.values()))
    save("sparse-files", machine, rows=rows)


if __name__ == "__main__":
    main()
