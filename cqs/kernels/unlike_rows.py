"""Cuts between neighbouring rows that see very different keys: around global queries, and between packed caches."""

from collections.abc import Iterator
from itertools import pairwise

from cqs.kernels.region import Region
from cqs.masks import Mask
from cqs.masks.chosen_queries import MANY_KEYS
from cqs.masks.global_queries import ROWS_APART, global_parts, global_queries
from cqs.masks.packed_caches import LEAST_CACHE, borders_of_caches, packed_part
from cqs.schedule.block_sizes import FEW_LANES

__all__ = ["may_have_unlike_rows", "unlike_rows_apart"]

_BLOCK_PAIRS, _EDGE_PAIRS = 30_000, 2000  # that array code computes in the time of another block, and of its edges
_MOST_ROWS = 128  # that count in a block of array code; caches of 128 keys take longer apart


def may_have_unlike_rows(mask: Mask) -> bool:
    """Whether `unlike_rows_apart` may cut any rows under this mask. Low blocks of a layout are apart already."""
    return (packed_part(mask) is not None or bool(global_parts(mask))) and not 0 < mask.query_step <= FEW_LANES


def unlike_rows_apart(region: Region, blocks: list[range], is_compiled: bool) -> list[range]:
    """Cut consecutive blocks of rows further, where that saves time. `CallShape.n_unlike_blocks` bounds the cuts."""
    if not may_have_unlike_rows(region.mask):
        return blocks
    cuts = {blocks[0].start, *(rows.stop for rows in blocks)}
    for i, rows in region.query_runs(range(blocks[0].start, blocks[-1].stop)):
        shift = int(region.query_shifts[i, 1])
        queries = range(rows.start + shift, rows.stop + shift)
        for find in _around_global, _between_caches:
            cuts.update(query - shift for query in find(region, queries, is_compiled))
    return [range(*pair) for pair in pairwise(sorted(cuts))]


def _around_global(region: Region, queries: range, is_compiled: bool) -> Iterator[int]:
    mask, n_keys = region.mask, region.n_columns
    if n_keys < MANY_KEYS or not mask.has_edges:
        return
    runs = global_queries([part for part in global_parts(mask) if part.is_shared], queries, region.key_hull)
    of_run = ROWS_APART + (0 if is_compiled else (2 * _BLOCK_PAIRS + _EDGE_PAIRS * mask.n_edges) // n_keys)  # in rows
    if sum(len(run) + of_run for run in runs) < len(queries):
        yield from (end for run in runs for end in (run.start, run.stop))


def _between_caches(region: Region, queries: range, is_compiled: bool) -> Iterator[int]:
    least_keys = LEAST_CACHE if is_compiled else _BLOCK_PAIRS // min(len(queries), _MOST_ROWS)
    part, most = packed_part(region.mask), 2 * (region.n_columns // (least_keys * len(region.queries)))
    if part is not None and part.is_shared and most and len(queries) > 1:
        yield from borders_of_caches(part, queries, region.key_hull, least_keys, most, with_gaps=is_compiled)
