"""Base classes of masks that are only known pair by pair, such as arrays and functions."""

from dataclasses import dataclass, field, replace
from typing import NoReturn

from cqs.masks.mask import Mask
from cqs.masks.unbound import unselected_error
from cqs.types import Booleans, Integers

__all__ = ["EvaluatedMask", "PerHeadMask"]


class EvaluatedMask(Mask):
    """Base class of masks without edges, which are evaluated pair by pair.

    A subclass that knows rectangles by a formula overrides `count`, `classify`, `reach` and `may_reach`. Otherwise, the
    first three evaluate all pairs, and the last returns all keys.
    """

    @property
    def has_edges(self) -> bool:
        """False, because visibility may change anywhere."""
        return False

    def edges(self, queries: Integers) -> NoReturn:
        """Raise an error, because there are no edges; see `has_edges`."""
        raise AssertionError("it may change anywhere")


@dataclass(frozen=True, slots=True)
class PerHeadMask(EvaluatedMask):
    """Base class of evaluated masks that may differ between all batch entries and heads."""

    _full: tuple[int, ...] = field(default=(), kw_only=True, repr=False)

    @property
    def lead(self) -> tuple[int, ...]:
        """Shape of the batch entries and heads that differ, once the mask is bound."""
        return self._full

    @property
    def is_shared(self) -> bool:
        """False, because every batch entry and head has a mask of its own."""
        return False

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Return the mask with the shape of batch entries and heads."""
        return replace(self, _full=(*batch, n_heads))

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Raise an error, because the answer depends on the head; see `at`."""
        raise unselected_error(self)
