"""Amendments of a construction: adding elements until it is a cover, and dropping redundant elements."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from cqs.quorum.construction import Construction, registered
from cqs.quorum.constructions.repair import difference_counts
from cqs.quorum.cover import DifferenceCover
from cqs.quorum.hall import covers
from cqs.quorum.proof import Step

__all__ = ["Reduced", "Repaired", "drop_redundant"]


@registered
@dataclass(frozen=True, slots=True)
class Repaired:
    """A construction that does not reach all residues of Z_W, with the elements that complete it to a cover.

    Parameters
    ----------
    construction : Construction
        Construction that is completed.
    added : tuple of int
        Elements that complete it.
    """

    kind: ClassVar[str] = "repaired"

    construction: Construction
    added: tuple[int, ...]

    @property
    def modulus(self) -> int:
        """The modulus W."""
        return self.construction.modulus

    def elements(self) -> tuple[int, ...]:
        """Return all elements."""
        return tuple(sorted({*self.construction.elements(), *self.added}))

    def steps(self) -> Iterator[Step]:
        """Yield the steps of the construction and the added elements."""
        yield from self.construction.steps()
        elements = self.construction.elements()
        yield Step(
            f"what that leaves out is reached with {len(self.added)} more elements: {', '.join(map(str, self.added))}",
            check=lambda: 0 < len(self.added) == len(set(self.added) - set(elements)) and covers(self),
        )

    def __str__(self) -> str:
        return f"{self.construction}, {len(self.added)} added"


@registered
@dataclass(frozen=True, slots=True)
class Reduced:
    """A construction without some of its elements.

    Parameters
    ----------
    construction : Construction
        Construction that elements are dropped from.
    dropped : tuple of int
        Elements that are dropped.
    """

    kind: ClassVar[str] = "reduced"

    construction: Construction
    dropped: tuple[int, ...]

    @property
    def modulus(self) -> int:
        """The modulus W."""
        return self.construction.modulus

    def elements(self) -> tuple[int, ...]:
        """Return the remaining elements."""
        return tuple(sorted(set(self.construction.elements()) - set(self.dropped)))

    def steps(self) -> Iterator[Step]:
        """Yield the steps of the construction and the dropped elements."""
        yield from self.construction.steps()
        elements = set(self.construction.elements())
        yield Step(
            f"{len(self.dropped)} of these are left out: {', '.join(map(str, self.dropped))}",
            check=lambda: elements.issuperset(self.dropped) and len(set(self.dropped)) == len(self.dropped) > 0,
        )

    def __str__(self) -> str:
        return f"{self.construction}, {len(self.dropped)} dropped"


def drop_redundant(cover: DifferenceCover) -> DifferenceCover:
    """Return the cover without redundant elements, which are dropped one at a time. O(W + m^2).

    Examples
    --------
    >>> drop_redundant(DifferenceCover(7, (0, 1, 3, 5))).base
    (0, 1, 3)
    """
    W, base = cover.modulus, np.asarray(cover.base, dtype=np.int64)
    counts = difference_counts(W, base)
    dropped: list[int] = []
    for element in cover.base[::-1]:
        rest = base[base != element]
        differences = np.concatenate([(element - rest) % W, (rest - element) % W])
        np.subtract.at(counts, differences, 1)
        if counts[differences].all() and len(rest):
            base = rest
            dropped.append(element)
        else:
            np.add.at(counts, differences, 1)
    return DifferenceCover.by(Reduced(cover.construction, tuple(dropped))) if dropped else cover
