"""The interface of outputs, to which the result is written in blocks of rows."""

from collections.abc import Iterator
from typing import Any, Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt

from cqs.errors import DTypeError, ShapeError
from cqs.problem import AttentionProblem, dtype_name
from cqs.schedule.memory import WRITE_BYTES
from cqs.types import Array, DType, HeadIndex

__all__ = ["Output", "byte_parts", "check_output", "steps"]


@runtime_checkable
class Output(Protocol):
    """A destination for an array `(*B, H, T, E)` that is written in blocks of rows.

    Each row is written once. Blocks come in any order, from one thread at a time, in the dtype of the accumulators or
    of the output. Then `finish` is called or, if anything failed, `abandon`. Until it is finished, the output must not
    look complete.
    """

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape, `(*B, H, T, E)`."""

    @property
    def dtype(self) -> DType:
        """The dtype: that of the inputs, or that of the accumulators."""

    def write(self, lead: HeadIndex, start: int, stop: int, rows: Array) -> None:
        """Write rows of some heads.

        Parameters
        ----------
        lead : tuple of int or slice, or None
            Index into the leading axes, `(*B, H)`. None means all heads of all batch entries.
        start, stop : int
            Range of rows, from `start` to `stop - 1`, in each of these heads.
        rows : array, `(*, stop - start, E)`
            The rows, where `*` are the leading axes that indexing with `lead` leaves. They must be rounded to the dtype
            of the output. They must not be kept, because their memory is reused.

        Raises
        ------
        OutputError
            If the rows cannot be written.
        """

    def finish(self) -> Array:
        """Mark the array as complete, and return it or a view of it."""

    def abandon(self) -> None:
        """Leave nothing that looks complete. This may be called repeatedly, and after a `finish` that failed."""


def steps(start: int, stop: int, row_size: int) -> Iterator[tuple[int, int]]:
    """Cut a range of rows, each of `row_size` numbers, into parts of at most `WRITE_BYTES` or a single row.

    Numbers are counted as 8 bytes, whatever their dtype.

    >>> list(steps(0, 5000, 64))
    [(0, 2048), (2048, 4096), (4096, 5000)]
    """
    step = max(WRITE_BYTES // max(8 * row_size, 1), 1)
    for first in range(start, stop, step):
        yield first, min(first + step, stop)


def byte_parts(rows: npt.NDArray[Any], dtype: Any = None) -> Iterator[memoryview]:
    r"""Yield the bytes of rows `(n, width)` in C order. If they must be converted or copied, it is done in small parts.

    >>> [bytes(part) for part in byte_parts(np.array([[1, 2], [3, 4]], np.uint8).T)]
    [b'\x01\x03\x02\x04']
    """
    width = rows.shape[-1]
    for first, last in steps(0, len(rows), width):
        for start, stop in steps(0, width, 1) if last - first == 1 else ((0, width),):  # a row may be long
            part = np.ascontiguousarray(rows[first:last, start:stop], dtype=dtype)
            yield part.reshape(-1).view(np.uint8).data if part.size else memoryview(b"")


def check_output(output: Output | Array, problem: AttentionProblem, remedy: str = "make another") -> None:
    """Raise a `ShapeError` or `DTypeError` unless an output or array can hold the result."""
    if tuple(output.shape) != problem.out_shape:
        raise ShapeError.of("out", f"have the result's shape {problem.out_shape}", tuple(output.shape), remedy)
    allowed = sorted({problem.dtype, problem.accumulator_dtype})
    if dtype_name(output) not in allowed:
        raise DTypeError.of("out", f"be of type {' or '.join(allowed)}", dtype_name(output), remedy)
