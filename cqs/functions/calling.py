"""The ways to call a caller's function: with arrays or tensors, for a block of pairs or for each pair."""

from collections.abc import Callable, Iterable
from enum import IntEnum
from importlib import import_module
from typing import Any

import numpy as np
from array_api_compat import is_cupy_array

from cqs.functions.few_shapes import in_few_shapes
from cqs.host_arrays import by_dlpack

__all__ = ["Calling", "as_tensor"]


class Calling(IntEnum):
    """A way to call a function of `(b, h, q_idx, k_idx)`, and perhaps of scores. They are tried in this order.

    Attributes
    ----------
    FEW_SHAPES
        For a block that is padded. Only for functions that return arrays of JAX.
    ARRAYS
        For a block, with the arguments as they are.
    TENSORS
        For a block, with tensors of PyTorch in place of arrays. `b` and `h` stay whole numbers.
    ONLY_TENSORS
        The same, but `b` and `h` are tensors as well.
    PAIRS, PAIRS_OF_ONLY_TENSORS
        Like the two before, but for each pair alone, by `torch.vmap`.
    """

    FEW_SHAPES = 0
    ARRAYS = 1
    TENSORS = 2
    ONLY_TENSORS = 3
    PAIRS = 4
    PAIRS_OF_ONLY_TENSORS = 5

    @property
    def gives_tensors(self) -> bool:
        """Whether arrays are converted to tensors."""
        return self >= Calling.TENSORS

    @property
    def gives_ints(self) -> bool:
        """Whether `b` and `h` stay whole numbers."""
        return self not in (Calling.ONLY_TENSORS, Calling.PAIRS_OF_ONLY_TENSORS)

    @property
    def is_by_pair(self) -> bool:
        """Whether the function sees one pair at a time."""
        return self >= Calling.PAIRS

    @property
    def by_pair(self) -> Calling:
        """The way that asks about each pair alone, with the same kind of `b` and `h`."""
        return Calling.PAIRS if self.gives_ints else Calling.PAIRS_OF_ONLY_TENSORS

    def and_later(self) -> list[Calling]:
        """Return this way, and those that are tried after it."""
        return [other for other in Calling if other >= self]

    def answer(self, function: Callable[..., Any], arguments: Iterable[Any]) -> Any:
        """Call a function in this way, given whole numbers, and arrays that broadcast to the shape of a block."""
        if self.gives_tensors:
            arguments = [x if isinstance(x, int) and self.gives_ints else as_tensor(x) for x in arguments]
        if self.is_by_pair:
            return import_module("cqs.functions.vmapped").of_each_pair(function, arguments)
        return in_few_shapes(function, [*arguments]) if self is Calling.FEW_SHAPES else function(*arguments)


def as_tensor(x: Any) -> Any:
    """Return a tensor of PyTorch, which shares memory with `x` if possible."""
    torch: Any = import_module("torch")  # which a worker process may not have imported yet
    if isinstance(x, torch.Tensor):
        return x
    if is_cupy_array(x):  # `torch.asarray` would fail, too, but might never free the array
        raise RuntimeError("a function gets no tensors where CuPy computes")
    if hasattr(x, "__dlpack__") and not isinstance(x, np.ndarray):  # `torch.asarray` takes any buffer for float32
        x = np.require(by_dlpack(x), requirements="W")
    return torch.asarray(x, device="cpu")  # whatever the default device is
