"""How to compute an array that shows few pairs, given that the loops gather keys which all rows of a block share."""

from collections.abc import Iterator, Sequence
from itertools import islice
from math import prod
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from cqs.broadcasting import index_before_broadcast
from cqs.kernels.numba.arrays import MaskArray
from cqs.kernels.region import Region
from cqs.masks.algebra import outline_of
from cqs.masks.mask import MOST_SEGMENTS
from cqs.masks.runs import in_both, merged
from cqs.schedule.block_sizes import LONGEST_VECTOR, PANEL, TILE_KEYS
from cqs.schedule.call_shape import pays_for_a_block
from cqs.storage import Storage
from cqs.types import Booleans, Integers

__all__ = ["are_rows_better_alone", "share_shown"]

_PAIRS_A_SAMPLE, _SAMPLES, _MOST_RUNS = 1 << 22, 8, 4
_FEW_PAIRS = 1 << 17  # of a call; samples would take as long
_HEAD_STEP, _ROW_STEP = 0.618034, 0.414214  # of all; steps of an eighth would find the same head of each batch entry
# Times of a single row, in pairs of a full block: between those of the forward and the backward pass on Zen 3
_ROW_COST, _BOOLEAN_COST, _KEY_COST, _PAIR_COST = 500, 0.03, 20, 1.5
_SEARCH_COST = 0.1  # the same for a pair of a panel, to find out that it is in no list


class _Sample(NamedTuple):
    """A panel of one head, and some runs of the keys in its reach."""

    rows: npt.NDArray[Any]  # of the array
    runs: Sequence[range]
    weight: float  # number of runs that each stands for


def are_rows_better_alone(region: Region, array: MaskArray, n_heads: int, n_joined: int) -> bool:
    """Whether single rows of `n_joined` heads take less time than panels, which compute each tile that any row sees.

    `region` has the rest of the mask, and `n_heads` are all heads of the call. A wrong yes may cost eight times the
    time, so it takes all samples. For a no, a small call takes few.
    """
    n_pairs = n_heads * region.n_rows * region.n_columns
    is_small = region.n_rows <= 1 or n_pairs < _FEW_PAIRS or not pays_for_a_block(region.n_columns, n_joined)
    if array.is_of_keys or is_small:
        return False
    if array.storage is Storage.TRANSPOSED:  # a row would read a cache line for each key
        return False
    of_key, saved = _KEY_COST + _PAIR_COST * n_joined, 0.0
    # a single row reads all its booleans, but skips what is not in its list, which a panel has to search
    count, of_hidden = (_of_lists, -_SEARCH_COST) if array.list_length else (_of_booleans, _BOOLEAN_COST)
    for n, (rows, runs, weight) in enumerate(_samples(region, array), 1):
        n_rows, n_keys = len(rows), weight * sum(map(len, runs))
        pairs_shown, keys_in_tiles = zip(*(count(rows, keys) for keys in runs), strict=True)
        n_by_rules = min(array.band_keys + array.n_sinks, n_keys)
        n_seen = weight * sum(pairs_shown) + n_rows * n_by_rules
        n_computed = min(weight * sum(keys_in_tiles) + n_by_rules, n_keys)
        saved += max(n_rows * n_joined, LONGEST_VECTOR // 2) * n_computed
        saved -= n_rows * (_ROW_COST + of_hidden * n_keys) + of_key * n_seen
        if saved <= 0 and n * _PAIRS_A_SAMPLE >= n_pairs:
            break
    return bool(saved > 0)


def share_shown(region: Region, array: MaskArray) -> float:
    """Estimate which share of the pairs under the mask of `region` an array shows, with its band and sinks."""
    if array.list_length:
        return array.most_shown / max(region.n_columns, 1)
    n_samples = -(-prod(array.elements.shape[:-2]) * region.n_rows * region.n_columns // _FEW_PAIRS)
    rows = [x.rows[0, keys.start : keys.stop] for x in islice(_samples(region, array), n_samples) for keys in x.runs]
    by_rules = (array.band_keys + array.n_sinks) / max(region.n_columns, 1)
    return float(sum(map(np.count_nonzero, rows)) / max(sum(map(len, rows)), 1) + by_rules)


def _samples(region: Region, array: MaskArray) -> Iterator[_Sample]:
    """Yield samples of various heads."""
    rules, elements, all_keys = outline_of(region.mask), array.elements, merged(list(region.keys))
    lead = np.broadcast_shapes(rules.lead, elements.shape[:-2], (1,))
    for n in range(_SAMPLES):
        head = tuple(map(int, np.unravel_index(int(n * _HEAD_STEP % 1 * prod(lead)), lead)))
        first = int((0.5 + n * _ROW_STEP) % 1 * max(region.n_rows - PANEL, 0))
        rows = max((part for _, part in region.query_runs(range(first, first + PANEL))), key=len)
        token = int(region.tokens_of(np.array([rows.start]))[0])
        runs = in_both(all_keys, rules.at(head).reach(range(token, token + len(rows)), region.key_hull))
        if runs:
            panel = elements[index_before_broadcast(head, elements.shape[:-2])][token : token + len(rows)]
            some = runs[:: -(-len(runs) // _MOST_RUNS)]
            yield _Sample(panel, some, len(runs) / len(some))


def _of_lists(rows: Integers, keys: range) -> tuple[int, float]:
    """Estimate how many pairs a panel sees of some keys, and how many of these it computes: all in between."""
    some = rows[:: -(-rows.size // MOST_SEGMENTS)]
    seen = some[(keys.start <= some) & (some < keys.stop)]
    return seen.size * len(rows) // len(some), int(np.ptp(seen)) + LONGEST_VECTOR if seen.size else 0


def _of_booleans(rows: Booleans, keys: range) -> tuple[int, float]:
    """Return how many pairs a panel sees of some keys, and its `_keys_in_tiles`."""
    panel = rows[:, keys.start : keys.stop]
    return int(np.count_nonzero(panel)), _keys_in_tiles(panel)


def _keys_in_tiles(panel: Booleans) -> float:
    """Estimate how many keys a panel computes: in each tile, from the first that any row sees to the last."""
    n_seen = np.add.reduceat(panel.any(axis=0).view(np.uint8), np.arange(0, panel.shape[1], TILE_KEYS), dtype=np.uint8)
    n_seen = n_seen[n_seen > 0].astype(float)
    return float((TILE_KEYS * (n_seen - 1) / (n_seen + 1) + LONGEST_VECTOR).sum())
