"""The global variables that a caller's functions read, so that another process can check that it has the same.

Functions are pickled by name. A worker calls them with its own globals: those from when it was forked, or imported.
"""

import dis
from collections.abc import Iterable, Iterator
from functools import lru_cache
from math import prod
from types import CodeType, FunctionType
from typing import Any, NamedTuple

import numpy as np
from array_api_compat import is_torch_array

from cqs.errors import OptionError

__all__ = ["Samples", "globals_of", "refuse_other_globals"]

_MOST_NUMBERS = 64  # that are taken of an array, for each task
_GOLDEN = 0.618034  # of all numbers, between two that are taken; even steps might stay in one column
_ROUNDING = 1e-6  # of its largest number, by which a table may differ that another processor has computed
_INNER = "function", "func", "__func__", "__wrapped__"  # of our own wrappers, `partial`, methods and decorators


class _Sample(NamedTuple):
    """A value as text, or the shape of an array and some of its numbers."""

    text: str
    numbers: tuple[float, ...] = ()

    def is_like(self, other: "_Sample") -> bool:
        """Whether both may be of the same value."""
        if self.text != other.text:
            return False
        largest = np.abs(self.numbers).max(initial=0, where=np.isfinite(self.numbers))
        return np.allclose(self.numbers, other.numbers, rtol=0, atol=_ROUNDING * largest, equal_nan=True)


Samples = dict[tuple[str, str], _Sample]  # by the names of function and variable


def globals_of(functions: Iterable[object]) -> Samples:
    """Sample the global numbers, texts and arrays that some functions read, and those of their module that they call.

    Other objects are left out, since they may be caches or logs. So are variables that these functions assign.
    """
    pending, found, assigned = [x for outer in functions for x in _unwrapped(outer)], {}, set[str]()
    for function in pending:  # which grows
        assigned.update(_names(function.__code__, "STORE_GLOBAL"))
        for name in _names(function.__code__, "LOAD_GLOBAL"):
            value = function.__globals__.get(name, ...)
            if isinstance(value, FunctionType) and value.__module__ == function.__module__ and value not in pending:
                pending.append(value)
            elif not name.startswith("__") and (sample := _sample_of(value)) is not None:
                found[function.__qualname__, name] = sample
    return {names: sample for names, sample in found.items() if names[1] not in assigned}


def refuse_other_globals(of_caller: Samples, functions: Iterable[object]) -> None:
    """Raise an `OptionError` if the functions would read other values here than the caller's `globals_of` them."""
    for (function, name), own in globals_of(functions).items():
        if not (due := of_caller.get((function, name), own)).is_like(own):
            rule = f"have workers whose global `{name}`, which `{function}` reads, is the caller's"
            got = "one with other numbers" if own.text == due.text else f"one with {own.text} in place of {due.text}"
            remedy = f"make it a parameter, and send it along by `functools.partial({function}, {name}={name})`"
            raise OptionError.of("engine", rule, got, remedy)


def _unwrapped(outer: Any) -> Iterator[FunctionType]:
    """Yield the Python functions that a callable is made of."""
    if isinstance(outer, FunctionType):
        yield outer
    for name in _INNER:
        if name in dir(outer):  # unlike `hasattr`, this ends for objects that make up any attribute
            yield from _unwrapped(getattr(outer, name))


@lru_cache(maxsize=64)
def _names(code: CodeType, operation: str) -> tuple[str, ...]:
    """Return the names that an operation of the bytecode is applied to, also in inner functions."""
    inner = (name for x in code.co_consts if isinstance(x, CodeType) for name in _names(x, operation))
    return *(step.argval for step in dis.get_instructions(code) if step.opname == operation), *inner


def _sample_of(x: Any) -> _Sample | None:
    """Return the sample of a plain value, or of an array of real numbers; None for anything else."""
    if _is_plain(x):
        return _Sample(repr(x))
    is_tensor = type(x).__name__ in ("Tensor", "Parameter") and is_torch_array(x) and str(x.layout) == "torch.strided"
    if not (x.is_cpu and not x.is_complex() if is_tensor else isinstance(x, np.ndarray) and x.dtype.kind in "biuf"):
        return None
    size = prod(x.shape)
    places = np.arange(size) if size <= _MOST_NUMBERS else (np.arange(_MOST_NUMBERS) * _GOLDEN % 1 * size).astype(int)
    some = x[np.unravel_index(places, x.shape)] if size > 1 else x
    return _Sample(f"shape {tuple(x.shape)}", tuple(np.array(some.tolist(), float).ravel().tolist()))


def _is_plain(x: object) -> bool:
    return all(map(_is_plain, x)) if type(x) is tuple else isinstance(x, int | float | str | np.generic | None)
