"""The global variables that a caller's functions read, so that another process can check that it has the same.

Functions are pickled by name. A worker calls them with its own globals: those from when it was forked, or imported.
"""

import dis
import sys
from collections.abc import Iterable, Iterator
from functools import lru_cache, partial
from inspect import getattr_static
from math import prod
from types import CodeType, FunctionType
from typing import Any, NamedTuple
from zlib import crc32

import numpy as np
from array_api_compat import is_torch_array

from cqs.functions.trials import ignoring_errors

__all__ = ["Samples", "difference_in_globals", "globals_of", "samples_of"]

_MOST_NUMBERS = 64  # that are taken of an array, for each task
_STEP = 0.618034  # share of an array from one of them to the next; a 64th might always reach the same column
_ROUNDING = 1e-6  # of its largest number, by which a table may differ that another processor has computed
# Stands in place of a variable's name. Bytecode is only compared if the same Python has compiled it.
_DEFINITION = f"code of Python {sys.hexversion:x} {sys.flags.optimize}"
_BOUND = "a function of"  # begins the sample of a closure or `partial`
_INNER = "function", "func", "pyfunc", "__func__", "__wrapped__"  # of wrappers: ours, `partial`, methods and decorators


class _Sample(NamedTuple):
    """A value as text, or the shape of an array and some of its numbers."""

    text: str
    numbers: tuple[float, ...] = ()

    def is_like(self, other: _Sample) -> bool:
        """Whether both may be of the same value."""
        if self.text != other.text:
            return False
        largest = np.abs(self.numbers).max(initial=0, where=np.isfinite(self.numbers))
        return np.allclose(self.numbers, other.numbers, rtol=0, atol=_ROUNDING * largest, equal_nan=True)


Samples = dict[tuple[str, str], _Sample]  # by the names of function and variable


def globals_of(functions: Iterable[object]) -> Samples:
    """Sample the global numbers, texts and arrays that some functions read, and those of their module that they call.

    Of a global closure or `partial`, the numbers and texts that are bound to it count, but no arrays.
    Other objects are left out, since they may be caches or logs. So are variables that these functions assign.
    """
    found, assigned = {}, set[str]()
    for function in _with_helpers(functions):
        assigned.update(_names(function.__code__, "STORE_GLOBAL"))
        for name in _names(function.__code__, "LOAD_GLOBAL"):
            if not name.startswith("__") and (sample := _sample_of(function.__globals__.get(name, ...))) is not None:
                found[function.__qualname__, name] = sample
    return {names: sample for names, sample in found.items() if names[1] not in assigned}


def samples_of(functions: Iterable[object]) -> Samples:
    """Return `globals_of` some functions, and a checksum of each definition, which a notebook may have run again."""
    samples = globals_of(found := _with_helpers(functions))
    for function in found:
        checksum = crc32(ascii([_form_of(x) for x in (function.__code__, *_defaults(function))]).encode())
        names = function.__qualname__, _DEFINITION  # which all lambdas share
        samples[names] = _Sample(f"{samples.get(names, _Sample('')).text} {checksum}")
    return samples


def difference_in_globals(of_caller: Samples, functions: Iterable[object], before: Samples | None = None) -> str | None:
    """Return a warning if the functions read other values here than the caller's `samples_of` them.

    That is no error: the value may only be logged, or be a cache. Samples from `before` the functions ran are
    preferred, since they may have filled such a cache. But a global that is imported lazily had no value then.
    """
    for (function, name), own in (samples_of(functions) | (before or {})).items():
        if not (due := of_caller.get((function, name), own)).is_like(own):
            if name == _DEFINITION or own.text.startswith(_BOUND):
                stale = function if name == _DEFINITION else name
                return f"The result may be wrong: a worker has another definition of `{stale}`; start a new pool"
            got = "other numbers" if own.text == due.text else f"{own.text:.40} in place of {due.text:.40}"
            return (
                f"The result may be wrong: `{function}` reads the global `{name}`, for which a worker has {got}; "
                f"make it a parameter, and send it along by `functools.partial(function, {name}={name})`"
            )
    return None


def _with_helpers(functions: Iterable[object]) -> list[FunctionType]:
    """Return the Python functions of some callables, and those of their module that they use."""
    found = [x for outer in functions for x in _unwrapped(outer)]
    for function in found:  # which grows
        used = *map(function.__globals__.get, _names(function.__code__, "LOAD_GLOBAL")), *_defaults(function)
        for helper in (x for value in used if _is_function(value) for x in _unwrapped(value)):
            if helper.__module__ == function.__module__ and helper not in found:
                found.append(helper)
    return found


def _is_function(x: object) -> bool:
    """Whether a value is a function, a `partial`, or what a decorator such as `functools.cache` has made of one."""
    wrapped = getattr_static(x, "__wrapped__", None) if callable(x) else None
    return isinstance(x, FunctionType | partial | np.vectorize) or isinstance(wrapped, FunctionType)


def _form_of(x: object) -> object:
    """Return code without its place in a file, or a constant, as a value that prints alike in all processes."""
    if isinstance(x, CodeType):
        return x.co_code, x.co_names, [*map(_form_of, x.co_consts)]
    if isinstance(x, frozenset):
        return sorted(ascii(_form_of(item)) for item in x)
    if isinstance(x, slice):
        return "slice", _form_of((x.start, x.stop, x.step))
    if type(x) is tuple:
        return [*map(_form_of, x)]
    if x is ... or type(x) in (bytes, complex):
        return x
    return _sample_of(x) if _is_plain(x) else None


def _defaults(function: FunctionType) -> tuple[object, ...]:
    return *(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()


def _unwrapped(outer: Any) -> Iterator[FunctionType]:
    """Yield the Python functions that a callable is made of."""
    given = (*outer.args, *outer.keywords.values()) if isinstance(outer, partial) else ()
    yield from (x for x in (outer, type(outer).__call__) if isinstance(x, FunctionType))
    yield from (x for value in given if _is_function(value) for x in _unwrapped(value))
    for name in _INNER:
        if name in dir(outer):  # unlike `hasattr`, this ends for objects that make up any attribute
            yield from _unwrapped(getattr(outer, name, None))


@lru_cache(maxsize=64)
def _names(code: CodeType, operation: str) -> tuple[str, ...]:
    """Return the names that an operation of the bytecode is applied to, also in inner functions."""
    inner = (name for x in code.co_consts if isinstance(x, CodeType) for name in _names(x, operation))
    return *(step.argval for step in dis.get_instructions(code) if step.opname == operation), *inner


def _sample_of(x: Any) -> _Sample | None:
    """Return the sample of a plain value, of an array of real numbers, or of a function's bound values; else None."""
    with ignoring_errors():  # of any type, from sparse, quantised or complex tensors, or an endless integer
        if _is_plain(x):
            return _Sample(repr(x))
        if bound := [value for value in _bound_values(x) if _is_plain(value)]:
            return _Sample(f"{_BOUND} {bound}")
        if isinstance(x, np.ndarray) or (is_torch_array(x) and x.is_cpu):
            size, numbers = prod(x.shape), np.arange(_MOST_NUMBERS)
            places = numbers[:size] if size <= _MOST_NUMBERS else (numbers * _STEP % 1 * size).astype(int)
            some: Any = x[np.unravel_index(places, x.shape)] if size > 1 else x.reshape(-1)
            return _Sample(f"shape {tuple(x.shape)}", tuple(map(float, some.tolist())))
    return None


def _bound_values(x: object) -> list[object]:
    """Return the arguments of a `partial`, or the variables of a closure and of those of its module that it holds.

    Variables that any of these closures assigns are left out.
    """
    if isinstance(x, partial):
        return [*x.args, *x.keywords.values()]
    closures = [x] if isinstance(x, FunctionType) else []
    values, assigned = dict[int, object](), set[int]()  # by their cells
    for closure in closures:  # which grows
        for name, cell in zip(closure.__code__.co_freevars, closure.__closure__ or (), strict=True):
            values[id(cell)] = value = cell.cell_contents
            if name in _names(closure.__code__, "STORE_DEREF"):
                assigned.add(id(cell))
            if isinstance(value, FunctionType) and value.__module__ == x.__module__ and value not in closures:
                closures.append(value)
    return [value for cell, value in values.items() if cell not in assigned]


def _is_plain(x: object) -> bool:
    return all(map(_is_plain, x)) if type(x) is tuple else isinstance(x, int | float | str | np.generic | None)
