"""Whether a caller's function stores values while it runs, so that only one thread at a time may call it."""

from collections.abc import Callable
from types import FunctionType
from typing import Any

import numpy as np

from cqs.functions.trials import ignoring_errors, ignoring_warnings
from cqs.functions.used_values import held_by, reached_from, uses_compiled
from cqs.locks import new_lock
from cqs.types import Integers

__all__ = ["Guard", "guard_for"]

_SWAPS = "functional_call"  # of PyTorch, which puts other parameters into a module, and then the old ones again
_PLAIN = int, float, str


class Guard:
    """The `lock` that is held while a function runs. A copy in another process has one of its own."""

    def __init__(self) -> None:
        self.lock = new_lock()

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return type(self), ()


def guard_for(
    function: Callable[..., Any],
    ask: Callable[[int, int, Integers, Integers], object],
    sizes: tuple[int, int, int, int],
) -> Guard | None:
    """Return a `Guard` if a function is seen to store a value in each call, which another thread could then use.

    What is stored only once is a cache, and needs none. Not all is seen: see `held_by`.

    Parameters
    ----------
    function : callable
        The function that the caller gave.
    ask : function
        Function of (b, h, queries, keys) that calls it: for the first pair, the last few, and the first again.
    sizes : tuple of int
        Numbers of batch entries, heads, queries and keys, each at least 1.
    """

    def ask_about_last(n_entries: int, n_heads: int, *n_tokens: int) -> None:
        queries, keys = (np.arange(max(n - 2, 0), n, dtype=np.int64) for n in n_tokens)
        with ignoring_errors(), ignoring_warnings(), np.errstate(all="ignore"):
            ask(n_entries - 1, n_heads - 1, queries[:, None], keys)

    ask_about_last(1, 1, 1, 1)
    if not uses_compiled(function):  # which would be compiled again
        ask_about_last(*sizes)
    before = list(reached_from(function))
    ask_about_last(1, 1, 1, 1)
    return Guard() if any(_swaps(x) or not _are_same(held, held_by(x)) for x, held in before) else None


def _swaps(x: object) -> bool:
    return type(x) is FunctionType and _SWAPS in (x.__name__, *x.__code__.co_names)


def _are_same(before: list[object], after: list[object]) -> bool:
    return len(before) == len(after) and all(
        x is y or (type(x) is type(y) and type(x) in _PLAIN and x == y) for x, y in zip(before, after, strict=True)
    )
