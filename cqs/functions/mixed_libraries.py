"""Noticing that a function compares NumPy arrays with tensors of PyTorch, which gives wrong answers without an error.

`array != tensor` is `True`, whatever their numbers. `tensor & array` is a tensor of uint8, of which `~` is never 0.
"""

from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
from array_api_compat import is_torch_array

__all__ = ["mixes_libraries"]


def mixes_libraries(function: Callable[..., Any], arguments: Iterable[Any]) -> bool:
    """Whether a function does so with NumPy arrays among its arguments. Its errors are ignored."""
    try:
        function(*(_watched(x.copy()) if isinstance(x, np.ndarray) else x for x in arguments))
    except Exception as error:
        return isinstance(error, _MixedError)
    return False


class _MixedError(Exception):
    """An array was compared with a tensor, or their truth values were combined."""


class _Watched(np.ndarray[Any, Any]):
    """An argument, or an array that was computed from one."""

    def __eq__(self, other: Any) -> Any:
        return np.equal(self, other)  # NumPy's operators would leave it to the tensor

    def __ne__(self, other: Any) -> Any:
        return np.not_equal(self, other)

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *operands: Any, **options: Any) -> Any:
        """Compute with plain arrays."""
        options.pop("out", None)  # `x &= y` then makes a new array
        plain = (x.detach().numpy() if is_torch_array(x) else x for x in operands)
        result = getattr(ufunc, method)(*(np.asarray(x) if isinstance(x, _Watched) else x for x in plain), **options)
        if any(map(is_torch_array, operands)) and result.dtype == bool:
            raise _MixedError
        return _watched(result)

    def __array_function__(self, func: Any, types: Any, args: Any, kwargs: Any) -> Any:
        """Call a function such as `np.where`."""
        return _watched(super().__array_function__(func, types, args, kwargs))


def _watched(x: Any) -> Any:
    return x.view(_Watched) if isinstance(x, np.ndarray) else x
