"""How the threads of a machine are divided among tasks: several tasks at a time, each on a team of threads.

Each task that runs holds its results, and is lost if a job is interrupted. So as few run at a time as keep all threads
busy: one if tasks are large, and one for each thread if they are small. Where only one task may run, its blocks are
made small enough for all threads.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from cqs.problem import AttentionProblem
from cqs.schedule.block_sizes import MOST_BLOCK_ROWS, numba_block
from cqs.schedule.call_shape import CallShape
from cqs.schedule.settings import Grain, Setting, n_head_blocks
from cqs.schedule.sizes import TaskSizes

__all__ = ["Stage", "keeps_busy", "stages", "tasks_in_flight", "with_enough_blocks"]

_THREAD_FLOPS = 10**10  # least work of each thread of a team in a kernel call, so that they seldom wait for each other
_PARTS_A_THREAD = 8  # of a kernel call, if its parts cannot be divided evenly
_SPEEDS = {2 << 20: 1.0, 512 << 10: 0.95, 256 << 10: 0.92, 128 << 10: 0.85}  # estimates for the compiled kernel
_IDLE = 16  # less than one thread in so many may be left without a team


class Stage(NamedTuple):
    """Some consecutive tasks, and how many of them run at the same time."""

    n_tasks: int
    at_once: int


def stages(n_tasks: int, threads: int, in_flight: int, parts: int = 0) -> Iterator[Stage]:
    """Yield stages in which each task has `threads // at_once` threads. The last tasks get larger teams.

    Parameters
    ----------
    n_tasks, threads : int
        Numbers of tasks and of threads.
    in_flight : int
        Most tasks that run at a time.
    parts : int
        Most threads that a task can use; 0 for any number.

    Examples
    --------
    >>> [tuple(stage) for stage in stages(73, threads=32, in_flight=32)]
    [(64, 32), (8, 8), (1, 1)]
    >>> [tuple(stage) for stage in stages(73, threads=32, in_flight=32, parts=1)]
    [(64, 32), (9, 9)]
    """
    while n_tasks:
        most = min(n_tasks, threads, in_flight)
        at_once = next(n for n in range(most, 0, -1) if _use_all(n, threads) or 0 < parts <= threads // n)
        yield Stage(n_tasks - n_tasks % at_once, at_once)
        n_tasks %= at_once


def tasks_in_flight(problem: AttentionProblem, workers: int, sizes: TaskSizes, grain: Grain, setting: Setting) -> int:
    """Return how many tasks run at a time on the threads of a setting."""
    threads, parts = setting.threads, setting.most_sharing
    n_tasks, call = workers * n_head_blocks(problem, grain), CallShape.of(problem, grain, sizes)
    least_flops = _THREAD_FLOPS * max(n_tasks * sizes.query_rows // max(call.n_queries, 1), 1)
    is_small = problem.flops_without_mask < 2 * least_flops  # then the mask need not be counted
    largest = 1 if is_small else problem.most_flops // least_flops
    # heads with masks or scores of their own may get a call each
    are_apart = not problem.mask.is_shared or (setting.changes_scores and setting.computing_kernel == "numpy")
    n_blocks = (1 if are_apart else call.n_heads) * call.n_queries // MOST_BLOCK_ROWS

    def is_busy(team: int) -> bool:
        return team <= largest and (keeps_busy(team, parts) if parts else team * _PARTS_A_THREAD <= n_blocks)

    choices = (threads // team for team in range(threads, 1, -1))
    most = next((n for n in choices if _use_all(n, threads) and is_busy(threads // n)), threads)
    return next(stages(max(n_tasks, 1), threads, most, parts)).at_once


def keeps_busy(team: int, parts: int) -> bool:
    """Whether each thread of a team gets equally many of the parts of a kernel call, or else several."""
    return parts % team == 0 or parts >= team * _PARTS_A_THREAD


def with_enough_blocks(problem: AttentionProblem, sizes: TaskSizes, grain: Grain, setting: Setting) -> Grain:
    """Return the grain with smaller blocks, if all threads share each call of the compiled kernel and many would idle.

    Tasks whose inputs are read from disk, or that have a budget, cannot run side by side instead.
    """
    call, threads = CallShape.of(problem, grain, sizes), setting.threads
    is_shared = setting.is_one_by_one and call.worth(threads) > 1 and call.n_queries > 0
    if setting.computing_kernel != "numba" or not is_shared or call.is_evaluated:  # such masks need large tables
        return grain

    def seconds(block_bytes: int) -> float:
        n_blocks = call.n_heads * -(-call.n_queries // numba_block(call, block_bytes).rows)
        speed = next((speed for n_bytes, speed in _SPEEDS.items() if block_bytes >= n_bytes), 1.0)
        return -(-n_blocks // threads) / n_blocks / speed

    choices = [grain.block_bytes, *(n_bytes for n_bytes in _SPEEDS if n_bytes < grain.block_bytes)]
    return replace(grain, block_bytes=min(choices, key=seconds))


def _use_all(n_teams: int, threads: int) -> bool:
    """Whether so many equal teams have nearly all threads."""
    return _IDLE * (threads % n_teams) < threads
