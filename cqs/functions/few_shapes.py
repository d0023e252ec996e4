"""Calls of a function that is written for JAX, which compiles and keeps each operation anew for each shape.

Blocks have hundreds of shapes under documents, and a new one in each step of decoding.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from cqs.broadcasting import broadcasts

__all__ = ["in_few_shapes"]

_MOST_GROWTH, _FEW_PAIRS = 1.5, 1 << 12  # a block with more pairs that would grow more is halved, to save memory


def in_few_shapes(function: Callable[..., Any], arguments: Sequence[Any]) -> Any:
    """Call a function for a block whose last query and key are repeated up to round numbers. Cut its answer back.

    The arguments are perhaps scores `(n, m)`, then `b`, `h`, queries `(n, 1)` and keys `(m,)`. If they have other
    shapes, or the answer has a wrong one, the result is that of a plain call, which the caller checks.
    """
    *scores, b, h, queries, keys = arguments
    n_pairs, n_padded = queries.size * keys.size, _rounded_up(queries.size) * _rounded_up(keys.size)
    if queries.shape[1:] != (1,) or keys.ndim != 1 or n_padded == n_pairs:
        return function(*arguments)
    half, is_halved = len(queries) // 2, n_pairs > _FEW_PAIRS and n_padded > _MOST_GROWTH * n_pairs
    strips = (slice(half), slice(half, None)) if is_halved else (slice(None),)
    answers = [_of_padded(function, [x[rows] for x in scores], b, h, queries[rows], keys) for rows in strips]
    if any(answer is None for answer in answers):
        return function(*arguments)
    return np.concatenate(answers) if is_halved else answers[0]


def _of_padded(function: Callable[..., Any], scores: list[Any], b: int, h: int, queries: Any, keys: Any) -> Any:
    """Return the answers `(n, m)` from one call, or None if they have a wrong shape. Those of a mask may broadcast."""
    n, m = len(queries), len(keys)
    rows, columns = (np.minimum(np.arange(_rounded_up(size)), size - 1) for size in (n, m))
    padded = (np.pad(x, ((0, len(rows) - n), (0, len(columns) - m)), "edge") for x in scores)
    answer, shape = np.asarray(function(*padded, b, h, queries[rows], keys[columns])), (len(rows), len(columns))
    is_right = answer.shape == shape if scores else broadcasts(answer.shape, shape)
    return np.broadcast_to(answer, shape)[:n, :m] if is_right else None


def _rounded_up(n: int) -> int:
    """Return the next power of 2, or three times one.

    >>> [_rounded_up(n) for n in (1, 3, 5, 64, 65, 97)]
    [1, 3, 6, 64, 96, 128]
    """
    step = 1 << max(n.bit_length() - 2, 0)
    return -(-n // step) * step
