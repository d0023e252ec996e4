"""Blocks that see whole runs of keys share one table, which says the same as tables that ask about every row."""

from collections.abc import Iterable

import pytest

import cqs
from cqs.kernels.blocks import row_blocks
from cqs.kernels.numba.seen import BlockTables
from cqs.kernels.numba.spans import table_of_spans
from cqs.kernels.numba.tables import Tables
from cqs.kernels.region import Region
from cqs.masks import Causal, Documents, Mask, NoMask, SlidingWindow

N, MANY = 16384, 10**6


def of_a_task(mask: Mask, workers: int, index: int) -> tuple[Region, list[int], list[range]]:
    """Return the region of a task's first kernel call, the sizes of its chunks, and its blocks."""
    plan = cqs.plan(*[(1, N, 64)] * 3, workers=workers, mask=mask)
    region = Region.of(plan.task(index).bundles[0], plan.problem, None)
    return region, list(map(len, region.keys)), row_blocks(region, 96, 96)


def seen(tables: Iterable[Tables]) -> list[tuple[int, int, list[list[int]]]]:
    """Return the rows of each block, and chunk, first key, number of keys and kind of its pieces."""
    return [(start, stop, t.pieces[first:end, :4].tolist()) for t in tables for start, stop, first, end in t.blocks]


@pytest.mark.parametrize("mask", [NoMask(), Causal(), SlidingWindow(5000), Documents([9000, N - 9000])], ids=str)
@pytest.mark.parametrize("workers", [1, 7, 31, 183])
def test_blocks_see_what_their_rows_see(workers: int, mask: Mask) -> None:
    region, sizes, blocks = of_a_task(mask, workers, workers // 2)
    expected = seen([table_of_spans(region, sizes, blocks, MANY)])
    assert seen(BlockTables(region, sizes, MANY, most_bytes=1 << 16).of(blocks)) == expected


def test_a_task_without_a_mask_needs_one_table_however_little_memory_there_is() -> None:
    region, sizes, blocks = of_a_task(NoMask(), 31, 5)
    assert len(list(BlockTables(region, sizes, MANY, most_bytes=1024).of(blocks))) == 1


def test_a_block_that_sees_too_many_keys_is_left_to_several_tables() -> None:
    region, sizes, blocks = of_a_task(NoMask(), 31, 5)
    assert list(BlockTables(region, sizes, most_keys=100, most_bytes=1 << 16).of(blocks)) == blocks
