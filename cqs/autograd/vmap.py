"""Autograd functions under `torch.vmap`. Imported on first use, since it needs PyTorch.

Each call costs some milliseconds of Python. So small entries are computed together, along one more batch axis.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from math import prod
from typing import Any, cast

import torch

from cqs.autograd.arguments import Inputs, Options
from cqs.backend.arrays import is_tensor
from cqs.broadcasting import broadcasts
from cqs.masks import Mask
from cqs.masks.algebra import is_straight
from cqs.problem import AttentionProblem
from cqs.types import Array

__all__ = ["BatchingFunction", "MappableFunction", "Results", "batchable"]

_BATCH_BYTES = 16 << 20  # of the inputs and outputs of entries that share a call

Results = tuple[Array | None, ...]


def entry_by_entry(apply: Callable[..., Any], info: Any, axes: tuple[Any, ...], *arguments: Any) -> tuple[Results, int]:
    """Apply a function to each entry along the mapped axes of its tensors, and stack its results."""
    pairs = list(zip(arguments, axes, strict=True))
    if info.batch_size == 0:  # one entry of zeros shows the shapes
        zeros = (x.sum(axis, dtype=x.dtype) if isinstance(axis, int) else x for x, axis in pairs)
        return tuple(None if x is None else x[None][:0] for x in apply(*zeros)), 0
    entries = (x.unbind(axis) if isinstance(axis, int) else [x] * info.batch_size for x, axis in pairs)
    return _joined(torch.stack, map(apply, *entries, strict=True)), 0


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
        """Apply the function to each entry."""
        return entry_by_entry(cls.of, info, axes, *arguments)


class BatchingFunction(MappableFunction):
    """A function of `Options`, and of tensors with all batch axes. `torch.vmap` gives these one more."""

    @classmethod
    def vmap(cls, info: Any, axes: tuple[Any, ...], *arguments: Any) -> tuple[Results, int]:
        """Apply the function to as many entries at a time as its options allow."""
        (options, *others), n = arguments, info.batch_size
        if (size := min(options.n_together, n)) < 2:
            return super().vmap(info, axes, *arguments)
        left = options.n_together // size  # for an outer `vmap`
        options = replace(options, n_together=left, n_mapped=options.n_mapped + 1, by_tokens=False)
        sizes = [min(size, n - start) for start in range(0, n, size)]
        parts = (_parts(x, axis, sizes) for x, axis in zip(others, axes[1:], strict=True))
        return _joined(torch.cat, map(partial(cls.of, options), *parts, strict=True)), 0


def batchable(options: Options, inputs: Inputs, problem: AttentionProblem) -> tuple[Options, Inputs]:
    """Return arguments with which entries of `torch.vmap` may share a call; if they may not, the given ones."""
    heads, T, S = (*problem.batch, problem.n_heads), problem.n_queries, problem.n_keys
    last_axes = {"sink_logits": (), "bias": (T + S - 1,) if options.is_relative else (T, S), "mask": (T, S)}
    tensors = {name: x for name in last_axes if is_tensor(x := getattr(inputs, name))}
    are_valid = all(_fits(x, heads, last_axes[name]) for name, x in tensors.items())  # else errors would show new axes
    if not (are_valid and all(map(_takes_an_axis, inputs._replace(seed=None)))):
        return options, inputs
    # what is not mapped gets gradients for each entry, so it counts, too
    n_numbers = prod(problem.out_shape) + sum(x.numel() for x in (inputs.q, inputs.k, inputs.v, *tensors.values()))
    n_together = _BATCH_BYTES // max(n_numbers * max(problem.itemsize, 4), 1)
    full = {name: x[(None,) * (len(heads) + len(last_axes[name]) - x.ndim)] for name, x in tensors.items()}
    return replace(options, n_together=n_together), inputs._replace(**full)


def _fits(x: Array, heads: tuple[int, ...], last: tuple[int, ...]) -> bool:
    """Whether a tensor has these last axes, and broadcasts to the heads. Queries and keys may be broadcast, too."""
    return x.ndim >= len(last) and broadcasts(x.shape, heads + last) and (len(last) != 1 or x.shape[-1:] == last)


def _takes_an_axis(x: Any) -> bool:
    """Whether an argument means the same with one more batch axis. A `Predicate` would get another `b`."""
    return x is None or (x.layout == torch.strided if is_tensor(x) else isinstance(x, Mask) and is_straight(x))


def _parts(x: Any, axis: int | None, sizes: list[int]) -> Iterable[Any]:
    """Return an argument for each batch of entries, which become its first axis."""
    if not is_tensor(x):
        return [x] * len(sizes)
    if axis is None:  # batch by batch, or autograd would hold the gradients of all entries before it adds them up
        return (x.expand(size, *x.shape) for size in sizes)
    return cast(Iterable[Array], x.movedim(axis, 0).split(sizes))


def _joined(join: Any, of_calls: Iterable[Results]) -> Results:
    """Join each result over all calls. That copies even a single one, so that callers may change it in place."""
    return tuple(None if of_all[0] is None else join(of_all) for of_all in zip(*of_calls, strict=True))
