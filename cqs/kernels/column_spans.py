"""What the rows of a region see, as a few spans of columns each, for a kernel that knows no masks."""

import numpy as np
import numpy.typing as npt

from cqs.kernels.region import Region
from cqs.types import Integers

__all__ = ["column_spans", "most_column_spans"]


def column_spans(region: Region) -> npt.NDArray[np.int32]:
    """Return the first column and the stop of the spans that each row sees, `(spans, rows, 2)`.

    The spans of a row are disjoint, and any may be empty. The mask must have `most_spans` and be the same for all
    heads, and the runs of keys must ascend. O(rows) for each span.

    >>> from cqs.masks import Causal
    >>> region = Region((range(1, 2), range(11, 12)), (range(3), range(10, 13)), Causal())
    >>> column_spans(region).tolist()
    [[[0, 2], [0, 5]]]
    """
    if region.is_masked:
        spans = _as_columns(region, region.mask.all_spans(region.query_tokens, region.key_hull))
    else:
        spans = np.broadcast_to(np.array([0, region.n_columns])[:, None, None], (2, 1, region.n_rows))
    if region.foreign:
        first, stop = np.repeat(_owned_spans(region), list(map(len, region.queries)), axis=-1)
        spans = np.clip(spans[:, :, None], first, stop).reshape(2, -1, region.n_rows)
    return np.ascontiguousarray(spans.transpose(1, 2, 0), dtype=np.int32)


def most_column_spans(region: Region) -> int:
    """Return a bound of the spans that `column_spans` has for a region, or for a part of it."""
    return max(region.mask.most_spans, 1) * (_owned_spans(region).shape[1] if region.foreign else 1)


def _as_columns(region: Region, tokens: Integers) -> Integers:
    """Return how many columns have a key before each token."""
    if len(region.keys) == 1:
        return np.clip(tokens - region.keys[0].start, 0, region.n_columns)
    starts, sizes = region.key_starts
    runs = np.maximum(np.searchsorted(starts, tokens, side="right") - 1, 0)
    columns: Integers = (np.cumsum(sizes) - sizes)[runs] + np.clip(tokens - starts[runs], 0, sizes[runs])
    return columns


def _owned_spans(region: Region) -> Integers:
    """Return the spans of columns that are not foreign to each run of queries, `(2, spans, runs)`."""
    edges = np.diff(region.owned, axis=1, prepend=False, append=False)
    n_spans = max(int(edges.sum(axis=1).max()) // 2, 1)
    columns = np.cumulative_sum(region.key_starts[1], include_initial=True)
    found = np.sort(np.where(edges, columns, region.n_columns), axis=1)
    return found[:, : 2 * n_spans].reshape(-1, n_spans, 2).T
