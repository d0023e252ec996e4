"""Both passes for few queries and many keys of one head, which are trained or frozen: time and peak memory.

    python benchmarks/many_keys.py    # a table, and benchmarks/results/many_keys-<CPU>-<BLAS kernel>.json

Times are medians of interleaved calls. Peaks and contestants are those of memory.py, so this needs Linux with glibc.
"""

from collections.abc import Callable
from functools import partial
from itertools import product

import torch
from cpu import interleaved, save, started
from memory import WAYS, peak_bytes

CASES = ((32, 500_000, 64), "float32"), ((4, 50_000, 1024), "float32"), ((256, 50_000, 512), "bfloat16")  # T, S, D


def main() -> None:
    """Run the benchmark and report."""
    (rounds, machine), rows = started(__doc__, rounds=5), []
    for ((T, S, D), dtype), keys in product(CASES, ("trained", "frozen")):
        q, k, v = (torch.randn(1, 1, n, D, dtype=getattr(torch, dtype), requires_grad=True) for n in (T, S, S))
        qkv = (q, k, v) if keys == "trained" else (q, k.detach(), v.detach())
        calls = {way: partial(step, attend, *qkv) for way, attend in WAYS.items()}
        seconds, peaks = interleaved(calls, rounds), {way: peak_bytes(call) for way, call in calls.items()}
        rows.append({"shape": (T, S, D), "dtype": dtype, "keys": keys, "seconds": seconds, "peak_bytes": peaks})
        print((T, S, D), dtype, keys, *(f"{way} {seconds[way]:.2f} s {n >> 20} MiB," for way, n in peaks.items()))
    save("many_keys", machine, rows=rows)


def step(attend: Callable[..., torch.Tensor], *qkv: torch.Tensor) -> None:
    torch.autograd.grad(attend(*qkv), [x for x in qkv if x.requires_grad], qkv[0])


if __name__ == "__main__":
    main()
