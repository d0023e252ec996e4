"""Streaming keys that a mask scatters: which runs of them a task reads, and which runs share a kernel call.

Under a block-sparse mask, some queries may see hundreds of short runs of keys. A kernel call for each run would take
much longer than its scores, and to read all keys between them would take as long as without a mask. So a task reads
the runs that its own heads see, and gathers them into *steps* of as many keys as it may hold. Integers only.
"""

from collections.abc import Iterator
from itertools import chain, product

from cqs.masks import Mask
from cqs.masks.algebra import outline_of
from cqs.masks.runs import at_most, merged
from cqs.problem import AttentionProblem
from cqs.schedule.bundling import MOST_PARTS, bundled
from cqs.schedule.layout import Layout
from cqs.schedule.settings import Grain, Setting, head_block
from cqs.schedule.task import Group, HeadBlock, Strip, Task, Tile, parts_of

__all__ = [
    "gap_for",
    "gathering_task",
    "masks_of",
    "most_runs",
    "n_steps",
    "reads_scattered_keys",
    "runs_of_a_step",
    "runs_seen",
    "steps_of",
]

_GAP_BYTES = 32 << 10  # of one head's keys, which are read in the time that another slice takes
_KEYS_OF_A_RUN = 16  # that a step may hold for each run of a task, so that its objects take a small part of the memory
_LEAST_GAPS = 64  # length of a head, in gaps, from which reading it takes much longer than asking its own mask
_FEW_QUERIES = 256  # with fewer, only reading takes time, and what it saves must pay for more tasks
_MASKS_OF_A_TASK = 4  # that are asked in the time that another task takes


def gap_for(problem: AttentionProblem, setting: Setting) -> int | None:
    """Return `Grain.gap` if keys are read, and a mask may scatter them or differs between heads.

    The slots of a device are counted for one run of keys at a time, so it only skips keys at both ends, as of padding.
    """
    if not setting.is_staged:
        return None
    rules, gap = outline_of(problem.mask), _GAP_BYTES // max(problem.width * problem.itemsize, 1)
    if rules.is_shared:
        is_worth = not rules.hides_nothing and (bool(rules.arrays) or not rules.has_spans)
    else:
        n_masks = rules.lead[-1] // problem.n_kv_heads  # of a key head
        times = max(n_masks, _MASKS_OF_A_TASK) if problem.n_queries < _FEW_QUERIES else 1
        is_worth = problem.n_keys >= times * _LEAST_GAPS * gap
    if setting.devices:
        return problem.n_keys if is_worth and rules.has_spans and not rules.is_shared else None
    within_a_chunk = setting.key_chunk[-1] - 1 if setting.key_chunk else 0  # such a gap is read anyway
    return max(gap, within_a_chunk) if is_worth else None


def reads_scattered_keys(mask: Mask, setting: Setting) -> bool:
    """Whether a CPU reads the keys, and arrays say which runs of them are seen, as blocks and ranges do."""
    return setting.is_staged and not setting.devices and bool(mask.arrays and outline_of(mask).arrays)


def most_runs(mask: Mask, grain: Grain) -> int:
    """Return the most runs of keys that are read for a tile. Only arrays can describe very many."""
    if grain.gap is None or grain.keys is None or not mask.arrays:
        return 1 if mask.hides_nothing else MOST_PARTS
    return max(grain.keys // _KEYS_OF_A_RUN, MOST_PARTS)


def runs_of_a_step(grain: Grain) -> int:
    """Return the most runs of streamed keys that share a kernel call."""
    return 1 if grain.gap is None or grain.keys is None else min(-(-grain.keys // _KEYS_OF_A_RUN), MOST_PARTS)


def gathering_task(problem: AttentionProblem, layout: Layout, grain: Grain, i: int) -> Task:
    """Return task i of a plan whose grain has a `gap`, with only the runs of keys that its heads may see."""
    block, worker = divmod(i, layout.n_tasks)
    assert grain.gap is not None
    heads, gap, most = head_block(problem, grain, block), grain.gap, most_runs(problem.mask, grain)

    def read_of(tile: Tile) -> Iterator[Group]:
        runs = at_most(most, runs_seen(problem.mask, heads, tile.query.tokens, tile.key.tokens, gap), gap)
        return (Group(tile.key.index, run.start, run.stop) for run in runs)

    strips = (Strip(s.query, tuple(chain(*map(read_of, s.tiles)))) for s in layout.strips(worker) if s.query)
    return Task(i, tuple(bundled(strip for strip in strips if strip.keys)), heads)


def runs_seen(mask: Mask, heads: HeadBlock | None, rows: range, keys: range, gap: int) -> tuple[range, ...]:
    """Return runs, more than `gap` apart, with all keys that some rows of these heads see. No pair is evaluated."""
    runs: tuple[range, ...] = ()
    for own in masks_of(outline_of(mask), heads):
        runs = merged([*runs, *own.reach(rows, keys)], gap)
    return runs


def steps_of(strip: Strip, grain: Grain) -> Iterator[tuple[Group, ...]]:
    """Yield the parts of a strip's streamed keys that are held at a time, and share their kernel calls.

    >>> strip = Strip(Group(0, 0, 1), (Group(0, 0, 4), Group(0, 100, 164), Group(0, 300, 460)))
    >>> [list(map(len, step)) for step in steps_of(strip, Grain(keys=150, gap=0))]
    [[4, 64, 80], [80]]
    """
    assert grain.keys is not None
    step: list[Group] = []
    n_keys, most = 0, runs_of_a_step(grain)
    for part in (part for key in strip.keys for part in parts_of(key, grain.keys)):
        n_keys += len(part)
        if n_keys > grain.keys or len(step) == most:
            yield tuple(step)
            step, n_keys = [], len(part)
        step.append(part)
    if step:
        yield tuple(step)


def n_steps(strip: Strip, grain: Grain) -> int:
    """Return the number of `steps_of`, in a time that does not depend on the lengths of the runs."""
    assert grain.keys is not None
    n, n_keys, n_runs, most = 0, grain.keys, 0, runs_of_a_step(grain)
    for size in map(len, strip.keys):
        n_parts = -(-size // grain.keys)
        n_keys, n_runs = n_keys + size // n_parts, n_runs + 1
        n_begun = n_parts - (n_keys <= grain.keys and n_runs <= most)  # two parts of a run never fit together
        if n_begun:
            n, n_keys, n_runs = n + n_begun, -(-size // n_parts), 1
    return n


def masks_of(mask: Mask, heads: HeadBlock | None) -> list[Mask]:
    """Return the different masks of a block of heads. For all heads, the mask itself stands for them."""
    if heads is None or mask.is_shared:
        return [mask]
    axes = [i if isinstance(i, range) else [i] for i in (*heads.batch, heads.queries)]
    lead = (1,) * (len(axes) - len(mask.lead)) + mask.lead
    return list(map(mask.at, product(*(axis if n > 1 else axis[:1] for axis, n in zip(axes, lead, strict=True)))))
