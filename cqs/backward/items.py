"""How work, and the sums for the gradient of a bias, are described to the compiled backward pass."""

import numpy as np

from cqs.kernels import Region
from cqs.masks.runs import merged
from cqs.scores import Relative, Scores
from cqs.types import Array, Integers

__all__ = ["BIAS", "BLOCKS", "items_of", "place_of", "sums_in_reach"]

BLOCKS, BIAS = slice(4, 6), 6  # columns of items, after those of their heads; see `items_of`
_FEW_SUMS = 1 << 18  # that are cleared and added in less time than it takes to ask a mask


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


def sums_in_reach(region: Region, rows: range, n_sums: int) -> list[slice]:
    """Return which of the sums for each key, or for each distance, get terms from some rows."""
    scores = region.scores
    if n_sums <= _FEW_SUMS or region.mask.most_seen >= region.n_columns:
        return [slice(None)]
    runs = list(region.seen(rows, may_evaluate=False))
    if scores is not None and isinstance(scores.bias, Relative):
        tokens, centre = region.tokens_of(np.arange(rows.start, rows.stop)), scores.n_queries - 1
        least, most = centre - int(tokens.max()), centre - int(tokens.min())
        runs = [range(keys.start + least, keys.stop + most) for run in runs for _, keys in region.key_runs(run)]
    return [slice(run.start, run.stop) for run in merged(runs)]
