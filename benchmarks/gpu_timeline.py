"""Model how busy a GPU is while inputs stream through it from host memory. It needs no GPU, and measures no time.

    python benchmarks/gpu_timeline.py
    python benchmarks/gpu_timeline.py --tflops 200 --writing 3     # see --help for all rates

The real plan, engine and uploads run on arrays without numbers, and each operation advances the clock of the host's
thread or of a stream. That shows where the order of operations leaves the device idle. The rates are assumptions.
The cases are those of the part "host" of `gpu.py`: causal attention with 8 heads of width 64, in float16.
"""

import argparse
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, fields, replace
from math import prod
from types import SimpleNamespace
from typing import Any, Self
from unittest.mock import patch

import numpy as np

import cqs
from cqs.backend.device import row_parts
from cqs.computation import Computation
from cqs.engines import DeviceEngine
from cqs.schedule import Scheduler, Setting

HEADS, WIDTH = 8, 64
_PINNED_BYTES, _N_PINNED = 8 << 20, 4
_CALL_SECONDS = 5e-4  # of Python for a kernel call


@dataclass(frozen=True)
class Rates:
    """TFLOP/s of the kernel, and GB/s: on the device, to it, of copies to and from pinned memory, and of the output."""

    tflops: float = 450
    device: float = 3000
    link: float = 50
    pinned: float = 15
    writing: float = 7


def blank(shape: Sequence[int], dtype: Any = np.float32) -> np.ndarray:
    """Return an array that takes no memory."""
    return np.broadcast_to(np.zeros((), dtype), shape)


class Timeline:
    """A device, its session and its kernel. Its times say when the thread and the streams will have finished."""

    name = "model"
    xp = SimpleNamespace(astype=lambda x, dtype, **_: blank(x.shape, dtype), float16=np.float16)

    def __init__(self, rates: Rates) -> None:
        self.rates = rates
        self.host = self.computing = self.copying_in = 0.0
        self._pinned = deque([0.0] * _N_PINNED)

    @contextmanager
    def opened(self, _memory: int | None) -> Iterator[Self]:
        """Replace the array code between kernel calls by its time."""
        merge = lambda *results: self._launch(3 * results[-1].out.nbytes / self.rates.device / 1e9)  # noqa: E731
        empty = lambda _, q: cqs.Partial(blank(q.shape), blank(q.shape[:-1]), blank(q.shape[:-1]))  # noqa: E731
        with (
            patch.multiple(Computation, _merge=merge, _empty_sums=empty),
            patch.multiple("cqs.computation", copy_into=merge, clear=merge),
        ):
            yield self

    def attend(self, q: np.ndarray, *_: Any, region: Any, **__: Any) -> cqs.Partial:
        """Launch the visible pairs of a kernel call."""
        n_pairs = sum(region.mask.count(rows, keys) for rows in region.queries for keys in region.keys)
        self.host += _CALL_SECONDS
        self._launch(4 * WIDTH * prod(q.shape[:-2]) * n_pairs / self.rates.tflops / 1e12)
        return cqs.Partial(blank(q.shape), blank(q.shape[:-1]), blank(q.shape[:-1]))

    def slot(self, size: int) -> Slot:
        """Allocate a slot."""
        return Slot(self, size, freed=self.computing)

    def copy_in(self, array: np.ndarray, earliest: float) -> None:
        """Copy an array through the pinned buffers, for which the thread has to wait."""
        for part in row_parts(array, _PINNED_BYTES):
            self.host = max(self.host, self._pinned.popleft()) + part.nbytes / self.rates.pinned / 1e9
            self.copying_in = max(self.copying_in, self.host, earliest) + part.nbytes / self.rates.link / 1e9
            self._pinned.append(self.copying_in)

    def download(self, array: np.ndarray) -> SimpleNamespace:
        """Copy an array back when it is asked for, since it is much larger than the pinned buffers."""
        computed = self.computing

        def result() -> np.ndarray:
            self.host = max(self.host, computed) + array.nbytes / min(self.rates.pinned, self.rates.link) / 1e9
            return array

        return SimpleNamespace(result=result)

    def synchronise(self) -> None:
        """Wait for the streams."""
        self.host = max(self.host, self.computing, self.copying_in)

    def write(self, result: cqs.TaskResult) -> None:
        """Copy a result to the output."""
        self.host += sum(partial.out.nbytes for partial in result.partials) / self.rates.writing / 1e9

    def _launch(self, seconds: float) -> None:
        self.computing = max(self.computing, self.host) + seconds


@dataclass
class Slot:
    """A slot, with the times at which it is freed and filled; see `cqs.backend.Slot`."""

    timeline: Timeline
    size: int
    freed: float
    filled: float = 0.0

    def fill(self, arrays: Sequence[np.ndarray]) -> tuple[np.ndarray, ...]:
        """Copy arrays in."""
        for array in arrays:
            self.timeline.copy_in(array, self.freed)
        self.filled = self.timeline.copying_in
        return tuple(array[...] for array in arrays)

    def wait(self) -> None:
        """Let kernels wait for the copy."""
        self.timeline.computing = max(self.timeline.computing, self.filled)

    def free(self) -> None:
        """Let the next copy wait for the kernels."""
        self.freed = self.timeline.computing

    def is_free(self) -> bool:
        """Whether those have finished."""
        return self.freed <= self.timeline.host


def busy_share(n_tokens: int, gib: int, rates: Rates, has_spare_slots: bool = True) -> float:
    """Return the share of a call in which the device multiplies."""
    x, timeline = blank((HEADS, n_tokens, WIDTH), np.float16), Timeline(rates)
    setting = Setting(kernel="cudnn", threads=1, in_flight=1, is_staged=True, devices=(timeline.name,))
    plan = Scheduler(None, "auto", gib << 30, setting).plan(cqs.plan(x, x, x, is_causal=True).problem)
    if not has_spare_slots:
        plan = replace(plan, setting=replace(plan.setting, memory=None))
    worker = cqs.Worker(plan.problem, cqs.ArraySource(x, x, x), timeline.attend, grain=plan.grain)
    accept = timeline.write if len(plan) > 1 else id  # a single result becomes the output
    DeviceEngine((timeline,)).run(plan, worker, accept)
    return plan.problem.flops(plan.problem.n_pairs) / rates.tflops / 1e12 / timeline.host


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    group = parser.add_argument_group("rates", Rates.__doc__)
    for field in fields(Rates):
        group.add_argument(f"--{field.name}", type=float, default=field.default, help="default: %(default)s")
    rates, lengths = Rates(**vars(parser.parse_args())), [1 << i for i in range(16, 23)]
    print("| tokens |", " | ".join(f"{n:,}" for n in lengths), "|")
    print("| --- " * (len(lengths) + 1) + "|")
    for name, has_spare_slots in ("under 2 GiB", True), ("with the fewest slots", False):
        print(f"| {name} |", " | ".join(f"{busy_share(n, 2, rates, has_spare_slots):.2f}" for n in lengths), "|")


if __name__ == "__main__":
    main()
