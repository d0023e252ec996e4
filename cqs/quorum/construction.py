"""The interface of constructions: parameters, the elements that they give, and the steps that prove it."""

from collections.abc import Iterator, Set
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, ClassVar, Protocol

from cqs.checks import as_index
from cqs.errors import CertificateError, CQSError
from cqs.quorum.proof import Step

__all__ = ["KINDS", "Construction", "Listed", "elements_of", "registered"]

KINDS: dict[str, type[Construction]] = {}  # all construction classes by `kind`


def registered[C: type[Construction]](cls: C) -> C:
    """Register a construction class in `KINDS`, which is needed to read it from JSON."""
    KINDS[cls.kind] = cls
    return cls


def elements_of(base: Any, error: type[CQSError]) -> tuple[int, ...]:
    """Return whole numbers of any library as a tuple of int, or raise `error`. Only those of a set are sorted.

    >>> elements_of({0, 1, 5, 11}, CertificateError)
    (0, 1, 5, 11)
    """
    with suppress(TypeError):
        numbers: list[Any] = [as_index(a) for a in base]
        if None not in numbers:
            return tuple(sorted(numbers) if isinstance(base, Set) else numbers)
    raise error.of("base", "be whole numbers", repr(base), "as in `(0, 1, 3)`")


class Construction(Protocol):
    """How a difference cover is constructed.

    Implementations are frozen dataclasses whose fields are integers, tuples of integers, or other constructions.
    """

    kind: ClassVar[str]  # its name in JSON

    @property
    def modulus(self) -> int:
        """The modulus W."""

    def elements(self) -> tuple[int, ...]:
        """Return the elements in increasing order, computed from the parameters."""

    def steps(self) -> Iterator[Step]:
        """Yield the steps of the proof; each can be checked before the next one is created."""


@registered
@dataclass(frozen=True, slots=True)
class Listed:
    """A base without a construction, for example one found by search.

    Parameters
    ----------
    modulus : int
        The modulus W.
    base : tuple of int
        The elements, in increasing order.
    """

    kind: ClassVar[str] = "listed"

    modulus: int
    base: tuple[int, ...]

    def __post_init__(self) -> None:
        object.__setattr__(self, "base", elements_of(self.base, CertificateError))

    def elements(self) -> tuple[int, ...]:
        """Return the elements."""
        return self.base

    def steps(self) -> Iterator[Step]:
        """Yield no steps: the Hall identity, which ends every certificate, is the whole proof."""
        return iter(())

    def __str__(self) -> str:
        return f"listed, {len(self.base)} elements"
