"""Integers that may differ between batch entries: a single one, or nested tuples that broadcast to the batch."""

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import replace
from typing import Any

import numpy as np

from cqs.broadcasting import broadcasts
from cqs.errors import OptionError, ShapeError
from cqs.host_arrays import by_dlpack
from cqs.masks.deferred import Deferrable
from cqs.masks.mask import Mask
from cqs.masks.unbound import unselected_error
from cqs.types import Array, Integers

__all__ = [
    "Aligned",
    "Entries",
    "check_broadcast",
    "check_together",
    "entries",
    "entry",
    "most",
    "nested",
    "parts_of",
    "shape_of",
]

# given as nested sequences or an array, and stored as nested tuples, with one level per axis
type Entries = int | Sequence[Any] | Array


def entries(name: str, values: object, checked: Callable[[str, object], int]) -> Entries:
    """Return a number, nested sequence or integer array as an int or nested tuples, after checking each number.

    >>> entries("offset", [[1, 2], [3, 4]], lambda name, value: value)
    ((1, 2), (3, 4))
    """
    parts = parts_of(name, values)
    if parts is None:
        return checked(name, values)
    return nested(name, (entries(f"{name}[{i}]", value, checked) for i, value in enumerate(parts)))


def parts_of(name: str, values: object) -> Iterable[object] | None:
    """Return the parts of a sequence or array, or None if the argument is neither.

    >>> parts_of("offset", [1, 2]), parts_of("offset", 1)
    ([1, 2], None)
    """
    if isinstance(values, int):  # also one that `torch.compile` does not know yet
        return None
    if hasattr(values, "to_numpy") and not hasattr(values, "tolist"):  # a data frame would yield its columns' names
        values = values.to_numpy()
    if hasattr(values, "__dlpack__") and not hasattr(values, "tolist"):  # the standard has no way to iterate
        values = by_dlpack(values)
    if hasattr(values, "tolist"):  # arrays of most libraries
        try:
            values = values.tolist()
        except TypeError, RuntimeError:  # a JAX tracer, or a tensor that `torch.vmap` maps over
            rule = "be numbers that are known"
            remedy = "masks take one traced array, but no list of them, and `ALiBi` takes none: use `Relative`; "
            remedy += "inside `torch.vmap`, give a mask as a tensor of bool"
            raise OptionError.of(name, rule, type(values).__name__, remedy) from None
    if isinstance(values, (Mapping, Set)):
        remedy = "give a list in the right order, as in `list(counts.values())`"
        raise OptionError.of(name, "be a sequence", f"a {type(values).__name__}", remedy)
    if not isinstance(values, Iterable) or isinstance(values, str) or getattr(values, "ndim", 1) == 0:
        return None
    return values


def nested(name: str, parts: Iterable[Any]) -> tuple[Any, ...]:
    """Return the parts along one batch axis as a tuple. Raise a `ShapeError` if their shapes differ."""
    rows = tuple(parts)
    if len(shapes := sorted(set(map(shape_of, rows)))) > 1:
        remedy = "give one number for each batch entry"
        raise ShapeError.of(name, "have rows of one length", f"rows of shape {shapes[0]} and {shapes[-1]}", remedy)
    return rows


def shape_of(values: Entries) -> tuple[int, ...]:
    """Return the shape of nested tuples, which is () for anything else, such as a number.

    >>> shape_of(((1, 2, 3), (4, 5, 6)))
    (2, 3)
    """
    return (len(values), *(shape_of(values[0]) if values else ())) if type(values) is tuple else ()


def entry(values: Entries, index: tuple[int, ...]) -> Any:
    """Return the value of one batch entry, as if `values` were broadcast to the batch dimensions.

    >>> entry(((1, 2),), (5, 3, 1))
    2
    """
    value: Any = values
    for i in index[len(index) - len(shape_of(values)) :]:
        value = value[i if len(value) > 1 else 0]
    return value


def most(values: Entries) -> int:
    """Return the largest of the numbers, or 0 if there are none.

    >>> most(((1, 2), (5, 3))), most(7), most(())
    (5, 7, 0)
    """
    return values if isinstance(values, int) else max(map(most, values), default=0)


def check_broadcast(name: str, values: Entries, batch: tuple[int, ...]) -> None:
    """Raise a `ShapeError` if the values do not broadcast to the batch dimensions."""
    shape = shape_of(values)
    is_empty = 0 in shape and 0 in batch  # nested tuples have lost the axes after a 0
    if not broadcasts(shape, batch) and not is_empty:
        rule = f"broadcast to the batch dimensions, *B = {batch}"
        raise ShapeError.of(name, rule, f"shape {shape}", "give one for all, or one for each batch entry")


def check_together(name: str, values: Entries, lengths: Entries) -> None:
    """Raise a `ShapeError` if the values do not broadcast with the argument `lengths`."""
    shape, other_shape = shape_of(values), shape_of(lengths)
    if any(1 not in pair and pair[0] != pair[1] for pair in zip(shape[::-1], other_shape[::-1], strict=False)):
        rule, remedy = f"broadcast with `lengths`, of shape {other_shape}", "give one for each batch entry"
        raise ShapeError.of(name, rule, f"shape {shape}", remedy)


class Aligned(Deferrable):
    """Base class of masks whose `offset`, from a query to its own key, may differ between batch entries."""

    offset: Entries

    @property
    def lead(self) -> tuple[int, ...]:
        """Shape of the batch entries with their own offsets, and an axis of length 1 for heads. Else ()."""
        return () if isinstance(self.offset, int) else (*shape_of(self.offset), 1)

    @property
    def is_shared(self) -> bool:
        """Whether there is a single offset."""
        return isinstance(self.offset, int)

    @property
    def has_spans(self) -> bool:
        """True: a query sees keys around its own."""
        return True

    @property
    def single_offset(self) -> int:
        """The offset, if there is only one."""
        if not isinstance(self.offset, int):
            raise unselected_error(self)
        return self.offset

    def at(self, index: tuple[int, ...]) -> Mask:
        """Return the mask of one batch entry."""
        if isinstance(self.offset, int):
            return self
        mask: Mask = replace(self, offset=entry(self.offset, index[:-1]))  # type: ignore[type-var]
        return mask

    def spans_of(self, entries: Sequence[tuple[int, ...]], queries: Integers, cols: range) -> Integers:
        """Return the `spans` of all entries at once, by moving the queries of each to its offset."""
        offsets = np.array([entry(self.offset, index[:-1]) for index in entries], np.int64)
        aligned: Mask = replace(self, offset=0)  # type: ignore[type-var]
        spans = aligned.spans((queries + offsets[:, None]).ravel(), cols)
        assert spans is not None, "`has_spans` says that there are"
        return spans.reshape(2, len(offsets), len(queries))

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Raise a `ShapeError` if the offsets do not broadcast to the batch dimensions."""
        check_broadcast("offset", self.offset, batch)
        return self
