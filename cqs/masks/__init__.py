"""Masks, which define the keys that each query sees. They answer for rectangles, and combine with `&`, `|` and `~`."""

from collections.abc import Mapping
from dataclasses import fields
from typing import Any

from cqs.errors import OptionError
from cqs.masks.algebra import And, Or
from cqs.masks.arbitrary import Dense, Predicate
from cqs.masks.bands import Causal, NoMask, PrefixLM, Sinks, SlidingWindow
from cqs.masks.blocks import Blocks
from cqs.masks.complement import Not
from cqs.masks.conversion import LowerRight
from cqs.masks.documents import Documents
from cqs.masks.key_lists import KeyLists
from cqs.masks.mask import Coverage, Mask
from cqs.masks.neighborhoods import Neighborhood
from cqs.masks.padding import KeyLengths
from cqs.masks.random_pairs import Random
from cqs.masks.ranges import Ranges

__all__ = [
    "And",
    "Blocks",
    "Causal",
    "Coverage",
    "Dense",
    "Documents",
    "KeyLengths",
    "KeyLists",
    "Mask",
    "Neighborhood",
    "NoMask",
    "Not",
    "Or",
    "Predicate",
    "PrefixLM",
    "Random",
    "Ranges",
    "Sinks",
    "SlidingWindow",
    "is_json",
    "mask_from_dict",
]

_KINDS: dict[str, type[Mask]] = {
    cls.__name__: cls
    for cls in (
        NoMask, Causal, LowerRight, SlidingWindow, PrefixLM, Sinks, Documents, KeyLengths, Neighborhood, Random,
        And, Or, Not,
    )
}  # fmt: skip


def is_json(mask: Mask) -> bool:
    """Return whether `Mask.to_dict` gives plain JSON values, which `mask_from_dict` reads. Arrays are not."""
    if _KINDS.get(type(mask).__name__) is not type(mask):
        return False
    parts = [getattr(mask, field.name) for field in fields(mask)]  # type: ignore[arg-type]  # each kind is a dataclass
    return all(is_json(part) for part in parts if isinstance(part, Mask))


def mask_from_dict(values: Mapping[str, Any]) -> Mask:
    """Return the mask from the values of `Mask.to_dict`."""
    fields = dict(values)
    kind = fields.pop("kind", None)
    if kind not in _KINDS:
        raise OptionError.of("mask", f"be one of {', '.join(_KINDS)}", repr(kind), "was it written by a newer cqs?")
    return _KINDS[kind](**{name: mask_from_dict(v) if isinstance(v, Mapping) else v for name, v in fields.items()})
