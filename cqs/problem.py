"""The problem to solve: shapes, dtype, scale and mask, checked before anything is allocated."""

import math
import operator
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from types import SimpleNamespace
from typing import Any, NamedTuple, Self
from zlib import crc32

import numpy as np

from cqs.broadcasting import broadcasts
from cqs.checks import LSE_ALONE, true_or_false
from cqs.errors import BackendError, DTypeError, OptionError, ShapeError
from cqs.masks import Causal, Documents, Mask, NoMask, is_json, mask_from_dict
from cqs.masks.algebra import operands_of, outline_of
from cqs.masks.conversion import as_mask
from cqs.masks.global_queries import with_global_keys
from cqs.masks.samples import check_overrides, check_subclasses
from cqs.types import Array, DType
from cqs.units import shortened

__all__ = ["DTYPES", "AttentionProblem", "bytes_of", "dtype_name"]

_MOST_OF_MASK = 200  # characters in a signature


class DTypeInfo(NamedTuple):
    """Size of an element in bytes, and the dtype in which scores and sums of such elements are accumulated."""

    itemsize: int
    accumulator: str


DTYPES = {
    "float16": DTypeInfo(2, "float32"),
    "bfloat16": DTypeInfo(2, "float32"),
    "float32": DTypeInfo(4, "float32"),
    "float64": DTypeInfo(8, "float64"),
}


def dtype_name(array: Array) -> str:
    """Return the name of an array's dtype without its library: 'float32' for `torch.float32`."""
    dtype = array.dtype
    return _name(type(dtype).__module__, dtype)


@lru_cache(maxsize=64)
def _name(_: str, dtype: DType) -> str:  # `_`: dtypes of different libraries must not be compared
    return str(dtype).rsplit(".", maxsplit=1)[-1]  # takes 10 us in NumPy


def bytes_of(array: Array) -> int:
    """Return the size of an array's elements in bytes. Not every library has `nbytes`."""
    n_bytes: int = math.prod(array.shape) * DTYPES[dtype_name(array)].itemsize
    return n_bytes


@dataclass(frozen=True, slots=True)
class AttentionProblem:
    """Description of an attention call without its arrays: shapes, dtype, scale and mask.

    The letters are explained in `cqs.types`. `q` is `(*batch, H, T, D)`, `k` is `(*batch, G, S, D)`, `v` is
    `(*batch, G, S, E)`, and the output is `(*batch, H, T, E)`. Make it by `of`, which checks the arguments and binds
    the mask to these sizes. The constructor and `dataclasses.replace` do neither.
    """

    batch: tuple[int, ...]
    n_heads: int
    n_kv_heads: int
    n_queries: int
    n_keys: int
    width: int
    value_width: int
    dtype: str
    scale: float
    mask: Mask

    @classmethod
    def of(
        cls,
        q: Array,
        k: Array,
        v: Array,
        *,
        mask: Mask | Array | None = None,
        is_causal: bool = False,
        scale: float | None = None,
    ) -> Self:
        """Return the problem of three arrays, or of other objects with `shape` and `dtype`.

        Parameters
        ----------
        q, k, v : array
            `(*B, H, T, D)`, `(*B, G, S, D)` and `(*B, G, S, E)`, where H is a multiple of G. They must have the same
            dtype: float16, bfloat16, float32 or float64. T, S and batch dimensions may be 0.
        mask : Mask, optional
            Which keys each query sees; by default all.
        is_causal : bool
            Whether to use `mask=Causal()`: query i sees keys j <= i.
        scale : float, optional
            Factor that scores are multiplied by; by default `1 / sqrt(D)`.

        Raises
        ------
        ShapeError, DTypeError, OptionError
            If an argument is invalid.
        """
        arrays = {"q": q, "k": k, "v": v}
        shapes = {name: _checked_shape(name, array) for name, array in arrays.items()}
        _check_shapes(shapes, arrays)
        dtypes = {name: dtype_name(array) for name, array in arrays.items()}
        _check_dtypes(dtypes)
        (*batch, H, T, D), (*_, G, S, _), (*_, E) = shapes.values()
        given = _checked_mask(mask, is_causal)
        check_overrides(given, (*batch, H), T, S)
        problem = cls(
            batch=tuple(batch),
            n_heads=H,
            n_kv_heads=G,
            n_queries=T,
            n_keys=S,
            width=D,
            value_width=E,
            dtype=dtypes["q"],
            scale=_checked_scale(scale, D),
            mask=with_global_keys(given.bind(tuple(batch), H, T, S)),
        )
        check_subclasses(problem.mask, (*batch, H), T, S)
        return problem

    @property
    def input_shapes(self) -> dict[str, tuple[int, ...]]:
        """The shapes of q, k and v."""
        keys = (*self.batch, self.n_kv_heads, self.n_keys)
        return {
            "q": (*self.batch, self.n_heads, self.n_queries, self.width),
            "k": (*keys, self.width),
            "v": (*keys, self.value_width),
        }

    @property
    def out_shape(self) -> tuple[int, ...]:
        """The shape of the output, `(*B, H, T, E)`."""
        return (*self.batch, self.n_heads, self.n_queries, self.value_width)

    @property
    def lse_shape(self) -> tuple[int, ...]:
        """The shape of the log-sum-exp, `(*B, H, T)`."""
        return self.out_shape[:-1]

    @property
    def n_distances(self) -> int:
        """The number of differences j - i of a key and a query, T + S - 1: the length of a `Relative` table."""
        return max(self.n_queries + self.n_keys - 1, 0)

    @property
    def accumulator_dtype(self) -> str:
        """The dtype of scores, sums, partial results and lse: float64 for float64 inputs, else float32."""
        return DTYPES[self.dtype].accumulator

    @property
    def itemsize(self) -> int:
        """The size of one input element in bytes."""
        return DTYPES[self.dtype].itemsize

    @property
    def n_batch_heads(self) -> int:
        """The number of query heads over all batch entries."""
        return math.prod(self.batch) * self.n_heads

    @property
    def n_pairs(self) -> int:
        """The number of visible (query, key) pairs, summed over the batch entries and heads with masks of their own."""
        return self.mask.count(range(self.n_queries), range(self.n_keys))

    @property
    def pairs_unit(self) -> str:
        """What `n_pairs` counts, in words."""
        return "pairs a head" if math.prod(self.mask.lead) <= 1 else "pairs, summed over masks"

    @property
    def signature(self) -> str:
        """A short text that differs between problems, and is the same in every process.

        Parts of a mask that have arrays or functions are only told apart by their types.
        """
        mask = _described(self.mask)
        if len(mask) > _MOST_OF_MASK:
            mask = f"{shortened(mask, _MOST_OF_MASK)} with the checksum {crc32(mask.encode()):08x}"
        q, _, v = self.input_shapes.values()
        return f"q {q}, v {v}, {self.dtype}, scale {self.scale!r}, {mask}"

    def flops(self, n_pairs: int) -> int:
        """Return the floating-point operations of both matrix products, for pairs counted as in `n_pairs`."""
        n_heads = self.n_batch_heads // max(math.prod(self.mask.lead), 1)  # heads that share a mask
        return 2 * n_pairs * (self.width + self.value_width) * n_heads

    @property
    def flops_without_mask(self) -> int:
        """The floating-point operations of both matrix products if all pairs were visible."""
        return 2 * self.n_batch_heads * self.n_queries * self.n_keys * (self.width + self.value_width)

    @property
    def most_flops(self) -> int:
        """`flops` of the visible pairs, as far as they are known without evaluating the mask pair by pair."""
        outlined = replace(self, mask=outline_of(self.mask))
        return outlined.flops(outlined.n_pairs)

    def input_bytes(self, n_queries: int, n_keys: int) -> int:
        """Return the size of `n_queries` queries and `n_keys` keys and values, over all heads and batch entries."""
        per_query, per_key = self.n_heads * self.width, self.n_kv_heads * (self.width + self.value_width)
        return math.prod(self.batch) * self.itemsize * (n_queries * per_query + n_keys * per_key)

    def row_bytes(self, dtype: str, n_sums: int) -> int:
        """Return the size of one query's result for one head: an output in `dtype` and `n_sums` accumulated numbers."""
        return self.value_width * DTYPES[dtype].itemsize + n_sums * DTYPES[self.accumulator_dtype].itemsize

    def to_dict(self) -> dict[str, Any]:
        """Return the problem as plain JSON values, or raise an `OptionError` if its mask is not made of numbers."""
        if not is_json(self.mask):
            rule = "be a mask of `cqs.masks` that is made of numbers, to be written as JSON"
            raise OptionError.of("mask", rule, str(self.mask), "pickle the plan, or build the mask of other masks")
        values = {name: getattr(self, name) for name in self.__slots__}
        return values | {"batch": list(self.batch), "mask": self.mask.to_dict()}

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> Self:
        """Read what `to_dict` wrote."""
        problem = cls(**{**values, "batch": tuple(values["batch"]), "mask": mask_from_dict(values["mask"])})
        _check_fields(values["mask"], problem.mask.to_dict())
        inputs = {name: SimpleNamespace(shape=x, dtype=problem.dtype) for name, x in problem.input_shapes.items()}
        _check_shapes({name: _checked_shape(name, x) for name, x in inputs.items()}, inputs)
        _check_dtypes({name: dtype_name(x) for name, x in inputs.items()})
        mask = problem.mask.bind(problem.batch, problem.n_heads, problem.n_queries, problem.n_keys)
        return replace(problem, scale=_checked_scale(problem.scale, problem.width), mask=mask)


def _check_fields(given: Mapping[str, Any], complete: dict[str, Any]) -> None:
    """Refuse the values of a mask if some are missing. With defaults instead, it could be another mask."""
    for name, value in complete.items():
        if name not in given:
            rule, remedy = f"have all fields of `{complete['kind']}`", "write the plan again by `Plan.to_json`"
            raise OptionError.of("mask", rule, f"no `{name}`", remedy)
        if isinstance(given[name], Mapping):
            _check_fields(given[name], value)


def _described(mask: Mask) -> str:
    if is_json(mask):
        return repr(mask)
    return f"{type(mask).__name__}({', '.join(map(_described, operands_of(mask))) or '...'})"


def _checked_shape(name: str, array: Array) -> tuple[int, ...]:
    if not hasattr(array, "shape") or not hasattr(array, "dtype"):
        remedy = "give an array, or another object that has both"
        raise BackendError.of(name, "have a shape and a dtype", type(array).__name__, remedy)
    try:
        shape = tuple(map(operator.index, array.shape))
    except TypeError:
        shape = (-1,)
    if min(shape, default=0) < 0:
        rule, got = "have axes whose lengths are whole numbers of at least 0", f"shape {tuple(array.shape)}"
        raise ShapeError.of(name, rule, got, "as in (8, 1000, 64): heads, tokens, width")
    return shape


def _with_new_axes(array: Array) -> str:
    """Return an expression to which `[None]` adds an axis. It does not to files, Series or DataArrays."""

    def is_in_memory(x: Array) -> bool:
        return hasattr(x, "__array_namespace__") or hasattr(x, "__torch_function__")

    # `array` is what an input wraps; of MONAI's tensors, it is a conversion, which may be slow or fail
    if is_in_memory(array) or is_in_memory(getattr(array, "array", None)):
        return "x"
    return "np.load(x, mmap_mode='r')" if str(getattr(array, "path", "")).endswith(".npy") else "np.asarray(x)"


def _check_shapes(shapes: dict[str, tuple[int, ...]], arrays: dict[str, Array]) -> None:
    """Raise a ShapeError if the shapes do not fit together."""
    for name, shape in shapes.items():
        if len(shape) < 3:
            x = _with_new_axes(arrays[name])
            remedy = f"add a heads axis, `{x}[None]`, for a single head"
            if len(shape) == 1:
                remedy = f"`{x}[None, :, None]` is one head with a width of 1"
            elif shape[:1] == (1,):
                remedy = f"add a width, `{x}[..., None]`, if the axes are (heads, tokens), or a heads axis, `{x}[None]`"
            raise ShapeError.of(name, "have the form (..., heads, tokens, width)", f"shape {shape}", remedy)
    q, k, v = shapes["q"], shapes["k"], shapes["v"]
    for name, shape in (("k", k), ("v", v)):
        if shape[:-3] != q[:-3]:
            shared = "`q`" if name == "k" and broadcasts(q[:-3], k[:-3]) else "it"
            remedy = f"if entries share {shared}, repeat it without a copy, by `np.broadcast_to` or `Tensor.expand`"
            raise ShapeError.of(name, f"have the batch dimensions of `q`, {q[:-3]}", f"shape {shape}", remedy)
    if q[-1] != k[-1]:
        remedy = "queries and keys share one width; only values may have another"
        raise ShapeError.of("k", f"have the width of `q`, {q[-1]}", f"shape {k}", remedy)
    if q[-1] < 1 or v[-1] < 1 or q[-3] < 1 or k[-3] < 1:
        name, shape = next((n, s) for n, s in shapes.items() if s[-1] < 1 or s[-3] < 1)
        remedy = LSE_ALONE if name == "v" and shape[-1] == 0 else "check its axes"
        raise ShapeError.of(name, "have at least one head and a width of at least 1", f"shape {shape}", remedy)
    if k[-3:-1] != v[-3:-1]:
        remedy = "each key belongs to one value"
        raise ShapeError.of("v", f"have the heads and tokens of `k`, {k[-3:-1]}", f"shape {v}", remedy)
    if q[-3] % k[-3] != 0:
        remedy = "each key/value head serves an equal number of query heads (GQA)"
        if q[-2] % max(k[-2], 1) == 0 and q[-2] < q[-3]:
            remedy = "if its axes are (tokens, heads, width), swap them in q, k and v: `q.swapaxes(-3, -2)`"
        raise ShapeError.of("q", f"have a multiple of the {k[-3]} heads of `k`", f"{q[-3]} heads", remedy)


def _check_dtypes(names: dict[str, str]) -> None:
    for name, dtype in names.items():
        if dtype not in DTYPES:
            rule = f"have one of the types {', '.join(DTYPES)} in native byte order"
            raise DTypeError.of(name, rule, dtype, _how_to_convert(name, dtype))
    for name in ("k", "v"):
        if names[name] != names["q"]:
            remedy = "convert one of them; nothing is cast silently"
            raise DTypeError.of(name, f"have the data type of `q`, {names['q']}", names[name], remedy)


def _how_to_convert(name: str, dtype: str) -> str:
    if "complex" in dtype:
        return f"convert it first, as in `{name}.real`: attention is defined for real numbers"
    if "datetime64" in dtype:
        return f"give the time since one moment, the same for q and k: `({name} - k.min()) / np.timedelta64(1, 's')`"
    if "timedelta64" in dtype:
        return f"give a number of units, as in `{name} / np.timedelta64(1, 's')`"
    if dtype == "|V2":
        return f"NumPy saves bfloat16 like that; give `{name}.view(ml_dtypes.bfloat16)`"
    if dtype in ("int16", "uint16"):
        return f"convert it first, as in `{name}.astype('float32')`, but `view` it as bfloat16 if it holds such bits"
    try:
        is_narrow = np.result_type(dtype, np.float32) == np.float32
    except TypeError:  # not a dtype of NumPy
        is_narrow = True
    return f"convert it first, as in `{name}.astype('{'float32' if is_narrow else 'float64'}')`"


def _checked_scale(scale: float | None, D: int) -> float:
    if scale is None:
        return 1 / math.sqrt(D)
    try:
        number = math.nan if isinstance(scale, (str, bool)) else float(scale)
    except TypeError, ValueError, OverflowError:
        number = math.nan
    if not math.isfinite(number):
        raise OptionError.of("scale", "be a finite number", repr(scale), "leave it out for 1/sqrt(width)")
    return number


def _checked_mask(mask: Mask | Array | None, is_causal: bool) -> Mask:
    is_causal = true_or_false("is_causal", is_causal, "for an offset use `mask=Causal(offset)`")
    if mask is None:
        return Causal() if is_causal else NoMask()
    if is_causal:
        remedy = "join them, as in `mask=SlidingWindow(9) & Causal()` or `Dense(array) & Causal()`, and leave it out"
        remedy += "; if the queries follow cached keys, use `Causal(S - T)`"
        if isinstance(mask, Documents):
            remedy = "give `is_causal=True` to `Documents`, and leave it out here"
        got = f"a {type(mask).__name__}"
        if isinstance(mask, Mask):
            got = "a combination of masks" if operands_of(mask) else repr(mask)
        raise OptionError.of("mask", "be left out when `is_causal=True`", got, remedy)
    return as_mask("mask", mask)
