"""An output in a .npy file of shape `(*B, T, H, E)`, as FlashAttention and JAX have their arrays."""

from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.sources.npy_output import NpyOutput
from cqs.sources.output import steps
from cqs.sources.pieces import bounds_of
from cqs.types import HeadIndex

__all__ = ["SwappedOutput", "TokensFirst"]


@dataclass(frozen=True, slots=True)
class TokensFirst:
    """An `out` that stands for such a file.

    Parameters
    ----------
    path : Path, optional
        Place of the file, which the caller has checked. Without one, a call can only be planned.
    """

    path: Path | None = None


class SwappedOutput:
    """An output `(*B, H, T, E)` in a new file that has the axes of heads and tokens swapped."""

    def __init__(self, path: Path, shape: tuple[int, ...], dtype: str) -> None:
        *batch, H, T, E = self.shape = shape
        self.dtype = np.dtype(dtype)
        self._file = NpyOutput.create(path, (*batch, T, H, E), self.dtype)
        self.path = self._file.path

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
