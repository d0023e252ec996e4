"""Changes of scores in the form that the compiled kernel takes: numbers, and the address of a bias."""

from functools import cache
from math import nan, prod
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from cqs.kernels.numba.arrays import MaskArray
from cqs.kernels.numba.tables import KINDS, address_of
from cqs.kernels.region import Region
from cqs.masks.random_pairs import RandomPairs
from cqs.problem import dtype_name
from cqs.scores import ALiBi, Relative, Scores, numbers_of
from cqs.types import Integers

__all__ = ["REALS", "Change", "Changes", "changes_of", "is_compiled", "no_changes", "offsets_of"]

_MOST_CAP = 2.0**60  # with a larger cap, or one below its inverse, scores / cap may leave the range of float32


REALS: dict[str, type[np.floating]] = {"float32": np.float32, "float64": np.float64}  # types of scores and sums


class Change(NamedTuple):
    """How the scores of one call are changed."""

    is_made: bool  # whether scores are changed, other than by `mask`
    factor: np.floating  # turns products into scores
    cap: np.floating  # soft cap; 0 for none
    slope: np.floating  # ALiBi slope, which is multiplied by the distance of query and key; 0 for none
    offset: int = 0  # position of the first query minus that of the first key, in tokens
    bias: int = 0  # address of the bias of the first query and key; 0 for none
    bias_row: int = 0  # stride between queries in bytes; 0 if they share a bias
    bias_item: int = 0  # stride between keys in bytes; 0 if they share a bias
    bias_kind: int = 0  # dtype code of the bias
    state: int = 0  # of a random mask; see `RandomPairs.states`
    first_hash: int = 0  # the range of hashes that it hides, which is empty without one
    end_hash: int = 0
    bias_head: int = 0  # stride between heads that are computed together, in bytes; 0 if they share a bias
    slopes: int = 0  # address of their ALiBi slopes; 0 if all have `slope`
    mask: int = 0  # address of a boolean array that hides pairs, for the first query and key; 0 for none
    mask_row: int = 0  # its stride between queries in bytes
    mask_item: int = 1  # and between keys
    list_length: int = 0  # if that array lists the keys of each query instead; else 0
    band_start: int = 0  # what is shown whatever that array says; see `MaskArray`
    band_keys: int = 0
    n_sinks: int = 0
    low: float = nan  # the loops leave out tiles whose largest bias is at most this; see `compiled.low_bias`
    high: float = nan  # or more than this, since they have computed these already
    must_gather: bool = False  # whether the loops list the visible keys even if that takes longer; see `list_keys`


class Changes(NamedTuple):
    """How the scores of all heads of a call are changed: four arguments of the compiled loops.

    Parameters
    ----------
    first : tuple
        Fields of the `Change` of the first head, as a plain tuple, whose type Numba finds out faster.
    of_heads : int64, `(heads, 5)`
        `bias`, `state`, `offset`, `mask` and `band_start` of the heads of all entries. Empty if they are the same.
    slopes : array, `(heads,)`
        `Change.slope` of these heads. Empty without ALiBi.
    tokens : int64, `(T,)`
        Token numbers of the rows. Empty if nothing is changed or hidden here.
    """

    first: tuple[object, ...]
    of_heads: Integers
    slopes: npt.NDArray[np.floating]
    tokens: Integers

    @property
    def are_made(self) -> bool:
        """`Change.is_made`."""
        return bool(self.first[0])

    @property
    def n_bytes(self) -> int:
        """Size of the arrays in bytes."""
        return self.of_heads.nbytes + self.slopes.nbytes + self.tokens.nbytes

    def with_bias_moved(self, n_bytes: int) -> Changes:
        """Return the same changes for a bias whose address is larger by so many bytes."""
        first, of_heads = Change._make(self.first), self.of_heads.copy()
        of_heads[:, 0] += n_bytes
        return Changes(tuple(first._replace(bias=first.bias + n_bytes)), of_heads, self.slopes, self.tokens)


@cache
def no_changes(dtype: np.dtype[np.floating]) -> Changes:
    """Return the `Changes` that leave scores of this dtype as they are."""
    real = dtype.type
    change = Change(False, real(1), real(0), real(0))
    return Changes(tuple(change), np.empty((0, 5), np.int64), np.empty(0, real), np.empty(0, np.int64))


def is_compiled(region: Region | None) -> bool:
    """Return whether the compiled loops support the changes of scores of a call.

    They do not support a `score_mod`, soft caps near the limits of float32, changes that differ between heads, a bias
    from another array library, or a bias that is too small for the region, which would be read out of bounds.
    """
    scores = None if region is None else region.scores
    if region is None or scores is None:
        return True
    if scores.score_mod is not None or prod(scores.lead) != 1:
        return False
    if scores.softcap is not None and not 1 / _MOST_CAP <= scores.softcap <= _MOST_CAP:
        return False
    if scores.bias is None or isinstance(scores.bias, ALiBi):
        return True
    ends = tuple(max(run.stop for run in runs) for runs in (region.queries, region.keys))
    if isinstance(scores.bias, Relative):
        table, (last, end) = scores.bias.table, ends
        return isinstance(table, np.ndarray) and last <= scores.n_queries <= table.shape[-1] - end + 1
    return isinstance(scores.bias, np.ndarray) and all(
        n == 1 or n >= end for n, end in zip(scores.bias.shape[-2:], ends, strict=True)
    )


def changes_of(
    region: Region, random: RandomPairs | None, array: MaskArray | None, heads: Integers | None, factor: np.floating
) -> Changes:
    """Return the changes of scores in the form that compiled loops take.

    Parameters
    ----------
    region : Region
        Region with scores, which `is_compiled` accepts for each head.
    random : RandomPairs or None
        Random mask that the loops apply as the last change.
    array : MaskArray or None
        Mask that the loops read; see `without_array`.
    heads : int64, `(n, axes)`, or None
        Indices of all heads of the call into `(*B, H)`; None if scores and masks are those of one head.
    factor : float32 or float64
        Factor that turns products into scores, in the dtype of the sums.
    """
    scores = region.scores
    assert scores is not None
    first = _change_of(scores if heads is None else scores.at(tuple(heads[0].tolist())), factor)
    states = [0] if random is None else random.states(np.zeros((1, 1), np.int64) if heads is None else heads)
    hashes = range(0) if random is None else random.hidden_hashes
    first = first._replace(state=int(states[0]), first_hash=hashes.start, end_hash=hashes.stop)
    if array is not None:
        is_made = random is not None or scores.softcap is not None or scores.bias is not None
        first = first._replace(
            is_made=is_made, mask=address_of(array.elements), mask_row=array.elements.strides[-2],
            mask_item=array.elements.strides[-1], band_start=int(array.band_starts.flat[0]), band_keys=array.band_keys,
            n_sinks=array.n_sinks, list_length=array.list_length,
        )  # fmt: skip
    if heads is None:
        return no_changes(factor.dtype)._replace(first=tuple(first), tokens=region.query_tokens)
    of_heads, slopes = np.zeros((len(heads), 5), np.int64), np.empty(0, factor.dtype)
    of_heads[:, 0], of_heads[:, 1], of_heads[:, 2] = first.bias, states, first.offset
    if array is not None:
        elements, starts = array.elements, array.band_starts
        of_heads[:, 3] = first.mask + offsets_of(elements, elements.ndim - 2, heads)
        of_heads[:, 4] = starts.flat[offsets_of(starts, starts.ndim, heads) // starts.itemsize]
    if isinstance(scores.bias, ALiBi):
        slopes = np.array(scores.bias.slopes, factor.dtype)[heads[:, -1]]
        if not isinstance(scores.bias.offset, int):
            of_entries = np.broadcast_to(scores.bias.offset, scores.heads[:-1])
            of_heads[:, 2] = of_entries[tuple(heads[:, :-1].T)]
    elif scores.bias is not None:
        bias, n_axes = numbers_of(scores.bias), len(scores.lead)
        of_heads[:, 0] += offsets_of(bias, n_axes, heads - heads[0])
        first = first._replace(bias_head=bias.strides[n_axes - 1] if prod(scores.lead[-1:]) > 1 else 0)
    return Changes(tuple(first), of_heads, slopes, region.query_tokens)


def offsets_of(array: npt.NDArray[np.generic], n_axes: int, heads: Integers) -> Integers:
    """Return the offsets of some heads in bytes, in an array whose first `n_axes` broadcast to `(*B, H)`."""
    strides = [stride if n > 1 else 0 for n, stride in zip(array.shape[:n_axes], array.strides, strict=False)]
    return heads[:, heads.shape[1] - n_axes :] @ np.array(strides, np.int64)


def _change_of(scores: Scores, factor: np.floating) -> Change:
    """Return the changes of the scores of one head."""
    real = type(factor)
    capped = Change(True, factor, real(scores.softcap or 0), real(0))
    bias = scores.bias
    if bias is None:
        return capped
    if isinstance(bias, ALiBi):
        return capped._replace(slope=real(bias.slopes[0]), offset=bias.single_offset)
    if isinstance(bias, Relative):
        table, item = bias.table, bias.table.strides[-1]
        address, row = address_of(table) + (scores.n_queries - 1) * item, -item
        return capped._replace(bias=address, bias_row=row, bias_item=item, bias_kind=KINDS[dtype_name(table)])
    row, item = (stride if n > 1 else 0 for n, stride in zip(bias.shape[-2:], bias.strides[-2:], strict=True))
    address, kind = address_of(bias), KINDS[dtype_name(bias)]
    return capped._replace(bias=address, bias_row=row, bias_item=item, bias_kind=kind)
