"""Tensors that a caller's function caches without their history. Imported on first use, since it needs PyTorch."""

from contextlib import AbstractContextManager, ExitStack
from typing import Any, ClassVar
from weakref import WeakValueDictionary

import torch

from cqs.autograd.noticing import read_by
from cqs.functions.mixing import tensors_in
from cqs.types import Array

__all__ = ["LostHistory", "with_gradients"]

_DETACHING = (torch.detach, torch.Tensor.detach, torch.Tensor.detach_, torch.Tensor.data.__get__)  # type: ignore[attr-defined]


class LostHistory:
    """Follows tensors that would require gradients, but were computed in a pass that records none.

    Such a tensor outlives the pass if a function caches it. In the backward pass it would look like a constant.
    Make one for each call of the function, and make the call `with_gradients`: a `no_grad` of its own loses nothing.
    """

    _tensors: ClassVar[WeakValueDictionary[int, Array]] = WeakValueDictionary()  # caches outlive attention, too

    def __init__(self) -> None:
        self._is_recorded = torch.is_grad_enabled()

    def note(self, func: Any, args: tuple[Any, ...], options: Any, result: Any) -> None:
        """Note an operation of PyTorch."""
        may_be_lost = bool(self._tensors) if self._is_recorded else torch.is_grad_enabled()
        if func in _DETACHING:
            self._tensors.pop(id(result), None)
        elif may_be_lost:
            inputs = read_by(getattr(func, "__name__", ""), args, options, result)
            if any(id(x) in self._tensors or (x.requires_grad and not self._is_recorded) for x in inputs):
                self._add(args[0] if func is torch.Tensor.__setitem__ else result, inputs)

    def _add(self, results: Any, inputs: list[Array]) -> None:
        for result in tensors_in(results):
            is_in_place = any(result is x for x in inputs)
            for x in tensors_in((result, result._base if is_in_place else None)):
                if (x.is_floating_point() or x.is_complex()) and (self._is_recorded or not x.requires_grad):
                    self._tensors[id(x)] = x

    def spoils(self, answer: Array) -> bool:
        """Whether an answer of the function is to be differentiated, but has lost a part of its history."""
        return self._is_recorded and id(answer) in self._tensors


def with_gradients() -> AbstractContextManager[object]:
    """Enable gradients if they are off, so that a function caches nothing without history. No checkpoint sees that.

    This is no generator: after an interrupt, that would switch them off whenever it is collected.
    """
    stack = ExitStack()
    if not torch.is_grad_enabled():
        stack.enter_context(torch.autograd.graph.saved_tensors_hooks(torch.Tensor.detach, lambda x: x))  # may raise
        stack.enter_context(torch.enable_grad())
    return stack
