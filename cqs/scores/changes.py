"""All changes of the scores of a call, as kernels get them."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from itertools import accumulate, product
from typing import Any, Self

import numpy as np

from cqs.backend.arrays import is_cupy, is_numpy
from cqs.backend.threads import raise_if_stopped
from cqs.broadcasting import index_before_broadcast, part_of
from cqs.errors import OptionError, ShapeError
from cqs.functions.storing import Guard
from cqs.masks.entries import check_broadcast, entry, shape_of
from cqs.pickling import reduce_compactly
from cqs.problem import AttentionProblem
from cqs.schedule.stacks import DistinctHeads, Stack
from cqs.scores.biases import ALiBi, Relative, check_bias, lead_of, numbers_of, with_numbers
from cqs.scores.by_distance import add_alibi, add_alibi_of_tokens, add_diagonals
from cqs.scores.score_mod import ScoreMod, checked_score_mod, guard_of, is_by_pair, leaves_of, of_head, tells_apart
from cqs.scores.score_mod_gradients import CapturedSums, with_vjp
from cqs.types import Array, Namespace

__all__ = ["Scores"]

_LEAST_CAP, _MOST_CAP = 2.0**-126, 3e38  # smaller caps make all scores alike, larger ones change none
# NumPy scores that `apply` gives a `score_mod` at a time. With more, the C library returns the memory of its temporary
# arrays to the system after each call, and the page faults of the next can take longer than attention.
_MOST_MODIFIED = 1 << 17
_SMALL_PAIRS = 1 << 13  # of a rectangle; for fewer, a matrix of distances takes less time than Python for each
_HUGE_CAP, _UNCAPPED = 2.0**64, 2.0**32  # a cap above the first changes no digit of scores below the second


@dataclass(frozen=True, slots=True, eq=False)
class Scores:
    """Changes of the scores before the mask. Use `Scores.of`, which checks the arguments.

    Parameters
    ----------
    softcap : float or None
        Cap c, which limits scores to the range from -c to c.
    bias : array, ALiBi, Relative or None
        Numbers added to the scores. An array has a shape that broadcasts to `(*B, H, T, S)`.
    score_mod : function or None
        Function of (scores, b, h, q_idx, k_idx) that returns the new scores, as in PyTorch's FlexAttention. `b` counts
        batch entries in C order. The indices are integer arrays `(t, 1)` and `(s,)` of the inputs' library.
    heads : tuple of int
        Shape of the heads, `(*B, H)`.
    n_queries : int
        T, from which the index into the table of a `Relative` follows.
    captured : CapturedSums or None
        Where the backward pass adds the gradients of tensors that `score_mod` captures.
    uses_entry, uses_head : bool
        Whether `score_mod` needs a call for each batch entry, and for each head. Otherwise they may share calls.
    is_by_pair : bool
        Whether `score_mod` is written for one pair, and called by `torch.vmap`.
    guard : Guard or None
        What lets only one thread at a time call a `score_mod` that stores values.

    References
    ----------
    Gemma Team, *Gemma 2*, arXiv 2408.00118, for the soft cap.

    Dong et al., *Flex Attention*, arXiv 2412.05496, for `score_mod`.
    """

    softcap: float | None = None
    bias: Array | ALiBi | Relative | None = None
    score_mod: ScoreMod | None = None
    heads: tuple[int, ...] = ()
    n_queries: int = 0
    captured: CapturedSums | None = None
    uses_entry: bool = True
    uses_head: bool = True
    is_by_pair: bool = False
    guard: Guard | None = None

    __reduce__ = reduce_compactly

    @classmethod
    def of(
        cls,
        problem: AttentionProblem,
        like: Array,
        softcap: float | None = None,
        bias: Array | ALiBi | Relative | None = None,
        score_mod: Any = None,
        of_tensors: bool = False,
        computed: Array | None = None,
    ) -> Self | None:
        """Check these options of `cqs.attention`; return None if none of them is given.

        Parameters
        ----------
        problem : AttentionProblem
            Problem whose scores are changed.
        like : array
            Array whose library and device `bias` must share.
        softcap, bias, score_mod
            As in `Scores`.
        of_tensors : bool
            Whether `score_mod` gets tensors of PyTorch even if it would work with `like`.
        computed : array, optional
            Array on the device where scores are computed, if that is another. `score_mod` is tried there.

        Raises
        ------
        OptionError, ShapeError, DTypeError, BackendError
            If an argument is invalid.
        """
        if softcap is None and bias is None and score_mod is None:
            return None
        if softcap is not None:
            _check_softcap(softcap)
            softcap = min(max(float(softcap), _LEAST_CAP), _MOST_CAP)
            if bias is None and score_mod is None:
                return cls._of_cap(softcap)
        if isinstance(bias, ALiBi):
            if len(bias.slopes) != problem.n_heads:
                rule, got = f"have a slope for each of the {problem.n_heads} heads", f"{len(bias.slopes)}"
                raise ShapeError.of("bias", rule, got, "see ALiBi.standard")
            check_broadcast("offset", bias.offset, problem.batch)
        elif bias is not None:
            check_bias(bias, like, problem)
        if isinstance(bias, ALiBi | Relative) and not problem.mask.is_aligned:
            rule = "not depend on distances if documents lie at other positions among the keys"
            remedy = "give the distances within each document as `score_mod`"
            remedy += "; if positions are those of one sequence, as in ring attention, give the mask as `Ranges`"
            raise OptionError.of("bias", rule, type(bias).__name__, remedy)
        if score_mod is not None:
            like = like if computed is None else computed
            score_mod = checked_score_mod(score_mod, like, problem, of_tensors)
        leaves = leaves_of(score_mod)
        captured = CapturedSums(leaves) if leaves else None
        heads = (*problem.batch, problem.n_heads)
        is_apart = (True, True) if score_mod is None else tells_apart(score_mod, like, problem)
        guard = None if score_mod is None else guard_of(score_mod, like, problem)
        by_pair = is_by_pair(score_mod)
        return cls(softcap, bias, score_mod, heads, problem.n_queries, captured, *is_apart, by_pair, guard)

    @classmethod
    @lru_cache(maxsize=16)
    def _of_cap(cls, softcap: float) -> Self:
        """Return the same object for the same cap, by which a kernel recognises a call that it has cut before."""
        return cls(softcap)

    @property
    def options(self) -> tuple[str, ...]:
        """Names of the options that were given."""
        return tuple(name for name in ("softcap", "bias", "score_mod") if getattr(self, name) is not None)

    @property
    def is_only_cap(self) -> bool:
        """Whether nothing but a cap changes the scores, so that their heads and positions do not matter."""
        return self.bias is None and self.score_mod is None

    @property
    def lead(self) -> tuple[int, ...]:
        """Shape of the leading axes in which the changes differ, which broadcasts to `(*B, H)`."""
        if self.score_mod is not None:
            return self.heads
        if isinstance(self.bias, ALiBi):
            return (*shape_of(self.bias.offset), len(self.bias.slopes))
        return () if self.bias is None else lead_of(self.bias)

    @property
    def function_lead(self) -> tuple[int, ...]:
        """Shape of the leading axes that `score_mod` can tell apart, which broadcasts to `(*B, H)`."""
        *batch, n_heads = self.heads
        return (*(n if self.uses_entry else 1 for n in batch), n_heads if self.uses_head else 1)

    def at(self, index: tuple[int, ...]) -> Scores:
        """Return the changes for one batch entry and head, an index into `(*B, H)`."""
        if self.is_only_cap:
            return self
        bias, score_mod = self.bias, self.score_mod
        if isinstance(bias, ALiBi):
            bias = ALiBi([bias.slopes[index[-1] if len(bias.slopes) > 1 else 0]], entry(bias.offset, index[:-1]))
        elif bias is not None:
            bias = with_numbers(bias, numbers_of(bias)[*index_before_broadcast(index, lead_of(bias)), ...])
        if score_mod is not None:
            *batch, h = index
            b = int(np.ravel_multi_index(batch, self.heads[:-1])) if batch else 0
            call = of_head if self.guard is None else partial(_in_turn, self.guard)
            score_mod = partial(call, score_mod, b, h)
        captured = None if self.captured is None else replace(self.captured, head=index)
        return replace(self, bias=bias, score_mod=score_mod, heads=(), captured=captured)

    def biases_of_stack(self, stack: Stack) -> Iterator[tuple[Stack, Scores]]:
        """Yield cap and bias for several heads, an index into `(*B, H)`, each after the index of the scores it is for.

        One step is enough, except that ALiBi takes one for each offset.
        """
        bias, plain = self.bias, partial(Scores, self.softcap, heads=self.heads, n_queries=self.n_queries)
        if isinstance(bias, ALiBi):
            steps = DistinctHeads(stack, (*shape_of(bias.offset), 1))
            for (*b, _), place in zip(steps.heads(), steps.places(), strict=True):
                slopes = np.atleast_1d(bias.slopes[stack[-1]]).tolist()
                yield place, plain(ALiBi(slopes, entry(bias.offset, tuple(b))))
        elif isinstance(bias, Relative):
            yield (), plain(Relative(part_of(bias.table[..., None, :], stack)[..., 0, :]))
        else:
            yield (), plain(None if bias is None else part_of(bias, stack))

    def of_task(self) -> Scores:
        """Return the same changes, with new sums for the gradients of captured tensors."""
        return self if self.captured is None else replace(self, captured=CapturedSums(self.captured.leaves))

    def distances(self, queries: range, keys: range) -> slice:
        """Return the part of a `Relative` table for some queries and keys, from the last query and the first key on."""
        first = self.n_queries - queries.stop + keys.start
        return slice(first, first + len(queries) + len(keys) - 1)

    def apply(self, xp: Namespace, scores: Array, queries: Sequence[range], keys: Sequence[range]) -> None:
        """Change scaled scores `(..., t, s)` in place. Their rows and columns are runs of tokens, side by side.

        Cap and bias must be the same for all heads, or come from `biases_of_stack`. A `score_mod` must be that of `at`
        a head which it cannot tell from the others.
        """
        self._cap_and_add(xp, scores, queries, keys)
        if self.score_mod is None:
            return
        *heads, t, s = scores.shape
        is_cut = is_numpy(xp) and not self.is_by_pair  # `torch.vmap` takes long for each call
        most_rows = max(_MOST_MODIFIED // max(math.prod(heads) * s, 1) if is_cut else t, 1)
        for first in range(0, t, most_rows):
            rows = slice(first, min(first + most_rows, t))
            part, (q_idx, k_idx) = scores[..., rows, :], _indices(xp, scores, queries, keys)  # a call may change them
            new = self.score_mod(*_as_matrix(xp, part, q_idx[rows, :]), k_idx)  # type: ignore[call-arg, misc]
            new = new if new.dtype == scores.dtype else xp.astype(new, scores.dtype)
            scores[..., rows, :] = xp.reshape(new, part.shape) if heads else new

    def apply_for_gradients(
        self, xp: Namespace, scores: Array, queries: Sequence[range], keys: Sequence[range]
    ) -> Callable[[Array], Array] | None:
        """Do what `apply` does. Return the vector-Jacobian product of the `score_mod`, if there is one.

        That turns the gradients of the new scores into those of the function's argument, and adds to `captured`.
        """
        self._cap_and_add(xp, scores, queries, keys)
        if self.score_mod is None:
            return None
        shape, (q_idx, k_idx) = scores.shape, _indices(xp, scores, queries, keys)
        leaves = () if self.captured is None else self.captured.leaves
        new, vjp = with_vjp(self.score_mod, *_as_matrix(xp, scores, q_idx), k_idx, leaves)
        scores[...] = xp.reshape(new, shape)

        def differentiate(dnew: Array) -> Array:
            dscores, of_captured = vjp(xp.reshape(dnew, (-1, shape[-1])))
            if self.captured is not None:
                self.captured.add(of_captured)
            return xp.reshape(dscores, shape)

        return differentiate

    def _cap_and_add(self, xp: Namespace, scores: Array, queries: Sequence[range], keys: Sequence[range]) -> None:
        if self.softcap is not None:
            scores[...] = _capped(xp, scores, self.softcap)
        if isinstance(self.bias, ALiBi) and is_numpy(xp) and _are_small(queries, keys):
            add_alibi_of_tokens(scores, self.bias, *_indices(xp, scores, queries, keys))
        elif self.bias is not None:
            for (rows, some_queries), (columns, some_keys) in product(_placed(queries), _placed(keys)):
                part = scores[..., rows, columns]
                self._add_bias(xp, part, some_queries, some_keys)
                if not (is_numpy(xp) or is_cupy(xp)):  # the array API does not promise a view
                    scores[..., rows, columns] = part

    def _add_bias(self, xp: Namespace, scores: Array, queries: range, keys: range) -> None:
        if isinstance(self.bias, ALiBi):
            add_alibi(xp, scores, self.bias, queries, keys)
        elif isinstance(self.bias, Relative):
            diagonals = self.bias.table[..., self.distances(queries, keys)]
            add_diagonals(xp, scores, xp.asarray(diagonals, device=scores.device))
        elif self.bias is not None:
            T, S = self.bias.shape[-2:]
            rows = slice(queries.start, queries.stop) if T > 1 else slice(None)
            columns = slice(keys.start, keys.stop) if S > 1 else slice(None)
            block = xp.asarray(self.bias[..., rows, columns], device=scores.device)
            scores += xp.astype(xp.reshape(block, block.shape[-scores.ndim :]), scores.dtype, copy=False)


def _in_turn(guard: Guard, *arguments: Any) -> Array:
    with guard.lock:
        raise_if_stopped()  # or Ctrl-C would wait for the turns of all threads
        return of_head(*arguments)


def _are_small(queries: Sequence[range], keys: Sequence[range]) -> bool:
    """Whether the runs form several rectangles, for which Python would take longer than adding a bias."""
    n_rectangles, n_pairs = len(queries) * len(keys), sum(map(len, queries)) * sum(map(len, keys))
    return n_rectangles > 1 and 0 < n_pairs < n_rectangles * _SMALL_PAIRS


def _placed(runs: Sequence[range]) -> Iterator[tuple[slice, range]]:
    """Yield runs that are side by side, each after the slice at which it is."""
    for run, end in zip(runs, accumulate(map(len, runs)), strict=True):
        yield slice(end - len(run), end), run


def _indices(xp: Namespace, scores: Array, queries: Sequence[range], keys: Sequence[range]) -> tuple[Array, Array]:
    """Return the token numbers that a `score_mod` gets, `(t, 1)` and `(s,)`."""
    parts = ([xp.arange(run.start, run.stop, device=scores.device) for run in runs] for runs in (queries, keys))
    q_idx, k_idx = (x[0] if len(x) == 1 else xp.concat(x) for x in parts)
    return q_idx[:, None], k_idx


def _as_matrix(xp: Namespace, scores: Array, q_idx: Array) -> tuple[Array, Array]:
    """Return the rows of all heads below each other, and their token numbers."""
    *heads, t, s = scores.shape
    n = math.prod(heads)
    return xp.reshape(scores, (n * t, s)) if heads else scores, q_idx if n == 1 else xp.concat([q_idx] * n)


def _capped(xp: Namespace, scores: Array, cap: float) -> Array:
    """Return `cap * tanh(scores / cap)`. The scores may be overwritten."""
    if is_numpy(xp):
        scores /= cap
        return np.multiply(np.tanh(scores, out=scores), cap, out=scores)
    capped = xp.tanh(scores / cap) * cap
    if cap > _HUGE_CAP and is_cupy(xp):  # the quotient may be subnormal, which is 0 in CuPy
        return xp.where(xp.abs(scores) < _UNCAPPED, scores, capped)
    return capped


def _check_softcap(softcap: Any) -> None:
    try:
        is_right = not isinstance(softcap, bool | str) and 0 < float(softcap) < math.inf
    except TypeError, ValueError, OverflowError:
        is_right = False
    if not is_right:
        raise OptionError.of("softcap", "be a finite number greater than 0", repr(softcap), "leave it out for no cap")
