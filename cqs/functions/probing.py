"""Functions that callers give for masks and scores: what they accept, and whether they answer for each pair alone."""

import dis
import inspect
import sys
import warnings
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.errors import CQSError, OptionError
from cqs.functions.inverted_truths import inverts_truths
from cqs.types import Booleans, Integers

__all__ = [
    "LAST_LEVEL",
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

# (level, b, h, queries, keys) -> answers; see `checked_level`
Answers = Callable[[int, int, int, Any, Any], npt.NDArray[Any]]

_PAIRS, LAST_LEVEL = 3, 4  # the levels at which a function is asked about one pair at a time, see `answer`
_ALONE, _FEW = 24, 6  # pairs that are compared with the same pairs among others: scattered ones, and suspects
_MOST_TRIED = 64
_TRIED: set[tuple[Hashable, ...]] = set()  # functions, and sizes of the problem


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
    with _no_warnings():  # of tensors and arrays that are combined
        for level in range(least, LAST_LEVEL + 1):
            try:
                if is_right(answer(function, level, arguments)):
                    return level
            except Exception as error:
                if "unhashable" in str(error):  # by `x in {1, 2}`, which is False for any tensor
                    return least
    return least


@contextmanager
def _no_warnings() -> Iterator[None]:
    """Ignore all warnings. With `warnings.catch_warnings`, two threads could leave them ignored for ever."""
    filters: Any = warnings.filters
    ignoring = "ignore", None, Warning, None, 0
    filters.insert(0, ignoring)
    try:
        yield
    finally:
        with suppress(ValueError):  # if the filters were reset
            filters.remove(ignoring)


def answer(function: Callable[..., Any], level: int, arguments: Iterable[Any]) -> Any:
    """Call a function with arrays (0) or tensors (1, 2; see `with_tensors`), or like these two for each pair (3, 4)."""
    if level < _PAIRS:
        return function(*with_tensors(level, arguments))
    return import_module("cqs.functions.vmapped").of_each_pair(function, with_tensors(level - 2, arguments))


def checked_level(
    name: str,
    function: Callable[..., Any],
    answers: Answers,
    sizes: tuple[int, int, int, int],
    level: int,
    *,
    may_be_of_pairs: bool = True,
    returns_tensors: bool = False,
) -> int:
    """Return a level of `answer` at which a function passes some checks: `level`, or else one for each pair.

    Parameters
    ----------
    name : str
        Name of the option.
    function : callable
        The function that the caller gave.
    answers : function
        Function of (level, b, h, queries, keys) that asks it about queries `(n, 1)` and keys `(m,)` of a batch entry
        and head, and returns an array `(n, m)`.
    sizes : tuple of int
        Numbers of batch entries, heads, queries and keys, each at least 1. The first and the last head are tried, with
        some dozens of queries and keys.
    level : int
        Level to try first.
    may_be_of_pairs : bool
        Whether levels 3 and 4 may be tried.
    returns_tensors : bool
        Whether the function returns tensors even at level 0. Else it only gets tensors if it fails there.

    Raises
    ------
    OptionError
        If the function's answer about a pair of query and key depends on the other pairs that it is asked about, or if
        it uses `~` on comparisons of whole numbers.
    """
    has_vmap = may_be_of_pairs and "torch" in sys.modules
    try:
        _check(name, function, answers, sizes, level, has_vmap and (level > 0 or returns_tensors))
    except Exception as error:
        if not has_vmap or "unhashable" in str(error):
            raise
        for other in range(max(_of_pairs(level), level + 1), LAST_LEVEL + 1):
            with suppress(Exception):
                _check(name, function, answers, sizes, other, has_vmap=False)
                return other
        raise
    return level


def _of_pairs(level: int) -> int:
    """Return the level that asks about each pair alone, with the same kind of `b` and `h`."""
    return LAST_LEVEL if level in (2, LAST_LEVEL) else _PAIRS


def with_tensors(level: int, arguments: Iterable[Any]) -> list[Any]:
    """Return the arguments as they are (0), or with tensors for arrays (1), or for whole numbers as well (2)."""
    return [as_tensor(x) if level > (1 if isinstance(x, int) else 0) else x for x in arguments]


def as_tensor(x: Any) -> Any:
    """Return a tensor of PyTorch, which shares memory with `x` if possible."""
    torch: Any = import_module("torch")  # which a worker process may not have imported yet
    return x if isinstance(x, torch.Tensor) else torch.asarray(x)


def some_tokens(n: int) -> Integers:
    """Return about 4 log2(n) of n token numbers: the first, one in the middle, the last, and others 1, 2, 4... away."""
    steps = 1 << np.arange(n.bit_length())
    near = [end + sign * steps for end in (0, n // 2, n - 1) for sign in (-1, 0, 1)]
    return np.unique(np.clip(np.concatenate(near), 0, n - 1))


def _check(
    name: str, function: Callable[..., Any], answers: Answers, sizes: tuple[int, ...], level: int, has_vmap: bool
) -> None:
    """Check a function at one level; see `checked_level`.

    It is not tried again if only arrays that it uses are others than before, as in each training step.
    """
    identity = _identity_of(function)
    if (identity, sizes, level, has_vmap) in _TRIED:
        return
    (n_entries, n_heads), (queries, keys) = sizes[:2], map(some_tokens, sizes[2:])
    first = np.zeros((1, 1), np.int64), np.zeros(1, np.int64)
    if _of_pairs(level) == _PAIRS and inverts_truths(lambda zero: answers(level, zero, zero, *first)):
        rule = "not use `~` on comparisons of `b` or `h`, which are whole numbers"
        raise OptionError.of(name, rule, "`~` of a bool, which is -1 or -2", "write `h != 0` for `~(h == 0)`")
    last = n_entries - 1, n_heads - 1
    if has_vmap and level < _PAIRS and any(_is_of_one_pair(answers, level, h, queries, keys) for h in {(0, 0), last}):
        rule, remedy = "answer for each pair of query and key alone", "reduce over axes of your own, as in `.sum(-1)`"
        raise OptionError.of(name, rule, "a function that combines several", remedy)
    pair = _dependent_pair(answers, level, (0, 0), queries, keys, has_vmap)
    if pair is None and n_entries * n_heads > 1:
        try:
            pair = _dependent_pair(answers, level, last, queries, keys, has_vmap)
        except Exception:  # ignored if there is no other way: a shorter text may have no answers for its padding
            if "torch" in sys.modules and _has_answers(lambda: answers(LAST_LEVEL, *last, queries[:, None], keys)):
                raise
    if pair is not None:
        rule = "answer for each pair of query and key alone"
        got = f"a function whose answer for query {pair[0]} and key {pair[1]} depends on other pairs"
        remedy = "it is called with blocks: reduce over axes of your own, as in `.sum(-1)`, and use `isin` for `in`"
        raise OptionError.of(name, rule, got, remedy)
    if identity:
        if len(_TRIED) == _MOST_TRIED:
            _TRIED.clear()
        _TRIED.add((identity, sizes, level, has_vmap))


def _is_of_one_pair(answers: Answers, level: int, head: tuple[int, int], queries: Integers, keys: Integers) -> bool:
    """Whether a function of tensors combines the pairs of a block, and works if it is asked about each alone."""

    def ask(level: int, rows: Sequence[int], columns: Sequence[int]) -> object:
        return answers(level, *head, queries.take(rows, mode="wrap")[:, None], keys.take(columns, mode="wrap"))

    with suppress(Exception), _no_warnings():
        is_mixing: bool = import_module("cqs.functions.mixing").mixes_pairs(partial(ask, max(level, 1)))
        return is_mixing and any(_has_answers(partial(ask, n, (0, 1), (0, 1))) for n in (_PAIRS, LAST_LEVEL))
    return False


def _has_answers(ask: Callable[[], object]) -> bool:
    with suppress(Exception), _no_warnings():
        ask()
        return True
    return False


def _dependent_pair(
    answers: Answers, level: int, head: tuple[int, int], queries: Integers, keys: Integers, has_vmap: bool
) -> tuple[int, int] | None:
    """Return a query and a key about which a function answers otherwise alone than in a block, if any are found."""
    together = answers(level, *head, queries[:, None], keys)
    if level >= _PAIRS:
        return None
    samples = _samples(queries, keys)
    if has_vmap:  # finds the few pairs that a sparse mask shows; it may round otherwise, so they are only suspects
        with suppress(Exception), _no_warnings():
            each = answers(_of_pairs(level), *head, queries[:, None], keys)
            suspects = np.argwhere(_differ(each, together, together))
            spread = suspects[:: max(len(suspects) // _FEW, 1)][:_FEW]
            samples = [(spread, 2), *samples] if len(suspects) else []
    for places, least in samples:
        i, j = places.T
        alone = [answers(level, *head, x[None, None], y[None])[0, 0] for x, y in zip(queries[i], keys[j], strict=True)]
        differs = _differ(np.array(alone), together[i, j], together)
        if differs.sum() >= least:
            return int(queries[i][differs][0]), int(keys[j][differs][0])
    return None


def _samples(queries: Integers, keys: Integers) -> list[tuple[Integers, int]]:
    """Return samples of places in queries and keys, `(n, 2)`, each with the number of them that must differ to count.

    One may differ by rounding, at a threshold. Sparse masks show the diagonal, or the pairs below it. On the
    diagonal, many may be at a threshold.
    """
    numbers = np.arange(_ALONE)
    late, early = 7 * numbers, 3 * numbers
    is_late = numbers % 4 < 2  # of half of them, the key is before the query, which matters if the function is causal
    scattered = np.where(is_late, late, early) % len(queries), np.where(is_late, early, late) % len(keys)
    on, below = (np.stack(np.intersect1d(queries - n, keys, return_indices=True)[1:], axis=1) for n in (0, 1))
    on, below = on[: 2 * _FEW], below[:_FEW]
    return [(np.stack(scattered, axis=1), 2), (below, 2), (on, max(len(on), 2))]


def _differ(found: npt.NDArray[Any], expected: npt.NDArray[Any], block: npt.NDArray[Any]) -> Booleans:
    """Return which answers differ by more than rounding, which may depend on the size of a block."""
    finite, size = np.asarray(block, np.float64)[np.isfinite(block)], np.abs(np.asarray(expected, np.float64))
    spread = np.ptp(finite) if finite.size else 0.0  # huge if some scores are set to -1e9
    with np.errstate(invalid="ignore"):
        is_near = np.abs(np.subtract(found, expected, dtype=np.float64)) <= 0.01 * np.minimum(spread, 10 + size)
    is_close: Booleans = np.isclose(found, expected, rtol=1e-3, atol=1e-6, equal_nan=True)
    return ~np.asarray(is_close | (is_near & np.isfinite(size)), np.bool_)


def _identity_of(function: Callable[..., Any]) -> tuple[Hashable, ...]:
    """Return the code of a function, and the plain values that it uses; empty if it uses more than these and arrays."""
    if not isinstance(function, FunctionType):
        return ()
    try:
        used_values = [cell.cell_contents for cell in function.__closure__ or ()]
    except ValueError:  # a variable without a value
        return ()
    used_values += [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    used_values += [function.__globals__[name] for name in function.__code__.co_names if name in function.__globals__]
    used_values = [x.item() if isinstance(x, np.generic) else x for x in used_values]
    plain = [x for x in used_values if not (isinstance(x, ModuleType) or (hasattr(x, "dtype") and hasattr(x, "shape")))]
    is_known = all(x is None or isinstance(x, bool | int | float | str) for x in plain)
    return (function.__code__, *plain) if is_known else ()
