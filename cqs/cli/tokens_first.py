"""`--tokens-first`: files of shape `(*B, T, H, width)`, as FlashAttention and JAX have their arrays."""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.call import abandoned_on_error
from cqs.cli.files import FileInput, read_array
from cqs.errors import OptionError, ShapeError
from cqs.problem import AttentionProblem
from cqs.sources import NpyOutput, Output
from cqs.sources.opening import file_dtype
from cqs.sources.output import steps
from cqs.sources.pieces import bounds_of
from cqs.types import HeadIndex

__all__ = ["heads_first", "output_by_tokens"]


def heads_first(names: Sequence[str], inputs: Sequence[FileInput]) -> tuple[npt.NDArray[Any], ...]:
    """Return views of arrays or .npy files, with the axes of tokens and heads swapped. The first is q."""
    arrays: list[npt.NDArray[Any]] = []
    for name, x in zip(names, inputs, strict=True):
        if isinstance(x, str) and os.path.isdir(x):
            raise OptionError.of("--tokens-first", "not be given with Zarr arrays", x, "save them as .npy files")
        arrays.append(array := read_array(name, x) if isinstance(x, str) else x)
        if array.ndim != (n_axes := max(arrays[0].ndim, 3)):
            rule, remedy = f"have {n_axes} axes, (..., tokens, heads, width)", "give the heads an axis of their own"
            raise ShapeError.of(name, rule, f"shape {array.shape}", remedy)
    return tuple(x.swapaxes(-3, -2) for x in arrays)


@contextmanager
def output_by_tokens(path: Path, problem: AttentionProblem) -> Iterator[Output]:
    """Create a .npy file of shape `(*B, T, H, E)`, and yield it as an `out` of `cqs.attention`."""
    *batch, H, T, E = problem.out_shape
    file = NpyOutput.create(path, (*batch, T, H, E), np.dtype(file_dtype(problem)))
    with abandoned_on_error(_Swapped(file, problem.out_shape)) as output:
        yield output


class _Swapped:
    """An output `(*B, H, T, E)` that is stored with the axes of heads and tokens swapped."""

    def __init__(self, file: NpyOutput, shape: tuple[int, ...]) -> None:
        self._file, self.shape, self.dtype, self.path = file, shape, file.dtype, file.path
        self.chunk = *(1 for _ in shape[:-3]), shape[-3], 1, shape[-1]  # so that plans keep the heads together

    def write(self, lead: HeadIndex, start: int, stop: int, rows: npt.NDArray[Any]) -> None:
        """Write rows of some heads; see `Output`. Unless these are all heads, each token takes a write of its own."""
        *batch, heads, _, columns = bounds = bounds_of(self.shape, lead, start, stop)
        by_tokens = rows.reshape(*map(len, bounds)).swapaxes(-3, -2)
        for entry, place in zip(product(*batch), np.ndindex(*map(len, batch)), strict=True):
            for first, last in steps(start, stop, len(heads) * len(columns)):
                part = np.ascontiguousarray(by_tokens[place][first - start : last - start], self.dtype)
                self._file.write((*entry, slice(first, last)), heads.start, heads.stop, part)

    def finish(self) -> npt.NDArray[Any]:
        """Give the file its name."""
        return self._file.finish().swapaxes(-3, -2)

    def abandon(self) -> None:
        """Remove the unfinished file."""
        self._file.abandon()
