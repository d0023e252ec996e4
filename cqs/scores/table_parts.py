"""Parts of large trained tensors that a `score_mod` indexes, such as a number for each token.

For each block of scores, PyTorch would make a gradient of the whole tensor, nearly all of it zeros. So the part that a
block reads becomes a leaf of its own, whose gradient is added in its place.
"""

from importlib import import_module
from math import prod
from typing import Any, NamedTuple

from cqs.types import Array

__all__ = ["LEAST_TABLE", "Origin", "origin_of", "part_for"]

LEAST_TABLE = 1 << 18  # numbers whose gradient takes longer than finding a part
_COPY_COST, _SORT_COST = 8, 16  # of a number of a part, and of an index, in numbers of a gradient


class Origin(NamedTuple):
    """A trained tensor, and the index of a part of it in which no entry occurs twice; `()` for all of it."""

    table: Array
    place: tuple[Array, ...] = ()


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
