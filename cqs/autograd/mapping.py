"""Autograd functions under `torch.vmap`. Imported on first use, since it needs PyTorch.

Each call costs some milliseconds of Python. So small entries are computed together, along one more batch axis.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from math import prod
from typing import Any, cast

import torch

from cqs.backend.arrays import is_tensor
from cqs.broadcasting import broadcasts
from cqs.masks import Mask
from cqs.masks.algebra import is_straight
from cqs.problem import AttentionProblem
from cqs.schedule.lean import SMALL_BYTES
from cqs.types import Array

__all__ = ["BatchingFunction", "MappableFunction", "Results", "for_batching"]

Results = tuple[Array | None, ...]


class MappableFunction(torch.autograd.Function):
    """A function that saves nothing, and is applied to one entry after the other under `torch.vmap`."""

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[Any, ...], output: Results) -> None:
        """Save nothing."""

    @classmethod
    def of(cls, *arguments: Any) -> tuple[Any, ...]:
        """Apply the function."""
        results: tuple[Any, ...] = cast(Any, cls).apply(*arguments)
        return results

    @classmethod
    def vmap(cls, info: Any, axes: tuple[Any, ...], *arguments: Any) -> tuple[Results, int]:
        """Apply the function to each entry along the mapped axes of its tensors, and stack the results."""
        apply, pairs = cls.of, list(zip(arguments, axes, strict=True))
        if info.batch_size == 0:  # one entry of zeros shows the shapes
            zeros = (x.sum(axis, dtype=x.dtype) if isinstance(axis, int) else x for x, axis in pairs)
            return tuple(None if x is None else x[None][:0] for x in apply(*zeros)), 0
        entries = (x.unbind(axis) if isinstance(axis, int) else [x] * info.batch_size for x, axis in pairs)
        return _joined(torch.stack, map(apply, *entries)), 0


class BatchingFunction(MappableFunction):
    """A function of `Options`, of tensors with all batch axes, and last of a seed. `torch.vmap` adds a batch axis.

    Dropout depends on the place of an entry in its batch. So all passes must make the same batches, and they do: these
    follow from the options, and from whether the seed is mapped.
    """

    @classmethod
    def vmap(cls, info: Any, axes: tuple[Any, ...], *arguments: Any) -> tuple[Results, int]:
        """Apply the function to as many entries at a time as its options allow."""
        (options, *others, seed), (_, *of_others, of_seed) = arguments, axes
        n, size = info.batch_size, min(options.n_together, info.batch_size)
        if size < 2 or (options.dropout is not None and of_seed is None):  # then all entries drop the same weights
            return super().vmap(info, axes, *arguments)
        options = replace(options, n_together=options.n_together // size, by_tokens=False)  # an outer `vmap` may go on
        starts = range(0, n, size)
        parts = (
            _with_entries_first(x, axis, n).split(size) if is_tensor(x) else [x] * len(starts)
            for x, axis in zip(others, of_others, strict=True)
        )
        seeds = [seed if of_seed is None else seed[start] for start in starts]
        return _joined(_concatenated, map(cls.of, [options] * len(starts), *parts, seeds)), 0


def for_batching(problem: AttentionProblem, is_relative: bool, **given: Any) -> tuple[int, dict[str, Any]]:
    """Return how many entries of `torch.vmap` may share a call, and `sink_logits`, `bias` and `mask` with all axes.

    One more batch axis would change which entry a mask such as a `Predicate` refers to. Arguments that are invalid are
    left as they are, for their errors.
    """
    heads, T, S = (*problem.batch, problem.n_heads), problem.n_queries, problem.n_keys
    shapes = {"sink_logits": heads, "bias": (*heads, T + S - 1) if is_relative else (*heads, T, S)}
    shapes["mask"] = *heads, T, S
    tensors = {name: x for name, x in given.items() if is_tensor(x)}
    are_valid = all(
        x.ndim >= len(shapes[n]) - len(heads) and broadcasts(x.shape, shapes[n]) for n, x in tensors.items()
    )
    if not are_valid or (isinstance(given["mask"], Mask) and not is_straight(given["mask"])):
        return 1, given
    # what is not mapped gets gradients for each entry, so it counts, too
    sizes = *map(prod, (*problem.input_shapes.values(), problem.out_shape)), *(x.numel() for x in tensors.values())
    n_together = SMALL_BYTES // max(sum(sizes) * max(problem.itemsize, 4), 1)
    return n_together, given | {name: x[(None,) * (len(shapes[name]) - x.ndim)] for name, x in tensors.items()}


def _with_entries_first(x: Array, axis: int | None, n: int) -> Array:
    return x.expand(n, *x.shape) if axis is None else x.movedim(axis, 0)


def _concatenated(parts: Sequence[Array]) -> Array:
    return parts[0] if len(parts) == 1 else torch.cat(list(parts))


def _joined(join: Any, of_calls: Iterable[Results]) -> Results:
    """Join each result over all calls."""
    return tuple(None if of_all[0] is None else join(of_all) for of_all in zip(*of_calls, strict=True))
