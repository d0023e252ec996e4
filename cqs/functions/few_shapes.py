"""Calls of a function that is written for JAX, which compiles and keeps each operation anew for each shape.

Blocks have hundreds of shapes under documents, and a new one in each step of decoding.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

__all__ = ["in_few_shapes"]


def in_few_shapes(function: Callable[..., Any], arguments: Sequence[Any]) -> Any:
    """Call a function for a block whose last query and key are repeated up to round numbers. Cut its answer back.

    The arguments are perhaps scores `(n, m)`, then `b`, `h`, queries `(n, 1)` and keys `(m,)`. Arguments and answers of
    other shapes are passed on as they are.
    """
    *scores, b, h, queries, keys = arguments
    if queries.shape[1:] != (1,) or keys.ndim != 1 or not (queries.size and keys.size):
        return function(*arguments)
    n, m = len(queries), len(keys)
    rows, columns = (np.minimum(np.arange(_rounded_up(size)), size - 1) for size in (n, m))
    if (len(rows), len(columns)) == (n, m):
        return function(*arguments)
    padded = (np.pad(x, ((0, len(rows) - n), (0, len(columns) - m)), "edge") for x in scores)
    answer = function(*padded, b, h, queries[rows], keys[columns])
    ndim = getattr(answer, "ndim", 0)
    return np.asarray(answer)[(slice(n), slice(m))[-ndim:]] if ndim in (1, 2) else answer


def _rounded_up(n: int) -> int:
    """Return the next power of 2, or three times one.

    >>> [_rounded_up(n) for n in (1, 3, 5, 64, 65, 97)]
    [1, 3, 6, 64, 96, 128]
    """
    step = 1 << max(n.bit_length() - 2, 0)
    return -(-n // step) * step
