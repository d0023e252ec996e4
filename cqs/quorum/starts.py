"""Starting sets for the search for difference covers: Singer difference sets and random residues."""

from collections.abc import Iterator
from itertools import cycle
from math import gcd

import numpy as np

from cqs.quorum.constructions import singer
from cqs.quorum.cover import DifferenceCover
from cqs.quorum.finite_field import prime_power
from cqs.quorum.walks import Integers

__all__ = ["completed", "moved_at_random", "starts"]


def starts(W: int, size: int, rng: np.random.Generator) -> Iterator[Integers]:
    """Yield starting sets: `size // 2` random residues, alternating with a Singer difference set.

    The Singer sets of all prime powers q with q + 1 < size and W/2 < q^2 + q + 1 <= W are used in turn. Each is
    multiplied and shifted at random in its own modulus, and its elements are then taken as integers.
    """
    orders = (q for q in range(2, size - 1) if W < 2 * (q * q + q + 1) <= 2 * W and prime_power(q))
    planes = [singer(q) for q in orders]
    for plane in cycle([p for q in planes for p in (None, q)] or [None]):
        yield rng.permutation(W)[: size // 2] if plane is None else moved_at_random(plane, rng)


def moved_at_random(cover: DifferenceCover, rng: np.random.Generator) -> Integers:
    """Return the elements of a cover, multiplied by a random unit and shifted at random in its own modulus."""
    v = cover.modulus
    unit = next(t for t in iter(lambda: int(rng.integers(v)), None) if gcd(t, v) == 1)
    moved: Integers = (unit * np.array(cover.base) + int(rng.integers(v))) % v
    return moved


def completed(W: int, size: int, elements: Integers, rng: np.random.Generator) -> Integers:
    """Remove or add elements greedily, one at a time, until there are `size` residues of Z_W.

    Each step removes the element that uncovers the fewest distances, or adds the residue that forms the most pairs at
    uncovered distances. Ties are broken at random.
    """
    elements = np.unique(elements % W)
    while len(elements) > size:
        elements = np.delete(elements, (_losses(W, elements) + rng.random(len(elements))).argmin())
    while len(elements) < size:
        elements = np.append(elements, (_gains(W, elements) + rng.random(W)).argmax())
    return elements


def _n_pairs(W: int, elements: Integers) -> Integers:
    """Count the pairs of elements at each distance 0..W//2 by FFT. O(W log W)."""
    spectrum = np.fft.rfft(np.bincount(elements, minlength=W))
    n_pairs = np.rint(np.fft.irfft(np.abs(spectrum) ** 2, W)[: W // 2 + 1]).astype(np.int64)
    if W % 2 == 0:  # pairs at distance W/2 are counted twice
        n_pairs[-1] //= 2
    return n_pairs


def _losses(W: int, elements: Integers) -> Integers:
    """Count, for each element, the distances whose only pair contains it."""
    is_in = np.bincount(elements, minlength=W) > 0
    d = np.flatnonzero(_n_pairs(W, elements) == 1)[:, None]
    losses: Integers = np.count_nonzero(is_in[(elements + d) % W] | is_in[(elements - d) % W], axis=0)
    return losses


def _gains(W: int, elements: Integers) -> Integers:
    """Count, for each residue, the pairs at uncovered distances that it would form; -1 for elements of the set."""
    d = np.flatnonzero(_n_pairs(W, elements) == 0)[:, None]
    gains = np.bincount(np.concatenate([elements + d, elements - d + W]).ravel() % W, minlength=W)
    gains[elements] = -1
    return gains
