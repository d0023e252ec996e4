"""Inputs that one call reads on behalf of another, which closes them."""

from operator import itemgetter
from typing import Any

from cqs.sources.arrays import ArrayInput
from cqs.sources.slices import SliceInput
from cqs.sources.source import Input
from cqs.types import Array, HeadIndex

__all__ = ["lent"]


def lent(x: Any) -> Any:
    """Return an argument for an inner call, which must not close the caller's `Input` while the outer call reads it."""
    is_never_closed = isinstance(x, ArrayInput | SliceInput)  # and plans look at their arrays
    return _Lent(x) if isinstance(x, Input) and not is_never_closed else x


class _Lent:
    def __init__(self, x: Input) -> None:
        self._input, self.shape, self.dtype = x, x.shape, x.dtype
        self.is_staged, self.read_bytes, self.chunk = x.is_staged, x.read_bytes, getattr(x, "chunk", None)

    def read(self, lead: HeadIndex, start: int, stop: int) -> Array:
        """Read from the input."""
        return self._input.read(lead, start, stop)

    def close(self) -> None:
        """Do nothing."""

    def __reduce__(self) -> tuple[Any, ...]:
        return itemgetter(0), ((self._input,),)  # another process gets the input itself
