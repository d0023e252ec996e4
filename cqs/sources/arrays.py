"""Arrays in memory, as inputs and as outputs."""

from dataclasses import dataclass, field, replace
from math import inf, prod

import numpy as np

from cqs.backend.allocation import empty
from cqs.backend.arrays import can_replace, dtype_of, is_of_jax, is_on_gpu, is_writeable, namespace_of
from cqs.backend.row_passes import by_rows
from cqs.backend.views import may_overlap, overlaps_itself
from cqs.broadcasting import unexpanded
from cqs.errors import OptionError
from cqs.machine import total_memory
from cqs.pickling import reduce_compactly
from cqs.problem import AttentionProblem
from cqs.schedule import Setting
from cqs.sources.output import check_output, steps
from cqs.types import Array, DType, HeadIndex

__all__ = ["ArrayInput", "ArrayOutput", "allocate_out", "check_out", "check_writeable", "refuse_overlap", "with_swept"]

_ARRAYS = 4  # that share the memory of the machine: q, k, v and the output


@dataclass(frozen=True, slots=True, eq=False)
class ArrayInput:
    """An input in memory, of any array library. Reading returns views."""

    array: Array

    is_staged: bool = field(default=False, init=False)
    read_bytes: int = field(default=0, init=False)

    __reduce__ = reduce_compactly

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the array."""
        return tuple(self.array.shape)

    @property
    def dtype(self) -> DType:
        """The dtype of the array."""
        return self.array.dtype

    @property
    def is_swept(self) -> bool:
        """Whether the heads of a token are side by side, in what may be a map of a file too large to stay in memory."""
        x = self.array
        if not isinstance(x, np.ndarray) or not 0 < x.strides[-3] < x.strides[-2] or min(x.shape[-3:-1]) <= 1:
            return False
        of_an_entry = max(x.shape[axis] * x.strides[axis] for axis in (-2, -1))
        return _may_leave_memory(x, _ARRAYS * of_an_entry)

    def read(self, lead: HeadIndex, start: int, stop: int) -> Array:
        """Return a view of some tokens, of some heads or all heads."""
        return self.array[..., start:stop, :] if lead is None else self.array[(*lead, slice(start, stop), slice(None))]


def with_swept(setting: Setting, problem: AttentionProblem, bias: object) -> Setting:
    """Return a setting that knows the largest mask or bias, if that may be a mapped file that does not stay cached."""
    arrays = [unexpanded(x) for x in (*problem.mask.arrays, bias) if isinstance(x, np.ndarray)]
    x = max((x for x in arrays if _may_leave_memory(x, 2 * x.nbytes)), key=lambda x: x.nbytes, default=None)
    if x is None:
        return setting
    heads = problem.lse_shape[:-1]
    lead = ((1,) * len(heads) + x.shape[:-2])[-len(heads) :]
    sharing = (max(n, 1) if own == 1 else 1 for n, own in zip(heads, lead, strict=True))
    return replace(setting, swept_bytes=x.nbytes, swept_chunk=(*sharing, 1))


def _may_leave_memory(x: Array, n_bytes: int) -> bool:
    """Whether a NumPy array may be the map of a file, and the machine cannot cache so many bytes."""
    return not (x.base if isinstance(x.base, np.ndarray) else x).flags.owndata and n_bytes > (total_memory() or inf)


@dataclass(slots=True, eq=False)
class ArrayOutput:
    """An output in memory. Rows are rounded if the array has a narrower dtype.

    Parameters
    ----------
    array : array `(*B, H, T, E)`
        Array to write to.
    is_new : bool
        Whether no other code refers to the array. Then a block with all rows may replace it, which saves a copy.
    threads : int
        Most threads that copy rows to a NumPy array of their dtype.
    """

    array: Array
    is_new: bool = False
    threads: int = 1

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the array."""
        return tuple(self.array.shape)

    @property
    def dtype(self) -> DType:
        """The dtype of the array."""
        return self.array.dtype

    def write(self, lead: HeadIndex, start: int, stop: int, rows: Array) -> None:
        """Write some rows, of some heads or all heads.

        Rows of another dtype are converted in small parts. A GPU converts them as it copies, with no temporary array.
        """
        if self.is_new and lead is None and can_replace(self.array, rows):
            self.array = rows
            return
        heads = (...,) if lead is None else lead
        place = (*heads, slice(start, stop), slice(None))
        if self.threads > 1 and isinstance(self.array, np.ndarray) and rows.dtype == self.array.dtype:
            by_rows(np.copyto, self.array[place], rows, threads=self.threads)
            return
        if rows.dtype == self.array.dtype or is_on_gpu(self.array):
            self.array[place] = rows
            return
        xp = namespace_of(rows=rows)
        for first, last in steps(start, stop, prod(rows.shape[:-2]) * rows.shape[-1]):
            part = rows[..., first - start : last - start, :]
            self.array[(*heads, slice(first, last), slice(None))] = xp.astype(part, self.array.dtype)

    def finish(self) -> Array:
        """Return the array."""
        return self.array

    def abandon(self) -> None:
        """Do nothing. The contents of the array are undefined."""


def check_out(out: Array, problem: AttentionProblem, **inputs: Array) -> None:
    """Refuse an `out` that the result cannot be written to, before anything is computed.

    Raises
    ------
    ShapeError, DTypeError, OptionError, BackendError
        If `out` does not have the shape of the result, has neither the dtype of the inputs nor that of the
        accumulators, is read-only, overlaps itself or an input, or belongs to another library or device.
    """
    namespace_of(**inputs, out=out)
    check_output(out, problem, "reallocate it")
    check_writeable(out)
    refuse_overlap(out, **inputs)


def check_writeable(out: Array, name: str = "out") -> None:
    """Refuse an array that is read-only, or whose elements share memory, by an `OptionError`."""
    if not is_writeable(out):
        remedy = "those of JAX never are: give one of NumPy" if is_of_jax(out) else "copy it first"
        raise OptionError.of(name, "be writeable", "a read-only array", remedy)
    if overlaps_itself(out):
        raise OptionError.of(name, "not have elements that share memory", "overlapping strides", "allocate another")


def refuse_overlap(out: Array, out_name: str = "out", /, **arrays: Array) -> None:
    """Refuse an `out` that shares memory with an array that is read while `out` is written.

    Raises
    ------
    OptionError
        If `out` may overlap one of the arrays. The message names the array.
    """
    for name, array in arrays.items():
        if may_overlap(out, array):
            rule = f"not share memory with `{name}`, which is still read while `{out_name}` is written"
            raise OptionError.of(out_name, rule, "an overlapping array", "allocate another")


def allocate_out(problem: AttentionProblem, like: Array) -> Array:
    """Allocate an array for the result, with the problem's dtype and the library and device of `like`."""
    xp = namespace_of(like=like)
    return empty(xp, problem.out_shape, dtype_of(xp, problem.dtype), like.device)
