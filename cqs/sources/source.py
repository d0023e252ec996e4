"""Sources that queries, keys and values are read from. A `Source` is usually made of three inputs."""

import os
from dataclasses import dataclass, field
from math import prod
from typing import Any, Protocol, runtime_checkable

import numpy as np

from cqs.backend.arrays import namespace_of
from cqs.backend.views import can_compute
from cqs.errors import BackendError, DTypeError, OptionError, ShapeError, SourceError
from cqs.kernels import KeyChunk
from cqs.problem import DTYPES, AttentionProblem, dtype_name
from cqs.schedule import Group, HeadBlock
from cqs.sources.arrays import ArrayInput
from cqs.sources.npy import NpyInput
from cqs.sources.pieces import bounds_of, shape_read
from cqs.types import Array, DType, HeadIndex

__all__ = [
    "ArraySource",
    "Input",
    "InputSource",
    "ShapeInput",
    "Source",
    "chunk_of",
    "heads_of_a_token",
    "planned_chunk",
    "read_group",
]


@runtime_checkable
class Input(Protocol):
    """An array of shape `(*B, heads, tokens, width)` that can be read in parts, from any thread.

    Implement this interface to let `cqs.attention` read from other kinds of storage. To be read in other processes, the
    input must be picklable. If only whole chunks can be read, an attribute `chunk` may hold their shape, `(*B, heads,
    tokens, width)`; plans then avoid reading a chunk many times. No call closes an input that it is given, so one input
    can serve many calls.
    """

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape: `(*B, H, T, D)` for queries, `(*B, G, S, D)` for keys, `(*B, G, S, E)` for values."""

    @property
    def dtype(self) -> DType:
        """The dtype: float16, bfloat16, float32 or float64, in native byte order."""

    @property
    def is_staged(self) -> bool:
        """Whether `read` copies into memory instead of returning a view.

        Such copies count towards the memory budget, and are made ahead of time.
        """

    @property
    def read_bytes(self) -> int:
        """The most bytes that one `read` needs beyond the array it returns, such as a decompressed chunk."""

    def read(self, lead: HeadIndex, start: int, stop: int) -> Array:
        """Return tokens of some heads.

        Parameters
        ----------
        lead : tuple of int or slice, or None
            Index into the leading axes, `(*B, heads)`. None means all heads of all batch entries.
        start, stop : int
            Range of tokens, from `start` to `stop - 1`.

        Returns
        -------
        array of NumPy, `(*, stop - start, width)`
            The tokens, where `*` are the leading axes that indexing with `lead` leaves. The caller does not modify the
            array, but uses it while it reads others, so later reads must not reuse its memory.

        Raises
        ------
        SourceError
            If the input cannot be read, or has changed since the call began.
        """


@dataclass(frozen=True, slots=True)
class ShapeInput:
    """The shape and dtype of an array that does not exist, for planning.

    Parameters
    ----------
    shape : tuple of int
        Shape of the array.
    dtype : str
        Dtype of the array.
    is_staged : bool
        Whether the array would be on disk.
    """

    shape: tuple[int, ...]
    dtype: str = "float32"
    is_staged: bool = False
    read_bytes: int = 0

    def __post_init__(self) -> None:
        if not isinstance(self.dtype, str) or self.dtype not in DTYPES:
            remedy = "by name, as in `dtype='float16'`"
            raise DTypeError.of("dtype", f"be one of {', '.join(DTYPES)}", repr(self.dtype), remedy)

    def read(self, lead: HeadIndex, start: int, stop: int) -> Array:
        """Raise a TypeError, since there is no data."""
        raise TypeError("a shape has no data")


class Source(Protocol):
    """Interface through which a worker reads the groups of tokens of its task."""

    def queries(self, group: Group, heads: HeadBlock | None = None) -> Array:
        """Return the queries of a group, `(*B, H, t, D)`, or only a block of its batch entries and heads.

        A block is `q[heads.of_queries]`, with the shape `(*heads.shape, t, D)`.
        """

    def keys(self, group: Group, heads: HeadBlock | None = None) -> KeyChunk:
        """Return the keys and values of a group, `(*B, G, s, D)` and `(*B, G, s, E)`, or those at `heads.of_keys`."""


@dataclass(frozen=True, slots=True, eq=False)
class InputSource:
    """A source made of three inputs: queries, keys and values. `files` are those that `open_inputs` opened for it."""

    q: Input
    k: Input
    v: Input
    files: tuple[NpyInput, ...] = field(default=(), repr=False)

    def queries(self, group: Group, heads: HeadBlock | None = None) -> Array:
        """Return the group's queries."""
        return read_group("q", self.q, None if heads is None else heads.of_queries, group)

    def keys(self, group: Group, heads: HeadBlock | None = None) -> KeyChunk:
        """Return the group's keys and values."""
        lead = None if heads is None else heads.of_keys
        return KeyChunk(read_group("k", self.k, lead, group), read_group("v", self.v, lead, group))

    @property
    def is_staged(self) -> bool:
        """Whether reading any of the inputs copies it into memory."""
        return self.q.is_staged or self.k.is_staged or self.v.is_staged

    @property
    def read_bytes(self) -> int:
        """The most bytes that one read needs beyond the arrays it returns."""
        return max(self.q.read_bytes, self.k.read_bytes, self.v.read_bytes)

    @property
    def query_chunk(self) -> tuple[int, ...]:
        """Shape of the chunks of the queries; see `Setting`."""
        return planned_chunk(self.q)

    @property
    def key_chunk(self) -> tuple[int, ...]:
        """Shape of the chunks of the keys, or of the values if these are larger; see `Setting`."""
        chunks = filter(None, (planned_chunk(x, self.q.shape[-3]) for x in (self.k, self.v)))
        return max(chunks, key=prod, default=())

    def check_fits(self, problem: AttentionProblem) -> None:
        """Raise a `ShapeError` unless the inputs have the shapes and the dtype of a problem."""
        for name, shape in problem.input_shapes.items():
            array: Input = getattr(self, name)
            if tuple(array.shape) != shape or dtype_name(array) != problem.dtype:
                due, got = f"{shape} of {problem.dtype}", f"{tuple(array.shape)} of {dtype_name(array)}"
                remedy = "a plan is for inputs of one shape and type: plan again"
                raise ShapeError.of(name, f"be {due}, as the problem says", got, remedy)

    def close(self) -> None:
        """Close the files that were opened for it. Inputs that were given to it stay open."""
        for file in self.files:
            file.close()


def read_group(name: str, x: Input, lead: HeadIndex, group: Group) -> Array:
    """Read the tokens of a group. Raise a `SourceError` unless they are as promised: compiled loops rely on that."""
    rows = x.read(lead, group.start, group.stop)
    if type(x) in (ArrayInput, NpyInput):
        return rows
    if not isinstance(rows, np.ndarray) and not isinstance(x, ArrayInput):
        raise SourceError.of(name, "return NumPy arrays", type(rows).__name__, "let its `read` call `np.asarray`")
    due, got = shape_read(bounds_of(x.shape, lead, group.start, group.stop), lead), tuple(rows.shape)
    if got != due or dtype_name(rows) != dtype_name(x):
        rule, remedy = f"return {due} of {dtype_name(x)}, as its `shape` and `dtype` promise", "mend its `read`"
        raise SourceError.of(name, rule, f"{got} of {dtype_name(rows)}", remedy)
    return rows


def chunk_of(x: Any, n_heads: int | None = None) -> tuple[int, ...]:
    """Return the chunk of an input or output as `Setting` has it. For k and v, give the number of query heads."""
    chunk = getattr(x, "chunk", None)
    if not chunk or 0 in x.shape:
        return ()
    *batch, heads, tokens, _ = (max(min(int(size), n), 1) for size, n in zip(chunk, x.shape, strict=True))
    return *batch, heads * max((n_heads or 0) // x.shape[-3], 1), tokens


def heads_of_a_token(shape: tuple[int, ...], n_heads: int | None = None) -> tuple[int, ...]:
    """Return the chunk by which plans keep the heads of an array together; see `chunk_of`."""
    return *(1 for _ in shape[:-3]), max(n_heads or shape[-3], 1), 1


def planned_chunk(x: Input, n_heads: int | None = None) -> tuple[int, ...]:
    """Return `chunk_of`; or all heads of a token, if to read some would sweep over a file that does not stay cached."""
    if type(x) is ArrayInput and x.is_swept:
        return heads_of_a_token(x.shape, n_heads)
    return chunk_of(x, n_heads)


class ArraySource(InputSource):
    """A source of arrays in memory. Groups are views of them; nothing is copied."""

    def __init__(self, q: Array, k: Array, v: Array) -> None:
        for name, x in (("q", q), ("k", k), ("v", v)):
            if isinstance(x, str | os.PathLike):
                remedy = "for files give `cqs.sources.open_inputs(q, k, v)` in place of an `ArraySource`"
                raise OptionError.of(name, "be an array", repr(x), remedy)
        namespace_of(q=q, k=k, v=v)  # raises unless all are arrays of one library and device
        if not can_compute(q):
            remedy = "give `cqs.sources.open_inputs(q, k, v)`, which reads them into NumPy arrays"
            raise BackendError.of("q", "be of a library whose slices are writable views", type(q).__name__, remedy)
        super().__init__(ArrayInput(q), ArrayInput(k), ArrayInput(v))
