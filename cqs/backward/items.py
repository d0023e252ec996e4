"""How work, and the sums for the gradient of a bias, are described to the compiled backward pass."""

import numpy as np

from cqs.scores import Relative, Scores
from cqs.types import Array, Integers

__all__ = ["BIAS", "BLOCKS", "items_of", "place_of"]

BLOCKS, BIAS = slice(4, 6), 6  # columns of items, after those of their heads; see `items_of`


def items_of(heads: Integers, n_blocks: int) -> Integers:
    """Return items of the loops, `(n, 7)`, for heads `(n, 4)` that each compute the first blocks of a table."""
    items = np.zeros((len(heads), 7), np.int64)
    items[:, :4], items[:, BLOCKS] = heads, (0, n_blocks)
    return items


def place_of(sums: Array, scores: Scores | None) -> tuple[int, int, int]:
    """Return the address of `sums` for the first query and key, and its strides in bytes between queries and keys."""
    address = sums.__array_interface__["data"][0]
    row, item = (stride if n > 1 else 0 for n, stride in zip(sums.shape, sums.strides, strict=True))
    if scores is not None and isinstance(scores.bias, Relative):
        return address + (scores.n_queries - 1) * item, -item, item
    return address, row, item
