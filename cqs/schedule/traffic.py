"""The bytes that a plan moves, by destination, and the number of reads. Integers only."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import prod
from typing import NamedTuple

from cqs.masks import Mask
from cqs.masks.algebra import outline_of
from cqs.masks.runs import merged
from cqs.masks.samples import some_heads
from cqs.problem import DTYPES, AttentionProblem
from cqs.schedule.bundling import MOST_BUNDLED_ROWS, SMALL_ROWS, bundled_rows
from cqs.schedule.gathering import gathering_task, n_steps
from cqs.schedule.layout import GridLayout
from cqs.schedule.settings import Grain, Setting, n_head_blocks
from cqs.schedule.task import Task

__all__ = ["TaskReads", "Traffic", "counted_reads", "estimated_reads", "some_tasks", "traffic"]

# The reach of some rows of a grid is computed, and extrapolated to the others: of one for so many pairs, within limits.
_PAIRS_FOR_A_ROW, _FEW_ROWS_ASKED, _MOST_ROWS_ASKED = 1 << 22, 64, 512
_SAMPLED_TASKS = 64  # whose scattered keys are looked up


class TaskReads(NamedTuple):
    """What tasks read and return, in tokens of each head unless stated otherwise; means, if heads differ.

    Parameters
    ----------
    queries, keys : float
        Queries, which each return a row of results, and keys with their values.
    passed : float
        The part of these keys that workers in a ring pass on to their neighbours.
    calls, slices : float
        Number of kernel calls, and number of slices of queries, keys and values that are read for them.
    """

    queries: float
    keys: float
    passed: float
    calls: float
    slices: float


@dataclass(frozen=True, slots=True)
class Traffic:
    """Bytes that a run moves.

    Parameters
    ----------
    read : int
        Queries, keys and values that tasks read.
    passed : int
        The part of these keys and values that ring attention would pass from worker to worker.
    results : int
        Partial results that tasks hand to the Tiler.
    spilled : int
        Incomplete sums that are written to a scratch file and read back.
    written : int
        The output.
    """

    read: int
    passed: int
    results: int
    spilled: int
    written: int

    @property
    def moved(self) -> int:
        """Bytes moved between slow and fast memory: read, spilled and written."""
        return self.read + self.spilled + self.written


def counted_reads(tasks: Iterable[Task], strategy: str, workers: int, grain: Grain) -> TaskReads:
    """Count what W tasks read, without reuse between them. Of more or fewer tasks, take the mean over the heads."""
    sums: list[float] = [0] * len(TaskReads._fields)
    n_heads = 0
    for task in tasks:
        n = 1 if task.heads is None else prod(task.heads.shape)
        sums = [total + n * x for total, x in zip(sums, _reads_of(task, strategy, grain), strict=True)]
        n_heads += n
    return TaskReads(*(total * workers / max(n_heads, 1) for total in sums))


def _reads_of(task: Task, strategy: str, grain: Grain) -> TaskReads:
    """Count what a task reads. Keys that are streamed are read again for each strip."""
    strips, groups = task.strips, task.key_groups
    queries = sum(len(strip.query) for strip in strips)
    passed = sum(len(key) for key in groups if key.index != task.index) if strategy == "ring" else 0
    if grain.keys is None:
        return TaskReads(queries, sum(map(len, groups)), passed, len(task.bundles), len(strips) + 2 * len(groups))
    sizes = [len(key) for strip in strips for key in strip.keys]
    calls = sum(n_steps(strip, grain) * _cuts(len(strip.query), grain.rows) for strip in strips)
    return TaskReads(queries, sum(sizes), passed, calls, len(strips) + 2 * sum(_cuts(n, grain.keys) for n in sizes))


def traffic(problem: AttentionProblem, reads: TaskReads, setting: Setting, result_dtype: str) -> Traffic:
    """Return the bytes that a run moves, over all heads, given the tokens that tasks read and the dtype of results."""
    p = problem
    row = p.n_batch_heads * p.row_bytes(result_dtype, setting.n_sums)
    key = prod(p.batch) * p.n_kv_heads * (p.width + p.value_width) * p.itemsize
    results = round(reads.queries * row)
    return Traffic(
        read=round(reads.queries * p.n_batch_heads * p.width * p.itemsize + reads.keys * key),
        passed=round(reads.passed * key),
        results=results,
        # each result is written once, and read once: when the next is merged, or at the end
        spilled=2 * results if setting.is_spilled and not setting.devices else 0,
        written=prod(p.out_shape) * DTYPES[setting.output_dtype or p.dtype].itemsize,
    )


def estimated_reads(
    problem: AttentionProblem, strategy: str, workers: int, size: int, grain: Grain, setting: Setting
) -> TaskReads:
    """Estimate what tasks read, without creating them. Exact in tokens without a mask, unless groups are empty.

    For a grid, the mask is sampled, which errs by a few percent, or more if it differs between many heads. For a
    quorum set the estimate may be several times too large, because the mask may hide whole groups. See
    `bounded_sizes` for the parameters.
    """
    T, S, W = problem.n_queries, problem.n_keys, workers
    if strategy == "cqs":
        n_strips, n = min(size * W, size * T), -(-T // W)  # of n queries each
        most_rows = bundled_rows(problem, grain, setting) or (MOST_BUNDLED_ROWS if n <= SMALL_ROWS else n)
        n_calls = min(W, T) * -(-size // max(most_rows // n, 1)) if n else 0
        return TaskReads(size * T, size * S, 0, n_calls, 3 * n_strips)
    if strategy == "ring":
        return TaskReads(T, W * S, (W - 1) * S, W, (2 * W + 1) * W)
    layout = GridLayout(T, S, W, 1 if strategy == "tree" else grain.row_groups)
    if grain.gap is not None:
        n_blocks = 1 if problem.mask.is_shared and problem.n_batch_heads else n_head_blocks(problem, grain)
        tasks = (gathering_task(problem, layout, grain, i) for i in some_tasks(_SAMPLED_TASKS, W, n_blocks))
        return counted_reads(tasks, strategy, W, grain)
    R = layout.n_rows
    (n_queries, most_height), n_keys = _queries_of_rows(T, W, R), R * S
    if not (mask := outline_of(problem.mask)).hides_nothing:
        masks = [mask] if mask.is_shared else list(map(mask.at, some_heads(mask.lead)))
        affordable = max(problem.n_batch_heads * T * S // _PAIRS_FOR_A_ROW, _FEW_ROWS_ASKED)
        most = min(affordable, _MOST_ROWS_ASKED // max(len(masks), 1))
        sampled = range(R) if most >= R else [i * R // most for i in range(most)]
        tokens = (range(row * W // R * T // W, (row + 1) * W // R * T // W) for row in sampled)
        n_keys = sum(_reached(masks, rows, S) for rows in tokens) * R // len(sampled)
    n_tasks = min(W, R * S)  # that have keys
    n_busy = min(R + n_keys * n_tasks // (R * S), n_tasks) if S else W  # that reach any key; the others read nothing
    parts = n_busy if grain.keys is None else -(-n_keys // grain.keys) + n_busy // 2  # those at the ends are smaller
    calls = parts * _cuts(most_height, grain.rows)
    return TaskReads(n_queries * n_busy // W, n_keys, 0, calls, n_busy + 2 * parts)


def some_tasks(most: int, W: int, n_blocks: int) -> list[int]:
    """Return the indices of a few tasks, evenly spaced both among the W of a block of heads and among the blocks."""
    n = min(W * n_blocks, most)
    return [(2 * i + 1) * n_blocks // (2 * n) * W + (2 * i + 1) * W // (2 * n) for i in range(n)]


def _queries_of_rows(T: int, W: int, R: int) -> tuple[int, int]:
    """Return the queries that the W tasks in R rows of a grid read, and those of the tallest row, in O(1) memory."""
    if R == W:
        return T, -(-T // W)
    total = most = 0
    for first, last in pairwise(row * W // R for row in range(R + 1)):
        height = last * T // W - first * T // W
        total, most = total + (last - first) * height, max(most, height)
    return total, most


def _cuts(n: int, most: int | None) -> int:
    return 1 if most is None else -(-n // most)


def _reached(masks: Sequence[Mask], rows: range, n_keys: int) -> int:
    """Return the number of keys that some rows reach under any of the masks."""
    return sum(map(len, merged([part for mask in masks for part in mask.reach(rows, range(n_keys))])))
