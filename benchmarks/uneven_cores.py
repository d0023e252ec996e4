"""Tasks that run side by side while another program uses one core, with and without lending idle threads.

    python benchmarks/uneven_cores.py      # a table, and benchmarks/results/uneven_cores-<CPU>-<BLAS kernel>.json

Needs Linux, to keep that program on its core. Contestants take turns as in cpu.py; figures are medians over rounds.
"""

import argparse
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

import numpy as np
from cpu import describe_machine, interleaved, save

import cqs

SHAPE = (8, 3072, 64)
WORKERS = (1, 2, 4, 7, 13)


def main() -> None:
    """Run the benchmark and report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    machine = describe_machine()
    print(", ".join(f"{name}: {value}" for name, value in machine.items()))
    q, k, v, dout = np.random.default_rng(0).standard_normal((4, *SHAPE), dtype=np.float32)
    calls = {
        "attention": partial(cqs.attention, q, k, v),
        "gradients": partial(cqs.attention_backward, dout, q, k, v, *cqs.attention(q, k, v, return_lse=True)),
    }
    rows = []
    for name, call in calls.items():
        for W in WORKERS:
            contestants = {"lending": partial(call, workers=W), "waiting": partial(without_lending, call, W)}
            with one_core_busy():
                seconds = interleaved(contestants, options.rounds, pause=0, calls=1)
            rows.append({"call": name, "shape": SHAPE, "workers": W, "seconds": seconds})
            times = "  ".join(f"{how} {median:.3f} s" for how, median in seconds.items())
            print(f"{name} W={W:<3} {times}  ratio {seconds['lending'] / seconds['waiting']:.2f}")
    if options.rounds == parser.get_default("rounds"):  # other runs do not replace what is published
        save("uneven_cores", machine, rows=rows)


def without_lending(call: Callable[..., object], workers: int) -> None:
    """Make a call in which no team helps another."""
    with patch("cqs.engines.engine._HELPING_TEAMS", 0):
        call(workers=workers)


@contextmanager
def one_core_busy() -> Iterator[None]:
    """Run an endless loop on one of this process's cores."""
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as other:
        try:
            os.sched_setaffinity(other.pid, [min(os.sched_getaffinity(0))])
            yield
        finally:
            other.kill()


if __name__ == "__main__":
    main()
