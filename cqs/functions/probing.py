"""Trying a caller's function: how it has to be called, and whether it answers for each pair alone."""

import sys
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from functools import partial, wraps
from importlib import import_module
from threading import get_ident
from typing import Any, Never

import numpy as np
import numpy.typing as npt
from array_api_compat import is_jax_array, is_torch_array

from cqs.errors import OptionError
from cqs.functions.calling import Calling
from cqs.functions.inverted_truths import inverts_truths
from cqs.functions.mixed_libraries import loses_comparison, mixes_libraries
from cqs.functions.trials import ignoring_errors, ignoring_warnings, pass_on_interrupt
from cqs.functions.used_values import identity_of, uses_compiled
from cqs.types import Booleans, Integers

__all__ = ["again_with_torch", "checked_calling", "needed_calling", "other_heads", "refusing_sharded", "some_tokens"]

# (calling, b, h, queries, keys) -> answers; see `checked_calling`
Answers = Callable[[Calling, int, int, Any, Any], npt.NDArray[Any]]

_ALONE, _FEW = 24, 6  # pairs that are compared with the same pairs among others: scattered ones, and suspects
_MOST_TRIED = 64
_TRIED: set[tuple[Hashable, ...]] = set()  # functions, and sizes of the problem
_UNMIXED = "use either NumPy or PyTorch"
_MAPPED = "escaped from inside a function being vmapped"  # PyTorch's words
_SHARDED = "FSDPModule", "FullyShardedDataParallel"  # names of classes, whose places depend on the version of PyTorch


def needed_calling(
    name: str,
    function: Callable[..., Any],
    arguments: Sequence[Any],
    is_right: Callable[[Any], bool],
    least: Calling = Calling.ARRAYS,
    others: Sequence[Sequence[Any]] = (),
) -> Calling:
    """Return the first way, from `least` on, in which a function can be called.

    It is called until a result is right. If none is, the answer is `least`, and its error is raised when it is used.
    A function that would compare arrays with tensors gets tensors. If it fails with them, and has `array != tensor`,
    an `OptionError` is raised. That comparison is also looked for with `others`: the arguments of `other_heads`.
    """
    if least is Calling.ARRAYS and _is_for_jax(function, arguments, is_right):
        return Calling.FEW_SHAPES
    if "torch" not in sys.modules:
        return least
    with ignoring_warnings():  # of tensors and arrays that are combined
        is_mixing = least is Calling.ARRAYS and mixes_libraries(function, arguments)
        spoilt = [x for x in others if least is Calling.ARRAYS and loses_comparison(function, x)]
        for calling in (Calling.TENSORS if is_mixing or spoilt else least).and_later():
            try:
                answer = calling.answer(function, arguments)
                of_mixed = [answer] if is_mixing else [calling.answer(function, x) for x in spoilt]
                is_found = is_right(answer) and all(map(is_torch_array, of_mixed))
            except Exception as error:
                pass_on_interrupt(error)
                if _MAPPED in str(error):
                    _refuse_mapped(name)
                if "unhashable" in str(error):  # by `x in {1, 2}`, which is False for any tensor
                    break
                continue
            if is_torch_array(answer) and sys.modules["torch"]._C._functorch.is_batchedtensor(answer):
                _refuse_mapped(name)
            if is_found:
                return calling
        is_wrong = bool(spoilt) or (is_mixing and loses_comparison(function, arguments))
    if is_wrong:
        _refuse_mixed(name)
    return least


def again_with_torch[**Arguments, Result](trial: Callable[Arguments, Result]) -> Callable[Arguments, Result]:
    """Repeat the trial of a function if it has imported PyTorch: until then, the function was only tried with arrays.

    It may have an `import` inside, or be the first to use a lazy one.
    """

    @wraps(trial)
    def tried(*arguments: Arguments.args, **options: Arguments.kwargs) -> Result:
        had_torch = "torch" in sys.modules
        try:
            result = trial(*arguments, **options)
            if had_torch or "torch" not in sys.modules:
                return result
        except Exception as error:
            pass_on_interrupt(error)
            if had_torch or "torch" not in sys.modules:
                raise
        return trial(*arguments, **options)

    return tried


def _refuse_mapped(name: str) -> Never:
    rule, got = "not use a tensor that `torch.vmap` maps over", "a function that does"
    raise OptionError.of(name, rule, got, "use a batch axis, and index it by `b`")


def _refuse_mixed(name: str) -> Never:
    rule, got = _UNMIXED, "a function with `array != tensor`, which is always True"
    raise OptionError.of(name, rule, got, "convert what it uses, by `torch.as_tensor(x)` or `x.numpy()`")


def other_heads(n_entries: int, n_heads: int) -> list[tuple[int, int]]:
    """Return pairs (b, h) at which a function may take another branch than at (0, 0): the second and the last.

    >>> other_heads(1, 8), other_heads(1, 1)
    ([(0, 1), (0, 7)], [])
    """
    b, h = max(n_entries - 1, 0), max(n_heads - 1, 0)
    return sorted({(min(b, 1), min(h, 1)), (b, h)} - {(0, 0)})


def _is_for_jax(function: Callable[..., Any], arguments: Sequence[Any], is_right: Callable[[Any], bool]) -> bool:
    """Whether a function answers arrays of NumPy with one of JAX."""
    if "jax" in sys.modules and any(isinstance(x, np.ndarray) for x in arguments):
        with ignoring_errors(), ignoring_warnings():
            answer = function(*map(copy, arguments))
            return is_jax_array(answer) and is_right(answer)
    return False


@contextmanager
def refusing_sharded(name: str) -> Iterator[None]:
    """Raise an `OptionError` if a function that this thread tries calls a module that is sharded on its own.

    Each call of such a module gathers its parameters from all processes, and frees them. But processes make different
    numbers of calls, and threads would read freed memory. A hook for all modules runs before any of that happens.
    """
    distributed: Any = sys.modules.get("torch.distributed")
    if not getattr(distributed, "is_initialized", bool)():
        yield
        return
    torch: Any = sys.modules["torch"]
    thread, errors = get_ident(), []

    def refuse(module: object, _: object) -> None:
        if torch.compiler.is_compiling() or get_ident() != thread:
            return
        if any(kind.__name__ in _SHARDED for kind in type(module).__mro__):
            rule = "not call a module with a `fully_shard` of its own, or in its own `FullyShardedDataParallel`"
            remedy = "shard only the layer that contains it, or call it before and index its result"
            errors.append(OptionError.of(name, rule, type(module).__name__, remedy))
            raise errors[-1]

    try:
        # compiled modules warn
        with ignoring_warnings(), torch.nn.modules.module.register_module_forward_pre_hook(refuse):
            yield
    finally:
        if errors:  # since errors of a function that is only tried are ignored
            raise errors[0] from None


def checked_calling(
    name: str,
    function: Callable[..., Any],
    answers: Answers,
    sizes: tuple[int, int, int, int],
    calling: Calling,
    *,
    may_be_of_pairs: bool = True,
    returns_tensors: bool = False,
    needs_gaps: bool = False,
) -> Calling:
    """Return a way of calling in which a function passes some checks: `calling`, or else one for each pair.

    Parameters
    ----------
    name : str
        Name of the option.
    function : callable
        The function that the caller gave.
    answers : function
        Function of (calling, b, h, queries, keys) that asks it about queries `(n, 1)` and keys `(m,)` of a batch entry
        and head, and returns an array `(n, m)`.
    sizes : tuple of int
        Numbers of batch entries, heads, queries and keys, each at least 1. The first and the last head are tried, with
        some dozens of queries and keys.
    calling : Calling
        The way to try first.
    may_be_of_pairs : bool
        Whether it may be called for each pair.
    returns_tensors : bool
        Whether the function returns tensors even for arrays. Else it only gets tensors if it fails with arrays.
    needs_gaps : bool
        Whether even short sequences are tried with a gap in their tokens.

    Raises
    ------
    OptionError
        If the function's answer about a pair of query and key depends on the other pairs that it is asked about, or if
        it uses `~` on comparisons of whole numbers, or `!=` on an array and a tensor.
    """
    has_vmap = may_be_of_pairs and "torch" in sys.modules
    check = partial(_check, name, function, answers, sizes, _with_gaps if needs_gaps else some_tokens)
    try:
        check(calling, has_vmap and (calling.gives_tensors or returns_tensors))
    except Exception as error:
        pass_on_interrupt(error)
        if not has_vmap or "unhashable" in str(error) or _UNMIXED in str(error):  # single pairs would hide these
            raise
        for other in (other for other in calling.by_pair.and_later() if other is not calling):
            with ignoring_errors():
                check(other, has_vmap=False)
                return other
        raise
    return calling


def some_tokens(n: int) -> Integers:
    """Return about 4 log2(n) of n token numbers: the first, one in the middle, the last, and others 1, 2, 4... away."""
    steps = 1 << np.arange(n.bit_length())
    near = [end + sign * steps for end in (0, n // 2, n - 1) for sign in (-1, 0, 1)]
    return np.unique(np.clip(np.concatenate(near), 0, n - 1))


def _with_gaps(n: int) -> Integers:
    """Return `some_tokens`, but not all of a short sequence: a function must not count on consecutive ones."""
    tokens = some_tokens(n)
    return np.delete(tokens, 1) if len(tokens) == n > 2 else tokens


def _check(
    name: str, function: Callable[..., Any], answers: Answers, sizes: tuple[int, ...],
    tokens_of: Callable[[int], Integers], calling: Calling, has_vmap: bool,
) -> None:  # fmt: skip
    """Check a function in one way of calling; see `checked_calling`.

    It is not tried again if only arrays that it uses are others than before, as in each training step, unless they
    were constant: parameters that begin as zeros hide what the function does with them.
    """
    identity = identity_of(function)
    if (identity, sizes, calling, has_vmap) in _TRIED:
        return
    n_entries, n_heads = sizes[:2]
    queries, keys = map(tokens_of, sizes[2:])
    first = np.zeros((1, 1), np.int64), np.zeros(1, np.int64)
    heads = [(0, 0), *other_heads(n_entries, n_heads)]
    if calling.gives_ints and any(inverts_truths(lambda b, h: answers(calling, b, h, *first), *x) for x in heads):
        rule = "not use `~` on comparisons of `b` or `h`, which are whole numbers"
        raise OptionError.of(name, rule, "`~` of a bool, which is -1 or -2", "write `h != 0` for `~(h == 0)`")
    last = n_entries - 1, n_heads - 1
    if _compares_with_array(function, answers, calling, heads, queries, keys):
        _refuse_mixed(name)
    if (
        has_vmap
        and not calling.is_by_pair
        and any(_is_of_one_pair(answers, calling, h, queries, keys) for h in {(0, 0), last})
    ):
        rule, remedy = "answer for each pair of query and key alone", "reduce over axes of your own, as in `.sum(-1)`"
        raise OptionError.of(name, rule, "a function that combines several", remedy)
    pair = _dependent_pair(answers, calling, (0, 0), queries, keys, has_vmap)
    if pair is None and n_entries * n_heads > 1:
        try:
            pair = _dependent_pair(answers, calling, last, queries, keys, has_vmap)
        except Exception as error:  # ignored if there is no other way: a short text may have no answers for padding
            pass_on_interrupt(error)
            ask = partial(answers, Calling.PAIRS_OF_ONLY_TENSORS, *last, queries[:, None], keys)
            if "torch" in sys.modules and _has_answers(ask):
                raise
    if pair is not None:
        rule = "answer for each pair of query and key alone"
        got = f"a function whose answer for query {pair[0]} and key {pair[1]} depends on other pairs"
        remedy = "it is called with blocks: reduce over axes of your own, as in `.sum(-1)`, and use `isin` for `in`"
        remedy += "; it gets tensors, so its tables must be tensors" if calling.gives_tensors else ""
        raise OptionError.of(name, rule, got, remedy)
    if identity:
        if len(_TRIED) == _MOST_TRIED:
            _TRIED.clear()
        _TRIED.add((identity, sizes, calling, has_vmap))


def _compares_with_array(
    function: Callable[..., Any], answers: Answers, calling: Calling, heads: Sequence[tuple[int, int]],
    queries: Integers, keys: Integers,
) -> bool:  # fmt: skip
    """Whether a function computes `array != tensor` when it is called in this way.

    A compiled one is not tried: it would be compiled again, which PyTorch does only a few times.
    """
    if "torch" not in sys.modules or calling.is_by_pair or uses_compiled(function):
        return False
    compares = import_module("cqs.functions.watched_tensors").compares_with_array
    tokens = queries[:2, None], keys[:2]  # a tensor of one would index an array like a number
    with ignoring_warnings():
        return any(compares(partial(answers, calling, *head, *tokens)) for head in heads)


def _is_of_one_pair(
    answers: Answers, calling: Calling, head: tuple[int, int], queries: Integers, keys: Integers
) -> bool:
    """Whether a function of tensors combines the pairs of a block, and works if it is asked about each alone."""

    def ask(calling: Calling, rows: Sequence[int], columns: Sequence[int]) -> object:
        return answers(calling, *head, queries.take(rows, mode="wrap")[:, None], keys.take(columns, mode="wrap"))

    with ignoring_errors(), ignoring_warnings():
        is_mixing: bool = import_module("cqs.functions.mixing").mixes_pairs(partial(ask, max(calling, Calling.TENSORS)))
        return is_mixing and any(_has_answers(partial(ask, way, (0, 1), (0, 1))) for way in Calling.PAIRS.and_later())
    return False


def _has_answers(ask: Callable[[], object]) -> bool:
    with ignoring_errors(), ignoring_warnings():
        ask()
        return True
    return False


def _dependent_pair(
    answers: Answers, calling: Calling, head: tuple[int, int], queries: Integers, keys: Integers, has_vmap: bool
) -> tuple[int, int] | None:
    """Return a query and a key about which a function answers otherwise alone than in a block, if any are found."""
    together = answers(calling, *head, queries[:, None], keys)
    if calling.is_by_pair:
        return None
    samples = _samples(queries, keys)
    if has_vmap:  # finds the few pairs that a sparse mask shows; it may round otherwise, so they are only suspects
        with ignoring_errors(), ignoring_warnings():
            each = answers(calling.by_pair, *head, queries[:, None], keys)
            suspects = np.argwhere(_differ(each, together, together))
            spread = suspects[:: max(len(suspects) // _FEW, 1)][:_FEW]
            samples = [(spread, 2), *samples] if len(suspects) else []
    for places, least in samples:
        i, j = places.T
        alone = [
            answers(calling, *head, x[None, None], y[None])[0, 0] for x, y in zip(queries[i], keys[j], strict=True)
        ]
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
