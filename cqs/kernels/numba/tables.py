"""Integer arrays that the compiled kernel takes: where arrays are in memory, and which keys the rows of blocks see."""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from math import prod
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from cqs.kernels.contract import KeyChunk
from cqs.kernels.numba.flags import Words
from cqs.kernels.numba.modules import compiled
from cqs.schedule.call_shape import CallShape
from cqs.schedule.task import even_cuts
from cqs.types import Integers

__all__ = [
    "ALL_SEEN",
    "BFLOAT16",
    "BOUNDED",
    "FLAGGED",
    "FLOAT16",
    "FLOAT32",
    "FLOAT64",
    "KINDS",
    "Tables",
    "address_of",
    "groups_up_to",
    "heads_together",
    "places",
    "places_of_keys",
    "places_of_runs",
]

FLOAT32, FLOAT16, BFLOAT16, FLOAT64 = 0, 1, 2, 3
KINDS = {"float32": FLOAT32, "float16": FLOAT16, "bfloat16": BFLOAT16, "float64": FLOAT64}
_UNCONVERTED = {FLOAT32: "float32", FLOAT64: "float64"}
ALL_SEEN, BOUNDED, FLAGGED = 0, 1, 2  # how a table describes which keys of a run the rows see


def places(arrays: Sequence[npt.NDArray[Any]], kind: int) -> Integers:
    """Return where the matrices of arrays `(*B, H, rows, width)` are in memory, `(batch, arrays, 6)`.

    For each batch entry, the six numbers are the address of the first element, the strides between heads, rows and
    elements in bytes, the dtype code and the width.
    """
    reading = compiled("reading", _UNCONVERTED[kind]) if kind in _UNCONVERTED and arrays[0].ndim == 3 else None
    place = address_of if reading is None else reading.place
    rows = [(place(x), *x.strides[-3:], kind, x.shape[-1]) for x in arrays]
    numbers = np.array(rows, np.int64)[None]
    batch = arrays[0].shape[:-3]
    if prod(batch) != 1:
        numbers = np.repeat(numbers, prod(batch), axis=0)
        strides = np.array([x.strides[:-3] for x in arrays], np.int64)
        numbers[:, :, 0] += (strides @ np.indices(batch).reshape(len(batch), -1)).T
    return numbers


def places_of_keys(chunks: Sequence[KeyChunk], kind: int) -> Integers:
    """Return `places` of keys and values, or of arrays of the same shapes, as `(batch, chunks, 2, 6)`."""
    numbers = places([array for chunk in chunks for array in chunk], kind)
    return numbers.reshape(-1, len(chunks), 2, numbers.shape[-1])


def places_of_runs(whole: Integers, starts: Integers) -> Integers:
    """Return the `places_of_keys` of the parts of a single chunk that begin at these keys."""
    numbers = whole.repeat(len(starts), axis=1)
    numbers[..., 0] += whole[..., 2] * starts[:, None]
    return numbers


def address_of(array: npt.NDArray[Any]) -> int:
    """Return the address of the first element."""
    address: int = array.__array_interface__["data"][0]
    return address


@lru_cache(maxsize=64)
def heads_together(shape: CallShape, most: int) -> Integers:
    """Return the heads that are computed together: at most `most` query heads that share a key head.

    The array is cached and must not be modified.

    Returns
    -------
    int64, `(key heads of all batch entries, n, 4)`
        Batch entry, key head, first query head and number of query heads, for each of the n groups of a key head.
    """
    cuts = even_cuts(shape.shared, max(most, 1))
    groups = np.empty((shape.batch * shape.kv_heads, len(cuts), 4), np.int64)
    entries, kv_heads = np.divmod(np.arange(len(groups)), shape.kv_heads)
    groups[..., 0], groups[..., 1] = entries[:, None], kv_heads[:, None]
    groups[..., 2] = kv_heads[:, None] * shape.shared + [cut.start for cut in cuts]
    groups[..., 3] = list(map(len, cuts))
    return groups


class Tables(NamedTuple):
    """What some blocks of rows see. A table holds all of it, or a part of what a single block sees.

    Parameters
    ----------
    blocks : int64, `(n, 4)`
        First row of each block and the one after the last; its first piece and the one after the last.
    pieces : int64, `(m, 6)`
        Runs of keys: chunk, first key in it, number of keys, kind (ALL_SEEN, BOUNDED or FLAGGED), offset in `bounds` or
        `words`, and the token number of the first key, which is 0 if the region has no `scores`.
    bounds : int32
        For each BOUNDED piece, the first key that each row of the block sees and the one after the last, `(2, rows)`,
        counted from the first key of the piece.
    words : uint32
        For each FLAGGED piece, which keys each row sees, `(words, rows)`; see `cqs.kernels.numba.flags`.
    begins, ends : bool
        Whether the table has the first pieces of its blocks, and whether it has the last.
    """

    blocks: Integers
    pieces: Integers
    bounds: npt.NDArray[np.int32]
    words: Words
    begins: bool
    ends: bool

    @property
    def n_bytes(self) -> int:
        """Size of the arrays in bytes."""
        return sum(x.nbytes for x in (self.blocks, self.pieces, self.bounds, self.words))

    def n_rows(self, runs: Integers) -> Integers:
        """Return the rows of runs of blocks, `(n,)`, given the first block of each and the one after its last."""
        rows_before = np.zeros(len(self.blocks) + 1, np.int64)
        (self.blocks[:, 1] - self.blocks[:, 0]).cumsum(out=rows_before[1:])
        n_rows: Integers = rows_before[runs[:, 1]] - rows_before[runs[:, 0]]
        return n_rows

    @property
    def n_keys(self) -> Integers:
        """Number of keys that are computed for each block, `(n,)`."""
        keys_before = np.concatenate([[0], self.pieces[:, 2].cumsum()])
        n_keys: Integers = keys_before[self.blocks[:, 3]] - keys_before[self.blocks[:, 2]]
        return n_keys

    def split(self, most_keys: int) -> Iterator[Tables]:
        """Yield views with consecutive blocks whose `n_keys` sum to at most `most_keys`, or with a single block."""
        for some in groups_up_to(self.n_keys, most_keys):
            yield self._replace(blocks=self.blocks[some.start : some.stop])


def groups_up_to(sizes: Integers, most: int) -> Iterator[range]:
    """Yield consecutive indices whose sizes sum to at most `most`. A larger size is a group of its own.

    >>> list(groups_up_to(np.array([2, 3, 9, 1]), 5))
    [range(0, 2), range(2, 3), range(3, 4)]
    """
    sums, start = sizes.cumsum(), 0
    while start < len(sizes):
        stop = max(int(sums.searchsorted(sums[start] - sizes[start] + most, side="right")), start + 1)
        yield range(start, stop)
        start = stop
