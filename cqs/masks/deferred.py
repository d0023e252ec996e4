"""Masks of arrays that JAX or PyTorch traces. They are made when the traced program runs, and has their numbers."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar, Self, cast

import numpy as np
import numpy.typing as npt
from array_api_compat import is_torch_array

from cqs.caching import lazy_property
from cqs.errors import BackendError
from cqs.graphs import is_in_graph, is_symbolic, untraced
from cqs.masks.mask import Mask
from cqs.masks.reading import is_traced, read_tensor
from cqs.types import Booleans, Integers

__all__ = ["Deferrable", "Deferred", "must_wait"]

_KNOWN = int, tuple, list, float, np.ndarray, type(None)
_MOST_SIZES = 64  # longer lists are not searched for symbols, since `torch.compile` would trace each step


class Deferrable(Mask):
    """Base class of the masks of cqs that take numbers or arrays. Given a traced one, they return a `Deferred`."""

    __match_args__: ClassVar[tuple[str, ...]]  # names of the arguments, set by `dataclass`
    _copies_arrays = True  # so that the caller may change them afterwards

    def __new__(cls, *values: Any, **named: Any) -> Self:
        """Return a mask to initialise, or one that keeps the arguments for later."""
        if must_wait(cls, *values, *named.values()):
            arguments = {**{name: values[n] for n, name in enumerate(cls.__match_args__[: len(values)])}, **named}
            if len(arguments) == len(values) + len(named):  # else `__init__` says what is wrong
                return cast(Self, Deferred.of(cls, arguments))
        return super().__new__(cls)


def must_wait(kind: type[Deferrable], *arguments: Any) -> bool:
    """Whether a mask cannot be made yet. A caller's subclass always gets its arguments as they are."""
    for x in arguments:
        if _has_symbols(x) or (not isinstance(x, _KNOWN) and (is_in_graph(x) or is_traced(x))):
            return kind.__module__.startswith("cqs.")
    return False


def _has_symbols(x: Any) -> bool:
    """Whether this is a shape, or another few numbers, of which `torch.export` leaves some open."""
    return isinstance(x, (tuple, list)) and len(x) <= _MOST_SIZES and any(map(is_symbolic, x))


@dataclass(frozen=True, slots=True, eq=False)
class Deferred(Mask):
    """The class of a mask and its arguments, some of which are traced. They are checked when the mask is made.

    `cqs.jax.attention` and the operators of `cqs.autograd` pass the arrays on as operands. If this leaves a graph of
    PyTorch instead, its tensors have numbers, and it answers as the mask that they make.

    Parameters
    ----------
    kind : type
        Class of the mask.
    arguments : dict
        Its arguments by their names.
    method : str, optional
        Name of the class method that takes them, in place of the class itself.
    """

    kind: type[Deferrable]
    arguments: dict[str, Any]
    method: str = ""

    @classmethod
    def of(cls, kind: type[Deferrable], arguments: dict[str, Any], method: str = "") -> Self:
        """Keep the arguments; copies of them if the mask itself would make those."""
        return cls(kind, {name: _copy(x) if kind._copies_arrays else x for name, x in arguments.items()}, method)

    @property
    def make(self) -> Callable[..., Mask]:
        """The function that takes the arguments."""
        return getattr(self.kind, self.method) if self.method else self.kind

    @property
    def name(self) -> str:
        """The name of that function."""
        return f"{self.kind.__name__}.{self.method}" if self.method else self.kind.__name__

    @untraced
    def made(self) -> Mask:
        """Return the mask. Raise a `BackendError` if the arguments still have no numbers."""
        return self._made

    @lazy_property
    def _made(self) -> Mask:
        if any(map(is_traced, self.arguments.values())):
            remedy = "call `cqs.jax.attention`, which JAX can trace and differentiate"
            raise BackendError.of("mask", "hold numbers", "a value that JAX traces", remedy)
        return self.make(**{name: _numbers(x) for name, x in self.arguments.items()})

    @property
    def arrays(self) -> tuple[npt.NDArray[Any], ...]:
        """Those of the mask."""
        return self.made().arrays

    @property
    def lead(self) -> tuple[int, ...]:
        """That of the mask."""
        return self.made().lead

    @property
    def is_shared(self) -> bool:
        """Whether the mask is."""
        return self.made().is_shared

    @property
    def has_edges(self) -> bool:
        """Whether the mask has."""
        return self.made().has_edges

    def at(self, index: tuple[int, ...]) -> Mask:
        """Make the mask, and return that of one batch entry and head."""
        return self.made().at(index)

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Make the mask, and bind it. So plans and kernels never see this class."""
        return self.made().bind(batch, n_heads, n_queries, n_keys)

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Make the mask, and ask it."""
        return self.made().visible(q_idx, k_idx)

    def edges(self, queries: Integers) -> Integers:
        """Make the mask, and ask it."""
        return self.made().edges(queries)

    def to_dict(self) -> dict[str, Any]:
        """Make the mask, and ask it."""
        return self.made().to_dict()

    def __getattr__(self, name: str) -> Any:
        if name != "kind" and name in self.kind.__match_args__:  # `kind` is missing while this is unpickled
            return getattr(self.made(), name)
        raise AttributeError(name)

    def __repr__(self) -> str:
        return f"{self.name}(<traced>)"


def _copy(x: Any) -> Any:
    """Return an argument that later changes by the caller do not affect."""
    if isinstance(x, (list, tuple)):
        return tuple(map(_copy, x))
    if isinstance(x, np.ndarray):
        return x.copy()
    if not is_in_graph(x) or is_symbolic(x):
        return x
    from cqs.tensor_copy import copy_of  # needs PyTorch

    return copy_of(x)


def _numbers(x: Any) -> Any:
    """Return an argument as something that PyTorch does not trace."""
    if _has_symbols(x):
        return tuple(map(_numbers, x))
    return read_tensor(x) if is_torch_array(x) else int(x) if is_symbolic(x) else x
