"""The global variables that a caller's functions read, so that another process can check that it has the same.

Functions are pickled by name. A worker calls them with its own globals: those from when it was forked, or imported.
"""

import dis
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from math import prod
from types import CodeType, FunctionType
from typing import Any, NamedTuple

import numpy as np
from array_api_compat import is_torch_array

__all__ = ["Samples", "difference_in_globals", "globals_of"]

_MOST_NUMBERS = 64  # that are taken of an array, for each task
_STEP = 0.618034  # share of an array from one of them to the next; a 64th might always reach the same column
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


def difference_in_globals(of_caller: Samples, functions: Iterable[object]) -> str | None:
    """Return a warning if the functions read other values here than the caller's `globals_of` them.

    That is no error: the value may only be logged, or be a cache.
    """
    for (function, name), own in globals_of(functions).items():
        if not (due := of_caller.get((function, name), own)).is_like(own):
            got = "other numbers" if own.text == due.text else f"{own.text:.40} in place of {due.text:.40}"
            return (
                f"The result may be wrong: `{function}` reads the global `{name}`, for which a worker has {got}; "
                f"make it a parameter, and send it along by `functools.partial(function, {name}={name})`"
            )
    return None


def _unwrapped(outer: Any) -> Iterator[FunctionType]:
    """Yield the Python functions that a callable is made of."""
    given = (*outer.args, *outer.keywords.values()) if isinstance(outer, partial) else ()
    yield from (x for x in (outer, type(outer).__call__, *given) if isinstance(x, FunctionType))
    for name in _INNER:
        if name in dir(outer):  # unlike `hasattr`, this ends for objects that make up any attribute
            yield from _unwrapped(getattr(outer, name, None))


@lru_cache(maxsize=64)
def _names(code: CodeType, operation: str) -> tuple[str, ...]:
    """Return the names that an operation of the bytecode is applied to, also in inner functions."""
    inner = (name for x in code.co_consts if isinstance(x, CodeType) for name in _names(x, operation))
    return *(step.argval for step in dis.get_instructions(code) if step.opname == operation), *inner


def _sample_of(x: Any) -> _Sample | None:
    """Return the sample of a plain value, or of an array of real numbers; None for anything else."""
    with suppress(Exception):  # of any type, from sparse, quantised or complex tensors, or an endless integer
        if _is_plain(x):
            return _Sample(repr(x))
        if isinstance(x, np.ndarray) or (is_torch_array(x) and x.is_cpu):
            size, numbers = prod(x.shape), np.arange(_MOST_NUMBERS)
            places = numbers[:size] if size <= _MOST_NUMBERS else (numbers * _STEP % 1 * size).astype(int)
            some: Any = x[np.unravel_index(places, x.shape)] if size > 1 else x.reshape(-1)
            return _Sample(f"shape {tuple(x.shape)}", tuple(map(float, some.tolist())))
    return None


def _is_plain(x: object) -> bool:
    return all(map(_is_plain, x)) if type(x) is tuple else isinstance(x, int | float | str | np.generic | None)
