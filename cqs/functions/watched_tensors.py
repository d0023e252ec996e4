"""Noticing `array != tensor` by watching the tensors. Imported on first use, since it needs PyTorch.

That finds what `cqs.functions.mixed_libraries` cannot: an array that a function looks up in a table of its own.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

from cqs.functions.mixing import tensors_in
from cqs.functions.trials import ignoring_errors

__all__ = ["compares_with_array"]


def compares_with_array(ask: Callable[[], object]) -> bool:
    """Whether a function applies `!=` to a NumPy array and a tensor that it computes. Its errors are ignored."""
    watching = _Watching()
    try:
        with ignoring_errors(), watching:
            ask()
        return any(type(x) is _Compared for x in watching.tensors)
    finally:
        for x in watching.tensors:  # which the function may have kept
            x.__class__ = torch.Tensor


class _Watched(torch.Tensor):
    """A tensor that notices `!=` with an array. A mode cannot: PyTorch rejects the array before it asks any."""

    __torch_function__: Any = torch._C._disabled_torch_function_impl

    def __ne__(self, other: Any) -> Any:
        answer = super().__ne__(other)
        if answer is NotImplemented and isinstance(other, np.ndarray):
            self.__class__ = _Compared
        return answer


class _Compared(_Watched):
    """A tensor that has noticed it."""


class _Watching(TorchFunctionMode):
    """Watches new tensors. They stay the same objects, by which `cqs.autograd` tells them from captured ones.

    Floats are watched only if they are looked up or computed from tokens. So the scores stay a plain tensor.
    """

    def __init__(self) -> None:
        super().__init__()
        self.tensors: list[torch.Tensor] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operation of PyTorch."""
        result = func(*args, **(kwargs or {}))
        if torch.compiler.is_compiling():  # of a compiled function, whose graph this would break
            return result
        given = tensors_in((args, kwargs))
        is_of_tokens = any(isinstance(x, _Watched) for x in given) or _is_lookup(func, args)
        for new in tensors_in(result):
            is_new = type(new) is torch.Tensor and all(x is not new for x in given)
            if is_new and (is_of_tokens or not new.is_floating_point()):
                self.tensors.append(new)
                new.__class__ = _Watched
        return result


def _is_lookup(func: Any, args: Any) -> bool:
    """Whether an operation indexes a tensor by a NumPy array."""
    if func is not torch.Tensor.__getitem__:
        return False
    return any(isinstance(x, np.ndarray) for x in (args[1] if type(args[1]) is tuple else args[1:]))
