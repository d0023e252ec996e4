"""How work is cut for the workers of an executor, so that all are busy and few tokens are sent."""

from collections.abc import Iterator
from math import prod
from typing import NamedTuple

from cqs.problem import AttentionProblem
from cqs.schedule.budget import HeadChoice
from cqs.schedule.settings import Grain, largest_block, n_head_blocks

__all__ = ["Spread", "spread"]

_BUSY = 0.85  # share of the time in which workers should have a task
_MORE_ROUNDS = 4  # of tasks that are tried beyond the fewest


class Spread(NamedTuple):
    """W, the blocks of heads, the number of all tasks, and the share of the time in which a worker has one."""

    workers: int
    grain: Grain
    n_tasks: int
    busy: float


def spread(problem: AttentionProblem, choices: list[HeadChoice], n: int, least_tasks: int, most_workers: int) -> Spread:
    """Return the cut with the smallest W that keeps n workers busy, or else the one that keeps them busiest.

    Tasks take equally long, so n workers need as many rounds for n + 1 tasks as for 2 n. Heads share nothing, so they
    are split first: each token is then sent about sqrt(W) times, for a W that is smaller than n.

    Parameters
    ----------
    problem : AttentionProblem
        Problem to compute.
    choices : list of HeadChoice
        Blocks of heads to try.
    n : int
        Number of workers of the executor.
    least_tasks, most_workers : int
        Number of tasks that there should be at least, and the largest W.

    Examples
    --------
    >>> import numpy as np
    >>> problem = AttentionProblem.of(*[np.empty((8, 100_000, 1))] * 3)
    >>> best = spread(problem, [HeadChoice(), HeadChoice(kv_heads=1)], 128, 1, 390)
    >>> best.workers, best.grain.kv_heads, best.n_tasks
    (16, 1, 128)
    """
    cuts = [cut for choice in choices for cut in _cuts(problem, choice, n, least_tasks, most_workers)]
    return min(
        cuts, key=lambda x: (-min(x.busy, _BUSY), -min(x.n_tasks, least_tasks), x.workers, x.n_tasks < n, x.n_tasks)
    )


def _cuts(p: AttentionProblem, choice: HeadChoice, n: int, least_tasks: int, most_workers: int) -> Iterator[Spread]:
    """Yield cuts with these blocks of heads, whose tasks fill some rounds."""
    grain = Grain(choice.kv_heads, entries=choice.entries)
    n_blocks = max(n_head_blocks(p, grain), 1)
    share = prod(largest_block(p, grain)) / max(prod(p.batch) * p.n_kv_heads, 1) or 1.0  # of the work, in a block
    rounds = range(1, -(-least_tasks // n) + _MORE_ROUNDS)
    for W in {1, *(min(max(n_rounds * n // n_blocks, 1), most_workers) for n_rounds in rounds)}:
        yield Spread(W, grain, W * n_blocks, W / (share * n * -(-W * n_blocks // n)))
