r"""Changes of the scores before the mask: a soft cap, a bias, a function.

.. math:: s = \mathrm{mod}(c \tanh(\mathrm{scale} \cdot q k^\top / c) + \mathrm{bias})

The order is scale, softcap, bias, `score_mod`, and then the mask.
"""

import math
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from cqs.backend.arrays import dtype_of, may_have_derivative, namespace_of
from cqs.checks import as_index, broadcasts, whole_number
from cqs.errors import DTypeError, OptionError, ShapeError
from cqs.masks.conversion import is_causal_bias
from cqs.masks.entries import Entries, check_broadcast, entries, entry, shape_of
from cqs.pickling import reduce_compactly
from cqs.problem import DTYPES, AttentionProblem, dtype_name
from cqs.score_mod import ScoreMod, checked_score_mod, leaves_of, of_head
from cqs.score_mod_gradients import VJP, CapturedSums, vjp_of
from cqs.types import Array, Namespace

__all__ = ["ALiBi", "Relative", "Scores", "checked_sink_logits", "numbers_of", "with_numbers"]

_LEAST_CAP, _MOST_CAP = 2.0**-126, 3e38  # smaller caps make all scores alike, larger ones change none
_MOST_OFFSET = 1 << 60  # so that the sum of a token's index and an offset fits in int64


@dataclass(frozen=True, slots=True)
class ALiBi:
    """Attention with linear biases: `slope * |i + offset - j|` is subtracted from the score of query i and key j.

    Parameters
    ----------
    slopes : sequence of float
        One slope for each query head; `ALiBi.standard(H)` gives those of the paper.
    offset : int, or nested sequence or array of int
        Position of the first query relative to the first key, as in `cqs.masks.Causal`: S - T if the queries are the
        last T of S tokens. For caches of different lengths, give numbers that broadcast to `*B`.

    Raises
    ------
    OptionError
        If the slopes are not finite numbers, or the offset is not a whole number.

    Notes
    -----
    Positions are those in the arrays. So ALiBi is refused under `cqs.masks.Documents` that begin at other positions
    among the keys than among the queries.

    References
    ----------
    Press, Smith and Lewis, *Train Short, Test Long*, arXiv 2108.12409.
    """

    slopes: Sequence[float] | npt.NDArray[np.floating[Any]]
    offset: Entries = 0

    def __post_init__(self) -> None:
        slopes: Iterable[Any] = self.slopes
        if any(map(may_have_derivative, slopes if isinstance(slopes, list | tuple) else [slopes])):
            remedy = "give `Relative(-slopes[:, None] * abs(distances))`, see `cqs.scores.Relative`"
            got = "a tensor that requires one, or is transformed"
            raise OptionError.of("slopes", "be numbers, which have no gradient", got, remedy)
        try:
            numbers = tuple(float(slope) for slope in slopes)
        except (TypeError, ValueError):
            raise OptionError.of(
                "slopes", "be numbers, one for each head", repr(slopes), "see ALiBi.standard"
            ) from None
        if not all(abs(number) < math.inf for number in numbers):
            raise OptionError.of("slopes", "be finite", repr(numbers), "see ALiBi.standard")
        object.__setattr__(self, "slopes", numbers)
        object.__setattr__(self, "offset", entries("offset", self.offset, _checked_offset))

    @property
    def single_offset(self) -> int:
        """The offset, if there is only one."""
        assert isinstance(self.offset, int), "ask the scores `at` a batch entry"
        return self.offset

    @classmethod
    def standard(cls, n_heads: int, offset: Entries = 0) -> Self:
        """Return the slopes of the paper: 2^(-8/H), 2^(-16/H), ... if H is a power of two.

        For other H, these are the slopes for the next lower power of two, and then every other slope of the next higher
        one.

        >>> ALiBi.standard(4).slopes
        (0.25, 0.0625, 0.015625, 0.00390625)
        """
        n_heads = whole_number("n_heads", n_heads, 1, "it is the number of query heads")
        lower = 2 ** int(math.log2(n_heads))
        slopes = [2 ** (-8 * (i + 1) / lower) for i in range(lower)]
        between = [2 ** (-4 * (i + 1) / lower) for i in range(0, 2 * lower, 2)]
        return cls((*slopes, *between[: n_heads - lower]), offset)


def _checked_offset(name: str, value: object) -> int:
    offset = as_index(value)
    if offset is None or abs(offset) > _MOST_OFFSET:
        rule, remedy = "be a whole number up to 2^60", "0 aligns the top left, S - T the bottom right"
        raise OptionError.of(name, rule, repr(value), remedy)
    return offset


@dataclass(frozen=True, slots=True, eq=False)
class Relative:
    """Relative position biases: `table[..., j - i + T - 1]` is added to the score of query i and key j.

    Parameters
    ----------
    table : array, `(..., T + S - 1)`
        One number for each difference j - i, in increasing order: from 1 - T, for the last query and the first key, to
        S - 1. The other axes broadcast to `(*B, H)`. The library must be that of q.

    Raises
    ------
    OptionError
        If the table is not an array.

    Notes
    -----
    In self-attention, and in decoding, the queries are the last T of S tokens. The table then has the biases of the
    distances `np.arange(1 - S, T)`, where a negative distance means that the key comes before the query.

    No array of T x S numbers is made, neither for the scores nor for the gradient of the table.

    Examples
    --------
    Two queries, which are the last of three tokens, prefer near keys. With these values, the output is the weights:

    >>> import numpy as np, cqs
    >>> q, k, v = np.zeros((1, 2, 4)), np.zeros((1, 3, 4)), np.eye(3)[None]
    >>> distances = np.arange(1 - 3, 2)
    >>> cqs.attention(q, k, v, bias=Relative(-1.0 * abs(distances))).round(2)
    array([[[0.21, 0.58, 0.21],
            [0.09, 0.24, 0.67]]])
    """

    table: Array

    def __post_init__(self) -> None:
        if not hasattr(self.table, "shape") or not hasattr(self.table, "dtype"):
            rule = "be an array with a number for each distance"
            raise OptionError.of("table", rule, repr(self.table), "wrap it in an array")


def numbers_of(bias: Any) -> Any:
    """Return the array of a bias: the table of a `Relative`, otherwise the bias itself.

    Raise an `OptionError` for a `CausalBias` of PyTorch, which looks like an array, but has no numbers.
    """
    if is_causal_bias(bias):
        raise OptionError.of("bias", "be numbers to add", "a causal mask of PyTorch", "give it as `mask`")
    return bias.table if isinstance(bias, Relative) else bias


def with_numbers(bias: Any, numbers: Any) -> Any:
    """Return a bias of the same kind with another array, such as one that shares memory with `numbers_of(bias)`."""
    return Relative(numbers) if isinstance(bias, Relative) else numbers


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
    """

    softcap: float | None = None
    bias: Array | ALiBi | Relative | None = None
    score_mod: ScoreMod | None = None
    heads: tuple[int, ...] = ()
    n_queries: int = 0
    captured: CapturedSums | None = None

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

        Raises
        ------
        OptionError, ShapeError, DTypeError, BackendError
            If an argument is invalid.
        """
        if softcap is None and bias is None and score_mod is None:
            return None
        if softcap is not None:
            _check_softcap(softcap)
            softcap = min(max(softcap, _LEAST_CAP), _MOST_CAP)
        if isinstance(bias, ALiBi):
            if len(bias.slopes) != problem.n_heads:
                rule, got = f"have a slope for each of the {problem.n_heads} heads", f"{len(bias.slopes)}"
                raise ShapeError.of("bias", rule, got, "see ALiBi.standard")
            check_broadcast("offset", bias.offset, problem.batch)
        elif bias is not None:
            _check_bias(bias, like, problem)
        if isinstance(bias, ALiBi | Relative) and not problem.mask.is_aligned:
            rule = "not depend on distances if documents begin at other positions among the keys"
            remedy = "give the distances within each document as `score_mod`"
            raise OptionError.of("bias", rule, type(bias).__name__, remedy)
        if score_mod is not None:
            score_mod = checked_score_mod(score_mod, like, problem, of_tensors)
        leaves = leaves_of(score_mod)
        captured = CapturedSums(leaves) if leaves else None
        return cls(softcap, bias, score_mod, (*problem.batch, problem.n_heads), problem.n_queries, captured)

    @property
    def lead(self) -> tuple[int, ...]:
        """Shape of the leading axes in which the changes differ, which broadcasts to `(*B, H)`."""
        if self.score_mod is not None:
            return self.heads
        if isinstance(self.bias, ALiBi):
            return (*shape_of(self.bias.offset), len(self.bias.slopes))
        return () if self.bias is None else _lead_of(self.bias)

    def at(self, index: tuple[int, ...]) -> "Scores":
        """Return the changes for one batch entry and head, an index into `(*B, H)`."""
        bias, score_mod = self.bias, self.score_mod
        if isinstance(bias, ALiBi):
            bias = ALiBi([bias.slopes[index[-1] if len(bias.slopes) > 1 else 0]], entry(bias.offset, index[:-1]))
        elif bias is not None:
            lead = _lead_of(bias)
            indices = index[len(index) - len(lead) :]
            place = (*(i if n > 1 else 0 for i, n in zip(indices, lead, strict=True)), ...)
            bias = with_numbers(bias, numbers_of(bias)[place])
        if score_mod is not None:
            *batch, h = index
            b = int(np.ravel_multi_index(batch, self.heads[:-1])) if batch else 0
            score_mod = partial(of_head, score_mod, b, h)
        captured = None if self.captured is None else replace(self.captured, head=index)
        return replace(self, bias=bias, score_mod=score_mod, heads=(), captured=captured)

    def of_task(self) -> "Scores":
        """Return the same changes, with new sums for the gradients of captured tensors."""
        return self if self.captured is None else replace(self, captured=CapturedSums(self.captured.leaves))

    def distances(self, queries: range, keys: range) -> slice:
        """Return the part of a `Relative` table for some queries and keys, from the last query and the first key on."""
        first = self.n_queries - queries.stop + keys.start
        return slice(first, first + len(queries) + len(keys) - 1)

    def vjp(self, xp: Namespace, scores: Array, queries: range, keys: range) -> VJP:
        """Apply `score_mod` to scaled scores `(t, s)` of one head, and return its vector-Jacobian product."""
        assert self.score_mod is not None
        unmodified = replace(self, score_mod=None).apply(xp, scores, queries, keys)
        q_idx = xp.arange(queries.start, queries.stop, device=scores.device)[:, None]
        k_idx = xp.arange(keys.start, keys.stop, device=scores.device)
        leaves = () if self.captured is None else self.captured.leaves
        return vjp_of(self.score_mod, unmodified, q_idx, k_idx, leaves)

    def apply(self, xp: Namespace, scores: Array, queries: range, keys: range) -> Array:
        """Return the new scores `(..., t, s)` of some queries and keys. The changes must be the same for all heads."""
        if self.softcap is not None:
            scores = xp.tanh(scores / self.softcap) * self.softcap
        q_idx = xp.arange(queries.start, queries.stop, device=scores.device)[:, None]
        k_idx = xp.arange(keys.start, keys.stop, device=scores.device)
        if isinstance(self.bias, ALiBi):
            # positions are relative to the first key, so that they lose fewer digits in the scores' dtype
            from_first = xp.astype(q_idx + (self.bias.single_offset - keys.start), scores.dtype)
            distances = xp.abs(from_first - xp.astype(k_idx - keys.start, scores.dtype))
            # 8 bits of the slope times a distance below 65,536 are exact, so a large score is rounded only once
            mantissa, exponent = math.frexp(slope := self.bias.slopes[0])
            short = math.ldexp(int(mantissa * 256), exponent - 8)
            scores = scores - (slope - short) * distances
            distances *= short
            scores -= distances
        elif isinstance(self.bias, Relative):
            table = xp.asarray(self.bias.table[..., self.distances(queries, keys)], device=scores.device)
            places = xp.reshape(k_idx - q_idx + (queries.stop - 1 - keys.start), (-1,))
            block = xp.reshape(xp.take(xp.reshape(table, (-1,)), places, axis=0), scores.shape[-2:])
            scores = scores + xp.astype(block, scores.dtype)
        elif self.bias is not None:
            T, S = self.bias.shape[-2:]
            rows = slice(queries.start, queries.stop) if T > 1 else slice(None)
            columns = slice(keys.start, keys.stop) if S > 1 else slice(None)
            block = self.bias[..., rows, columns]
            block = xp.reshape(xp.asarray(block, device=scores.device), block.shape[-2:])
            scores = scores + xp.astype(block, scores.dtype)
        if self.score_mod is not None:
            scores = xp.astype(self.score_mod(scores, q_idx, k_idx), scores.dtype)  # type: ignore[call-arg, misc]
        return scores


def _check_softcap(softcap: Any) -> None:
    try:
        is_right = not isinstance(softcap, bool | str) and 0 < float(softcap) < math.inf
    except (TypeError, ValueError, OverflowError):
        is_right = False
    if not is_right:
        raise OptionError.of("softcap", "be a finite number greater than 0", repr(softcap), "leave it out for no cap")


def _lead_of(bias: Array | Relative) -> tuple[int, ...]:
    """Return the shape of the axes of a bias that broadcast to `(*B, H)`."""
    return tuple(bias.table.shape[:-1] if isinstance(bias, Relative) else bias.shape[:-2])


def _check_bias(bias: Array | Relative, like: Array, problem: AttentionProblem) -> None:
    numbers = numbers_of(bias)
    if not hasattr(numbers, "shape") or not hasattr(numbers, "dtype"):
        rule = "be an array or a bias of `cqs.scores`"
        is_path = isinstance(bias, (str, os.PathLike))
        if hasattr(bias, "to_numpy"):  # a table of pandas or Polars
            raise OptionError.of("bias", rule, type(bias).__name__, "give `x.to_numpy()`")
        if isinstance(bias, type):
            raise OptionError.of("bias", rule, f"the class {bias.__name__}", "call it, as in `ALiBi.standard(H)`")
        remedy = "give `np.load(path, mmap_mode='r')`" if is_path else "a number for all scores must be an array, too"
        raise OptionError.of("bias", rule, repr(bias), remedy)
    if dtype_name(numbers) == "bool":
        raise DTypeError.of("bias", "be numbers to add", "bool", "booleans that hide scores are a `mask`")
    if dtype_name(numbers) not in DTYPES:
        rule = f"have one of the types {', '.join(DTYPES)}"
        raise DTypeError.of("bias", rule, dtype_name(numbers), "convert it first")
    _check_shape(bias, tuple(numbers.shape), problem)
    namespace_of(q=like, bias=numbers)  # checks that both are of one library, on one device


def _check_shape(bias: Array | Relative, shape: tuple[int, ...], problem: AttentionProblem) -> None:
    heads, T, S = (*problem.batch, problem.n_heads), problem.n_queries, problem.n_keys
    if isinstance(bias, Relative):
        n = max(T + S - 1, 0)
        if not shape or shape[-1] != n or not broadcasts(shape[:-1], heads):
            rule = f"have a table of T + S - 1 = {n} numbers, for all heads or of a shape that broadcasts to {heads}"
            remedy = f"one for each distance, as in `np.arange({1 - S}, {T})` if the queries are the last tokens"
            raise ShapeError.of("bias", rule, f"shape {shape}", remedy)
    elif len(shape) < 2 or not broadcasts(shape, (*heads, T, S)):
        rule = f"have two axes or more, which broadcast to (*B, H, T, S) = {(*heads, T, S)}"
        raise ShapeError.of("bias", rule, f"shape {shape}", "axes of length 1 stand for all, as in `x[None]`")


def checked_sink_logits(logits: Array, problem: AttentionProblem, like: Array) -> Array:
    """Return attention-sink logits as `(*B, H, 1)`, in the accumulators' dtype.

    Raises
    ------
    ShapeError, DTypeError, OptionError, BackendError
        If these are not numbers that broadcast to `(*B, H)`, or are of another library.
    """
    heads = (*problem.batch, problem.n_heads)
    if not hasattr(logits, "shape") or not hasattr(logits, "dtype"):
        raise OptionError.of("sink_logits", "be an array, one logit for each head", repr(logits), "wrap it in an array")
    if dtype_name(logits) not in DTYPES:
        rule = f"have one of the types {', '.join(DTYPES)}"
        raise DTypeError.of("sink_logits", rule, dtype_name(logits), "convert it first")
    xp, shape = namespace_of(q=like, sink_logits=logits), tuple(logits.shape)
    if not broadcasts(shape, heads):
        rule = f"broadcast to (*B, H) = {heads}"
        raise ShapeError.of("sink_logits", rule, f"shape {shape}", "give one logit for each head")
    wide = xp.astype(xp.broadcast_to(logits, heads), dtype_of(xp, problem.accumulator_dtype))
    return wide[..., None]
