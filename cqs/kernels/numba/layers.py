"""The spans that rows see under each case of a mask; see `cqs.masks.cases`.

The n-th spans of all rows under one case form a *layer*, and each layer has pieces of its own. Pieces of two layers may
share keys, but no row sees a key in both.
"""

import numpy as np

from cqs.kernels.region import Region
from cqs.masks import NoMask
from cqs.masks.algebra import cases_of
from cqs.masks.cases import Cases
from cqs.masks.runs import MOST_GAP
from cqs.masks.spans import FEW_SPANS
from cqs.schedule.block_sizes import PANEL
from cqs.types import Integers

__all__ = ["FEW_LAYERS", "costs_of", "hulls_of", "layered_cases", "layers_of", "n_layers"]

FEW_LAYERS = 2 * FEW_SPANS  # for which any block has the memory
_SHORT = 1024  # keys
_FAR = np.iinfo(np.int64).max
_FLAG_COST = 3  # keys that are computed in the time of one for which the mask is also evaluated
_BLOCK_COST, _GAP_COST = 1024, 512  # keys that are computed while the mask is asked about a block, or a run after a gap


def layered_cases(region: Region) -> Cases | None:
    """Return `cases_of`, or the one case of a mask that has several spans and no blocks.

    None for many spans in a short sequence: layers would compute its keys several times, while one table of flags
    serves all heads of a batch.
    """
    mask = region.mask
    if mask.most_spans > FEW_SPANS and region.key_hull.stop <= _SHORT:
        return None
    return cases_of(mask) or (Cases(NoMask(), mask, None) if mask.most_spans > 1 else None)


def n_layers(cases: Cases) -> int:
    """Return the number of layers under all cases."""
    return sum(case.most_spans or 1 for case in cases.shown)


def layers_of(cases: Cases, queries: Integers, cols: range, heights: Integers) -> tuple[Integers, list[bool]] | None:
    """Return `all_spans` under both cases, `(2, layers, queries)`, and which layers are inside.

    None if they are unknown, or if it is faster to ask the mask about each block.
    """
    of_cases, are_inside = [], []
    for case, is_inside in zip(cases.shown, (True, False), strict=False):
        if (spans := (case.all_spans if case.most_spans else case.spans)(queries, cols)) is None:
            return None
        spans = spans.reshape(2, -1, len(queries))
        if spans.shape[1] > (1 if case.arrays else FEW_SPANS) and len(heights) < len(queries):
            by_layers, by_asking = costs_of(spans, heights)
            if by_asking < by_layers:
                return None
        of_cases.append(spans)
        are_inside += [is_inside] * spans.shape[1]
    return np.concatenate(of_cases, axis=1) if len(of_cases) > 1 else of_cases[0], are_inside


def costs_of(spans: Integers, heights: Integers) -> tuple[float, float]:
    """Estimate the time for blocks of rows, in keys of each row: by layers, and by asking the mask about each block.

    A panel computes each layer from its first key to its last. That includes the gaps between scattered spans, and a
    key is computed many times if layers are close. The second time is only a lower bound if it is the longer one.
    """
    places, n_blocks = np.cumsum(heights) - heights, len(heights)
    panels = np.flatnonzero((np.arange(spans.shape[2]) - np.repeat(places, heights)) % PANEL == 0)
    first, last = hulls_of(spans, panels)[0]
    by_layers = np.maximum(last - first, 0).sum() / len(panels)
    slowness = max(spans.shape[1] / FEW_SPANS, 1)  # each rule has to be asked
    if by_layers <= slowness * _BLOCK_COST:
        return by_layers, slowness * _BLOCK_COST
    shifts = np.repeat(np.arange(n_blocks) * (last.max() + MOST_GAP + 1), heights)  # lay the blocks end to end
    starts, stops = (np.sort((x + shifts)[spans[0] < spans[1]]) for x in spans)
    gaps = starts[1:] - stops[:-1]
    gaps = gaps[gaps > MOST_GAP]
    n_keys = (stops[-1] - starts[0] - gaps.sum()) / n_blocks
    return by_layers, slowness * (_FLAG_COST * n_keys + max(_BLOCK_COST, _GAP_COST * len(gaps) / n_blocks))


def hulls_of(spans: Integers, places: Integers) -> tuple[Integers, Integers]:
    """Return the keys that some row of each block sees, and those that every row sees, `(2, layers, blocks)` each.

    These are the first key and the one after the last. `places` are the positions of the blocks' first rows.
    """
    first, last = spans
    first, last = np.where(first < last, first, _FAR), np.where(first < last, last, 0)
    some = np.stack([np.minimum.reduceat(first, places, 1), np.maximum.reduceat(last, places, 1)])
    return some, np.stack([np.maximum.reduceat(first, places, 1), np.minimum.reduceat(last, places, 1)])
