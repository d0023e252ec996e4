"""How work is cut for tasks that run at the same time, so that all workers are busy and few tokens are sent."""

from collections.abc import Iterator
from math import prod
from typing import NamedTuple

from cqs.masks.algebra import outline_of
from cqs.problem import AttentionProblem
from cqs.schedule.block_sizes import PANEL
from cqs.schedule.call_shape import effort
from cqs.schedule.chunks import blocks_of_chunk
from cqs.schedule.layout import GridLayout
from cqs.schedule.settings import Grain, Setting, largest_block, n_head_blocks
from cqs.schedule.traffic import estimated_reads

__all__ = ["Spread", "are_rows_better", "head_grains", "most_key_parts", "spread"]

_BUSY = 0.85  # share of the time in which workers should have a task
_MORE_ROUNDS = 6  # of tasks that are tried beyond the fewest
_BLOCK_FLOPS = 50_000_000  # least work of a block of heads, which takes as long as the Python code of a task
_KEYS_A_ROW = 2  # least of a task whose keys are cut, so that results are much smaller than the inputs
_OF_OWN_MASKS = 0.5  # share of the time in which workers are assumed to be busy if blocks have different masks


class Spread(NamedTuple):
    """W, the blocks of heads, the number of all tasks, and the share of the time in which a worker has one."""

    workers: int
    grain: Grain
    n_tasks: int
    busy: float


def spread(
    problem: AttentionProblem, grains: list[Grain], n: int, tasks: int, most_workers: int, is_grid: bool
) -> Spread:
    """Return the cut with the smallest W that keeps n workers busy, or else the one that keeps them busiest.

    For n + 1 equal tasks, n workers need as long as for 2 n. Heads share nothing, so they are split first: each token
    is then sent about sqrt(W) times, for a W that is smaller than n.

    Parameters
    ----------
    problem : AttentionProblem
        Problem to compute.
    grains : list of Grain
        Blocks of heads to try; see `head_grains`.
    n : int
        Number of workers of the executor.
    tasks, most_workers : int
        Number of tasks that there should be at least, and the largest W.
    is_grid : bool
        Whether tasks are rectangles, whose work differs under a mask.

    Examples
    --------
    >>> import numpy as np
    >>> problem = AttentionProblem.of(*[np.empty((8, 100_000, 1))] * 3)
    >>> best = spread(problem, [Grain(), Grain(kv_heads=1)], 128, 1, 390, is_grid=False)
    >>> best.workers, best.grain.kv_heads, best.n_tasks
    (16, 1, 128)
    """
    rounds = range(1, -(-tasks // n) + _MORE_ROUNDS + 1)
    is_uneven = is_grid and not outline_of(problem.mask).hides_nothing

    def cuts(grain: Grain) -> Iterator[Spread]:
        n_blocks = n_head_blocks(problem, grain)
        share = prod(largest_block(problem, grain)) / (prod(problem.batch) * problem.n_kv_heads) if n_blocks > 1 else 1
        share /= _OF_OWN_MASKS if n_blocks > 1 and not problem.mask.is_shared else 1
        for W in sorted({min(i * n // n_blocks, most_workers) for i in rounds} - {0}):
            n_rounds = -(-W * n_blocks // n) + (is_uneven and W > 1)  # the last task may take twice as long
            yield Spread(W, grain, W * n_blocks, W / (share * n * n_rounds))

    def rank(x: Spread) -> tuple[float, ...]:
        return -min(x.busy, _BUSY), -min(x.n_tasks, tasks), x.workers, x.n_tasks < n, x.n_tasks

    return min((cut for grain in grains for cut in cuts(grain)), key=rank)


def head_grains(problem: AttentionProblem, setting: Setting) -> list[Grain]:
    """Return all heads, and all even cuts of batch entries or heads that are worth tasks and keep chunks whole."""
    p, G = problem, problem.n_kv_heads
    if not p.n_batch_heads:
        return [Grain()]
    grains = [Grain(G, entries=n) for n in _even_sizes(max(p.batch, default=1))] + list(map(Grain, _even_sizes(G)))
    work = effort(prod(p.batch) * G, p.n_heads // G * p.n_queries, p.n_keys, p.width + p.value_width)
    worth = (grain for grain in grains if 1 < n_head_blocks(p, grain) <= work // _BLOCK_FLOPS)
    return [Grain(), *(x for x in worth if all(blocks_of_chunk(p, x, chunk) == 1 for chunk in setting.chunks))]


def most_key_parts(problem: AttentionProblem) -> int:
    """Return into how many equal parts the keys of few queries may be cut. 1 if most parts would be hidden."""
    T, S = problem.n_queries, problem.n_keys
    n_parts = S * problem.n_kv_heads // max(_KEYS_A_ROW * problem.n_heads * T, 1)
    return n_parts if n_parts > 1 and 2 * sum(map(len, problem.mask.may_reach(range(T), range(S)))) > S else 1


def _even_sizes(n: int) -> list[int]:
    """Return the size of the largest part if n things are cut into 1, 2, 3, ... parts, each size once.

    >>> _even_sizes(12)
    [12, 6, 4, 3, 2, 1]
    """
    sizes = [n]
    while sizes[-1] > 1:
        n_parts = -(-n // (sizes[-1] - 1))
        sizes.append(-(-n // n_parts))
    return sizes


def are_rows_better(problem: AttentionProblem, workers: int, setting: Setting) -> bool:
    """Whether a mask leaves most rectangles of a grid empty, as a window does, and rows of queries are more even.

    The answer does not depend on threads or executors, since the same W must give the same bits with any.
    """
    mask = outline_of(problem.mask)
    if mask.hides_nothing or setting.is_for_gpu or not 1 < workers <= problem.n_queries // PANEL:
        return False
    if 2 * estimated_reads(problem, "tiles", workers, 0, Grain(), setting).calls > workers:
        return False

    def heaviest(row_groups: int | None) -> int:
        layout = GridLayout(problem.n_queries, problem.n_keys, workers, row_groups)
        return max(mask.count(x.query.tokens, x.keys[0].tokens) for i in range(workers) for x in layout.strips(i))

    return heaviest(workers) < heaviest(None)
