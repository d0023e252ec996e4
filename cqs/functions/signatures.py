"""The parameters of a caller's function, and errors that explain them."""

import inspect
from annotationlib import Format
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from cqs.errors import CQSError, OptionError

__all__ = ["described", "of_arrays", "takes"]

_OF_PANDAS = "Buffer has wrong number of dimensions", "Cannot index with multidimensional key"
_MIXED = ("Implicit conversion to a NumPy array", "Unsupported type <class 'numpy.ndarray'>")  # messages of CuPy


def described(function: Callable[..., Any]) -> str:
    """Return a function's name and parameters, for an error message.

    >>> described(lambda q_idx, k_idx: True)
    '<lambda>(q_idx, k_idx)'
    """
    parameters = _signature(function).format(quote_annotation_strings=False)
    return f"{getattr(function, '__name__', repr(function))}{parameters}"


@contextmanager
def of_arrays(name: str, rule: str) -> Iterator[None]:
    """Replace errors of a caller's function that is not written for arrays by one that explains its arguments.

    Raises
    ------
    OptionError
        In place of a `TypeError` or `ValueError`, or a `RuntimeError` of torch about the truth value of an array.
    """
    try:
        yield
    except CQSError:
        raise
    except (TypeError, ValueError, RuntimeError) as error:
        if isinstance(error, RuntimeError) and "oolean value" not in str(error):
            raise  # such as memory running out, which is handled elsewhere
        remedy = (
            "its arguments are arrays: use &, |, ~, `where` and `isin`, in place of `and`, `or`, `not`, `if` and `in`"
        )
        if any(message in str(error) for message in _MIXED):
            remedy = "a mask is computed by NumPy, and scores by CuPy: move its tables by `x.get()` or `cupy.asarray`"
        if "must be Tensor, not" in str(error):
            remedy = "PyTorch's functions need tensors. Where CuPy computes the scores, use its own, as `cupy.tanh`"
        if any(message in str(error) for message in _OF_PANDAS):
            remedy = "`q_idx` has two axes, by which a column of pandas cannot be indexed: use `column.to_numpy()`"
        if "Tracer" in type(error).__name__:
            remedy = "it must not use what JAX traces: make its tables by NumPy, or give an array of all pairs"
        raise OptionError.of(name, rule, f"{type(error).__name__}: {error}", remedy) from error


def takes(function: Callable[..., Any], n: int) -> bool:
    """Return whether a function can be called with n positional arguments; True if it has no signature.

    >>> takes(lambda a, b: a, 2), takes(lambda a, b: a, 5), takes(max, 5)
    (True, False, True)
    """
    try:
        signature = _signature(function)
    except TypeError, ValueError:  # true of many functions written in C
        return True
    try:
        signature.bind(*range(n))
    except TypeError:
        return False
    return True


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return a function's own signature; that of the function that it wraps only if it takes `*args`, or has none.

    Annotations are not evaluated, since they may name what only type checkers import.
    """
    with suppress(ValueError):
        own = inspect.signature(function, follow_wrapped=False, annotation_format=Format.STRING)
        if all(x.kind is not x.VAR_POSITIONAL for x in own.parameters.values()):
            return own
    return inspect.signature(function, annotation_format=Format.STRING)
