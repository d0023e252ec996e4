"""How to compute an array that shows few pairs, given that the loops gather keys which all rows of a block share."""

from collections.abc import Iterator
from math import prod

import numpy as np

from cqs.broadcasting import index_before_broadcast
from cqs.kernels.numba.arrays import MaskArray
from cqs.kernels.region import Region
from cqs.masks.algebra import outline_of
from cqs.masks.runs import in_both, merged
from cqs.schedule.block_sizes import LONGEST_VECTOR, PANEL, TILE_KEYS
from cqs.schedule.call_shape import FEW_KEYS_OF_A_ROW
from cqs.types import Booleans

__all__ = ["are_rows_better_alone", "share_shown"]

_PAIRS_A_SAMPLE, _MOST_SAMPLES, _MOST_RUNS = 1 << 20, 8, 4
_GOLDEN = 0.618034  # equal steps would find the same head of each batch entry
# Times of a single row, in pairs of a full block: between those of the forward and the backward pass on Zen 3
_ROW_COST, _BOOLEAN_COST, _KEY_COST, _PAIR_COST = 500, 0.03, 15, 1.5


def are_rows_better_alone(region: Region, array: MaskArray, n_heads: int) -> bool:
    """Whether single rows of `n_heads` heads take less time than panels, which compute each tile that any row sees.

    `region` has the rest of the mask.
    """
    if array.is_of_keys or region.n_rows <= 1 or region.n_columns <= FEW_KEYS_OF_A_ROW:
        return False
    of_key, saved = _KEY_COST + _PAIR_COST * n_heads, 0.0
    for parts, weight in _samples(region, array):
        n_rows, n_keys = len(parts[0]), weight * sum(part.shape[1] for part in parts)
        n_by_rules = min(array.band_keys + array.n_sinks, n_keys)
        n_seen = weight * sum(map(np.count_nonzero, parts)) + n_rows * n_by_rules
        n_computed = min(weight * sum(map(_keys_in_tiles, parts)) + n_by_rules, n_keys)
        saved += max(n_rows * n_heads, LONGEST_VECTOR // 2) * n_computed
        saved -= n_rows * (_ROW_COST + _BOOLEAN_COST * n_keys) + of_key * n_seen
    return bool(saved > 0)


def share_shown(region: Region, array: MaskArray) -> float:
    """Estimate which share of the pairs under the mask of `region` an array shows, with its band and sinks."""
    rows = [part[0] for parts, _ in _samples(region, array) for part in parts]
    by_rules = (array.band_keys + array.n_sinks) / max(region.n_columns, 1)
    return float(sum(map(np.count_nonzero, rows)) / max(sum(map(len, rows)), 1) + by_rules)


def _samples(region: Region, array: MaskArray) -> Iterator[tuple[list[Booleans], float]]:
    """Yield views of an array for panels of various heads: some runs of keys in reach, and how many each stands for."""
    rules, booleans, all_keys = outline_of(region.mask), array.booleans, merged(list(region.keys))
    lead = np.broadcast_shapes(rules.lead, booleans.shape[:-2], (1,))
    n_samples = min(-(-prod(lead) * region.n_rows * region.n_columns // _PAIRS_A_SAMPLE), _MOST_SAMPLES)
    for n in range(n_samples):
        head = tuple(map(int, np.unravel_index(int(n * _GOLDEN % 1 * prod(lead)), lead)))
        first = max(region.n_rows - PANEL, 0) * (2 * n + 1) // (2 * n_samples)
        rows = max((part for _, part in region.query_runs(range(first, first + PANEL))), key=len)
        token = int(region.tokens_of(np.array([rows.start]))[0])
        runs = in_both(all_keys, rules.at(head).reach(range(token, token + len(rows)), region.key_hull))
        if runs:
            panel = booleans[index_before_broadcast(head, booleans.shape[:-2])][token : token + len(rows)]
            some = runs[:: -(-len(runs) // _MOST_RUNS)]
            yield [panel[:, keys.start : keys.stop] for keys in some], len(runs) / len(some)


def _keys_in_tiles(panel: Booleans) -> float:
    """Estimate how many keys a panel computes: in each tile, from the first that any row sees to the last."""
    n_seen = np.add.reduceat(panel.any(axis=0).view(np.uint8), np.arange(0, panel.shape[1], TILE_KEYS), dtype=np.uint8)
    n_seen = n_seen[n_seen > 0].astype(float)
    return float((TILE_KEYS * (n_seen - 1) / (n_seen + 1) + LONGEST_VECTOR).sum())
