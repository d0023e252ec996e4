"""Noticing that a function compares NumPy arrays with tensors of PyTorch, which gives wrong answers without an error.

`array != tensor` is `True`, whatever their numbers. `tensor & array` is a tensor of uint8, of which `~` is never 0.
Only the function's arguments are watched, and what is computed from them; see also `watched_tensors`.
"""

import sys
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
from array_api_compat import is_torch_array

from cqs.functions.trials import pass_on_interrupt

__all__ = ["loses_comparison", "mixes_libraries"]


def loses_comparison(function: Callable[..., Any], arguments: Iterable[Any]) -> bool:
    """Whether a function computes `array != tensor`, which is always wrong. Its errors are ignored."""
    return _raises(_Watched, function, arguments)


def mixes_libraries(function: Callable[..., Any], arguments: Iterable[Any]) -> bool:
    """Whether a function computes any truth values from an array and a tensor, which may be wrong."""
    return _raises(_Unmixed, function, arguments)


def _raises(kind: type[_Watched], function: Callable[..., Any], arguments: Iterable[Any]) -> bool:
    try:
        function(*(kind.of(x.copy()) if isinstance(x, np.ndarray) else x for x in arguments))
    except Exception as error:
        pass_on_interrupt(error)
        return isinstance(error, _MixedError)
    return False


class _MixedError(Exception):
    """An array has met a tensor."""


class _Watched(np.ndarray[Any, Any]):
    """An argument, or an array that was computed from one. It notices `!=` with a tensor."""

    @classmethod
    def of(cls, x: Any) -> Any:
        """Watch a value if it is an array."""
        return x.view(cls) if isinstance(x, np.ndarray) else x

    def __eq__(self, other: Any) -> Any:
        return np.equal(self, other)  # NumPy's operator would leave it to a tensor

    def __ne__(self, other: Any) -> Any:
        if is_torch_array(other):
            raise _MixedError
        return np.not_equal(self, other)

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *operands: Any, **options: Any) -> Any:
        """Compute with plain arrays."""
        options.pop("out", None)  # `x &= y` then makes a new array
        plain = (x.detach().numpy() if is_torch_array(x) else x for x in operands)
        result = getattr(ufunc, method)(*(np.asarray(x) if isinstance(x, _Watched) else x for x in plain), **options)
        if any(map(is_torch_array, operands)) and result.dtype != bool:  # as `tensor + array` is a tensor
            return sys.modules["torch"].as_tensor(result)
        return self.of(result)

    def __array_function__(self, func: Any, types: Any, args: Any, kwargs: Any) -> Any:
        """Call a function such as `np.where`."""
        return self.of(super().__array_function__(func, types, args, kwargs))


class _Unmixed(_Watched):
    """An array that notices all truth values that it computes with a tensor."""

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *operands: Any, **options: Any) -> Any:
        """Compute with plain arrays."""
        result = super().__array_ufunc__(ufunc, method, *operands, **options)
        if any(map(is_torch_array, operands)) and result.dtype == bool:
            raise _MixedError
        return result
