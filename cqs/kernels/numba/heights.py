"""How many rows a block of the compiled kernel has under a sparse mask. It computes all keys that any of them sees."""

from math import prod

import numpy as np

from cqs.kernels.numba.layers import FEW_LAYERS, costs_of, layered_cases, n_layers
from cqs.kernels.region import Region
from cqs.masks.algebra import cases_of
from cqs.schedule.block_sizes import BACKWARD_LANES, LEAST_STEP, LONGEST_VECTOR
from cqs.schedule.call_shape import may_scatter

__all__ = ["are_ranges_apart", "least_rows", "most_rows"]

_LEAST_STEP_OF_UNIONS = 4  # fewer rows compute the many keys that `| Causal()` shows more slowly than they save
_COST_ALONE = 8  # of a pair of a single row, in pairs of a full block
_SPAN_COST, _ROW_COST = 400, 4000  # the same of each of its spans, and of the row itself
_ROWS_A_SAMPLE, _MOST_SAMPLES = 512, 32
_LAYER_BYTES = 12  # in a table, for each row: two bounds, and more for the layers that the end of a chunk cuts


def least_rows(region: Region) -> int:
    """Return the fewest rows that are worth a block of their own under a block-sparse mask; see `row_blocks`.

    If `tables_of_steps` cannot analyse them, each block takes as long as computing a few dozen rows.
    """
    cases = cases_of(region.mask)
    if cases is None:
        return LEAST_STEP
    step = cases.blocks.query_step
    if step >= LEAST_STEP:
        return 1
    if not all(case.most_spans for case in cases.shown):
        return LEAST_STEP
    is_simple = cases.outside is None and cases.inside.has_spans
    return 1 if is_simple or step >= _LEAST_STEP_OF_UNIONS or _rows_share_little(region) else LEAST_STEP


def most_rows(region: Region, n_rows: int, most_bytes: int) -> int:
    """Return the most rows of a masked block: `n_rows`, unless spans are scattered, or too many for `most_bytes`."""
    cases = layered_cases(region)
    if cases is None:
        return 1 if are_ranges_apart(region) else n_rows
    n_fitting = most_bytes // (_LAYER_BYTES * n_layers(cases))
    # samples are as high as real blocks, which see more scattered keys the more rows they have
    if may_scatter(region.mask) and _spans_share_little(region, min(max(n_fitting, 2), BACKWARD_LANES)):
        return 1
    return min(n_fitting, n_rows) if n_layers(cases) > FEW_LAYERS and n_fitting >= LONGEST_VECTOR else n_rows


def are_ranges_apart(region: Region) -> bool:
    """Whether each row sees one span, which is so far from those of its neighbours that it is faster alone."""
    return region.mask.most_spans == 1 and may_scatter(region.mask) and _spans_share_little(region, BACKWARD_LANES)


def _rows_share_little(region: Region) -> bool:
    """Whether some rows of the last run take less time alone than together, where each computes the keys of all."""
    mask, run, keys = region.mask, region.queries[-1], region.key_hull
    rows = run[len(run) // 2 :][:LEAST_STEP]
    n_together = prod(mask.lead) * len(rows) * sum(map(len, mask.reach(rows, keys)))
    return _COST_ALONE * mask.count(rows, keys) < n_together


def _spans_share_little(region: Region, height: int) -> bool:
    """Whether rows take less time alone than together, in samples of `height` rows from all over the region."""
    mask, keys, n_rows = region.mask, region.key_hull, region.n_rows
    if region.n_columns * mask.most_spans <= _ROW_COST:
        return False
    n_samples, saved = min(-(-n_rows // _ROWS_A_SAMPLE), _MOST_SAMPLES), 0.0
    for n in range(n_samples):
        first = max(n_rows - height, 0) * (2 * n + 1) // (2 * n_samples)
        rows = max((part for _, part in region.query_runs(range(first, first + height))), key=len)
        starts, stops = spans = mask.all_spans(region.tokens_of(np.array(rows)), keys)
        alone = (_COST_ALONE * (stops - starts).sum() + _SPAN_COST * np.count_nonzero(starts < stops)) / len(rows)
        saved += (min(costs_of(spans, np.array([len(rows)]))) - alone) / n_samples
    return bool(saved * region.n_columns / len(keys) > _ROW_COST)
