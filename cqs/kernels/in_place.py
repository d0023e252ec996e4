"""Attention of a region whose tokens are read from arrays of the whole sequence.

A task of a quorum set has about sqrt(W) runs of queries and as many of keys. If they are short, making a view of each
and copying the queries side by side takes much of a task's time in Python. The compiled kernel needs neither.
"""

from cqs.kernels.contract import Attend, KeyChunk, gathered
from cqs.kernels.numba import kernel as numba
from cqs.kernels.per_head import attend_per_head
from cqs.kernels.region import Region
from cqs.partial import Partial
from cqs.schedule import HeadBlock
from cqs.schedule.task import head_in_problem
from cqs.types import Array

__all__ = ["attend_in_place"]


def attend_in_place(
    attend: Attend,
    q: Array,
    keys: KeyChunk,
    *,
    scale: float,
    region: Region,
    threads: int,
    block_bytes: int,
    heads: HeadBlock | None = None,
) -> Partial:
    """Do what `attend_per_head` does with the `gathered` tokens of the region, with the same bits.

    `q` and `keys` have all tokens of the problem, for the given `heads`.
    """
    if attend is numba.attend and region.is_shared:
        of_head = region.at(head_in_problem(heads, (0,) * (q.ndim - 3)))
        partial = numba.try_in_place(q, keys, scale=scale, region=of_head, threads=threads, block_bytes=block_bytes)
        if partial is not None:
            return partial
    return attend_per_head(
        attend, *gathered(q, keys, region), scale=scale, region=region, threads=threads, block_bytes=block_bytes,
        heads=heads,
    )  # fmt: skip
