"""Visible pairs under the block-sparse layouts of many heads, counted in about the time for one.

Heads that differ only in their layouts are added up first. A pair that their rule shows then counts as often as there
are heads that have its block.
"""

from math import prod

import numpy as np

from cqs.masks.mask import MOST_SEGMENTS, Mask
from cqs.types import Booleans, Integers

__all__ = ["counts_in_layouts"]


def counts_in_layouts(
    layout: Booleans, sizes: tuple[int, int], rule: Mask, rows: range, cols: range, cuts: Integers
) -> Integers:
    """Return `counts_before` of `Blocks(layout, sizes) & rule`, for a rule that has `most_spans`."""
    lead, (height, width) = np.broadcast_shapes(layout.shape[:-2], rule.lead), sizes
    layout, of_rules = (
        np.broadcast_to(layout, lead + layout.shape[-2:]),
        (1,) * (len(lead) - len(rule.lead)) + rule.lead,
    )
    counts, order = np.zeros(len(cuts), np.int64), np.argsort(cuts)
    left, right = cols.start // width, -(-cols.stop // width)
    n_rows = max(min(MOST_SEGMENTS // max(right - left, len(cuts), 1) * height, MOST_SEGMENTS // rule.most_spans), 1)
    for index in np.ndindex(*of_rules) if cols and prod(lead) else ():
        heads = tuple(i if n > 1 else slice(None) for i, n in zip(index, of_rules, strict=True))
        for first in rows[::n_rows]:
            queries = np.arange(first, min(first + n_rows, rows.stop))
            part = layout[heads][..., first // height : queries[-1] // height + 1, left:right]
            n_heads = part.sum(axis=tuple(range(part.ndim - 2)), dtype=np.int64)
            spans, sorted_cuts = rule.at(index).all_spans(queries, cols) - left * width, cuts[order] - left * width
            counts[order] += _counts(n_heads, width, queries // height - first // height, spans, sorted_cuts)
    return counts


def _counts(n_heads: Integers, width: int, steps: Integers, spans: Integers, cuts: Integers) -> Integers:
    """Count the pairs of some spans `(2, m, n)` before each of the sorted cuts.

    `n_heads` have each block of `width` keys, and `steps` are the rows of blocks that the n queries are in.
    """
    in_earlier = (n_heads.cumsum(axis=1) - n_heads) * width

    def before(step: Integers, keys: Integers) -> Integers:
        block = np.minimum(keys // width, n_heads.shape[1] - 1)
        n_pairs: Integers = in_earlier[step, block] + n_heads[step, block] * (keys - block * width)
        return n_pairs

    # a span has the pairs before its stop, or the cut if that comes first, less those before its start
    is_seen = spans[0] < spans[1]
    ends, steps = spans[:, is_seen].ravel(), np.tile(np.broadcast_to(steps, is_seen.shape)[is_seen], 2)
    signs, next_cut = np.repeat([-1, 1], len(ends) // 2), cuts.searchsorted(ends)
    of_ends, n_open = np.zeros(len(cuts) + 1, np.int64), np.zeros((len(n_heads), len(cuts) + 1), np.int64)
    np.add.at(of_ends, next_cut, signs * before(steps, ends))
    np.add.at(n_open, (steps, next_cut), -signs)
    of_cuts = n_open.cumsum(axis=1)[:, :-1] * before(np.arange(len(n_heads))[:, None], cuts)
    counts: Integers = of_ends.cumsum()[:-1] + of_cuts.sum(axis=0)
    return counts
