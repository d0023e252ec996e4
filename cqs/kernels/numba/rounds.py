"""Rounds of work that the threads of the compiled kernel share: items to compute, and the keys that they see."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Self

import numpy as np

from cqs.backend.threads import raise_if_stopped
from cqs.kernels.numba.tables import Tables
from cqs.locks import new_lock
from cqs.schedule.block_sizes import MOST_ITEMS
from cqs.types import Integers

__all__ = ["Alone", "Round", "Rounds", "round_of_masks", "rounds_of"]


@dataclass(frozen=True, slots=True, eq=False)
class Round:
    """Items that one table describes. Any number of threads take them one by one.

    Parameters
    ----------
    items : int64, `(n, 5)`
        Heads that are computed together, see `heads_together`, and the index of a block in the table.
    table : Tables
        The keys that the blocks see.
    share : float
        Part of one of the call's blocks that an item stands for, in reports of progress.
    turn : int64, `(1,)`
        Index of the next item to take; n or more when all are taken.
    """

    items: Integers
    table: Tables
    share: float = 1.0
    turn: Integers = field(default_factory=lambda: np.zeros(1, np.int64))

    @property
    def n_bytes(self) -> int:
        """Size of its arrays in bytes."""
        return self.items.nbytes + self.table.n_bytes

    def again(self) -> Self:
        """Return the same round with no item taken."""
        return type(self)(self.items, self.table, self.share)


@dataclass(frozen=True, slots=True, eq=False)
class Alone:
    """A block that sees too much for one table, for heads `(1, 4)` that are computed together.

    A single thread computes it. See `Round` for `share`.
    """

    heads: Integers
    rows: range
    share: float = 1.0

    @property
    def n_bytes(self) -> int:
        """Size of its arrays in bytes."""
        return self.heads.nbytes

    def again(self) -> Self:
        """Return the object itself, which has no state."""
        return self


class Rounds:
    """Rounds that threads take one after the other.

    Making a round takes Python. So that the others need not wait for it, a thread makes the next round before it joins
    one that has begun. A single thread never holds two.
    """

    def __init__(self, rounds: Iterator[Round | Alone]) -> None:
        self._rounds = rounds
        self._lock = new_lock()
        self._making = new_lock()  # of `_rounds` and `_ahead`; its holder does not wait for the other lock
        self._is_making = False  # only a hint, so that a thread computes instead of waiting for `_making`
        self._ahead: Round | Alone | None = None
        self._current: Round | None = None
        self._n_before = self._n_told = 0.0
        self.is_closed = False

    @property
    def _n_taken(self) -> float:
        """Number of items that threads have taken, each counted with its `share`."""
        current = self._current
        if current is None:
            return self._n_before
        return self._n_before + current.share * min(int(current.turn[0]), len(current.items))

    def newly_taken(self) -> float:
        """Return how many items threads have taken since this was last asked."""
        with self._lock:
            n_told, self._n_told = self._n_told, self._n_taken
            return self._n_told - n_told

    def after(self, last: Round | Alone | None) -> Round | Alone | None:
        """Return what a thread does next, when nothing is left of `last`; None if everything is done."""
        with self._lock:
            begun = self._current
            if begun is None or begun is last:
                return self._begin_next()
        if not self._is_making:
            with self._making:
                self._ahead = self._next()
        return begun

    def _begin_next(self) -> Round | Alone | None:
        self._n_before, self._current = self._n_taken, None
        raise_if_stopped()
        with self._making:
            next_round, self._ahead = self._next(), None
        if isinstance(next_round, Round):
            self._current = next_round
        elif next_round is not None:
            self._n_before += next_round.share
        return next_round

    def _next(self) -> Round | Alone | None:
        self._is_making = True
        next_round = None if self.is_closed else self._ahead or next(self._rounds, None)
        self._is_making = False
        return next_round

    def close(self) -> None:
        """Make all threads stop after the item that each is computing, or after its current table."""
        with self._lock:
            self.is_closed = True
            if self._current is not None:
                self._current.turn[0] = len(self._current.items)
            self._current = None


def round_of_masks(heads: Integers, table: Tables) -> Round:
    """Return the items of a table with blocks of several masks, equally many for each, one after the other.

    An item is one block of a mask for one of its `heads`, `(masks, n, 4)`. Those with the most work come first.
    """
    n_masks, n, _ = heads.shape
    blocks = np.arange(len(table.blocks)).reshape(n_masks, 1, -1)
    items = np.empty((n_masks, n, blocks.shape[-1], 5), np.int64)
    items[..., :4], items[..., 4] = heads[:, :, None], blocks
    order = np.argsort(-_work(table)[items[..., 4].ravel()], kind="stable")
    return Round(items.reshape(-1, 5)[order], table)


def rounds_of(heads: Integers, table: Tables, share: float = 1.0) -> Iterator[Round]:
    """Cut the items of a table into rounds. An item is one block for one row of `heads`, `(n, 4)`.

    For each head, the blocks with the most work come first, so that threads finish at about the same time.
    """
    blocks = np.argsort(-_work(table), kind="stable")
    most = max(MOST_ITEMS // len(blocks), 1)
    for first in range(0, len(heads), most):
        round_heads = heads[first : first + most]
        items = np.empty((len(round_heads), len(blocks), 5), np.int64)
        items[:, :, :4], items[:, :, 4] = round_heads[:, None], blocks
        yield Round(items.reshape(-1, 5), table, share)


def _work(table: Tables) -> Integers:
    """Return the number of pairs that each block of a table computes."""
    first_row, end_row, first_piece, end_piece = table.blocks.T
    keys_before = np.concatenate([[0], np.cumsum(table.pieces[:, 2])])
    work: Integers = (end_row - first_row) * (keys_before[end_piece] - keys_before[first_piece])
    return work
