"""Local search for a balanced assignment, by moves, swaps and short rearrangements of units. Integers only."""

from collections.abc import Sequence

__all__ = ["Search"]

_MOVES, _TRIALS = 8, 2_000  # most moves in a rearrangement, and trials for each number of moves
_STEPS = 30  # steps per worker


class Search:
    """Local search for balanced owners. Each step lowers a largest load, and raises no other load to it.

    Parameters
    ----------
    weights : sequence of int
        Work of each unit. A unit is a tile, a pair of tiles, or a part of a tile.
    holders : sequence of tuple of int
        Workers that each unit may be assigned to.
    loads : sequence of int
        Other work of each worker, which is fixed.
    owners : sequence of int
        Initial owner of each unit.
    """

    def __init__(
        self, weights: Sequence[int], holders: Sequence[tuple[int, ...]], loads: Sequence[int], owners: Sequence[int]
    ) -> None:
        self.weights, self.holders, self.owners = weights, holders, list(owners)
        self.loads, self.trials = list(loads), 0
        self.owned: list[dict[int, None]] = [{} for _ in self.loads]  # used as ordered sets
        for u, i in enumerate(owners):
            self.loads[i] += self.weights[u]
            self.owned[i][u] = None

    def down_to(self, goal: int) -> list[int]:
        """Return owners whose largest load is at most `goal`, or the best that the search finds."""
        for _ in range(_STEPS * len(self.loads)):
            i = self.loads.index(max(self.loads))
            fewest_first = (self._relieve([i], self.loads[i], n) for n in range(1, _MOVES + 1))
            if self.loads[i] <= goal or not (self._move_or_swap(i) or any(fewest_first)):
                break
        return self.owners

    def _give(self, u: int, j: int) -> None:
        i, self.owners[u] = self.owners[u], j
        del self.owned[i][u]
        self.owned[j][u] = None
        self.loads[i] -= self.weights[u]
        self.loads[j] += self.weights[u]

    def _move_or_swap(self, i: int) -> bool:
        """Make the move or swap of a unit of i that most lowers the larger load of the two workers, if any does."""
        loads, weights, least, best = self.loads, self.weights, self.loads[i], list[tuple[int, int]]()
        returns: dict[int, list[int]] = {}  # units that each other worker could give to i
        for u in self.owned[i]:
            for j in self.holders[u]:
                if loads[j] < loads[i] and j not in returns:
                    returns[j] = [v for v in self.owned[j] if i in self.holders[v]]
                for v in (-1, *returns.get(j, ())):
                    difference = weights[u] - (weights[v] if v >= 0 else 0)
                    if (peak := max(loads[i] - difference, loads[j] + difference)) < least:
                        least, best = peak, [(u, j), (v, i)] if v >= 0 else [(u, j)]
        for u, j in best:
            self._give(u, j)
        return bool(best)

    def _relieve(self, over: list[int], limit: int, n_moves: int, moved: frozenset[int] = frozenset()) -> bool:
        """Lower the loads of `over`, and of all workers that receive units, below the limit by at most `n_moves` moves.

        Returns False, and undoes its moves, if that is not found.
        """
        self.trials = self.trials if moved else 0
        over = [i for i in over if self.loads[i] >= limit]
        if not over or len(over) > n_moves:
            return not over
        i = over[-1]
        one_of_each_kind = {(self.weights[u], self.holders[u]): u for u in self.owned[i] if u not in moved}
        for u in one_of_each_kind.values():
            moved = moved | {u}  # all rearrangements that move u are tried here, so later ones leave it
            for j in self.holders[u]:
                if j == i or self.trials == _TRIALS or (n_moves == 1 and self.loads[j] + self.weights[u] >= limit):
                    continue
                self.trials += 1
                self._give(u, j)
                if self._relieve([k for k in over if k != j] + [j], limit, n_moves - 1, moved):
                    return True
                self._give(u, i)
        return False
