"""How often a plan reads and writes the chunks of arrays on disk. A chunk is always read, or written, as a whole.

The shape of a chunk is given as `(*B, H, tokens)`, in query heads. It is empty if any slice can be read and written.
"""

from math import lcm, prod

from cqs.problem import AttentionProblem
from cqs.schedule.settings import Grain, block_steps
from cqs.schedule.traffic import TaskReads

__all__ = ["reads_of_chunk", "writes_of_chunk"]

Chunk = tuple[int, ...]


def reads_of_chunk(problem: AttentionProblem, grain: Grain, reads: TaskReads, chunk: Chunk) -> float:
    """Return the size of the chunks that are read, relative to the slices that are needed of them.

    Slices are assumed to begin anywhere in a chunk, and each block of heads reads all of its chunks again.

    >>> import numpy as np
    >>> problem = AttentionProblem.of(*[np.empty((32, 20_000, 64))] * 3)
    >>> reads_of_chunk(problem, Grain(kv_heads=2), TaskReads(20_000, 20_000, 0, 10, 30), (32, 1001))
    24.0
    """
    if not chunk or not reads.slices:
        return 1.0
    slice_tokens = max((reads.queries + 2 * reads.keys) / reads.slices, 1)
    longest = max(problem.n_queries, problem.n_keys, slice_tokens)
    return _blocks_of_chunk(problem, grain, chunk) * min(slice_tokens + chunk[-1] - 1, longest) / slice_tokens


def writes_of_chunk(problem: AttentionProblem, grain: Grain, n_groups: int, chunk: Chunk) -> float:
    """Return how often a chunk of the output is written on average, if rows are written in `n_groups` even groups.

    >>> import numpy as np
    >>> problem = AttentionProblem.of(*[np.empty((64, 12, 1024, 64))] * 3)
    >>> writes_of_chunk(problem, Grain(kv_heads=12, entries=4), 8, (16, 3, 256))
    8.0
    """
    if not chunk:
        return 1.0
    T = problem.n_queries
    return _blocks_of_chunk(problem, grain, chunk) * _parts_of_chunk(T, -(-T // n_groups), chunk[-1])


def _blocks_of_chunk(problem: AttentionProblem, grain: Grain, chunk: Chunk) -> float:
    """Return the mean number of blocks of heads that have a part of a chunk."""
    if grain.kv_heads is None or not problem.n_batch_heads:
        return 1.0
    *batch, _ = block_steps(problem, grain)
    heads = problem.n_heads, grain.kv_heads * problem.n_heads // problem.n_kv_heads
    return prod(_parts_of_chunk(n, step, size) for (n, step), size in zip([*batch, heads], chunk[:-1], strict=True))


def _parts_of_chunk(n: int, step: int, size: int) -> float:
    """Return the mean number of parts of a chunk of some size, if an axis of length n is cut at multiples of a step."""
    if n <= step:
        return 1.0
    n_cuts = (n - 1) // step - (n - 1) // lcm(step, size)  # those inside chunks
    return 1 + n_cuts / -(-n // size)
