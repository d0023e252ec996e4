"""Merging of partial results by compiled code, where their arrays allow it."""

from collections.abc import Callable, Sequence

import numpy as np

from cqs import partial
from cqs.kernels.numba.modules import compiled
from cqs.kernels.numba.scores import REALS
from cqs.partial import Partial, RowRuns
from cqs.types import Integers, Namespace

__all__ = ["merge_into"]

_NAMES = {np.dtype(real): name for name, real in REALS.items()}
_FEW = 1 << 18  # numbers; merging them takes about 0.1 ms, for which the GIL is kept


def merge_into(xp: Namespace, totals: Sequence[Partial], parts: Sequence[Partial]) -> None:
    """Merge each part into the total beside it, in place.

    The same as `cqs.partial.merge_into`, up to rounding. `RowRuns` on both sides take a single call for all runs.
    """
    if isinstance(totals, RowRuns) and isinstance(parts, RowRuns):
        pairs = zip(totals.runs, parts.runs, strict=True)
        jobs = [(totals.whole, _aligned(parts.whole), [(to.start, of.start, len(of)) for to, of in pairs])]
    else:
        jobs = [(to, _aligned(of), [(0, 0, of.out.shape[-2])]) for to, of in zip(totals, parts, strict=True)]
    dtype = _dtype_of_all([result for total, part, _ in jobs for result in (total, part)])
    merging = None if dtype is None else compiled("merging", dtype)
    if merging is None:
        partial.merge_into(xp, totals, parts)
        return
    for total, part, runs in jobs:
        merge = merging.merge_few_rows if part.out.size <= _FEW else merging.merge_rows
        _merge_entries(merge, total, part, np.array(runs, np.int64).reshape(-1, 3))


def _aligned(part: Partial) -> Partial:
    """Copy a result that has arrived at an odd address. Array code could merge it, but would give other bits."""
    arrays = part.out, part.lse, part.rest
    if all(x.flags.aligned for x in arrays if isinstance(x, np.ndarray)):
        return part
    return Partial(*(np.require(x, requirements="A") for x in arrays))


def _merge_entries(merge: Callable[..., None], total: Partial, part: Partial, runs: Integers) -> None:
    """Call a compiled function along the longest axis of batch and heads, for each index into the others."""
    arrays = total.out, total.lse, total.rest, part.out, part.lse, part.rest
    if total.out.ndim == 3:
        merge(*arrays, runs)
        return
    lead = total.out.shape[:-2]
    longest = lead.index(max(lead))
    for others in np.ndindex(*lead[:longest], *lead[longest + 1 :]):
        index = *others[:longest], slice(None), *others[longest:]
        merge(*(array[index] for array in arrays), runs)


def _dtype_of_all(partials: Sequence[Partial]) -> str | None:
    """Return the dtype of partial results that compiled code can merge, else None.

    Their arrays must be aligned NumPy arrays of one dtype with at least 2 axes, the last of them contiguous.
    """
    dtype = partials[0].out.dtype if partials else None
    for result in partials:
        for x in (result.out, result.lse, result.rest):
            if not isinstance(x, np.ndarray) or x.dtype != dtype or x.ndim < 2:
                return None
            if x.strides[-1] != x.itemsize or not x.flags.aligned:
                return None
    return None if dtype is None else _NAMES.get(dtype)
