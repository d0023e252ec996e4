"""The parts of a mask that hide the same keys from all queries. Kernels apply them to whole columns."""

from math import prod

from cqs.masks.algebra import intersection, parts_of
from cqs.masks.arbitrary import Dense
from cqs.masks.mask import Mask
from cqs.types import Booleans

__all__ = ["split_off_keys"]


def split_off_keys(mask: Mask) -> tuple[list[Booleans], Mask]:
    """Return views `(S,)` of the arrays of keys in an intersection that all heads share, and the rest of it.

    >>> import numpy as np
    >>> from cqs.masks import Causal
    >>> split_off_keys((Causal() & np.array([[True, False, True]])).bind((), 1, 3, 3))
    ([array([ True, False,  True])], Causal(offset=0))
    """
    if mask.has_edges or prod(mask.lead) != 1:
        return [], mask
    arrays, rest = [], []
    for part in parts_of(mask):
        if type(part) is Dense and part.array.size and part.array.strides[-2] == 0:
            arrays.append(part.array.reshape(part.array.shape[-2:])[0])
        else:
            rest.append(part)
    return arrays, intersection(rest) if arrays else mask
