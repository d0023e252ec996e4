"""Largest sizes of a plan's tasks, either counted or bounded without creating any task. Integers only."""

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise

from cqs.problem import AttentionProblem
from cqs.schedule.bundling import MOST_BUNDLED_ROWS, MOST_PARTS, SMALL_ROWS, bundled_rows
from cqs.schedule.gathering import most_runs, runs_of_a_step
from cqs.schedule.layout import BalancedLayout, GridLayout
from cqs.schedule.settings import Grain, Setting
from cqs.schedule.task import Task, largest_cut

__all__ = ["TaskSizes", "bounded_sizes", "counted_sizes", "sizes_of_a_strip"]

_RUN_BYTES = 120  # of a group and its two numbers


@dataclass(frozen=True, slots=True)
class TaskSizes:
    """Largest value of each size over all tasks, in tokens unless stated otherwise.

    Parameters
    ----------
    query_rows : int
        Total rows of the strips of a task.
    bundle_rows, call_rows, call_keys : int
        Rows of a bundle, and rows and columns of a kernel call.
    key_tokens : int
        Keys that a task reads and keeps. If keys are streamed, the size of two consecutive parts.
    ahead_keys : int
        Keys that are read at a time.
    key_groups : int
        Number of key groups in a call.
    object_bytes : int
        Bytes of the task itself, as a Python object.
    is_bundled : bool
        Whether any strips share a call.
    """

    query_rows: int
    bundle_rows: int
    call_rows: int
    call_keys: int
    key_tokens: int
    ahead_keys: int
    key_groups: int
    object_bytes: int
    is_bundled: bool


def counted_sizes(tasks: Iterable[Task], grain: Grain) -> TaskSizes:
    """Return the largest sizes over these tasks."""
    largest = [0] * 8
    is_bundled = False
    for task in tasks:
        largest = [max(pair) for pair in zip(largest, _sizes_of(task, grain), strict=True)]
        is_bundled |= any(len(bundle.strips) > 1 for bundle in task.bundles)
    query_rows, bundle_rows, call_rows, call_keys, key_tokens, ahead_keys, key_groups, objects = largest
    return TaskSizes(
        query_rows, bundle_rows, call_rows, call_keys, key_tokens, ahead_keys, key_groups, objects, is_bundled
    )


def _sizes_of(task: Task, grain: Grain) -> tuple[int, ...]:
    keys = [len(key) for key in task.key_groups]
    rows = [sum(len(strip.query) for strip in bundle.strips) for bundle in task.bundles]
    groups = {id(strip.query) for strip in task.strips}  # tiles may share groups
    groups |= {id(key) for strip in task.strips for key in strip.keys}
    n_bytes = _object_bytes(sum(len(strip.keys) for strip in task.strips), len(groups))
    bundle_rows = max(rows, default=0)
    if grain.keys is None:
        call_keys = max((sum(map(len, bundle.keys)) for bundle in task.bundles), default=0)
        n_groups = max((len(bundle.keys) for bundle in task.bundles), default=0)
        return sum(rows), bundle_rows, bundle_rows, call_keys, sum(keys), max(keys, default=0), n_groups, n_bytes
    lengths = [len(key) for bundle in task.bundles for key in bundle.keys]
    parts = [largest_cut(n, grain.keys) for n in lengths]
    of_one = [min(2 * part, n) for part, n in zip(parts, lengths, strict=True)]
    largest, two_parts = max(parts, default=0), max([*of_one, *map(sum, pairwise(parts))], default=0)
    # the largest bundle may be cut into more, and smaller, parts than others
    call_rows = bundle_rows if grain.rows is None else max((largest_cut(n, grain.rows) for n in rows), default=0)
    return sum(rows), bundle_rows, call_rows, largest, two_parts, largest, 1, n_bytes


def _largest_cut_of_even(n: int, most: int | None) -> int:
    """Return the largest part when groups of n or n - 1 tokens are cut: 513 tokens give 103, but 512 give 128.

    >>> _largest_cut_of_even(513, 128)
    128
    """
    return n if most is None else max(largest_cut(n, most), largest_cut(max(n - 1, 0), most))


def _object_bytes(n_tiles: int, n_groups: int) -> int:
    return 4000 + 80 * n_tiles + 400 * n_groups


def sizes_of_a_strip(n_rows: int, n_keys: int, n_runs: int) -> TaskSizes:
    """Return the sizes of a task that is one kernel call, whose keys come in some runs."""
    return TaskSizes(n_rows, n_rows, n_rows, n_keys, n_keys, n_keys, n_runs, _object_bytes(n_runs, n_runs + 1), False)


def bounded_sizes(
    problem: AttentionProblem, strategy: str, workers: int, size: int, grain: Grain, setting: Setting
) -> TaskSizes:
    """Return upper bounds of the task sizes of a plan, for any mask. O(1).

    Parameters
    ----------
    problem : AttentionProblem
        Problem to compute.
    strategy : str
        See `Plan`.
    workers, size : int
        W, and for "cqs" the size m of its cover.
    grain, setting : Grain, Setting
        See `Plan`.
    """
    T, S, W = problem.n_queries, problem.n_keys, workers
    if strategy == "cqs":
        n = -(-T // W)
        n_held = min(size * n, T)
        rows, is_bundled = _bundle_rows(problem, n, n_held, grain, setting)
        # if tiles are assigned by their work, a task may have more tiles, and parts of tiles with their own groups
        is_balanced = BalancedLayout.is_worth(W, problem.mask)
        n_tiles = 2 * size * size if is_balanced else min(W, size * size)
        n_bytes = _object_bytes(n_tiles, 2 * (n_tiles if is_balanced else size))
        return TaskSizes(n_held, rows, rows, n_held, n_held, n, size, n_bytes, is_bundled)
    if strategy == "ring":
        rows, keys, n_groups = -(-T // W), S, W
    else:
        R = GridLayout(T, S, W, 1 if strategy == "tree" else grain.row_groups).n_rows
        most_in_row = (W + R - 1) // R
        rows, keys, n_groups = (most_in_row * T + W - 1) // W, -(-S // max(W // R, 1)), 1
    n_tiles = n_groups * most_runs(problem.mask, grain)
    n_bytes = _object_bytes(n_tiles, n_tiles + 1)
    if grain.gap is not None:
        n_tiles = min(n_tiles, keys // (grain.gap + 1) + n_groups)
        n_bytes = _object_bytes(n_tiles, min(n_tiles, MOST_PARTS) + 1) + _RUN_BYTES * max(n_tiles - MOST_PARTS, 0)
    if grain.keys is None:
        return TaskSizes(rows, rows, rows, keys, keys, -(-keys // n_groups), n_tiles, n_bytes, False)
    # a mask may leave any number of keys, whose parts may be larger than the parts of all keys
    part = min(grain.keys, keys) if not problem.mask.hides_nothing else _largest_cut_of_even(keys, grain.keys)
    call_rows, n_runs = _largest_cut_of_even(rows, grain.rows), min(runs_of_a_step(grain), n_tiles)
    return TaskSizes(rows, rows, call_rows, part, min(2 * part, keys), part, n_runs, n_bytes, False)


def _bundle_rows(p: AttentionProblem, n: int, n_held: int, grain: Grain, setting: Setting) -> tuple[int, bool]:
    """Return the most rows of a bundle of strips with n or n - 1 rows each, and whether a bundle may have two."""
    most_rows = bundled_rows(p, grain, setting)
    if most_rows is None:
        return (n, False) if n - 1 > SMALL_ROWS else (min(MOST_BUNDLED_ROWS, n_held), True)
    return (n, False) if 2 * (n - 1) > most_rows else (max(min(most_rows, n_held), n), True)
