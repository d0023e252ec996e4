"""Two copies of the project: the time of the same calls, and whether their results have the same bits.

    git worktree add ../before HEAD~1
    python benchmarks/versions.py ../before    # a table; below 1 is faster than before

Each copy runs in a process of its own, and they take turns. To see the noise, compare this copy with itself: `.`
The last row needs PyTorch.
"""

import argparse
import hashlib
import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import lru_cache, partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import NamedTuple

import ml_dtypes
import numpy as np

TURN_SECONDS = 0.1


class Case(NamedTuple):
    """A call of attention, or of its gradients."""

    H: int
    T: int
    S: int
    D: int
    W: int = 1
    dtype: str = "float32"
    way: str = "forward"


CASES = [
    *(Case(8, N, N, D, W) for N, D in ((2048, 64), (8192, 64), (4096, 128), (2048, 256)) for W in (1, 57)),
    *(Case(8, 2048, 2048, D, dtype="float64") for D in (64, 128)),
    *(Case(8, 2048, 2048, D, dtype="bfloat16") for D in (64, 128)),
    *(Case(8, 2048, 2048, D, dtype=x, way="backward") for x in ("float32", "float64", "bfloat16") for D in (64, 128)),
    *(Case(32, T, 8192, 128, dtype=dtype) for dtype in ("float32", "float16") for T in (1, 16)),
    *(Case(8, T, 32768, D, dtype=x) for x, D in (("bfloat16", 128), ("float16", 64)) for T in (8, 10, 24)),
    *(Case(8, 2048, 2048, 64, W, way="causal") for W in (1, 57, 133)),  # 133 tasks are too many to be cached
    Case(768, 128, 128, 64),
    Case(512, 32, 32, 64),
    Case(32, 1, 8192, 128, way="expanded"),
]


def main() -> None:
    """Run the benchmark and report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("before", type=Path, help="folder of the other copy")
    parser.add_argument("--rounds", type=int, default=15)
    arguments = parser.parse_args()
    if not (arguments.before / "cqs" / "__init__.py").is_file():
        parser.error(f"{arguments.before} is not a copy of the project")
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    print("".join(f"{name:>9}" for name in (*Case._fields, "ms", "ratio", "bits")))
    with process_of(arguments.before) as before, process_of(Path(__file__).parents[1]) as now:
        for case in CASES:
            digests = {process.submit(digest, case).result() for process in (before, now)}
            orders = [(before, now) if n % 2 else (now, before) for n in range(arguments.rounds)]
            rounds = [{process: process.submit(seconds, case).result() for process in order} for order in orders]
            ms, ratio = 1e3 * median(x[now] for x in rounds), median(x[now] / x[before] for x in rounds)
            row = *case, f"{ms:.1f}", f"{ratio:.3f}", "same" if len(digests) == 1 else "differ"
            print("".join(f"{x:>9}" for x in row), flush=True)


def process_of(folder: Path) -> ProcessPoolExecutor:
    return ProcessPoolExecutor(1, get_context("spawn"), import_from, (folder.resolve(),))


def import_from(folder: Path) -> None:
    sys.path.insert(0, str(folder))


@lru_cache(maxsize=1)
def call_of(case: Case) -> Callable[[], tuple[np.ndarray, ...]]:
    import cqs  # only now, after `import_from`

    rng, dtype = np.random.default_rng(0), getattr(ml_dtypes, case.dtype, case.dtype)
    q, k, v = (rng.standard_normal((case.H, n, case.D)).astype(dtype) for n in (case.T, case.S, case.S))
    if case.way == "expanded":
        return of_expanded_head(q, k, v)
    forward = partial(cqs.attention, q, k, v, workers=case.W, is_causal=case.way == "causal", return_lse=True)
    if case.way == "backward":
        return partial(cqs.attention_backward, q, q, k, v, *forward(), workers=case.W)
    return forward


def of_expanded_head(*arrays: np.ndarray) -> Callable[[], tuple[np.ndarray, ...]]:
    """Return a call of `scaled_dot_product_attention` in which `expand` repeats the first key head."""
    import torch

    from cqs.autograd import scaled_dot_product_attention

    q, k, v = map(torch.from_numpy, arrays)
    return lambda: (scaled_dot_product_attention(q, k[:1].expand_as(k), v[:1].expand_as(v)).numpy(),)


def digest(case: Case) -> bytes:
    return hashlib.sha256(b"".join(x.tobytes() for x in call_of(case)())).digest()


def seconds(case: Case) -> float:
    call, n_calls, start = call_of(case), 0, perf_counter()
    while (elapsed := perf_counter() - start) < TURN_SECONDS or not n_calls:
        call()
        n_calls += 1
    return elapsed / n_calls


if __name__ == "__main__":
    main()
