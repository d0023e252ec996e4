"""Masks as dictionaries of numbers and tensors, for operators. Imported on first use, since it needs PyTorch."""

from collections.abc import Callable
from math import inf
from typing import Any

import numpy as np
import torch

from cqs.broadcasting import unexpanded
from cqs.checks import is_distributed
from cqs.masks import And, Blocks, Dense, Documents, KeyLists, Mask, Not, Or, Ranges, is_json, mask_from_dict
from cqs.masks.deferred import Deferred
from cqs.tensor_copy import copy_of
from cqs.types import Array

__all__ = ["as_operands", "from_operands", "kept_for_backward", "n_tensors"]

_OF_ARRAYS: dict[str, Callable[..., Mask]] = {
    "Blocks": Blocks, "Dense": Dense, "KeyLists": KeyLists, "Ranges": Ranges,
    "Documents.from_segments": Documents.from_segments,
}  # fmt: skip


def as_operands(mask: Any) -> Any:
    """Return `Mask.to_dict`, with the arguments of `Deferred` masks. Parts that no operator takes stay as they are."""
    if type(mask) in (And, Or):
        return {"kind": type(mask).__name__, "left": as_operands(mask.left), "right": as_operands(mask.right)}
    if type(mask) is Not:
        return {"kind": "Not", "mask": as_operands(mask.mask)}
    if not isinstance(mask, Deferred):
        return mask.to_dict() if is_json(mask) else mask
    convert = kept_for_backward if mask.kind is Dense else _without_numpy
    return {"kind": mask.name, **{name: convert(x) for name, x in mask.arguments.items()}}


def from_operands(values: dict[str, Any]) -> Mask:
    """Return the mask of one dictionary of `as_operands`, whose tensors have been read, and whose parts are masks."""
    make = _OF_ARRAYS.get(values["kind"])
    return mask_from_dict(values) if make is None else make(**{name: x for name, x in values.items() if name != "kind"})


def n_tensors(value: Any) -> float:
    """Count the tensors in nested dictionaries and tuples; infinity if anything else is there but numbers and text."""
    if isinstance(value, (dict, tuple)):
        return sum([n_tensors(part) for part in (value.values() if isinstance(value, dict) else value)])
    if isinstance(value, torch.Tensor):
        return inf if is_distributed(value) else 1
    return 0 if value is None or isinstance(value, (int, float, str, torch.SymInt)) else inf


def _without_numpy(x: Any) -> Any:
    return torch.as_tensor(x) if isinstance(x, (np.ndarray, np.integer)) else x


def kept_for_backward(array: Array) -> Array:
    """Copy the array of a mask for the backward pass, but not what `expand` has repeated.

    Only `torch.compile` checks that strides stay the same. In other graphs, PyTorch watches the tensor for changes.
    """
    if torch.compiler.is_exporting() or not (torch.compiler.is_compiling() and torch.is_grad_enabled()):
        return array
    return copy_of(unexpanded(array)).expand(array.shape)
