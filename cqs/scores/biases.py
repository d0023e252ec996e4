"""Biases that depend on the distance of query and key, and the checks of any bias."""

import math
import os
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import Any, Self, cast

import numpy as np

from cqs.backend.arrays import is_of_jax, may_have_derivative, namespace_of
from cqs.broadcasting import broadcasts
from cqs.checks import as_index, whole_number
from cqs.errors import DTypeError, OptionError, ShapeError
from cqs.graphs import is_in_graph, is_symbolic, untraced
from cqs.masks.conversion import is_causal_bias
from cqs.masks.entries import Entries, entries
from cqs.pickling import reduce_compactly
from cqs.problem import DTYPES, AttentionProblem, dtype_name
from cqs.types import Array

__all__ = ["ALiBi", "Relative", "check_bias", "check_bias_shape", "lead_of", "numbers_of", "with_numbers"]

_MOST_OFFSET = 1 << 60  # so that the sum of a token's index and an offset fits in int64


@dataclass(frozen=True, slots=True)
class ALiBi:
    """Attention with linear biases: `slope * |i + offset - j|` is subtracted from the score of query i and key j.

    Parameters
    ----------
    slopes : sequence of float
        One slope for each query head; `ALiBi.standard(H)` gives those of the paper. Reading a tensor breaks the graph
        of `torch.compile`: make the bias outside of it, or give a list of numbers.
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
    among the keys than among the queries, or of which there are several causal ones that end at other positions.
    Documents do not change the offset: for a single causal one of t queries and s keys, give s - t.

    In float32, distances above 2^24 (16.8 million) are rounded, and not alike in all kernels and passes. If a query
    sees no nearer keys, its weights and gradients may be wrong by tens of percent: use float64.

    References
    ----------
    Press, Smith and Lewis, *Train Short, Test Long*, arXiv 2108.12409.
    """

    slopes: Sequence[float] | Array
    offset: Entries = 0

    def __post_init__(self) -> None:
        read = _slopes_outside_graphs if is_in_graph(self.slopes) else _checked_slopes
        object.__setattr__(self, "slopes", read(self.slopes))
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


def _checked_slopes(slopes: Iterable[Any]) -> tuple[float, ...]:
    if any(map(may_have_derivative, slopes if isinstance(slopes, (list, tuple)) else [slopes])):
        remedy = "give `Relative(-slopes[:, None] * abs(distances))`, see `cqs.scores.Relative`"
        got = "a tensor that requires one, or is transformed"
        raise OptionError.of("slopes", "be numbers, which have no gradient", got, remedy)
    try:
        if isinstance(slopes, (str, Mapping, Set)) or hasattr(slopes, "columns"):  # whose names it would yield
            raise TypeError
        # `jax.jit` would trace the elements of a known array; `torch.compile` cannot trace `is_of_jax` of a list
        is_array = not isinstance(slopes, (list, tuple)) and is_of_jax(slopes)
        numbers = tuple(float(slope) for slope in (np.asarray(slopes).tolist() if is_array else slopes))
    except TypeError, ValueError:
        remedy = "see ALiBi.standard; inside `jax.jit`, make them by NumPy"
        raise OptionError.of("slopes", "be numbers, one for each head", repr(slopes), remedy) from None
    if not all(abs(number) < math.inf for number in numbers):
        raise OptionError.of("slopes", "be finite", repr(numbers), "see ALiBi.standard")
    return numbers


_slopes_outside_graphs = untraced(_checked_slopes)


def _checked_offset(name: str, value: Any) -> int:
    if is_symbolic(value):  # checked when the graph runs
        return cast(int, value)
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

    References
    ----------
    Raffel et al., *Exploring the Limits of Transfer Learning with a Unified Text-to-Text Transformer*, arXiv
    1910.10683.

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

    __reduce__ = reduce_compactly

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


def lead_of(bias: Array | Relative) -> tuple[int, ...]:
    """Return the shape of the axes of a bias that broadcast to `(*B, H)`."""
    return tuple(bias.table.shape[:-1] if isinstance(bias, Relative) else bias.shape[:-2])


def check_bias(bias: Array | Relative, like: Array, problem: AttentionProblem) -> None:
    """Raise an error unless this is a bias for the problem, in the library of `like`."""
    numbers = numbers_of(bias)
    if not hasattr(numbers, "shape") or not hasattr(numbers, "dtype"):
        rule = "be an array or a bias of `cqs.scores`"
        is_path = isinstance(bias, (str, os.PathLike))
        if hasattr(bias, "to_numpy"):  # a table of pandas or Polars
            raise OptionError.of("bias", rule, type(bias).__name__, "give `x.to_numpy()`")
        if isinstance(bias, (list, tuple)) and any(isinstance(x, (ALiBi, Relative)) for x in bias):
            remedy = "`stack` tables of `Relative` if each is for one head or batch entry, and add them if all apply. "
            remedy += "Beside one, put a bias of each key into one more column of k, and 1 into that of the scaled q, "
            remedy += "with `scale=1`. A `score_mod` can add any other"
            raise OptionError.of("bias", "be a single bias", f"a {type(bias).__name__} of {len(bias)}", remedy)
        if isinstance(bias, (list, tuple)) and any(getattr(x, "ndim", 0) > 1 for x in bias):
            remedy = "`stack` them if each is for one head or batch entry, and add them if all apply"
            remedy += ", but give padding as `mask`, so that no larger array is made"
            raise OptionError.of("bias", rule, f"a {type(bias).__name__} of arrays", remedy)
        if isinstance(bias, type):
            raise OptionError.of("bias", rule, f"the class {bias.__name__}", "call it, as in `ALiBi.standard(H)`")
        remedy = "give `np.load(path, mmap_mode='r')`" if is_path else "a number for all scores must be an array, too"
        raise OptionError.of("bias", rule, repr(bias), remedy)
    if dtype_name(numbers) == "bool":
        raise DTypeError.of("bias", "be numbers to add", "bool", "booleans that hide scores are a `mask`")
    if dtype_name(numbers) not in DTYPES:
        rule = f"have one of the types {', '.join(DTYPES)} in native byte order"
        raise DTypeError.of("bias", rule, dtype_name(numbers), "convert it first")
    check_bias_shape(bias, problem)
    namespace_of(q=like, bias=numbers)  # checks that both are of one library, on one device


def check_bias_shape(bias: Array | Relative, problem: AttentionProblem, remedy: str = "") -> None:
    """Raise a `ShapeError` unless a bias has numbers for the heads, queries and keys of a problem."""
    shape = tuple(numbers_of(bias).shape)
    heads, T, S = (*problem.batch, problem.n_heads), problem.n_queries, problem.n_keys
    if isinstance(bias, Relative):
        n = problem.n_distances
        if not shape or shape[-1] != n or not broadcasts(shape[:-1], heads):
            rule = f"have a table of T + S - 1 = {n} numbers, for all heads or of a shape that broadcasts to {heads}"
            usual = f"one for each distance, as in `np.arange({1 - S}, {T})` if the queries are the last tokens"
            raise ShapeError.of("bias", rule, f"shape {shape}", remedy or usual)
    elif len(shape) < 2 or not broadcasts(shape, (*heads, T, S)):
        rule = f"have two axes or more, which broadcast to (*B, H, T, S) = {(*heads, T, S)}"
        usual = "axes of length 1 stand for all, so a number for each key is `x[..., None, :]`"
        raise ShapeError.of("bias", rule, f"shape {shape}", remedy or usual)
