"""What limits an executor with many workers: the bytes that are sent, and the work that stays in the calling process.

    python benchmarks/executors.py    # a table, and benchmarks/results/executors-<CPU>-<BLAS kernel>.json

The workers are simulated. Each task is pickled, computed in this process, and its result pickled, and CPU time is
counted for the side that would spend it. A network would add to both. With any number of workers, a call cannot be
faster than the caller's part, so the ratio of the two is an upper limit of the gain. Attention is causal, in float32.
"""

import pickle
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future
from pathlib import Path
from typing import Any

import numpy as np
from cpu import describe_machine, save

import cqs
from cqs.engines import ExecutorEngine

SHAPES = ((1, 65536, 64), (8, 16384, 64), (128, 4096, 64))
WORKERS = (8, 128)
ROUNDS = 3


class Simulated(Executor):
    """An executor that computes each task at once, and counts the bytes and the CPU time of its workers."""

    def __init__(self) -> None:
        self.n_tasks = self.sent = self.returned = 0
        self.seconds = 0.0

    def submit(self, fn: Callable[..., Any], /, *args: Any) -> Future[Any]:
        """Compute a copy of a task, and return a copy of its result."""
        task, start = pickle.dumps((fn, args), protocol=5), time.process_time()
        fn, args = pickle.loads(task)
        result = pickle.dumps(fn(*args), protocol=5)
        self.seconds += time.process_time() - start
        self.n_tasks, self.sent, self.returned = self.n_tasks + 1, self.sent + len(task), self.returned + len(result)
        future: Future[Any] = Future()
        future.set_result(pickle.loads(result))
        return future


def main() -> None:
    """Run the benchmark and report."""
    machine, rows = describe_machine(), []
    cqs.attention(*np.ones((3, 1, 99, 64), np.float32), workers=3)  # loads the kernel
    for shape in SHAPES:
        arrays = np.random.default_rng(0).standard_normal((3, *shape), dtype=np.float32)
        with tempfile.TemporaryDirectory() as folder:
            paths = [Path(folder, f"{name}.npy") for name in "qkv"]
            for path, x in zip(paths, arrays, strict=True):
                np.save(path, x)
            for n_workers in WORKERS:
                for given, inputs in (("arrays", arrays), ("paths", paths)):
                    rows.append({"shape": shape, "workers": n_workers, "given": given, **measured(inputs, n_workers)})
                    print(rows[-1], flush=True)
    save("executors", machine, rows=rows)


def measured(inputs: Any, n_workers: int) -> dict[str, float]:
    """Return tasks, bytes, and the median ratio of the CPU time of all workers to that of the caller."""
    ratios = []
    for _ in range(ROUNDS):
        executor, start = Simulated(), time.process_time()
        cqs.attention(*inputs, is_causal=True, engine=ExecutorEngine(executor, in_flight=2 * n_workers))
        ratios.append(executor.seconds / (time.process_time() - start - executor.seconds))
    counts = {"tasks": executor.n_tasks, "sent_bytes": executor.sent, "returned_bytes": executor.returned}
    return {**counts, "workers_to_caller": statistics.median(ratios)}


if __name__ == "__main__":
    main()
