"""Functions of scores that callers give, like the `score_mod` of PyTorch's FlexAttention."""

from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from importlib.util import find_spec
from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt
from array_api_compat import is_cupy_array

from cqs.backend.arrays import is_dual, is_of_jax, is_tensor, namespace_of, on_host
from cqs.checks import unmasked_answer
from cqs.errors import BackendError, OptionError, ShapeError
from cqs.functions.calling import Calling, as_tensor
from cqs.functions.probing import (
    again_with_torch,
    checked_calling,
    needed_calling,
    other_heads,
    refusing_sharded,
    some_tokens,
)
from cqs.functions.signatures import described, of_arrays, takes
from cqs.functions.storing import Guard, guard_for
from cqs.functions.trials import INVERTED_BOOL, ignoring_errors, ignoring_warnings, pass_on_interrupt
from cqs.functions.unused_arguments import uses_argument
from cqs.problem import AttentionProblem, dtype_name
from cqs.types import Array

__all__ = [
    "DUAL",
    "LOST",
    "Capturing",
    "OfTensors",
    "ScoreMod",
    "Watched",
    "checked_score_mod",
    "guard_of",
    "is_by_pair",
    "is_empty",
    "leaves_of",
    "like_scores",
    "made_up",
    "of_head",
    "tells_apart",
]

# (scores, batch entry, query head, queries, keys) -> scores
ScoreMod = Callable[[Array, int, int, Array, Array], Array]

LOST = (  # rule, value and remedy of an error
    "not use what requires gradients, which would be lost",
    "a result that requires them",
    "`detach` it, or call `cqs.autograd.attention`, and use it there in all heads, by functions of PyTorch itself, "
    "with `torch.where` in place of `if`",
)
DUAL = (
    "be differentiated in reverse mode",
    "a function that uses a dual tensor",
    "`detach` it, or compute attention by PyTorch",
)
_FIRST_PAIR = np.zeros((1, 1), np.int64), np.zeros(1, np.int64)  # query 0 and key 0


@again_with_torch
@refusing_sharded("score_mod")
@ignoring_warnings(INVERTED_BOOL)
def checked_score_mod(score_mod: ScoreMod, like: Array, problem: AttentionProblem, of_tensors: bool) -> ScoreMod:
    """Return a `score_mod` for arrays like `like`. With `of_tensors`, or if it needs that, it is called with tensors.

    Refuse one that does not take five arguments, whose result requires gradients, or whose answer for a pair depends on
    other pairs.
    """
    if isinstance(score_mod, OfTensors | _OfJax):
        return score_mod
    rule = "be a function of (score, b, h, q_idx, k_idx)"
    if not callable(score_mod):
        raise OptionError.of("score_mod", rule, repr(score_mod), "for an array use `bias`")
    if not takes(score_mod, 5):
        remedy = "as in `lambda score, b, h, q_idx, k_idx: score * 2`"
        raise OptionError.of("score_mod", "take (score, b, h, q_idx, k_idx)", described(score_mod), remedy)
    if is_empty(problem):
        return score_mod
    if of_tensors and is_cupy_array(like):
        rule = "be left out for gradients of CuPy arrays, since PyTorch differentiates it"
        raise BackendError.of("score_mod", rule, repr(score_mod), "give torch tensors, or use `bias` or `softcap`")
    if of_tensors and find_spec("torch") is None:
        rule, remedy = "be left out without PyTorch, which differentiates it", "install `cqs-attention[torch]`"
        raise BackendError.of("score_mod", rule, repr(score_mod), remedy)
    if of_tensors:
        import_module("torch")

    def called(calling: Calling) -> ScoreMod:
        if calling is Calling.FEW_SHAPES:
            return _OfJax(score_mod)
        return OfTensors(score_mod, calling) if calling.gives_tensors else score_mod

    def answers(calling: Calling, b: int, h: int, q_idx: Any, k_idx: Any) -> npt.NDArray[Any]:
        return np.asarray(on_host(of_head(called(calling), b, h, *made_up(like, problem, q_idx, k_idx))))

    scores, *tokens = made_up(like, problem)
    uses_entry, uses_head = _uses_entry_and_head(score_mod)
    n_entries, n_heads = prod(problem.batch) if uses_entry else 1, problem.n_heads if uses_head else 1
    arguments, *others = ((scores, *head, *tokens) for head in [(0, 0), *other_heads(n_entries, n_heads)])
    least = Calling.TENSORS if of_tensors or is_tensor(like) else Calling.ARRAYS
    calling = needed_calling("score_mod", score_mod, arguments, lambda new: np.shape(new) == (1, 1), least, others)
    try:
        new = calling.answer(score_mod, arguments)
        converted = of_head(called(calling), 0, 0, scores, *tokens)
    except BackendError:
        raise
    except Exception as error:  # raised again when it is used, unless it is written for another device
        pass_on_interrupt(error)
        return called(calling)
    _check_answer(score_mod, new if hasattr(new, "dtype") else converted)
    returns_tensors = is_tensor(like if calling.gives_tensors else new)
    # as in FlexAttention; of arrays, `scores - scores.max()` is a mistake
    is_of_tensors = calling.gives_tensors or returns_tensors
    sizes = n_entries, n_heads, problem.n_queries, problem.n_keys
    kind = {"may_be_of_pairs": is_of_tensors, "returns_tensors": returns_tensors, "needs_gaps": True}
    return called(checked_calling("score_mod", _as_given(score_mod), answers, sizes, calling, **kind))


def _check_answer(score_mod: ScoreMod, new: Array) -> None:
    """Refuse a result that is not made of numbers, or whose derivatives would be lost."""
    is_trained = getattr(new, "requires_grad", False) and import_module("torch").is_grad_enabled()  # views keep it
    if is_trained and not isinstance(score_mod, Capturing):
        raise OptionError.of("score_mod", *LOST)
    if is_tensor(new) and is_dual(new):
        raise OptionError.of("score_mod", *DUAL)
    if dtype_name(new) == "bool":
        raise OptionError.of("score_mod", "return scores", "booleans", "to hide pairs, give `mask=Predicate(function)`")
    if dtype_name(new) == "object":  # as from `np.frompyfunc`
        raise OptionError.of("score_mod", "return scores", "Python objects", "end with `.astype(scores.dtype)`")


def tells_apart(score_mod: ScoreMod, like: Array, problem: AttentionProblem) -> tuple[bool, bool]:
    """Return whether a checked function needs a call for each batch entry, and whether it needs one for each head.

    Heads that share a call have their rows below each other. A function that fails with repeated queries needs both.
    """
    uses = _uses_entry_and_head(score_mod)
    if all(uses) or problem.n_batch_heads == 1 or is_empty(problem):
        return True, True
    queries, keys = np.tile(some_tokens(problem.n_queries), 2)[:, None], some_tokens(problem.n_keys)
    with ignoring_errors(), np.errstate(all="ignore"):
        answers = np.asarray(on_host(of_head(score_mod, 0, 0, *made_up(like, problem, queries, keys))))
        first, second = np.split(answers, 2)
        if np.allclose(first, second, rtol=1e-5, atol=1e-6, equal_nan=True):
            return uses
    return True, True


def guard_of(score_mod: ScoreMod, like: Array, problem: AttentionProblem) -> Guard | None:
    """Return a `Guard` if only one thread at a time may call a checked function."""

    def ask(b: int, h: int, q_idx: Any, k_idx: Any) -> Array:
        return of_head(score_mod, b, h, *made_up(like, problem, q_idx, k_idx))

    sizes = prod(problem.batch), problem.n_heads, problem.n_queries, problem.n_keys
    return None if is_empty(problem) else guard_for(_as_given(score_mod), ask, sizes)


def _uses_entry_and_head(score_mod: Any) -> tuple[bool, bool]:
    """Return whether a function may use its argument `b`, and `h`."""
    return uses_argument(_as_given(score_mod), 1), uses_argument(_as_given(score_mod), 2)


def _as_given(score_mod: Any) -> Any:
    """Return the caller's own function."""
    return _as_given(score_mod.function) if isinstance(score_mod, OfTensors | _OfJax | Capturing) else score_mod


def made_up(
    like: Array, problem: AttentionProblem, q_idx: Any = _FIRST_PAIR[0], k_idx: Any = _FIRST_PAIR[1], n_decades: int = 1
) -> tuple[Array, Array, Array]:
    """Return some scores for pairs of queries `(t, 1)` and keys `(s,)`, and both, as arrays like `like`.

    The magnitudes of the scores are up to 1, 10, 100 and so on, for `n_decades` such limits.
    """
    limits = 10.0 ** ((q_idx + k_idx) % n_decades)
    xp, scores = namespace_of(q=like), (limits * np.cos(q_idx + 3.0 * k_idx)).astype(problem.accumulator_dtype)
    scores, q_idx, k_idx = (xp.asarray(x.copy(), device=like.device) for x in (scores, q_idx, k_idx))
    return scores, q_idx, k_idx


def is_empty(problem: AttentionProblem) -> bool:
    """Whether there are no scores."""
    return problem.n_batch_heads * problem.n_queries * problem.n_keys == 0


class Capturing:
    """Base class of a `score_mod` that asks for the gradients of tensors that it captures.

    Attributes
    ----------
    function : callable
        The function that the caller gave.
    tensors, leaves : tuple of tensor
        The tensors, and for each a leaf of PyTorch's graphs that stands for it.
    """

    function: ScoreMod
    tensors: tuple[Array, ...]
    leaves: tuple[Array, ...]


def leaves_of(score_mod: Any) -> tuple[Array, ...]:
    """Return the leaves whose gradients a checked `score_mod` asks for."""
    function = score_mod.function if isinstance(score_mod, OfTensors) else None
    return function.leaves if isinstance(function, Capturing) else ()


@dataclass(frozen=True, slots=True, eq=False)
class OfTensors:
    """A `score_mod` that was checked, and that takes PyTorch's tensors; the result is of the library of the scores.

    Parameters
    ----------
    function : callable
        The function that the caller gave.
    calling : Calling
        How it has to be called.
    """

    function: ScoreMod
    calling: Calling

    def __call__(self, scores: Array, *indices: Any) -> Array:
        """Call the function. Only scores that require gradients get a result with a history."""
        torch: Any = import_module("torch")
        if is_cupy_array(scores):
            rule, remedy = (
                "be a function of CuPy arrays where these are computed",
                "use CuPy's functions, as `cupy.tanh`",
            )
            raise OptionError.of("score_mod", rule, "one that needs tensors", remedy)
        torch.get_num_threads()  # applies `set_num_threads` to a new thread, whose products would else have other bits
        new = self._answer(torch, scores, *indices)
        return new if is_tensor(scores) else like_scores(new, scores)

    def _answer(self, torch: Any, scores: Array, *indices: Any) -> Array:
        with torch.set_grad_enabled(getattr(scores, "requires_grad", False)):  # threads do not inherit this setting
            return self.calling.answer(self.function, (scores, *indices))


class Watched(OfTensors):
    """A `score_mod` whose answers must not require gradients. For calls without a backward pass, which would notice."""

    __slots__ = ()

    def _answer(self, torch: Any, scores: Array, *indices: Any) -> Array:
        own_hooks = torch.autograd.graph.saved_tensors_hooks(torch.Tensor.detach, lambda x: x)  # not a checkpoint's
        with torch.enable_grad(), own_hooks:
            new = self.calling.answer(self.function, (scores, *indices))
        if getattr(new, "requires_grad", False):
            raise OptionError.of("score_mod", *LOST)
        return new


@dataclass(frozen=True, slots=True, eq=False)
class _OfJax:
    """A `score_mod` that was checked, and that returns JAX arrays for those of NumPy."""

    function: ScoreMod

    def __call__(self, *arguments: Any) -> Array:
        return Calling.FEW_SHAPES.answer(self.function, arguments)


def is_by_pair(score_mod: Any) -> bool:
    """Whether a checked `score_mod` is called by `torch.vmap`."""
    return isinstance(score_mod, OfTensors) and score_mod.calling.is_by_pair


def like_scores(tensor: Array, scores: Array) -> Array:
    """Return a tensor in main memory as an array of the library, dtype and device of the scores."""
    array = np.asarray(as_tensor(tensor).detach().to(as_tensor(scores).dtype))
    return array if isinstance(scores, np.ndarray) else namespace_of(q=scores).asarray(array, device=scores.device)


def of_head(score_mod: ScoreMod, b: int, h: int, scores: Array, q_idx: Array, k_idx: Array) -> Array:
    """Call a `score_mod` with a matrix of scores, and check its result."""
    with of_arrays("score_mod", "be a function of (score, b, h, q_idx, k_idx)"):
        new = score_mod(scores, b, h, q_idx, k_idx)
    new = on_host(new) if is_of_jax(new) else new  # JAX functions accept NumPy arrays and return JAX arrays
    if is_tensor(new) and isinstance(scores, np.ndarray):  # as do operators of tensors
        new = like_scores(new, scores)
    if is_tensor(new) and is_tensor(scores) and dtype_name(new) == "bfloat16":  # which checks in NumPy cannot read
        new = new.to(scores.dtype)
    if isinstance(scores, np.ndarray) and hasattr(new, "to_numpy"):  # pandas, Polars, xarray
        new = new.to_numpy()
    new = unmasked_answer("score_mod", new, "-np.inf")
    shape = tuple(getattr(new, "shape", ()))
    if shape != tuple(scores.shape):
        rule, got = f"return scores of the shape it is given, {tuple(scores.shape)}", shape or type(new)
        raise ShapeError.of("score_mod", rule, got, "index by `q_idx` and `k_idx` alone")
    return new
