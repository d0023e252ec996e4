"""Copies of the arrays in a mask, which the caller may change before the backward pass."""

from collections.abc import Hashable
from copy import deepcopy
from weakref import WeakValueDictionary

import numpy as np

from cqs.backend.views import viewed_by
from cqs.broadcasting import unexpanded
from cqs.graphs import is_traced_by_torch, is_transformed_by_torch
from cqs.masks import Dense, Mask
from cqs.masks.algebra import operands_of
from cqs.masks.deferred import Deferred
from cqs.types import Array, Booleans

__all__ = ["downloaded", "unchanging"]

_AT_ONCE = 1 << 17  # pairs that are compared
_copies: WeakValueDictionary[Hashable, Dense] = WeakValueDictionary()  # that graphs hold, by the place of the original
_downloads: WeakValueDictionary[Hashable, Array] = WeakValueDictionary()  # likewise


def unchanging(mask: Mask) -> Mask:
    """Return a mask with copies of the arrays that could change."""
    mask = mask.made() if isinstance(mask, Deferred) else mask
    if not any(x.flags.writeable for array in mask.arrays for x in viewed_by(array)):
        return mask
    if parts := operands_of(mask):  # one by one: the copy of a `Predicate` of a method would hold one of the model
        return type(mask)(*map(unchanging, parts))
    return _shared_copy(mask) if type(mask) is Dense else deepcopy(mask)


def _shared_copy(mask: Dense) -> Dense:
    """Copy a mask, unless an earlier call holds an equal copy. So the layers of a model share one."""
    (array,) = mask.arrays
    place = array.ctypes.data, array.shape, array.strides
    copy = _copies.get(place)
    if copy is None or not _are_equal(array, copy.array):
        copy = _copies[place] = deepcopy(mask)
    return copy


def downloaded(mask: Array) -> Array:
    """Copy a boolean tensor to main memory. If an earlier call holds an equal copy there, return that one."""
    import torch

    if torch.compiler.is_compiling() or is_traced_by_torch() or is_transformed_by_torch():
        return mask.cpu()
    new, place = mask.cpu(), (mask.data_ptr(), mask.shape, torch.is_inference_mode_enabled())
    copy = _downloads.get(place)
    if copy is None or not _are_equal(new.numpy(), copy.numpy()):
        copy = _downloads[place] = new
    return copy


def _are_equal(*arrays: Booleans) -> bool:
    parts = np.nditer(list(map(unexpanded, arrays)), ["external_loop", "buffered", "zerosize_ok"], buffersize=_AT_ONCE)
    return all(np.array_equal(a, b) for a, b in parts)
