"""Samples of what the functions in a mask answer, to notice if these change between two uses."""

from collections.abc import Iterator
from hashlib import sha256
from math import prod

import numpy as np

from cqs.functions.probing import some_tokens
from cqs.masks.mask import Mask
from cqs.types import Integers

__all__ = ["sample_of", "some_heads", "some_pairs"]

_MOST_HEADS = 8
_WHOLE_ROWS, _KEYS_AT_ONCE = 8, 4096


def some_heads(shape: tuple[int, ...]) -> list[tuple[int, ...]]:
    """Return up to 8 indices into `(*B, H)`, evenly spaced."""
    numbers = range(0, prod(shape), -(-prod(shape) // _MOST_HEADS) or 1)
    return [tuple(map(int, np.unravel_index(n, shape))) for n in numbers]


def some_pairs(
    heads: tuple[int, ...], n_queries: int, n_keys: int
) -> Iterator[tuple[tuple[int, ...], Integers, Integers]]:
    """Yield blocks of pairs, each as an index into `heads`, which is `(*B, H)`, queries `(n, 1)` and keys `(m,)`.

    They are scattered pairs of up to 8 heads, and 8 whole rows of the first. Those have edges of a sparse graph.
    """
    if 0 in (*heads, n_queries, n_keys):
        return
    for head in some_heads(heads):
        yield head, some_tokens(n_queries)[:, None], some_tokens(n_keys)
    rows = np.unique(np.arange(1, _WHOLE_ROWS + 1) * (n_queries - 1) // _WHOLE_ROWS)
    for start in range(0, n_keys, _KEYS_AT_ONCE):
        yield (0,) * len(heads), rows[:, None], np.arange(start, min(start + _KEYS_AT_ONCE, n_keys))


def sample_of(mask: Mask, heads: tuple[int, ...], n_queries: int, n_keys: int) -> str:
    """Return a hash of what a bound mask answers for `some_pairs`."""
    hasher = sha256()
    with np.errstate(all="ignore"):
        for head, queries, keys in some_pairs(heads, n_queries, n_keys):
            hasher.update(mask.at(head).visible(queries, keys).tobytes())
    return hasher.hexdigest()
