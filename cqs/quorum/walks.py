"""Local search for difference covers on many sets at once: the weighted moves of `search`, without its time limit."""

import numpy as np
from numpy.typing import NDArray

__all__ = ["Walks"]

TENURE = 1  # moves for which an element that was added must stay, and one that was removed may not return

NEVER = np.iinfo(np.int64).max

type Integers = NDArray[np.int64]
type Weights = NDArray[np.float64]


class Walks:
    """N sets of m residues modulo W, each of which swaps one element per move.

    The distance of two residues with difference d is the smaller of d and W - d. A set is a cover if it has a pair at
    each distance 1..W//2. The N sets are stored together, so that each NumPy call processes all of them.

    Attributes
    ----------
    elements : (N, m)
        The sets, each in arbitrary order.
    n_pairs : (N, W//2 + 1)
        Number of pairs of elements at distance d. It is never 0 at d = 0, so distance 0 counts as covered.
    weights : (N, W//2 + 1)
        1 plus the number of moves since the start of the walk that left distance d uncovered; 0 at d = 0.
    cells : (N, m, m)
        Index of the distance of each two elements in the flattened `n_pairs` and `weights`.
    stays_until : (N, m)
        Last move at which an element may not be removed.
    out_until : (N, W)
        Last move at which a residue may not be added; `NEVER` for elements of the set.
    changed : (N, W)
        Move at which a residue was last added or removed. Initially a random order of negative numbers and 0.
    """

    def __init__(self, W: int, size: int, n_walks: int, rng: np.random.Generator) -> None:
        self.rng, self.n_moves = rng, 0
        self.rows = np.arange(n_walks)
        self.first_cells = self.rows * (W // 2 + 1)
        ring = np.minimum(np.arange(W), W - np.arange(W))
        self.ring = np.concatenate([ring, ring])  # distance of a and b at index a - b, which may be negative
        self.elements = np.zeros((n_walks, size), dtype=np.int64)
        self.cells = np.zeros((n_walks, size, size), dtype=np.int64)
        self.n_pairs = np.zeros((n_walks, W // 2 + 1), dtype=np.int64)
        self.weights = np.ones((n_walks, W // 2 + 1))
        self.stays_until = np.zeros((n_walks, size), dtype=np.int64)
        self.out_until = np.zeros((n_walks, W), dtype=np.int64)
        self.changed = np.zeros((n_walks, W), dtype=np.int64)

    @property
    def n_uncovered(self) -> Integers:
        """The number of uncovered distances of each set. (N,)."""
        n_uncovered: Integers = np.count_nonzero(self.n_pairs == 0, axis=1)
        return n_uncovered

    def begin(self, n: int, elements: Integers) -> None:
        """Restart walk n from the given elements, (m,), and reset its weights and tabus."""
        distances = self.ring[elements[:, None] - elements]
        self.elements[n], self.cells[n] = elements, distances + self.first_cells[n]
        self.n_pairs[n] = np.bincount(distances[np.triu_indices(len(elements), 1)], minlength=self.n_pairs.shape[1])
        self.n_pairs[n, 0] = len(elements)
        self.weights[n] = 1
        self.weights[n, 0] = 0
        self.stays_until[n] = self.out_until[n] = 0
        self.out_until[n, elements] = NEVER
        self.changed[n] = -self.rng.permutation(self.changed.shape[1])

    def move(self) -> None:
        """Swap one element of each set, then increase the weight of every uncovered distance by 1.

        The swap removes the element whose removal uncovers the least weight, and adds the residue that covers the most.
        Ties go to the residue that has been inside, or outside, for longest.
        """
        self.n_moves += 1
        leaving = (self.losses() + self._freshness(self.elements)).argmin(axis=1)  # (N,)
        self._leave(leaving)
        entering = (self.gains(leaving) - self._freshness()).argmax(axis=1)  # (N,)
        self._enter(leaving, entering)
        self.weights += self.n_pairs == 0

    def losses(self) -> Weights:
        """Return, for each element, the weight of the distances whose only pair contains it. (N, m).

        Elements that must stay have infinite loss. A distance with two pairs is ignored, even if removing an element
        that both contain would uncover it.
        """
        is_bared = self.n_pairs.ravel().take(self.cells) == 1
        losses: Weights = np.einsum("nij,nij->ni", is_bared, self.weights.ravel().take(self.cells))
        losses[self.stays_until >= self.n_moves] = np.inf
        return losses

    def gains(self, left_out: Integers) -> Weights:
        """Return, for each residue, the weight of the pairs at uncovered distances that it would form. (N, W).

        Residues that may not be added have gain -infinity. `left_out`, (N,), is the index of one element of each set
        that is ignored. Two pairs at the same distance count twice.
        """
        N, W = self.out_until.shape
        m = self.elements.shape[1]
        n, d = np.nonzero(self.n_pairs == 0)  # U uncovered distances in all walks together
        weights = np.repeat(self.weights[n, d], m).reshape(-1, m)  # (U, m)
        weights[np.arange(len(n)), left_out[n]] = 0
        above = self.elements[n] + d[:, None]
        above -= W * (above >= W)
        below = self.elements[n] - d[:, None]
        below += W * (below < 0)
        at = np.concatenate([above, below]) + np.concatenate([n, n])[:, None] * W  # (2U, m)
        weights_at = np.concatenate([weights, weights])
        gains: Weights = np.bincount(at.ravel(), weights_at.ravel(), N * W).reshape(N, W).astype(np.float64, copy=False)
        gains[self.out_until >= self.n_moves] = -np.inf
        return gains

    def _freshness(self, residues: Integers | None = None) -> Weights:
        """Return tie-breakers that are larger for residues changed more recently, and differ by less than 1."""
        changed = self.changed if residues is None else np.take_along_axis(self.changed, residues, axis=1)
        return changed / (self.n_moves + self.changed.shape[1])

    def _leave(self, i: Integers) -> None:
        x = self.elements[self.rows, i]
        np.subtract.at(self.n_pairs.ravel(), self.cells[self.rows, i].ravel(), 1)
        self.out_until[self.rows, x] = self.n_moves + TENURE
        self.changed[self.rows, x] = self.n_moves

    def _enter(self, i: Integers, x: Integers) -> None:
        self.elements[self.rows, i] = x
        cells = self.ring[x[:, None] - self.elements] + self.first_cells[:, None]  # (N, m)
        self.cells[self.rows, i] = self.cells[self.rows, :, i] = cells
        np.add.at(self.n_pairs.ravel(), cells.ravel(), 1)
        self.stays_until[self.rows, i] = self.n_moves + TENURE
        self.out_until[self.rows, x] = NEVER
        self.changed[self.rows, x] = self.n_moves
