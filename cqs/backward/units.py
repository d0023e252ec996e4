"""How threads divide a call of the compiled backward pass, so that the bits do not depend on their number.

A thread sums what some queries contribute to the keys of one head in a buffer, and then adds that to the gradients.
These additions have a fixed order: by parts of the rows, and then by query heads, of which those that need array code
come last. Either one thread makes all additions to a key head, or several take turns. Those compute at the same time,
and only wait before they add.
"""

from collections.abc import Sequence
from itertools import product
from threading import Lock
from typing import NamedTuple, Self

from cqs.backend.threads import raise_if_stopped
from cqs.machine import WAIT
from cqs.masks import Mask
from cqs.schedule.block_sizes import BACKWARD_LANES, PANEL
from cqs.schedule.call_shape import CallShape
from cqs.types import Integers

__all__ = ["ENOUGH_HEADS", "MOST_SUMMED", "Part", "Sharing", "Turn", "in_turns", "whole_heads"]

MOST_SUMMED = 4096  # queries of a part: short sums, and short sums of those, are more accurate
ENOUGH_HEADS = 4  # of a call; the rows of fewer are split into shares
_MOST_THREADS = 4  # of a key head, since each has a buffer for all its keys
_KEYS_A_ROW = 4  # most keys in these buffers for each query, if there are enough key heads
_TURN_WORK = 1 << 23  # visible pairs times D + E, for which a turn takes longer than its Python
_NARROW_WORK = 1 << 26  # the same for a share under a narrow mask, which also needs tables of its own
_PARTS_A_THREAD = 4  # of the rows of one head, which are not equally heavy


class Sharing(NamedTuple):
    """Into how many shares the rows of each head of a call are split, and the most threads for each key head."""

    shares: int
    threads: int

    @classmethod
    def of(cls, call: CallShape, mask: Mask) -> Self:
        """Return what suits a call. Only the shares have an effect on the bits."""
        T, n_seen = call.n_queries, int(min(call.n_keys, mask.most_seen + PANEL))
        together = min(max(BACKWARD_LANES // max(T, 1), 1), call.shared)  # query heads of a block
        of_a_head = T * n_seen * (call.width + call.value_width)
        n_turns = together * of_a_head // _TURN_WORK
        n_units = call.n_heads * of_a_head // _NARROW_WORK if mask.most_seen < call.n_keys else ENOUGH_HEADS
        if not call.is_shared or n_turns == 0 or n_units < 2:
            return cls(1, 1)
        shares = min(-(-min(n_units, ENOUGH_HEADS) // call.n_heads), -(-T // BACKWARD_LANES), n_turns)
        shares = 1 << shares.bit_length() - 1  # three would leave one of two threads idle
        of_rows = max(shares, T // (_PARTS_A_THREAD * MOST_SUMMED))
        affordable = max(-(-ENOUGH_HEADS // (call.batch * call.kv_heads)), _KEYS_A_ROW * call.shared * T // call.n_keys)
        return cls(shares, min(of_rows * -(-call.shared // together), affordable, _MOST_THREADS))


class Turn:
    """The right to add to the gradients of a key head, which comes when the turn `before` has ended."""

    def __init__(self, before: Turn | None, is_last_head: bool) -> None:
        self._open: Lock = Lock()  # unlike an `Event`, it has no inner lock that Ctrl-C could leave held
        self._open.acquire()
        self._before = Lock() if before is None else before._open
        self._unfit: list[list[int]] = [] if before is None else before._unfit
        self._is_last_head = is_last_head

    @property
    def has_come(self) -> bool:
        """Whether there is no need to wait."""
        return not self._before.locked()

    def wait(self) -> None:
        """Return when the turn has come. Raise `Stopped` if the work is cancelled meanwhile."""
        while not self._before.acquire(timeout=WAIT):
            raise_if_stopped()
        self._before.release()

    def due(self, unfit: list[list[int]]) -> list[list[int]]:
        """During the turn, note heads that are left to array code. Return all if no head of its rows follows."""
        self._unfit += unfit
        if not self._is_last_head:
            return []
        noted, self._unfit[:] = self._unfit[:], []
        return noted

    def end(self) -> None:
        """Let the next turn come. This must also be called after an error."""
        self._open.release()


class Part(NamedTuple):
    """Blocks of rows to compute, for some heads."""

    heads: Integers  # `(n, 4)`: batch entry, key head, first query head, number of query heads
    blocks: Sequence[range]
    turn: Turn | None = None  # if other threads add to the same keys; then n is 1


def whole_heads(heads: Integers, rows: Sequence[Sequence[range]], n: int) -> list[list[Part]]:
    """Return units of work that have all parts of n key heads each; see `heads_together` for `heads`."""
    of_units = (heads[first : first + n].reshape(-1, 4) for first in range(0, len(heads), n))
    return [[Part(some, blocks) for blocks in rows] for some in of_units]


def in_turns(heads: Integers, rows: Sequence[Sequence[range]]) -> list[list[Part]]:
    """Return units of one part each. If threads take them in order, none waits for a part that has not begun."""
    units: list[list[Part]] = []
    G, n_of_each, _ = heads.shape
    for blocks, n, g in product(rows, range(n_of_each), range(G)):
        before = units[-G][0].turn if len(units) >= G else None
        units.append([Part(heads[g, n : n + 1], blocks, Turn(before, is_last_head=n == n_of_each - 1))])
    return units
