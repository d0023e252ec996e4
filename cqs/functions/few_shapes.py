"""Calls of a function that is written for JAX, which compiles and keeps each operation anew for each shape.

Blocks have hundreds of shapes under documents, and a new one in each step of decoding.
"""

from collections.abc import Callable, Sequence
from itertools import product
from typing import Any

import numpy as np

__all__ = ["in_few_shapes"]

_MOST_ROWS, _MOST_PAIRS = 256, 1 << 17  # of a piece


def in_few_shapes(function: Callable[..., Any], arguments: Sequence[Any]) -> Any:
    """Call a function for pieces of a block whose sides are powers of 2, and join its answers.

    The arguments are perhaps scores `(n, m)`, then `b`, `h`, queries `(n, 1)` and keys `(m,)`. Others are passed on.
    """
    *scores, b, h, queries, keys = arguments
    if queries.shape[1:] != (1,) or keys.ndim != 1 or not (queries.size and keys.size):
        return function(*arguments)
    height = _power_up_to(min(len(queries), _MOST_ROWS))
    width, answers = _power_up_to(min(len(keys), _MOST_PAIRS // height)), None
    for rows, columns in product(_pieces(len(queries), height), _pieces(len(keys), width)):
        of_piece = *(x[rows, columns].copy() for x in scores), b, h, queries[rows].copy(), keys[columns].copy()
        answer = np.asarray(function(*of_piece))  # which may change its arguments
        answers = np.empty((len(queries), len(keys)), answer.dtype) if answers is None else answers
        answers[rows, columns] = answer
    return answers


def _power_up_to(n: int) -> int:
    return 1 << n.bit_length() - 1


def _pieces(n: int, size: int) -> list[slice]:
    """Return slices of one size that cover `range(n)`. The last two may overlap."""
    return [slice(start, start + size) for start in (*range(0, n - size, size), n - size)]
