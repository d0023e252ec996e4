"""The interface that all kernels share: their arguments and their result."""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from cqs.backend import Device
from cqs.backend.arrays import concat_rows, namespace_of
from cqs.errors import ShapeError
from cqs.kernels.region import Region
from cqs.partial import Partial
from cqs.problem import AttentionProblem
from cqs.schedule.settings import BLOCK_BYTES
from cqs.types import Array, Namespace

__all__ = ["Attend", "KeyChunk", "Request", "check_chunks", "gathered"]


class Request(NamedTuple):
    """Description of a call, from which a kernel decides whether it can compute it.

    Parameters
    ----------
    xp : namespace
        Array library of the inputs.
    problem : AttentionProblem
        The problem, with its dtype, head widths, scale and mask.
    changes_scores : bool
        Whether scores are changed before the mask.
    devices : tuple of Device
        Devices that the kernel would run on; empty for the current device.
    """

    xp: Namespace
    problem: AttentionProblem
    changes_scores: bool
    devices: tuple[Device, ...] = ()


class KeyChunk(NamedTuple):
    """Keys `(*B, G, s, D)` and their values `(*B, G, s, E)`, for any number s of keys."""

    k: Array
    v: Array


def check_chunks(q: Array, chunks: Sequence[KeyChunk], region: Region | None) -> None:
    """Raise a `ShapeError` unless the arguments of a kernel fit together. Compiled loops rely on that."""
    lead, E = (*q.shape[:-3], chunks[0].k.shape[-3]), chunks[0].v.shape[-1]
    fits = all(
        k.dtype == v.dtype == q.dtype and k.shape == (*lead, v.shape[-2], q.shape[-1]) and v.shape == (*k.shape[:-1], E)
        for k, v in chunks
    )
    sizes = q.shape[-2], sum(k.shape[-2] for k, _ in chunks)
    if not fits or (region is not None and sizes != (region.n_rows, region.n_columns)):
        got = ", ".join(f"{x.shape} of {x.dtype}" for x in (q, *(x for chunk in chunks for x in chunk)))
        remedy = "give all tokens of the region, in one dtype"
        raise ShapeError.of("chunks", "have keys and values that fit the queries and the region", got, remedy)


def gathered(q: Array, keys: KeyChunk, region: Region) -> tuple[Array, list[KeyChunk]]:
    """Return the arguments of a kernel for a region, given arrays of all tokens. Several runs of queries are copied."""
    queries = [q[..., run.start : run.stop, :] for run in region.queries]
    chunks = [KeyChunk(*(x[..., run.start : run.stop, :] for x in keys)) for run in region.keys]
    return queries[0] if len(queries) == 1 else concat_rows(namespace_of(q=q), queries), chunks


class Attend(Protocol):
    """A pure function from queries and chunks of keys to a partial result.

    *Law.* If everything is visible, `attend(q, a + b)` equals `merge(attend(q, a), attend(q, b))` up to rounding, for
    any lists of chunks a and b. In other words, attention maps the concatenation of lists to `merge`.
    """

    def __call__(
        self,
        q: Array,
        chunks: Sequence[KeyChunk],
        *,
        scale: float,
        region: Region | None = None,
        threads: int = 1,
        block_bytes: int = BLOCK_BYTES,
    ) -> Partial:
        """Compute the attention of the queries over all chunks.

        Parameters
        ----------
        q : array, `(*B, H, T, D)`
            Queries.
        chunks : sequence of KeyChunk, at least one
            Keys and values, concatenated along the key axis. They have the library, device and dtype of q, and H is a
            multiple of G.
        scale : float
            Factor that scores are multiplied by.
        region : Region, optional
            Token numbers of the rows and columns, and which pairs are visible; by default all pairs. Even without a
            mask, it hides the tiles of other tasks, see `Region.hide`.
        threads : int
            Number of threads to compute on, for kernels that have their own thread pool. The result does not depend on
            it.
        block_bytes : int
            Approximate size of a block of scores in bytes, for kernels that work in blocks. It determines the order of
            summation. `cqs.schedule.scratch` has the memory that a call needs.

        Returns
        -------
        Partial
            In float32, or float64 for float64 inputs.
        """
