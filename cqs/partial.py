"""A partial result of attention, and the operation that merges two of them."""

import functools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, fields
from math import inf, prod
from typing import Any, NamedTuple, NoReturn, Self, overload

import numpy as np

from cqs.backend.allocation import zeros
from cqs.backend.arrays import is_cupy, is_of_jax, namespace_of, on_host, other_library, plain_arithmetic
from cqs.backend.cuda import arrays_device
from cqs.backend.pytrees import register_pytree
from cqs.caching import lazy_property
from cqs.cuda import merge_rows
from cqs.errors import BackendError, DTypeError, OptionError, ShapeError
from cqs.graphs import is_in_graph, untraced
from cqs.problem import dtype_name
from cqs.schedule.block_sizes import MERGE_BLOCK
from cqs.schedule.memory import MERGE_ROWS
from cqs.schedule.task import even_cuts
from cqs.types import Array, DType, Namespace

__all__ = [
    "LogSum",
    "Merge",
    "Partial",
    "RowRuns",
    "clear",
    "copy_into",
    "log_sum",
    "merge",
    "merge_into",
    "merge_unchecked",
    "merge_weights",
    "two_sum",
]

_ALL = slice(None)


@dataclass(frozen=True, slots=True, eq=False)
class Partial:
    """Result of attention of some queries over some of the keys.

    Parameters
    ----------
    out : array, `(*B, H, T, E)`
        Softmax-weighted mean of the values of these keys; 0 for a query that saw none.
    lse : array, `(*B, H, T)`
        Natural logarithm of the sum of the exponentials of the scores; -inf for a query that saw no key. None in the
        result of a `Tiler` whose plan does not keep it, which cannot be merged.
    rest : array, `(*B, H, T)`, optional
        Rounding error of `lse`. The exact logarithm is the sum of both, which doubles the number of digits. By default
        0. For CuPy arrays it is None, and they are merged without it.

    All arrays are float32, or float64 for float64 inputs. With arrays of JAX, it is a pytree of three leaves, so its
    axes for `jax.vmap` are `Partial(0, 0, 0)`.

    Notes
    -----
    For very large scores, a single number cannot also represent the logarithm of the number of keys. With scores of
    -3.4e38, which some models use for padding, 1 key and 1000 keys would otherwise get the same weight.
    """

    out: Array
    lse: Array
    rest: Array = None

    def __post_init__(self) -> None:
        if self.rest is None and is_in_graph(self.lse):  # `torch.compile` warns of `namespace_of`
            object.__setattr__(self, "rest", self.lse.new_zeros(self.lse.shape))
        elif self.rest is None and self.lse is not None:
            xp = namespace_of(lse=self.lse)
            object.__setattr__(self, "rest", None if is_cupy(xp) else xp.zeros_like(self.lse))
        if not is_in_graph(self.lse) and is_of_jax(self.lse):  # not earlier: cqs does not import JAX
            register_pytree(type(self))

    def __reduce__(self) -> tuple[Any, ...]:  # by the constructor, since it may be the first one of a process
        return type(self), tuple(getattr(self, field.name) for field in fields(self))

    def __iter__(self) -> NoReturn:
        raise TypeError("a `Partial` is not a tuple, since it also has the `rest` of its `lse`; read `.out` and `.lse`")

    @classmethod
    def empty(cls, xp: Namespace, out_shape: tuple[int, ...], dtype: DType, device: object = None) -> Self:
        """Return the identity of `merge`, in float32 or float64: no key was seen, so out is 0 and lse is -inf."""
        return cls(
            zeros(xp, out_shape, dtype, device),
            xp.full(out_shape[:-1], -xp.inf, dtype=dtype, device=device),
        )

    def at(self, *index: Any) -> Self:
        """Return a view of some rows, those of `lse[index]`."""
        lse = None if self.lse is None else self.lse[index]
        rest = None if self.rest is None else self.rest[index]
        return type(self)(self.out[(*index, _ALL)], lse, rest)

    def row_cuts(self, most: int) -> list[slice]:
        """Cut the queries into parts that have at most `most` rows over all heads, or a single query."""
        *heads, n_queries, _ = self.out.shape
        return [slice(cut.start, cut.stop) for cut in even_cuts(n_queries, max(most // max(prod(heads), 1), 1))]

    def on_host(self) -> Self:
        """Return it as writable NumPy arrays."""
        arrays = self.out, self.lse, self.rest  # `require` copies those that DLPack makes read-only
        return type(self)(*(None if x is None else np.require(on_host(x), requirements="W") for x in arrays))


@dataclass(frozen=True, eq=False)
class RowRuns(Sequence[Partial]):
    """A sequence of partial results that are runs of rows of a single one. Their views are made when asked for.

    Parameters
    ----------
    whole : Partial
        Result that has all the rows.
    runs : tuple of range
        Consecutive rows of each item. Compiled code merges them by address, so a `ShapeError` refuses any others.
    """

    whole: Partial
    runs: tuple[range, ...]

    def __post_init__(self) -> None:
        object.__setattr__(self, "runs", tuple(self.runs))
        n_rows = self.whole.out.shape[-2]
        for run in self.runs:
            if run.step != 1 or not 0 <= run.start <= run.stop <= n_rows:
                raise ShapeError.of("runs", f"be consecutive rows of the {n_rows} of `whole`", run, "give those it has")

    def __reduce__(self) -> tuple[Any, ...]:  # views would be pickled as copies
        return type(self), (self.whole, self.runs)

    def __len__(self) -> int:
        return len(self.runs)

    def __iter__(self) -> Iterator[Partial]:
        return iter(self._views)

    @overload
    def __getitem__(self, index: int) -> Partial: ...

    @overload
    def __getitem__(self, index: slice) -> tuple[Partial, ...]: ...

    def __getitem__(self, index: int | slice) -> Partial | tuple[Partial, ...]:
        return self._views[index]

    @lazy_property
    def _views(self) -> tuple[Partial, ...]:
        return tuple(self.whole.at(..., slice(run.start, run.stop)) for run in self.runs)


class LogSum(NamedTuple):
    """Log-sum-exps as the sum of a rounded value and its rounding error. A `rest` of None counts as 0."""

    lse: Array
    rest: Array


def _merge_in_graph(a: Partial, b: Partial) -> Partial | None:
    """Do what `merge` does, by code that `torch.compile` can trace. None unless these are tensors that fit."""
    import torch

    if not (isinstance(a, Partial) and isinstance(b, Partial)):
        return None
    sums = a.lse, a.rest, b.lse, b.rest
    if not all(is_in_graph(x) and x.device == a.out.device for x in (a.out, b.out, *sums)):
        return None
    are_sums = all(x.shape == a.out.shape[:-1] and x.dtype in (torch.float32, torch.float64) for x in sums)
    return merge_unchecked(torch, a, b) if are_sums and a.out.shape == b.out.shape else None


@functools.partial(untraced, instead=_merge_in_graph)
def merge(a: Partial, b: Partial) -> Partial:
    r"""Merge two partial results of the same queries over disjoint sets of keys.

    .. math::

        l = \log(e^{l_a} + e^{l_b}), \qquad o = e^{l_a - l}\, o_a + e^{l_b - l}\, o_b

    where l is the sum of `lse` and `rest`.

    Parameters
    ----------
    a, b : Partial
        Partial results with arrays of the same library and shapes. `out` may have fewer bits than `lse`. A query that
        saw no key must have output 0 and log-sum-exp -inf. Only one of the two may include sink logits.

    Returns
    -------
    Partial
        New arrays; `a` and `b` are not changed. O(T E) per head.

    Raises
    ------
    OptionError, ShapeError, DTypeError, BackendError
        If these are not partial results, or their arrays have unsuitable shapes or dtypes, or are of different
        libraries.

    Notes
    -----
    *Law.* `attend(q, keys + more) == merge(attend(q, keys), attend(q, more))`. So, up to rounding, `merge` is
    associative and commutative, with `Partial.empty` as its identity. Its weights cannot overflow, since they are
    exponentials of differences to the larger log-sum-exp.

    References
    ----------
    Milakov and Gimelshein, arXiv 1805.02867; Shyam et al., *Tree Attention*, arXiv 2408.04093.
    """
    for name, partial in (("a", a), ("b", b)):
        if not isinstance(partial, Partial):
            remedy = "as in `Partial(out, lse)`, of the same queries with other keys"
            raise OptionError.of(name, "be a `Partial`", type(partial).__name__, remedy)
        if partial.lse is None:
            remedy = "a `Tiler` keeps it if its plan was made with `return_lse=True`"
            raise OptionError.of(f"{name}.lse", "be an array", None, remedy)
        arrays = {f"{name}.{of}": getattr(partial, of) for of in ("out", "lse", "rest")}
        namespace_of(**{argument: x for argument, x in arrays.items() if x is not None})
        if dtype_name(partial.lse) not in ("float32", "float64"):
            raise DTypeError.of(f"{name}.lse", "be float32 or float64", dtype_name(partial.lse), "convert it first")
        of_out, of_lse = tuple(partial.out.shape), tuple(partial.lse.shape)
        of_rest = of_lse if partial.rest is None else tuple(partial.rest.shape)
        if of_out[:-1] != of_lse or of_rest != of_lse:
            remedy = "`out` is `(*B, H, T, E)`, `lse` and `rest` are `(*B, H, T)`"
            raise ShapeError.of(
                name, "have a log-sum-exp for each row", f"shapes {of_out}, {of_lse} and {of_rest}", remedy
            )
    shapes = [(tuple(x.out.shape), tuple(x.lse.shape)) for x in (a, b)]
    if shapes[0] != shapes[1]:
        rule, got = "have the shapes of `a`, {} and {}".format(*shapes[0]), "shapes {} and {}".format(*shapes[1])
        raise ShapeError.of("b", rule, got, "merge results of the same queries and heads")
    xp = namespace_of(a=a.lse, b=b.lse)
    with arrays_device(a.lse), plain_arithmetic():
        return merge_unchecked(xp, a, b)


def merge_unchecked(xp: Namespace, a: Partial, b: Partial) -> Partial:
    """Do what `merge` does, for results that are known to fit."""
    weight_a, weight_b, (lse, rest) = merge_weights(xp, LogSum(a.lse, a.rest), LogSum(b.lse, b.rest))
    return Partial(a.out * weight_a[..., None] + b.out * weight_b[..., None], lse, rest)


# Merges each of the second partial results into the first one at the same position, in place
Merge = Callable[[Namespace, Sequence[Partial], Sequence[Partial]], None]


def merge_into(xp: Namespace, totals: Sequence[Partial], parts: Sequence[Partial]) -> None:
    """Merge each part into the total at the same position, in place, and in blocks of rows to save memory."""
    if is_cupy(xp):
        for total, part in zip(totals, parts, strict=True):
            merge_rows(total.out, total.lse, part.out, part.lse)
        return
    for total, part in zip(totals, parts, strict=True):  # with JAX arrays, `*=` would leave the total as it is
        if other := other_library(total.out, out=part.out, lse=part.lse, rest=part.rest):
            rule, remedy = "be of the library of the sums that they are merged into", "convert their arrays first"
            raise BackendError.of("partials", rule, other, remedy)
    if sum(prod(part.lse.shape) for part in parts) <= MERGE_ROWS:
        _merge_together(xp, totals, parts)
        return
    for total, part in zip(totals, parts, strict=True):
        for rows in part.row_cuts(MERGE_ROWS):
            _merge_together(xp, [total.at(..., rows)], [part.at(..., rows)])


def _merge_together(xp: Namespace, totals: Sequence[Partial], parts: Sequence[Partial]) -> None:
    """Do what `merge_into` does, with the weights of all rows at once."""
    weight_totals, weight_parts, merged = merge_weights(xp, *(_side_by_side(xp, x) for x in (totals, parts)))
    first = 0
    for total, part in zip(totals, parts, strict=True):
        *heads, n_rows, width = part.out.shape
        index = (..., slice(first, first + n_rows))
        weight_total, weight_part = weight_totals[index][..., None], weight_parts[index][..., None]
        a_row = max(prod(heads) * width, 1)
        step = max(MERGE_BLOCK // a_row, 1)
        for start in range(0, n_rows, step):
            rows = slice(start, min(start + step, n_rows))
            out = total.out[..., rows, :]
            out *= weight_total[..., rows, :]
            out += part.out[..., rows, :] * weight_part[..., rows, :]
        total.lse[...], total.rest[...] = merged.lse[index], merged.rest[index]
        first += n_rows


def copy_into(total: Partial, part: Partial) -> None:
    """Overwrite a partial result with another, in place."""
    total.out[...], total.lse[...] = part.out, part.lse
    if total.rest is not None:
        total.rest[...] = part.rest


def clear(partial: Partial) -> None:
    """Make a partial result empty, in place."""
    partial.out[...], partial.lse[...] = 0, -inf
    if partial.rest is not None:
        partial.rest[...] = 0


def _side_by_side(xp: Namespace, partials: Sequence[Partial]) -> LogSum:
    arrays = [[getattr(p, name) for p in partials] for name in ("lse", "rest")]
    return LogSum(*(x[0] if len(x) == 1 else xp.concat(x, axis=-1) for x in arrays))


def merge_weights(xp: Namespace, a: LogSum, b: LogSum) -> tuple[Array, Array, LogSum]:
    """Return the weight of each side in a merge, and the merged log-sum-exp.

    Both log-sum-exps are expressed as differences to the larger `lse`. These are accurate even for large numbers, since
    the difference of two floating-point numbers close to each other is exact.
    """
    limits = xp.finfo(a.lse.dtype)
    top = xp.maximum(a.lse, b.lse)
    # where neither side saw a key, top is -inf, and -inf - -inf would be NaN: subtract the lowest finite number instead
    shift = xp.maximum(top, xp.full_like(top, limits.min))
    above_a, above_b = (x.lse - shift if x.rest is None else (x.lse - shift) + x.rest for x in (a, b))
    # at ties, `maximum` and `minimum` would give each side half of the derivative
    is_a_larger = above_a > above_b
    rest = xp.where(is_a_larger, above_a, above_b)
    rest = xp.where(rest == -xp.inf, xp.zeros_like(rest), rest)  # where neither side saw a key
    weight_a, weight_b = xp.exp(above_a - rest), xp.exp(above_b - rest)
    del above_a, above_b  # these may be as large as all log-sum-exps of a task
    growth = xp.log1p(xp.where(is_a_larger, weight_b, weight_a))
    divisor = weight_a + weight_b  # in [1, 2], or 0 where no key was seen, or NaN
    divisor = xp.where(divisor < 1, xp.ones_like(divisor), divisor)
    weight_a = weight_a / divisor
    weight_b = weight_b / divisor
    del divisor
    return weight_a, weight_b, log_sum(xp, top, shift, growth, rest)


def two_sum(a: Array, b: Array) -> tuple[Array, Array]:
    """Return a sum and its rounding error, by Knuth's TwoSum, which is exact whichever number is larger."""
    total = a + b
    of_b = total - a
    return total, (a - (total - of_b)) + (b - of_b)


def log_sum(xp: Namespace, top: Array, shift: Array, growth: Array, rest: Array | None = None) -> LogSum:
    """Return `top + growth + rest` as a sum of two numbers; `shift` is `top`, or finite where `top` is -inf."""
    if is_cupy(xp):  # merged by a CUDA kernel that does not use the rest
        return LogSum(top + growth, None)
    total, error = two_sum(shift, growth)
    if rest is not None:
        error = error + rest
        sum_of_both = total + error
        total, error = sum_of_both, error - (sum_of_both - total)  # Dekker's Fast2Sum, since `error` is small
    lse = xp.where(top == -xp.inf, top, total)
    return LogSum(lse, xp.where(xp.isfinite(lse), error, xp.zeros_like(error)))
