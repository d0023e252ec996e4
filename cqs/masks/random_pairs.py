"""A random mask, which is a function of its seed: every worker, machine and pass gets the same one."""

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import prod
from typing import Any, cast

import numpy as np
import numpy.typing as npt

from cqs.caching import lazy_property
from cqs.checks import fraction, true_or_false, whole_number
from cqs.masks.algebra import intersection, parts_of
from cqs.masks.deferred import Deferrable
from cqs.masks.evaluated import EvaluatedMask, PerHeadMask
from cqs.masks.mask import Coverage, Mask
from cqs.types import Array, Booleans, Integers, Namespace

__all__ = [
    "HASH_FACTORS",
    "HASH_SHIFTS",
    "ODD",
    "RANDOM_KINDS",
    "Bits",
    "Random",
    "RandomOfCalls",
    "RandomPairs",
    "split_off_random",
]

Bits = npt.NDArray[np.uint32]

ODD = 0x9E3779B1  # spreads the numbers of neighbouring keys over all bits
HASH_SHIFTS, HASH_FACTORS = (16, 15, 16), (0x7FEB352D, 0x846CA68B)  # see `_hashed`
_SIGN = 2**31  # the highest bit
_SURELY = 2.0**-60  # a rectangle that is full or empty with a smaller probability counts as partly visible


class RandomPairs(Mask):
    """Base class of `Random`, and of its mask for one head. `cqs.kernels.compiled.hashing` computes the same hashes."""

    probability: float
    is_complement: bool

    @abstractmethod
    def states(self, heads: Integers) -> Bits:
        """Return the numbers that the hashes of some heads begin with, given indices into `(*B, H)`, `(n, axes)`."""

    @property
    def hidden_hashes(self) -> range:
        """The hashes of the pairs that are hidden."""
        if self.is_complement:
            return range(round(self.probability * 2**32), 2**32)
        return range(round((1 - self.probability) * 2**32))

    @property
    def is_certain(self) -> bool:
        """Whether all pairs are hidden, or none."""
        hidden = self.hidden_hashes
        return hidden.stop - hidden.start in (0, 2**32)

    def visible_from(self, states: Bits | np.uint32, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Compare the hash of each pair with a threshold, in heads with these `states`. All three are broadcast."""
        hidden = self.hidden_hashes
        if self.is_certain:
            return np.full(np.broadcast_shapes(states.shape, q_idx.shape, k_idx.shape), not hidden)
        hashes = _hashed(np.bitwise_xor(*_of_tokens(states, q_idx, k_idx)))
        return hashes < np.uint32(hidden.start) if self.is_complement else hashes >= np.uint32(hidden.stop)

    def hidden_on(self, xp: Namespace, device: Any, states: Bits, q_idx: Integers, k_idx: Integers) -> Array:
        """Return `~visible_from` on a device, for a mask that is not certain. It takes 8 bytes for each pair there.

        PyTorch has no arithmetic of uint32. So the same bits are computed in int32, whose shifts repeat the sign.
        """
        of_rows, of_columns = (xp.asarray(x.view(np.int32), device=device) for x in _of_tokens(states, q_idx, k_idx))
        x = of_rows ^ of_columns
        for shift, factor in zip(HASH_SHIFTS, HASH_FACTORS, strict=False):
            x ^= _shifted(x, shift)
            x *= factor - 2**32 * (factor >= _SIGN)
        x ^= _shifted(x, HASH_SHIFTS[-1])
        x ^= -_SIGN  # the unsigned number, less 2^31
        hidden = self.hidden_hashes
        return x >= hidden.start - _SIGN if self.is_complement else x < hidden.stop - _SIGN

    def classify(self, rows: range, cols: range) -> Coverage:
        """Return PARTIAL without evaluation if the rectangle is too large to be full or empty by chance."""
        area = len(rows) * len(cols)
        is_mixed = area > 0 and self.probability**area + (1 - self.probability) ** area < _SURELY
        return Coverage.PARTIAL if is_mixed else Mask.classify(self, rows, cols)

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return all of `cols`, without evaluating the mask."""
        return (cols,) if rows and cols else ()


@dataclass(frozen=True, slots=True)
class Random(Deferrable, RandomPairs, PerHeadMask):
    """Random mask: each query sees each key with the same probability, in each batch entry and head independently.

    Parameters
    ----------
    probability : float
        Probability that a query sees a key, from 0 to 1.
    seed : int
        Whole number from 0. The same seed gives the same mask for any number of workers.
    is_complement : bool
        Whether the visible pairs are those that `Random(1 - probability, seed)` hides. `~` gives such a mask.

    Notes
    -----
    A hash of seed, batch entry, head, query and key decides about each pair. It is good enough for dropout and
    experiments, and not for cryptography.

    Examples
    --------
    >>> n_seen = Random(0.25, seed=1).bind((), 8, 100, 100).count(range(100), range(100))
    >>> round(n_seen / (8 * 100 * 100), 2)
    0.25
    """

    probability: float
    seed: int = 0
    is_complement: bool = False

    def __post_init__(self) -> None:
        remedy = "as in `Random(0.9, seed=1)`"
        object.__setattr__(self, "probability", fraction("probability", self.probability, remedy))
        object.__setattr__(self, "seed", whole_number("seed", self.seed, 0, remedy))
        object.__setattr__(self, "is_complement", true_or_false("is_complement", self.is_complement, "as in `~mask`"))
        object.__setattr__(self, "_full", tuple(self._full))

    def __invert__(self) -> Mask:  # type: ignore[override]  # not a `Not`, which would have to evaluate it more often
        return replace(self, probability=1 - self.probability, is_complement=not self.is_complement)

    def at(self, index: tuple[int, ...]) -> Mask:
        """Return the mask of one batch entry and head."""
        return _OfHead(self.probability, int(self.states(np.array([index]))[0]), self.is_complement)

    def states(self, heads: Integers) -> Bits:
        """Return the hash of the seed and the number of each head."""
        return _hashed(_of_seeds([self.seed]) ^ np.ravel_multi_index(tuple(heads.T), self._full).astype(np.uint32))


@dataclass(frozen=True, slots=True)
class RandomOfCalls(Random):
    """The `Random` masks of several calls that are stacked along the first batch axes.

    Parameters
    ----------
    n_axes : int
        Number of these axes.
    seeds : tuple of int
        In place of `seed`: one for all calls, or one for each, of the same bit length.
    """

    n_axes: int = 0
    seeds: tuple[int, ...] = ()

    @lazy_property
    def _hashes(self) -> Bits:
        return _of_seeds(self.seeds)

    def states(self, heads: Integers) -> Bits:
        """Return the state that each head has in its own call."""
        call, head = np.divmod(np.ravel_multi_index(tuple(heads.T), self._full), prod(self._full[self.n_axes :]))
        return _hashed(self._hashes[call % len(self.seeds)] ^ head.astype(np.uint32))


RANDOM_KINDS = Random, RandomOfCalls  # whose pairs follow from their `states`; those of a caller's subclass may not


@dataclass(frozen=True, slots=True)
class _OfHead(RandomPairs, EvaluatedMask):
    """A `Random` mask for one batch entry and head, given the hash of these and the seed."""

    probability: float
    state: int
    is_complement: bool

    def states(self, heads: Integers) -> Bits:
        """Return the state of this head, for any head."""
        return np.full(len(heads), self.state, np.uint32)

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Return True where the query sees the key."""
        return self.visible_from(np.uint32(self.state), q_idx, k_idx)


def split_off_random(mask: Mask) -> tuple[Random | None, Mask]:
    """Return a `Random` part of an intersection that is not certain, or None; and the rest of the mask."""
    parts = () if mask.has_edges else parts_of(mask)
    randoms = (cast(Random, part) for part in parts if type(part) in RANDOM_KINDS)
    random = next((part for part in randoms if not part.is_certain), None)
    return random, mask if random is None else intersection([part for part in parts if part is not random])


def _of_seeds(seeds: Sequence[int]) -> Bits:
    """Return the hash of each seed. All must have the same number of 32-bit words."""
    states = np.full(len(seeds), ODD, np.uint32)
    for n in range(0, max(seeds[0].bit_length(), 1), 32):
        states = _hashed(states ^ np.array([seed >> n & 0xFFFFFFFF for seed in seeds], np.uint32))
    return states


def _of_tokens(states: Bits | np.uint32, q_idx: Integers, k_idx: Integers) -> tuple[Bits, Bits]:
    """Return a number for each query of each head, and one for each key. A pair has the hash of their exclusive or."""
    return _hashed(_hashed(q_idx.astype(np.uint32)) ^ states), k_idx.astype(np.uint32) * np.uint32(ODD)


def _shifted(x: Array, n_bits: int) -> Array:
    """Shift int32 to the right as if it had no sign."""
    x = x >> n_bits
    x &= 2 ** (32 - n_bits) - 1
    return x


def _hashed(x: Bits) -> Bits:
    """Return numbers in which every bit depends on every bit of the argument, which is overwritten.

    This is the function "lowbias32" of C. Wellons's hash-prospector (https://github.com/skeeto/hash-prospector).
    """
    for shift, factor in zip(HASH_SHIFTS, HASH_FACTORS, strict=False):
        x ^= x >> np.uint32(shift)
        x *= np.uint32(factor)
    x ^= x >> np.uint32(HASH_SHIFTS[-1])
    return x
