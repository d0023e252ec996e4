"""Samples of what the functions in a mask answer, to notice if these change between two uses."""

from hashlib import sha256
from math import prod

import numpy as np

from cqs.functions.probing import some_tokens
from cqs.masks.mask import Mask

__all__ = ["sample_of", "some_heads"]

_MOST_HEADS = 8


def some_heads(shape: tuple[int, ...]) -> list[tuple[int, ...]]:
    """Return up to 8 indices into `(*B, H)`, evenly spaced."""
    numbers = range(0, prod(shape), -(-prod(shape) // _MOST_HEADS) or 1)
    return [tuple(map(int, np.unravel_index(n, shape))) for n in numbers]


def sample_of(mask: Mask, heads: tuple[int, ...], n_queries: int, n_keys: int) -> str:
    """Return a hash of what a bound mask answers for some pairs of some heads, of the shape `(*B, H)`."""
    hasher, queries, keys = sha256(), some_tokens(n_queries)[:, None], some_tokens(n_keys)
    with np.errstate(all="ignore"):
        for head in some_heads(heads) if queries.size and keys.size else ():
            hasher.update(mask.at(head).visible(queries, keys).tobytes())
    return hasher.hexdigest()
