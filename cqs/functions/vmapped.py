"""Functions written for one pair of query and key, as for FlexAttention. Imported on first use: needs PyTorch."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

from cqs.types import Array

__all__ = ["of_each_pair"]


def of_each_pair(function: Callable[..., Array], arguments: Sequence[Array]) -> Array:
    """Call a function of numbers for all pairs at once, by `torch.vmap`.

    Parameters
    ----------
    function : callable
        Function that gets tensors without axes, and returns one.
    arguments : sequence of tensor or int
        Tensors that broadcast to the shape of the result. Whole numbers are passed on as they are.
    """
    shapes = [() if isinstance(x, int) else tuple(x.shape) for x in arguments]
    shape = np.broadcast_shapes(*shapes)
    sizes = [(1,) * (len(shape) - len(own)) + own for own in shapes]
    for axis in reversed(range(len(shape))):
        if shape[axis] != 1:
            function = torch.vmap(function, tuple(None if size[axis] == 1 else 0 for size in sizes))
    with _Indexing():
        return function(*(x if isinstance(x, int) else x.squeeze() for x in arguments)).reshape(shape)


class _Indexing(TorchFunctionMode):
    """Looks up `x[i]` for a number `i` that `torch.vmap` maps over, which PyTorch would convert to an int."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operation of PyTorch."""
        if func is torch.Tensor.__getitem__:
            x, index = args
            index = index if isinstance(index, tuple) else (index,)
            is_number = [isinstance(i, torch.Tensor) and i.ndim == 0 and i.dtype != torch.bool for i in index]
            if any(is_number) and all(one or isinstance(i, int) for i, one in zip(index, is_number, strict=True)):
                return x[tuple(i[None] if one else i for i, one in zip(index, is_number, strict=True))][0]
        return func(*args, **(kwargs or {}))
