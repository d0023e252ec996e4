"""The arguments of the compiled loop: those that the shapes of a call settle, and those that its arrays do."""

from functools import lru_cache
from math import copysign, e, frexp, log2
from types import ModuleType
from typing import NamedTuple

import numpy as np

from cqs.backend.workspace import Workspace
from cqs.kernels.numba.cut import CallCut
from cqs.kernels.numba.modules import compiled
from cqs.kernels.numba.rounds import Round
from cqs.kernels.numba.scores import REALS, Changes
from cqs.partial import Partial
from cqs.types import Booleans, Integers

__all__ = ["NO_SHIFTS", "Loop", "Places", "can_scale", "factors", "natural_factors"]

Places = tuple[Integers, Integers, Integers]  # `places` of queries, the shifts of their rows, and `places_of_keys`

NO_SHIFTS, _NO_STARTS = np.empty((0, 2), np.int64), np.empty(0, np.int64)
_MOST_EXPONENT = 20  # the factor for queries is at least 2^-20, since smaller ones could make them underflow
_MOST_FACTOR = 2.0**40  # limit of the factor for scores; beyond it, products that lack digits might matter


class Loop(NamedTuple):
    """`attend` of `cqs.kernels.compiled.loops`, with the arguments that do not depend on queries, keys and values.

    It holds neither mask nor bias, only numbers that describe them.

    Parameters
    ----------
    loops : module
        The compiled loops for the dtype of the sums.
    factors : tuple of float
        Factors for the queries, for scores as exponents of 2, and for scores as exponents of e.
    hidden : tuple of array
        Which keys are hidden from all rows, and the number of keys before each chunk. Empty if no key is.
    changes : Changes
        How scores are changed.
    block : tuple of int
        Lanes and keys of a block.
    room : int
        Size of a thread's buffer, in numbers.
    most_scores, summing, pieces
        See `CallCut` and `Variation`.
    """

    loops: ModuleType
    factors: tuple[np.floating, np.floating, np.floating]
    hidden: tuple[Booleans, Integers]
    changes: Changes
    block: tuple[int, int]
    room: int
    most_scores: int
    summing: tuple[int, int]
    pieces: int

    @classmethod
    def of(cls, cut: CallCut, scale: float, dtype: str) -> Loop:
        """Return the loop for scores and sums of this dtype, for which Numba must work."""
        loops, (of_queries, natural) = compiled("loops", dtype), natural_factors(scale, dtype)
        assert loops is not None
        variation, real, block = cut.variation, REALS[dtype], (cut.block.lanes, cut.keys_at_a_time)
        changes = variation.changes(natural)
        # changed scores include the scale already, which `weight_of` tells by log2(e)
        of_scores = (real(log2(e)), real(1)) if changes.are_made else (factors(scale, dtype)[1], natural)
        starts = np.cumsum([0, *cut.sizes[:-1]]) if variation.hidden_keys.size else _NO_STARTS
        room = _room_size(loops, *block, cut.shape.width, cut.shape.value_width)
        return cls(
            loops, (of_queries, *of_scores), (variation.hidden_keys, starts), changes, block, room, cut.most_scores,
            variation.summing, cut.pieces,
        )  # fmt: skip

    def with_bias_moved(self, n_bytes: int) -> Loop:
        """Return the same loop for a bias whose address is larger by so many bytes."""
        return self._replace(changes=self.changes.with_bias_moved(n_bytes))

    def run(self, places: Places, round_: Round, result: Partial, is_left: Booleans, work: Workspace) -> None:
        """Compute items of a round for about a tenth of a second. Set `is_left` for those whose result is unusable."""
        table, out, (T, E) = round_.table, result.out, result.out.shape[-2:]
        self.loops.attend(
            *places, *self.factors, round_.items, table.blocks, table.pieces, table.bounds, table.words, *self.hidden,
            *self.changes, work.buffer("numba", (self.room,), out.dtype), *self.block, out.reshape(-1, T, E),
            result.lse.reshape(-1, T), result.rest.reshape(-1, T), table.begins, table.ends, round_.turn,
            self.most_scores, is_left, self.summing, self.pieces,
        )  # fmt: skip


@lru_cache(maxsize=64)
def _room_size(loops: ModuleType, n_lanes: int, n_keys: int, width: int, value_width: int) -> int:
    """Return the size of a thread's buffer, in numbers."""
    return int(loops.room_size(n_lanes, n_keys, width, value_width))


@lru_cache(maxsize=16)
def factors(scale: float, dtype: str = "float32") -> tuple[np.floating, np.floating]:
    """Return factors for the queries and for the scores, such that weights are 2 to the power of the scores.

    The first is a power of 2, at most 1, with the sign of the scale. Multiplying by it is exact except for queries near
    the smallest numbers of the dtype, and unless the scale is tiny, products are at most three times the scores.
    """
    real, in_all = REALS[dtype], scale * log2(e)
    exponent = min(max(frexp(in_all)[1], -_MOST_EXPONENT), 0)
    with np.errstate(all="ignore"):
        return real(copysign(2.0**exponent, scale)), real(abs(in_all) * 2.0**-exponent)


def natural_factors(scale: float, dtype: str) -> tuple[np.floating, np.floating]:
    """Return the same factor for the queries as `factors`, and one for the scores such that weights are powers of e."""
    of_queries, _ = factors(scale, dtype)
    return of_queries, REALS[dtype](abs(scale / float(of_queries)))


def can_scale(scale: float, dtype: str = "float32") -> bool:
    """Return whether a scale can be applied without losing digits: not if it is 0, very small or very large."""
    return bool(0 < factors(scale, dtype)[1] < _MOST_FACTOR)
