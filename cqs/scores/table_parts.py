"""Parts of large trained tensors that a `score_mod` indexes, such as a number for each token.

For each block of scores, PyTorch would make a gradient of the whole tensor, nearly all of it zeros. So the part that a
block reads becomes a leaf of its own, whose gradient is added in its place.
"""

from collections.abc import Iterator
from importlib import import_module
from math import prod
from typing import Any, NamedTuple

from cqs.types import Array

__all__ = ["LEAST_TABLE", "Origin", "TableSum", "origin_of", "part_for"]

LEAST_TABLE = 1 << 18  # numbers whose gradient takes longer than finding a part
_COPY_COST, _SORT_COST = 8, 16  # of a number of a part, and of an index, in numbers of a gradient
_HELD_COST, _TERM_COST = 4, 1024  # memory of a number of a term with its index, and of the term, in the same unit


class Origin(NamedTuple):
    """A trained tensor, and the index of a part of it in which no entry occurs twice; `()` for all of it."""

    table: Array
    place: tuple[Array, ...] = ()


class TableSum:
    """The gradient of a trained tensor. Terms of parts are only listed while that takes less memory than a sum."""

    def __init__(self, table: Array) -> None:
        self._table, self._room = table, table.numel()
        self._whole: Array | None = None
        self._listed: list[tuple[Origin, Array]] = []

    def add(self, origin: Origin, gradient: Array) -> None:
        """Add the gradient of the table, or of a part. It is never written to."""
        self._listed.append((origin, gradient))
        self._room -= _HELD_COST * gradient.numel() + _TERM_COST
        if self._room < 0:
            self.summed()

    def terms(self) -> Iterator[tuple[Origin, Array]]:
        """Yield what another sum has to add."""
        if self._whole is not None:
            yield Origin(self._table), self._whole
        yield from self._listed

    def summed(self) -> Array | None:
        """Return the sum; None if there is no term. It is sparse if all of them are."""
        with import_module("torch").inference_mode(False):  # so that any thread may write to the sum
            for origin, gradient in self._listed:
                self._whole = self._with(origin.place, gradient)
        self._listed.clear()
        return self._whole

    def _with(self, place: tuple[Array, ...], gradient: Array) -> Array:
        if self._whole is None and not place:
            return gradient.clone()
        total = gradient.new_zeros(self._table.shape) if self._whole is None else self._whole
        total = total if gradient.is_sparse else total.to_dense()
        if not place:
            return total.add_(gradient)
        total[place] += gradient
        return total


def origin_of(leaf: Array) -> Origin:
    """Return what a leaf of PyTorch's graphs stands for."""
    return getattr(leaf, "_cqs_origin", None) or Origin(leaf)


def part_for(table: Array, index: tuple[Any, ...]) -> tuple[Array, tuple[Any, ...]] | None:
    """Return a small leaf and an index into it that give `table[index]`, or None if there are none."""
    torch: Any = import_module("torch")
    is_known = len(index) <= table.ndim and all(type(x) in (int, slice) or _has_integers(torch, x) for x in index)
    if not (is_known and any(getattr(x, "ndim", 0) for x in index)):  # others give views, whose strides may matter
        return None
    entries, within = zip(*(_along_axis(torch, x, n) for x, n in zip(index, table.shape, strict=False)), strict=True)
    if _COPY_COST * prod(map(len, entries)) > prod(table.shape[: len(index)]):
        return None
    place = torch.meshgrid(*(x.to(table.device) for x in entries), indexing="ij")
    part = table.detach()[place].requires_grad_()
    part._cqs_origin = Origin(table, place)
    return part, within


def _has_integers(torch: Any, index: Any) -> bool:
    return isinstance(index, torch.Tensor) and index.dtype in (torch.int32, torch.int64) and index.numel() > 0


def _along_axis(torch: Any, index: Any, n: int) -> tuple[Array, Any]:
    """Return distinct entries of an axis of length n that include those of an index, and the index into these."""
    if isinstance(index, slice):
        return torch.arange(n, device="cpu"), index
    least, most = (index, index) if isinstance(index, int) else map(int, index.aminmax())
    if most - least >= n:  # a negative index and a positive one may mean the same entry
        return torch.arange(n, device="cpu"), index
    if most > least and most - least > _SORT_COST * index.numel():  # as for a window and the first keys
        entries, within = index.unique(return_inverse=True)
        return entries, within
    return torch.arange(least, most + 1, device="cpu"), index - least
