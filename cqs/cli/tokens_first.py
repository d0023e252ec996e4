"""`--tokens-first`: files of shape `(*B, T, H, width)`, as FlashAttention and JAX have their arrays."""

import os
from collections.abc import Sequence
from typing import Any

import numpy.typing as npt

from cqs.cli.files import FileInput, read_array
from cqs.errors import OptionError, ShapeError

__all__ = ["heads_first"]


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
