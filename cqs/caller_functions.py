"""Functions that callers give for masks and scores: what they accept, and whether they answer for each pair alone."""

import dis
import inspect
import sys
import warnings
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from types import FunctionType
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.errors import CQSError, OptionError

__all__ = [
    "answer",
    "as_tensor",
    "checked_level",
    "described",
    "of_arrays",
    "some_tokens",
    "takes",
    "tensors_needed",
    "uses_argument",
    "with_tensors",
]

# (level, number, queries, keys) -> answers; see `checked_level`
Answers = Callable[[int, int, Any, Any], npt.NDArray[Any]]

_PAIRS = 3  # level at which a function is asked about one pair at a time, see `answer`
_ALONE = 24  # pairs that are compared with the same pairs among others
_MOST_TRIED = 64
_TRIED: set[tuple[Hashable, ...]] = set()  # functions, and numbers of queries and keys


def described(function: Callable[..., Any]) -> str:
    """Return a function's name and parameters, for an error message.

    >>> described(lambda q_idx, k_idx: True)
    '<lambda>(q_idx, k_idx)'
    """
    return f"{getattr(function, '__name__', repr(function))}{inspect.signature(function)}"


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
        raise OptionError.of(name, rule, f"{type(error).__name__}: {error}", remedy) from error


def takes(function: Callable[..., Any], n: int) -> bool:
    """Return whether a function can be called with n positional arguments; True if it has no signature.

    >>> takes(lambda a, b: a, 2), takes(lambda a, b: a, 5), takes(max, 5)
    (True, False, True)
    """
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):  # true of many functions written in C
        return True
    try:
        signature.bind(*range(n))
    except TypeError:
        return False
    return True


def uses_argument(function: Callable[..., Any], position: int) -> bool:
    """Whether a function may use one of its arguments, judging by its bytecode."""
    if not isinstance(function, FunctionType) or function.__code__.co_argcount <= position:
        return True
    code = function.__code__
    name = code.co_varnames[position]
    if name in code.co_cellvars or {"locals", "vars", "eval", "exec", "dir"} & set(code.co_names):
        return True
    variables = (step.argval for step in dis.get_instructions(code) if "FAST" in step.opname)
    return any(name in (value if isinstance(value, tuple) else (value,)) for value in variables)


def tensors_needed(
    function: Callable[..., Any], arguments: Sequence[Any], is_right: Callable[[Any], bool], least: int = 0
) -> int:
    """Return which arguments a function needs as PyTorch's tensors, at least `least`; see `answer`.

    It is called until a result is right. If none is, the answer is `least`, and its error is raised when it is used.
    """
    if "torch" not in sys.modules:
        return least
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of tensors and arrays that are combined
        for level in range(least, _PAIRS + 1):
            try:
                if is_right(answer(function, level, arguments)):
                    return level
            except Exception as error:
                if "unhashable" in str(error):  # by `x in {1, 2}`, which is False for any tensor
                    return least
    return least


def answer(function: Callable[..., Any], level: int, arguments: Iterable[Any]) -> Any:
    """Call a function with arrays (0), with tensors (1, 2; see `with_tensors`), or for each pair alone (3)."""
    if level < _PAIRS:
        return function(*with_tensors(level, arguments))
    return import_module("cqs.vmapped").of_each_pair(function, with_tensors(2, arguments))


def checked_level(
    name: str,
    function: Callable[..., Any],
    answers: Answers,
    n_queries: int,
    n_keys: int,
    level: int,
    may_be_of_pairs: bool = True,
) -> int:
    """Return a level of `answer` at which a function passes some checks: `level`, or 3 if it passes only there.

    Parameters
    ----------
    name : str
        Name of the option.
    function : callable
        The function that the caller gave.
    answers : function
        Function of (level, number, queries, keys) that asks it about queries `(n, 1)` and keys `(m,)`, with the number
        as batch entry and head, and returns an array `(n, m)`.
    n_queries, n_keys : int
        Numbers of queries and of keys, at least 1. Some dozens of each are tried.
    level : int
        Level to try first.
    may_be_of_pairs : bool
        Whether level 3 may be tried.

    Raises
    ------
    OptionError
        If the function's answer about a pair of query and key depends on the other pairs that it is asked about, or if
        it uses `~` on comparisons of whole numbers.
    """
    sizes = n_queries, n_keys
    try:
        _check(name, function, partial(answers, level), *sizes, level)
    except Exception as error:
        if not may_be_of_pairs or level == _PAIRS or "torch" not in sys.modules or "unhashable" in str(error):
            raise
        try:
            _check(name, function, partial(answers, _PAIRS), *sizes, _PAIRS)
        except Exception:
            raise error from None
        return _PAIRS
    return level


def with_tensors(level: int, arguments: Iterable[Any]) -> list[Any]:
    """Return the arguments as they are (0), or with tensors for arrays (1), or for whole numbers as well (2)."""
    return [as_tensor(x) if level > (1 if isinstance(x, int) else 0) else x for x in arguments]


def as_tensor(x: Any) -> Any:
    """Return a tensor of PyTorch, which shares memory with `x` if possible."""
    torch: Any = import_module("torch")  # which a worker process may not have imported yet
    return x if isinstance(x, torch.Tensor) else torch.asarray(x)


def some_tokens(n: int) -> npt.NDArray[np.int64]:
    """Return about 4 log2(n) of n token numbers: the first, one in the middle, the last, and others 1, 2, 4... away."""
    steps = 1 << np.arange(n.bit_length())
    near = [end + sign * steps for end in (0, n // 2, n - 1) for sign in (-1, 0, 1)]
    return np.unique(np.clip(np.concatenate(near), 0, n - 1))


def _check(
    name: str, function: Callable[..., Any], answers: Callable[..., Any], n_queries: int, n_keys: int, level: int
) -> None:
    """Check a function at one level; see `checked_level`.

    It is not tried again if only arrays that it uses are others than before, as in each training step.
    """
    tried = (*_identity_of(function), n_queries, n_keys, level)
    if tried in _TRIED:
        return
    if level < 2:  # otherwise `b` and `h` are tensors
        _check_numbers(name, answers)
    answers = partial(answers, 0)
    queries, keys = some_tokens(n_queries), some_tokens(n_keys)
    together = answers(queries[:, None], keys)
    numbers = np.arange(_ALONE)
    late, early = 7 * numbers, 3 * numbers
    is_late = numbers % 4 < 2  # of half of them, the key is before the query, which matters if the function is causal
    i, j = np.where(is_late, late, early) % len(queries), np.where(is_late, early, late) % len(keys)
    alone = [answers(query[None, None], key[None])[0, 0] for query, key in zip(queries[i], keys[j], strict=True)]
    finite = np.asarray(together, np.float64)[np.isfinite(together)]
    allowed = 0.01 * np.ptp(finite) if finite.size else 0.0  # rounding may depend on the size of a block
    differs = ~np.isclose(alone, together[i, j], rtol=1e-3, atol=allowed + 1e-6, equal_nan=True)
    if differs.sum() > 1:  # one may differ by rounding, at a threshold
        first = differs.argmax()
        rule = "answer for each pair of query and key alone"
        got = f"a function whose answer for query {queries[i][first]} and key {keys[j][first]} depends on other pairs"
        remedy = "it is called with blocks: reduce over axes of your own, as in `.sum(-1)`, and use `isin` for `in`"
        raise OptionError.of(name, rule, got, remedy)
    if len(tried) > 3:
        if len(_TRIED) == _MOST_TRIED:
            _TRIED.clear()
        _TRIED.add(tried)


def _check_numbers(name: str, answers: Callable[..., Any]) -> None:
    """Refuse a function that applies `~` to comparisons of `b` or `h`, as in `~(h == 0)`. Python answers -1 or -2.

    Other errors are raised when the function is used.
    """
    try:
        answers(_Number(0), np.zeros((1, 1), np.int64), np.zeros(1, np.int64))
    except _InvertedError:
        rule = "not use `~` on comparisons of `b` or `h`, which are whole numbers"
        got, remedy = "`~` of a bool, which is -1 or -2", "write `h != 0` for `~(h == 0)`"
        raise OptionError.of(name, rule, got, remedy) from None
    except Exception:
        return


class _InvertedError(Exception):
    """`~` was used on what a comparison of whole numbers returned."""


class _Number(int):
    """A whole number, whose comparisons notice `~`."""


class _Truth(_Number):
    """What a comparison returned."""

    def __invert__(self) -> Any:
        raise _InvertedError


def _noticing(operate: Callable[..., Any]) -> Callable[..., Any]:
    def method(*numbers: Any) -> Any:
        result = operate(*numbers)
        return _Truth(result) if isinstance(result, bool) else _Number(result) if isinstance(result, int) else result

    return method


_OPERATORS = "add sub mul floordiv mod neg abs and or xor eq ne lt le gt ge"
for _name in _OPERATORS.split():
    setattr(_Number, f"__{_name}__", _noticing(getattr(int, f"__{_name}__")))
_Number.__hash__ = int.__hash__  # type: ignore[method-assign]


def _identity_of(function: Callable[..., Any]) -> tuple[Hashable, ...]:
    """Return the code of a function, and the plain values that it uses; empty if it uses more than these and arrays."""
    if not isinstance(function, FunctionType):
        return ()
    try:
        used_values = [cell.cell_contents for cell in function.__closure__ or ()]
    except ValueError:  # a variable without a value
        return ()
    used_values += [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    plain = [x for x in used_values if not (hasattr(x, "dtype") and hasattr(x, "shape"))]
    is_known = all(x is None or isinstance(x, bool | int | float | str) for x in plain)
    return (function.__code__, *plain) if is_known else ()
