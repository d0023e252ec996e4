"""Gradients for all heads of a call: array code that works head by head, on threads that share the key heads."""

from collections.abc import Sequence
from typing import Protocol

import numpy as np

from cqs.backend.allocation import zeros
from cqs.backend.arrays import dtype_of, namespace_of, plain_arithmetic
from cqs.backend.threads import compute_threads
from cqs.backend.workspace import Workspace
from cqs.backward.kernel import QueryRows, differentiate
from cqs.kernels import KeyChunk, Region
from cqs.problem import DTYPES, dtype_name
from cqs.schedule.settings import BLOCK_BYTES
from cqs.types import Array

__all__ = ["Differentiate", "differentiate_heads", "keys_of_head", "rows_of_head"]


class Differentiate(Protocol):
    """A function that computes the contribution of some queries and keys to the gradients."""

    def __call__(
        self,
        rows: QueryRows,
        chunks: Sequence[KeyChunk],
        gradients: Sequence[KeyChunk],
        *,
        scale: float,
        region: Region,
        threads: int = 1,
        block_bytes: int = BLOCK_BYTES,
        bias_sums: Array | None = None,
    ) -> Array:
        """Compute the contribution of some pairs.

        Parameters
        ----------
        rows : QueryRows
            Queries `(*B, H, t, D)` and their other values.
        chunks : sequence of KeyChunk
            Keys and values, `(*B, G, s, D)` and `(*B, G, s, E)`.
        gradients : sequence of KeyChunk
            Accumulators for the gradients of each chunk, in the accumulator dtype. The contribution of these pairs is
            added in place. If they have width 0, it is not computed.
        scale, region, threads, block_bytes
            See `cqs.kernels.Attend`. All heads have the same mask and scores.
        bias_sums : array of zeros, `(t, s)`, where either may be 1, optional
            See `cqs.backward.differentiate`. Only for calls with one head.

        Returns
        -------
        array, `(*B, H, t, D)`
            Contribution of these pairs to the gradients of the queries, in the accumulator dtype.
        """


def differentiate_heads(
    rows: QueryRows,
    chunks: Sequence[KeyChunk],
    gradients: Sequence[KeyChunk],
    *,
    scale: float,
    region: Region,
    threads: int = 1,
    block_bytes: int = BLOCK_BYTES,
    bias_sums: Array | None = None,
) -> Array:
    """Implement `Differentiate` for arrays of any library."""
    xp = namespace_of(q=rows.q)
    dtype = dtype_of(xp, DTYPES[dtype_name(rows.q)].accumulator)
    *batch, H, n_rows, D = rows.q.shape
    G = chunks[0].k.shape[-3]
    dq = zeros(xp, (*batch, H, n_rows, D), dtype, rows.q.device)

    def work(item: tuple[tuple[int, ...], int], space: Workspace) -> None:
        b, g = item
        head_chunks, head_gradients = (keys_of_head(some, (*b, g)) for some in (chunks, gradients))
        with plain_arithmetic():  # applies to the current thread only
            for h in range(g * (H // G), (g + 1) * (H // G)):
                dq[(*b, h, ...)] = differentiate(
                    rows_of_head(rows, (*b, h)), head_chunks, head_gradients, scale=scale, region=region, dtype=dtype,
                    block_bytes=block_bytes, space=space, bias_sums=bias_sums,
                )  # fmt: skip

    items = [(b, g) for b in np.ndindex(*batch) for g in range(G)]
    with compute_threads() as shared:
        shared.share(items, work, threads)
    return dq


def rows_of_head(rows: QueryRows, index: tuple[int | slice | None, ...]) -> QueryRows:
    """Return the rows of one head or more, given their index into `(*B, H)`."""
    return QueryRows(*(x[(*index, ...)] for x in rows))


def keys_of_head(chunks: Sequence[KeyChunk], index: tuple[int | slice | None, ...]) -> list[KeyChunk]:
    """Return the keys and values of one head or more, given their index into `(*B, G)`."""
    return [KeyChunk(*(x[(*index, ...)] for x in chunk)) for chunk in chunks]
