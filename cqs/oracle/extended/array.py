"""An array in extended precision, with as much of NumPy's interface as the plain formulas use."""

from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

import numpy as np
from numpy.lib.mixins import NDArrayOperatorsMixin

from cqs.oracle.extended import functions, parts, sums
from cqs.oracle.extended.parts import Parts

__all__ = ["Extended"]

_RELATIONS = np.equal, np.not_equal, np.less, np.less_equal, np.greater, np.greater_equal
_UFUNCS: dict[np.ufunc, Callable[..., Any]] = {
    np.add: parts.add,
    np.subtract: parts.subtract,
    np.multiply: parts.multiply,
    np.divide: parts.divide,
    np.negative: parts.negative,
    np.absolute: parts.absolute,
    np.maximum: parts.maximum,
    np.minimum: parts.minimum,
    np.square: lambda x: parts.multiply(x, x),
    np.matmul: sums.matmul,
    np.exp: functions.exp,
    np.log: functions.log,
    np.tanh: functions.tanh,
    np.cosh: functions.cosh,
    np.isfinite: lambda x: np.isfinite(x.high),
    np.isinf: lambda x: np.isinf(x.high),
    np.isnan: lambda x: np.isnan(x.high),
    **{relation: partial(parts.compare, relation) for relation in _RELATIONS},
}


class Extended(NDArrayOperatorsMixin):
    """Numbers with 64 significant bits. Other operands are converted; unknown operations raise an error.

    Unlike in NumPy, there are no views: `x += y` changes only the object `x`. Zeros may lose their sign.

    >>> float(Extended(1.0) + 2.0**-60 - 1) == 2.0**-60
    True
    >>> float(np.exp(Extended(-1000.0)) * 1e300)
    5.075958897549457e-135
    """

    __slots__ = ("parts",)
    parts: Parts
    dtype = np.dtype(np.float64)  # for a `score_mod` that converts other operands

    def __init__(self, x: Any) -> None:
        self.parts = x if isinstance(x, Parts) else x.parts if isinstance(x, Extended) else parts.parts_of(x)

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *operands: Any, out: Any = (), **options: Any) -> Any:
        if method != "__call__" or options or ufunc not in _UFUNCS or not all(isinstance(x, Extended) for x in out):
            return NotImplemented
        with np.errstate(all="ignore"):
            result = _UFUNCS[ufunc](*(Extended(x).parts for x in operands))
        if out:
            out[0].parts = Extended(result).parts
            return out[0]
        return Extended(result) if isinstance(result, Parts) else result

    def __array_function__(self, function: Any, types: Any, arguments: Any, options: Any) -> Any:
        match function, arguments:
            case np.where, (condition, a, b):
                return Extended(parts.where(condition, Extended(a).parts, Extended(b).parts))
            case np.clip, (x, least, most) if least is not None and most is not None and not options:
                return np.minimum(np.maximum(x, least), most)
            case np.full_like, (_, value) if not options:
                return Extended(np.full(self.shape, value))
            case np.stack | np.concatenate, (arrays,):
                by_part = zip(*(Extended(x).parts for x in arrays), strict=True)
                return Extended(Parts(*(function(part, **options) for part in by_part)))
        return NotImplemented

    def __array__(self, *_: Any, **__: Any) -> NoReturn:
        raise TypeError("NumPy would round these numbers; use `astype` for that")

    def __array_namespace__(self, **_: Any) -> Any:
        return np

    def __float__(self) -> float:
        return float(self.astype(np.float64))

    def __bool__(self) -> bool:
        return bool(self.parts.high)

    def __getitem__(self, index: Any) -> Extended:
        return self._arranged(lambda part: part[index])

    @property
    def shape(self) -> tuple[int, ...]:
        """The length of each axis."""
        return tuple(self.parts.high.shape)

    @property
    def ndim(self) -> int:
        """The number of axes."""
        return len(self.shape)

    @property
    def mT(self) -> Extended:  # noqa: N802
        """The array with its last two axes swapped."""
        return self._arranged(np.matrix_transpose)

    def astype(self, dtype: Any) -> Any:
        """Round to a NumPy array."""
        with np.errstate(all="ignore"):
            return parts.rounded(self.parts).astype(dtype, copy=False)

    def copy(self) -> Extended:
        """Return an array that changes of this one do not affect."""
        return Extended(self)

    def reshape(self, *shape: Any) -> Extended:
        """Return the numbers in another shape."""
        return self._arranged(lambda part: part.reshape(*shape))

    def trace(self, offset: int, axis1: int, axis2: int) -> Extended:
        """Return the sums of a diagonal."""
        return self._arranged(lambda part: part.diagonal(offset, axis1, axis2)).sum(-1)

    def sum(self, axis: Any, *, keepdims: bool = False) -> Extended:
        """Return the sums over some axes."""
        return self._reduced(sums.total, axis, keepdims)

    def max(self, axis: Any = None, *, keepdims: bool = False, initial: float = -np.inf, where: Any = True) -> Any:
        """Return the maxima over some axes."""
        chosen: Any = self if where is True else np.where(where, self, -np.inf)
        return np.maximum(chosen._reduced(parts.largest, axis, keepdims), initial)

    def _reduced(self, reduction: Callable[[Parts, Any], Parts], axis: Any, keepdims: bool) -> Extended:
        with np.errstate(all="ignore"):
            kept = Extended(reduction(self.parts, axis))
        return kept if keepdims else kept._arranged(lambda part: part.squeeze(axis))

    def _arranged(self, arrange: Callable[[Any], Any]) -> Extended:
        return Extended(Parts(*map(arrange, self.parts)))
