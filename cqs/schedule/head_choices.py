"""The batch entries and heads of a task that plans under a budget choose from."""

from math import prod
from typing import NamedTuple

from cqs.problem import AttentionProblem
from cqs.schedule.settings import Setting, longest_axis

__all__ = ["HeadChoice", "head_choices"]

_SMALL_ENTRY = 1 << 30  # floating-point operations of a batch entry, up to which a task of its own costs much more time
_SMALL_FOR_GPU = 1 << 40  # the same for a GPU: about 2 ms


class HeadChoice(NamedTuple):
    """The batch entries and heads of a task; see `Grain`."""

    kv_heads: int | None = None
    entries: int = 1


def head_choices(problem: AttentionProblem, setting: Setting, *, is_on_gpu: bool = False) -> list[HeadChoice]:
    """Return what to try: all batch entries, fewer if they are small, one; then half of its key heads, ..., one."""
    kv_heads, n_entries = problem.n_kv_heads if problem.n_batch_heads else 1, prod(problem.batch)
    choices = [HeadChoice(), *(choice for chunk in setting.chunks for choice in _of_chunk(problem, chunk))]
    if n_entries > 1:
        flops = 2 * problem.n_heads * problem.n_queries * problem.n_keys * (problem.width + problem.value_width)
        small = _SMALL_FOR_GPU if is_on_gpu or setting.is_for_gpu else _SMALL_ENTRY
        entries = max(problem.batch) if flops <= small else 1
        while entries > 1:
            choices += [HeadChoice(kv_heads, entries)] if entries < n_entries else []
            entries = -(-entries // 4)  # each choice takes time to plan
        choices.append(HeadChoice(kv_heads))
    while kv_heads > 1:
        kv_heads = -(-kv_heads // 2)
        choices.append(HeadChoice(kv_heads))
    return list(dict.fromkeys(reversed(choices)))[::-1]  # the last one needs the least memory


def _of_chunk(problem: AttentionProblem, chunk: tuple[int, ...]) -> list[HeadChoice]:
    """Return the heads of a chunk, with all, half and a quarter of its batch entries."""
    if not problem.n_batch_heads:
        return []
    kv_heads, axis = -(-chunk[-2] * problem.n_kv_heads // problem.n_heads), longest_axis(problem.batch)
    return [HeadChoice(kv_heads, 1 if axis is None else -(-chunk[axis] // n)) for n in (1, 2, 4)]
