"""Whether a caller's function stores values while it runs, so that threads have to take turns calling it."""

from collections.abc import Callable
from types import FunctionType
from typing import Any, TypeVar

import numpy as np

from cqs.functions.trials import ignoring_errors, ignoring_warnings
from cqs.functions.used_values import held_by, reached_from, uses_compiled
from cqs.locks import new_lock
from cqs.types import Integers

__all__ = ["Turns", "turns_for"]

Result = TypeVar("Result")

_SWAPS = "functional_call"  # of PyTorch, which puts other parameters into a module, and then the old ones again
_PLAIN = int, float, str


class Turns:
    """Lets one thread at a time call a function. A copy in another process has a lock of its own."""

    def __init__(self) -> None:
        self._lock = new_lock()

    def call(self, function: Callable[..., Result], *arguments: Any) -> Result:
        """Call a function when no other thread does."""
        with self._lock:
            return function(*arguments)

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return type(self), ()


def turns_for(
    function: Callable[..., Any],
    ask: Callable[[int, int, Integers, Integers], object],
    sizes: tuple[int, int, int, int],
) -> Turns | None:
    """Return `Turns` if a function stores a value in each call, as by `self.bias = ...`. Another thread could use it.

    What is stored only once is a cache, and needs none. Writes into arrays are not noticed.

    Parameters
    ----------
    function : callable
        The function that the caller gave.
    ask : function
        Function of (b, h, queries, keys) that calls it: for the first pair, the last, and the first again.
    sizes : tuple of int
        Numbers of batch entries, heads, queries and keys, each at least 1.
    """

    def ask_about(b: int, h: int, query: int, key: int) -> None:
        with ignoring_errors(), ignoring_warnings(), np.errstate(all="ignore"):
            ask(b, h, np.full((1, 1), query, np.int64), np.full(1, key, np.int64))

    ask_about(0, 0, 0, 0)
    if not uses_compiled(function):  # which would be compiled again for another head
        ask_about(*(n - 1 for n in sizes))
    before = list(reached_from(function))
    ask_about(0, 0, 0, 0)
    return Turns() if any(_swaps(x) or not _are_same(held, held_by(x)) for x, held in before) else None


def _swaps(x: object) -> bool:
    return type(x) is FunctionType and _SWAPS in (x.__name__, *x.__code__.co_names)


def _are_same(before: list[object], after: list[object]) -> bool:
    return len(before) == len(after) and all(
        x is y or (type(x) is type(y) and type(x) in _PLAIN and x == y) for x, y in zip(before, after, strict=True)
    )
