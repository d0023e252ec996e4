"""Attention over Zarr arrays in a remote store, with one request at a time and with as many as the budget allows.

    python benchmarks/remote.py    # a table, and benchmarks/results/remote-<CPU>-<BLAS kernel>.json

The store is simulated: each request waits for 30 ms, and then gets 80 MB/s, as is usual for S3 within one region. The
network as a whole has no limit. Inputs and output are float32, in compressed chunks of 1 MiB.
"""

import asyncio
import statistics
import time
from typing import Any

import numpy as np
import zarr
from cpu import describe_machine, save

import cqs

SHAPE, CHUNKS = (4, 32768, 64), (1, 4096, 64)
LATENCY, BYTES_A_SECOND = 0.03, 80e6
BUDGETS = ("64 MiB", "256 MiB")
ROUNDS = 3


class Distant(zarr.storage.MemoryStore):
    """A store in memory whose requests take as long as those to S3."""

    async def get(self, key: str, *arguments: Any, **options: Any) -> Any:
        """Return a value after a wait."""
        value = await super().get(key, *arguments, **options)
        await asyncio.sleep(LATENCY + len(value or ()) / BYTES_A_SECOND)
        return value

    async def set(self, key: str, value: Any, *arguments: Any, **options: Any) -> None:
        """Store a value after a wait."""
        await asyncio.sleep(LATENCY + len(value) / BYTES_A_SECOND)
        await super().set(key, value, *arguments, **options)


def main() -> None:
    """Run the benchmark and report."""
    machine, rows = describe_machine(), []
    arrays = np.random.default_rng(0).standard_normal((4, *SHAPE), dtype=np.float32)
    q, k, v, out = (zarr.create_array(Distant(), data=x, chunks=CHUNKS) for x in arrays)
    cases = {
        "one query": ((arrays[0][:, :1], k, v), {}),
        "window of 512": ((q, k, v), {"mask": cqs.masks.SlidingWindow(512), "out": out}),
        "causal": ((q, k, v), {"is_causal": True, "out": out}),
    }
    cqs.attention(*arrays[:3, :, :99], workers=3)  # loads the kernel
    for name, (inputs, options) in cases.items():
        for memory in BUDGETS:
            times = [[seconds(n, inputs, memory=memory, **options) for n in (1, 10)] for _ in range(ROUNDS)]
            one, several = map(statistics.median, zip(*times, strict=True))
            rows.append({"case": name, "memory": memory, "one": one, "several": several})
            print(f"{name:14} {memory:8} one request {one:5.1f} s, several {several:5.1f} s", flush=True)
    save("remote", machine, rows=rows)


def seconds(requests: int, inputs: Any, **options: Any) -> float:
    """Return the time of a call that may make so many requests at a time."""
    with zarr.config.set({"async.concurrency": requests}):
        start = time.perf_counter()
        cqs.attention(*inputs, **options)
        return time.perf_counter() - start


if __name__ == "__main__":
    main()
