"""Simple passes over large NumPy arrays, shared among threads. On many cores, one thread would keep all others idle."""

from collections.abc import Callable
from itertools import product
from math import prod

import numpy as np

from cqs.backend.threads import compute_threads
from cqs.schedule.stacks import Stack, stack_cuts
from cqs.types import Array

__all__ = ["by_rows"]

_LEAST_NUMBERS = 1 << 20  # for a thread, which takes several times as long as waking it


def by_rows(work: Callable[..., object], *arrays: Array, threads: int) -> None:
    """Call a function with matching parts of the rows of arrays `(*, T, _)`. Other libraries get a single call."""
    first = arrays[0]
    n_threads = min(threads, first.size // _LEAST_NUMBERS) if isinstance(first, np.ndarray) else 1
    if n_threads <= 1:
        work(*arrays)
        return

    def of_part(stack: Stack, _: object) -> None:
        rows = tuple(slice(i, i + 1) if isinstance(i, int) else i for i in stack)  # with all axes
        work(*(x[rows] for x in arrays))

    cuts = stack_cuts(first.shape[:-1], -(-prod(first.shape[:-1]) // n_threads))
    with compute_threads(uses_blas=False) as pool:
        pool.share([*product(*cuts)], of_part, n_threads)
