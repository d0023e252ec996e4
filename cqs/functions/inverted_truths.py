"""Noticing that a function applies `~` to a comparison of whole numbers, as in `~(h == 0)`. Python answers -1 or -2."""

from collections.abc import Callable
from typing import Any

from cqs.functions.trials import pass_on_interrupt

__all__ = ["inverts_truths"]


def inverts_truths(function: Callable[..., object], *numbers: int) -> bool:
    """Whether a function does so when it is called with these numbers. Its errors are ignored.

    >>> inverts_truths(lambda h: ~(2 * h < 1), 0), inverts_truths(lambda h: ~h, 0)
    (True, False)
    """
    try:
        function(*map(_Number, numbers))
    except Exception as error:
        pass_on_interrupt(error)
        return isinstance(error, _InvertedError)
    return False


class _InvertedError(Exception):
    """`~` was used on what a comparison of whole numbers returned."""


class _Scalar:
    """A number that meets arrays as a plain one. CuPy refuses subclasses of `int` and `float`."""

    def __array_ufunc__(self, ufunc: Any, method: str, *operands: Any, **options: Any) -> Any:
        """Compute with plain numbers."""
        plain = (x.real if isinstance(x, _Number | _Fraction) else x for x in operands)
        return getattr(ufunc, method)(*plain, **options)


class _Number(_Scalar, int):
    """A whole number, whose comparisons notice `~`."""


class _Truth(_Number):
    """What a comparison returned."""

    def __invert__(self) -> Any:
        raise _InvertedError


class _Fraction(_Scalar, float):
    """A quotient of whole numbers, whose comparisons notice `~`."""


def _noticing(operate: Callable[..., Any]) -> Callable[..., Any]:
    kinds: dict[type, Callable[[Any], Any]] = {bool: _Truth, int: _Number, float: _Fraction}

    def method(*numbers: Any) -> Any:
        result = operate(*numbers)
        return kinds[type(result)](result) if type(result) in kinds else result

    return method


_BINARY = ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "and", "or", "xor", "lshift", "rshift")
_OPERATORS = (*_BINARY, *(f"r{name}" for name in _BINARY), "neg", "abs", "eq", "ne", "lt", "le", "gt", "ge")
for _kind, _plain in ((_Number, int), (_Fraction, float)):
    for _name in _OPERATORS:
        if hasattr(_plain, f"__{_name}__"):
            setattr(_kind, f"__{_name}__", _noticing(getattr(_plain, f"__{_name}__")))
