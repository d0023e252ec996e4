"""Noticing that a function reduces over queries or keys, as `x.norm()` does. Imported on first use: needs PyTorch.

Its answers need not show that: of a sparse mask, all pairs that are tried may be hidden either way.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

__all__ = ["reduces_pairs"]

_OF_TYPE_ALONE = ("to", "type_as")  # these, and `new_zeros` and the like, take only dtype and device from a tensor


def reduces_pairs(ask: Callable[[int, int], object]) -> bool:
    """Whether an operation of PyTorch takes more numbers if there are more pairs, and does not return more.

    `ask(n, m)` calls the function for n queries and m keys.
    """
    few, *more = (_operations(ask, *sizes) for sizes in ((2, 2), (3, 2), (2, 3)))
    pairs = (pair for operations in more for pair in zip(few, operations, strict=False))
    return any(a.name == b.name and a.n_taken < b.n_taken and a.n_returned == b.n_returned for a, b in pairs)


class _Operation(NamedTuple):
    name: str
    n_taken: int
    n_returned: int


def _operations(ask: Callable[[int, int], object], n_queries: int, n_keys: int) -> list[_Operation]:
    counting = _Counting()
    with counting:
        ask(n_queries, n_keys)
    return counting.operations


class _Counting(TorchFunctionMode):
    """Notes the operations that return tensors, with the numbers of elements."""

    def __init__(self) -> None:
        super().__init__()
        self.operations: list[_Operation] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operation of PyTorch."""
        name, result = getattr(func, "__name__", ""), func(*args, **(kwargs or {}))
        if _sizes(result) and not name.startswith("new_") and name not in _OF_TYPE_ALONE:
            self.operations.append(_Operation(name, sum(_sizes((args, kwargs))), sum(_sizes(result))))
        return result


def _sizes(values: Any) -> list[int]:
    return [x.numel() for x in tree_leaves(values) if isinstance(x, torch.Tensor)]
