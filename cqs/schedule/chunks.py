"""How often a plan reads and writes the chunks of arrays on disk. A chunk is always read, or written, as a whole.

The shape of a chunk is given as `(*B, H, tokens)`, in query heads. It is empty if any slice can be read and written.
"""

from math import lcm, prod

from cqs.problem import AttentionProblem
from cqs.schedule.settings import Grain, Setting, block_steps
from cqs.schedule.traffic import TaskReads

__all__ = ["blocks_of_chunk", "read_of_chunks", "read_of_pairs", "writes_of_chunk"]

Chunk = tuple[int, ...]


def read_of_chunks(
    problem: AttentionProblem, grain: Grain, reads: TaskReads, setting: Setting, more_width: int = 0
) -> float:
    """Return the bytes of the chunks that are read, or 0 if no input has any. A query may have `more_width` numbers.

    Slices are assumed to begin anywhere in a chunk, and each block of heads reads all of its chunks again.

    >>> import numpy as np
    >>> problem, chunk = AttentionProblem.of(*[np.empty((32, 20_000, 64))] * 3), (32, 1001)
    >>> reads, setting = TaskReads(20_000, 20_000, 0, 10, 30), Setting(query_chunk=chunk, key_chunk=chunk)
    >>> read_of_chunks(problem, Grain(kv_heads=2), reads, setting) / problem.input_bytes(20_000, 20_000)
    24.0
    """
    p = problem
    if not (setting.query_chunk or setting.key_chunk) or not reads.slices:
        return 0.0
    n_tokens = max((reads.queries + 2 * reads.keys) / reads.slices, 1)  # of a slice
    longest = max(p.n_queries, p.n_keys, n_tokens)
    of_queries, of_keys = (
        blocks_of_chunk(p, grain, chunk) * min(n_tokens + chunk[-1] - 1, longest) / n_tokens if chunk else 1.0
        for chunk in (setting.query_chunk, setting.key_chunk)
    )
    query_bytes = reads.queries * p.n_batch_heads * (p.width + more_width) * p.itemsize
    return of_queries * query_bytes + of_keys * reads.keys * p.input_bytes(0, 1)


def read_of_pairs(problem: AttentionProblem, grain: Grain, setting: Setting, flops: float) -> float:
    """Return the bytes that are read of a mask or bias that does not stay cached, given the operations of attention."""
    if not setting.swept_chunk:
        return 0.0
    visible = flops / max(problem.flops_without_mask, 1)
    return visible * setting.swept_bytes * blocks_of_chunk(problem, grain, setting.swept_chunk)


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
    return blocks_of_chunk(problem, grain, chunk) * _parts_of_chunk(T, -(-T // n_groups), chunk[-1])


def blocks_of_chunk(problem: AttentionProblem, grain: Grain, chunk: Chunk) -> float:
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
