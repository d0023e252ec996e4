"""What a caller's function uses: values of its closure, defaults and globals, and what those functions use in turn."""

import builtins
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from functools import partial
from itertools import chain, islice
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
from array_api_compat import is_torch_array

from cqs.functions.trials import ignoring_errors, pass_on_interrupt

__all__ = ["held_by", "identity_of", "reached_from", "uses_compiled"]

_MOST_NESTED = 4
_MOST_OBJECTS = 256  # that are looked into, the nearest first
_CALLED = "__call__", "forward"  # methods that run if an object is called; the second for modules of PyTorch
_COMPILED = "_torchdynamo_orig_callable"  # an attribute of what `torch.compile` returns
_MAPPINGS = OrderedDict, dict, getattr(builtins, "frozendict", dict)  # the last since Python 3.15
_CONTAINERS = list, tuple, set, frozenset, deque, *_MAPPINGS
_LEAVES = int, float, str, type(None), type, ModuleType, np.ndarray


def uses_compiled(function: object) -> bool:
    """Whether a callable is known to be made by `torch.compile`, or to hold one that is."""
    return "torch._dynamo" in sys.modules and any(_COMPILED in _attributes(x) for x, _ in reached_from(function))


def reached_from(function: object) -> Iterator[tuple[object, list[object]]]:
    """Yield a callable and the nearest objects that it leads to, each with what is `held_by` it."""
    found, seen = [function], {id(function)}
    for x in found:  # which grows
        yield x, (parts := held_by(x))
        for part in parts:
            if len(found) == _MOST_OBJECTS:
                break
            is_empty = type(part) in _CONTAINERS and not part  # like most attributes of a module of PyTorch
            if not (is_empty or id(part) in seen or issubclass(type(part), _LEAVES)):
                found.append(part)
                seen.add(id(part))


def held_by(x: object) -> list[object]:
    """Return the first items and attributes of an object, and what it uses if it is called.

    Left out are the numbers of arrays, and what belongs to a class, except its own methods that a call runs.
    """
    return [*islice(_parts_of(x), _MOST_OBJECTS), *islice(_attributes(x).values(), _MOST_OBJECTS)]


def _attributes(x: object) -> dict[str, object]:
    """Return `vars(x)`, or else the slots of its class, without asking an object that makes up attributes."""
    kind, found = type(x), dict[str, object]()
    for name in ["__dict__"] if kind.__dictoffset__ else vars(kind).get("__slots__", ()):
        try:
            value = object.__getattribute__(x, name)
            found |= value if name == "__dict__" else {name: value}
        except Exception as error:  # of an empty slot, or of a proxy whose `__dict__` is a property
            pass_on_interrupt(error)
    return found


def _parts_of(x: Any) -> Iterable[object]:
    """Return what a function, method or `partial` uses, or an object's code and items."""
    kind = type(x)
    if kind is MethodType:
        return x.__func__, x.__self__
    if kind is partial:
        return x.func, x.args, x.keywords
    if kind is FunctionType:
        return _used_by(x) or ()
    methods = [method for name in _CALLED if isinstance(method := vars(kind).get(name), FunctionType)]
    return chain(methods, _items_of(x)) if issubclass(kind, _CONTAINERS) else methods


def _items_of(x: object) -> Iterable[object]:
    """Return the length and items of a container. Methods of a subclass are not called: they may load or count."""
    base: Any = next(base for base in _CONTAINERS if issubclass(type(x), base))
    # the iterator is made only when it is read, so that no other thread can change the container in between
    items = map(base.values if base in _MAPPINGS else base.__iter__, [x])
    return chain([base.__len__(x)], chain.from_iterable(items))


def identity_of(function: Callable[..., Any], depth: int = _MOST_NESTED) -> tuple[Hashable, ...]:
    """Return the code of a function, and the plain values, arrays and such functions that it uses; else ()."""
    if not isinstance(function, FunctionType) or depth == 0 or vars(function) or (used := _used_by(function)) is None:
        return ()
    used = [x for some in used for x in ((len(some), *some) if type(some) is tuple else (some,))]
    parts = [_part_of_identity(x, depth - 1) for x in used if not isinstance(x, ModuleType)]
    modules = (vars(x) for x in used if isinstance(x, ModuleType))  # which may be edited and reloaded
    helpers = (code for module in modules for code in _codes_named(function, module, depth - 1))
    return (function.__code__, *parts, *helpers) if all(parts) else ()


def _codes_named(function: FunctionType, variables: dict[str, Any], depth: int) -> Iterator[CodeType]:
    """Yield the code of the functions among some variables that a function names, and of those that these name."""
    for name in function.__code__.co_names if depth else ():
        if isinstance(helper := variables.get(name), FunctionType):
            yield helper.__code__
            yield from _codes_named(helper, helper.__globals__, depth - 1)


def _used_by(function: FunctionType) -> list[Any] | None:
    """Return the values that a function uses; None if a variable has none yet."""
    try:
        used = [cell.cell_contents for cell in function.__closure__ or ()]
    except ValueError:
        return None
    used += [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    used += [function.__globals__[name] for name in function.__code__.co_names if name in function.__globals__]
    return used


def _part_of_identity(x: Any, depth: int) -> tuple[Hashable, ...]:
    """Return what stands for a value that a function uses; empty if nothing can."""
    x = x.item() if isinstance(x, np.generic) else x
    if hasattr(x, "dtype") and hasattr(x, "shape"):
        return (_flatness(x),)
    return (x,) if isinstance(x, int | float | str | None) else identity_of(x, depth)


def _flatness(x: Any) -> str:
    """Return whether a few numbers from all over an array in main memory are zeros, otherwise equal, or different."""
    with ignoring_errors():  # of arrays without numbers
        if isinstance(x, np.ndarray) or (is_torch_array(x) and x.is_cpu):
            index: Any = (*(slice(None, None, n // 3 + 1) for n in x.shape), ...)
            some = x[index].reshape(-1).tolist()
            return "zeros" if not any(some) else "equal" if len(set(some)) == 1 else "different"
    return "unknown"
