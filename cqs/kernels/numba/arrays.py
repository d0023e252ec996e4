"""Booleans or lists of keys that the compiled loops read from where they are, and when that is faster than tables."""

from dataclasses import replace
from functools import reduce
from math import prod
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from cqs.kernels.numba.seen import MOST_KEYS
from cqs.kernels.region import Region
from cqs.masks import Causal, Coverage, Dense, KeyLists, Mask, NoMask, Or, Sinks, SlidingWindow
from cqs.masks.algebra import intersection, parts_of
from cqs.masks.bands import FARTHEST
from cqs.schedule.block_sizes import PANEL
from cqs.scores import Scores
from cqs.storage import Storage
from cqs.types import Integers

__all__ = ["MaskArray", "without_array"]

_SHORT_PAIRS = 1 << 18  # of a head; for fewer, Python takes longer than what tables save
_FEW_ROWS = 16  # as when several tokens are decoded at a time
_LONG_LIST = 128  # keys, whose spans take longer to put into tables than a row of booleans
_TABLE_READINGS = 2  # making tables takes as long as this many heads take to read the array
_ROW_PAIRS = 30_000  # and for each row, as long as reading this many pairs
_SAMPLES, _STEP = 34, 21  # Fibonacci numbers, whose lattice spreads samples evenly


class MaskArray(NamedTuple):
    """The union of an array, a band and sinks. The band shows query i `band_keys` keys from `i + band_start` on."""

    elements: npt.NDArray[Any]  # booleans `(..., T, S)`, or the indices of `KeyLists`
    storage: Storage  # see `Dense.storage`
    band_starts: Integers = np.zeros((), np.int64)  # contiguous; broadcasts to `(*B, H)`
    band_keys: int = 0
    n_sinks: int = 0

    @classmethod
    def of(cls, mask: Mask) -> MaskArray | None:
        """Return the array that a mask consists of, if any."""
        if type(mask) is KeyLists:
            return cls(mask.indices, Storage.PLAIN)
        return cls(mask.array, mask.storage) if type(mask) is Dense else None

    @property
    def list_length(self) -> int:
        """K of `KeyLists`; 0 for booleans."""
        return 0 if self.elements.dtype == bool else int(self.elements.shape[-1])

    @property
    def most_shown(self) -> int:
        """Most keys that lists, band and sinks show to a query."""
        return self.list_length + self.band_keys + self.n_sinks

    @property
    def is_of_keys(self) -> bool:
        """Whether all queries have the same row of the array."""
        return self.elements.strides[-2] == 0

    @property
    def is_union(self) -> bool:
        """Whether there is a band or a sink."""
        return self.band_keys > 0 or self.n_sinks > 0


def without_array(region: Region, n_heads: int) -> tuple[Region, MaskArray | None]:
    """Return a region without an array of its mask that the loops should read, and that array, or None.

    The loops find its rows and columns as they find those of a bias. So the region then has `scores`. `n_heads` are
    the query heads of all batch entries of the call.
    """
    is_only_rules = region.mask.has_edges and not region.mask.n_edges  # which counts those of arrays
    parts = [] if is_only_rules else parts_of(region.mask)
    found = [(*split, n) for n, part in enumerate(parts) if (split := _split(part))]
    for array, rules, n in sorted(found, key=lambda x: _rank(x[0])):
        if _is_readable(array, region) and _is_worth_reading(array, region, n_heads):
            rest = intersection([*parts[:n], *parts_of(rules), *parts[n + 1 :]])
            return replace(region, mask=rest, scores=region.scores or Scores()), array
    return region, None


def _rank(array: MaskArray) -> int:
    """Order arrays by the cost of not reading them: lists have spans, and `without_hidden_keys` takes those of keys."""
    if array.list_length:
        return -1 if array.list_length >= _LONG_LIST else 1
    return 2 if array.is_of_keys and not array.is_union else 0


def _split(mask: Mask) -> tuple[MaskArray, Mask] | None:
    """Write a mask as the intersection of a `MaskArray` and rules, if possible.

    `array & causal | window` is `(array | window) & (causal | window)`.
    """
    if not isinstance(mask, Or):
        return None if (array := MaskArray.of(mask)) is None else (array, NoMask())
    sinks = [part for part in mask.parts() if type(part) is Sinks]
    bands = [part for part in mask.parts() if type(part) is SlidingWindow or type(part) is Causal]
    others = [part for part in mask.parts() if type(part) not in (Sinks, SlidingWindow, Causal)]
    if len(others) != 1 or len(bands) > 1 or others[0].hides_nothing:
        return None
    first, *rules = sorted(parts_of(others[0]), key=lambda part: (part.has_edges, type(part) is not KeyLists))
    if (array := MaskArray.of(first)) is None or not all(rule.has_edges for rule in rules):
        return None
    array = array._replace(n_sinks=max((part.n for part in sinks), default=0))
    for band in bands:
        left, right = (band.left, band.right) if isinstance(band, SlidingWindow) else (2 * FARTHEST, 0)
        starts = np.reshape(np.array(band.offset, np.int64) - left, band.lead)
        array = array._replace(band_starts=np.asarray(starts), band_keys=left + 1 + right)
    return array, reduce(Or, [*sinks, *bands], intersection(rules)) if rules else NoMask()


def _is_readable(array: MaskArray, region: Region) -> bool:
    """Return whether an array has a boolean for each key or lists, and all tokens. The loops read by address."""
    T, S = array.elements.shape[-2:]
    has_tokens = all(run.stop <= T for run in region.queries) and (array.list_length > 0 or region.key_hull.stop <= S)
    return array.elements.strides[-1] != 0 and array.elements.size > 0 and has_tokens


def _is_worth_reading(array: MaskArray, region: Region, n_heads: int) -> bool:
    """Return whether reading an array is faster than tables.

    Each head reads all of its pairs. Tables take longer to make, but serve all heads that share the array, and cost
    nothing more where tiles are full or empty.
    """
    if array.list_length:
        return region.n_columns <= MOST_KEYS  # else each row would need several tables
    mask, n_pairs = Dense(array.elements), region.n_rows * region.n_columns
    if array.is_of_keys:
        # `without_hidden_keys` needs a call for each array, but clears NaN also where a bias keeps keys in their places
        has_bias = region.scores is not None and region.scores.bias is not None
        return array.is_union or (not mask.is_shared and (region.n_rows <= _FEW_ROWS or not has_bias))
    if not region.is_masked:
        return False
    n_sharing = n_heads // prod(mask.lead)
    is_short = n_pairs * (1 if array.storage is Storage.PLAIN else n_sharing) <= _SHORT_PAIRS
    if array.storage is Storage.STRIDED:  # each head would read each boolean by itself
        are_few = n_sharing <= 1
    else:
        are_few = (n_sharing - _TABLE_READINGS) * region.n_columns < _ROW_PAIRS
    return is_short or are_few or _is_irregular(mask, region)


def _is_irregular(mask: Dense, region: Region) -> bool:
    """Return whether more than a quarter of some tiles of the first head are partly visible."""
    of_head, n_partial = mask.at((0,) * len(mask.lead)), 0
    for n in range(_SAMPLES):
        row, column = region.n_rows * n // _SAMPLES, region.n_columns * (n * _STEP % _SAMPLES) // _SAMPLES
        rows, columns = (range(x - x % PANEL, x - x % PANEL + PANEL) for x in (row, column))  # aligned like blocks
        *_, queries, keys = next(region.rectangles(rows, [columns]))
        n_partial += of_head.classify(queries, keys) is Coverage.PARTIAL
    return n_partial > _SAMPLES // 4
