"""A tensor without data that carries a mask through a model. Imported on first use, since it needs PyTorch."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from cqs.backend.arrays import is_tensor, may_have_derivative
from cqs.errors import DTypeError, OptionError
from cqs.graphs import untraced
from cqs.masks import Mask
from cqs.types import Array

__all__ = ["Contents", "MaskCarrier", "carrier_of"]

# functions that need no numbers; the first two get and set attributes, such as `shape`
_OF_FORM = ("__get__", "__set__", "__len__", "size", "dim", "numel", "stride", "element_size", "is_floating_point")
_FILLING = ("__setitem__", "fill_", "masked_fill_", "masked_fill")


class MaskCarrier(torch.Tensor):
    """Tensor without data that holds a mask, as do its slices along queries and keys.

    It says that it is on the model's device, where checkpoints then keep the state of random numbers, and keeps its
    rule when it is moved or detached. Any other function gets its numbers. If it changes them, or returns a view
    by which they may be changed, they are kept, also for the tensor that this is a slice of; see `carried`.
    """

    cqs_mask: Mask | Array
    cqs_is_given: bool
    cqs_part: Callable[[slice, slice], Any]
    cqs_moved: Callable[[torch.device], Any]
    cqs_new: Callable[[], Any]
    cqs_whole: tuple[Any, tuple[slice, ...]] | None = None  # the tensor that this is a slice of, and the index
    cqs_kept: Any = None
    cqs_is_detached: bool = False  # from `cqs_whole`

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = function.__name__
        first = args[0] if args else None
        if name in _FILLING and isinstance(first, cls):
            _refuse_booleans(_value(args, kwargs, "value"))
        if name in ("__set__", "requires_grad_") and _value(args, kwargs, "requires_grad") is True:
            args[0].cqs_keep_as_leaf()
        if function == torch.Tensor.data.__set__:  # type: ignore[attr-defined]
            raise OptionError.of("attention_mask", "keep its `data`", "an assignment", "write `mask.copy_(new)`")
        if name in _OF_FORM and (not isinstance(first, cls) or first.cqs_shared() is None):
            result = super().__torch_function__(function, types, args, kwargs)  # type: ignore[no-untyped-call]
            if not isinstance(result, torch.Tensor):  # else a view, such as `mask.mT`
                return result
        is_in_place = name == "__setitem__" or (name.endswith("_") and not name.endswith("__"))
        if (is_in_place or (kwargs or {}).get("inplace")) and isinstance(first, cls):
            first.cqs_keep()
        masks = {id(x): x for x in tree_leaves((args, kwargs)) if isinstance(x, cls)}
        numbers = {n: mask.cqs_numbers() for n, mask in masks.items()}
        given, named = tree_map_only(cls, lambda mask: numbers[id(mask)], (args, kwargs or {}))
        result = function(*given, **named)
        for n, mask in masks.items():
            if mask.cqs_shared() is None and any(_is_view(x, numbers[n]) for x in tree_leaves(result)):
                mask.cqs_keep()
                return cls.__torch_function__(function, types, args, kwargs)
        return result

    @classmethod
    def __torch_dispatch__(cls, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """Give the numbers to what bypasses `__torch_function__`, as `torch.tensor` does."""
        if operator is torch.ops.aten.detach.default:  # as after a hook for saved tensors, which must keep the rule
            return args[0][...]
        for x, parameter in zip(args, operator._schema.arguments, strict=False):
            if isinstance(x, cls) and parameter.alias_info is not None:  # it is changed or viewed, as by TorchScript
                x.cqs_keep()
        given, named = tree_map_only(cls, cls.cqs_numbers, (args, kwargs or {}))
        return operator(*given, **named)

    @untraced
    def cqs_numbers(self) -> Any:
        """Return the numbers that were kept, or else new ones."""
        shared = self.cqs_shared()
        return self.cqs_new() if shared is None else shared

    def cqs_shared(self) -> Any:
        """Return this tensor's part of the numbers that were kept; None if none were."""
        if self.cqs_whole is None:
            return self.cqs_kept
        whole, index = self.cqs_whole
        shared = whole.cqs_shared()
        if shared is not None and self.cqs_is_detached:  # once, since it has a history of its own
            self.cqs_kept, self.cqs_whole = shared.detach(), None
            return self.cqs_kept
        return None if shared is None else shared[index]

    @untraced
    def cqs_keep(self) -> None:
        """Keep the numbers of the whole mask from now on."""
        if self.cqs_whole is None:
            self.cqs_kept = self.cqs_numbers()
        else:
            self.cqs_whole[0].cqs_keep()

    def cqs_keep_as_leaf(self) -> None:
        """Keep the numbers, so that they can hold a gradient. A slice keeps its view, which is otherwise made anew."""
        self.cqs_keep()
        self.cqs_kept, self.cqs_whole = self.cqs_numbers(), None

    def to(self, *args: Any, **kwargs: Any) -> Any:
        """Keep the rule on any device. In another dtype, as a copy, or if they were kept, return the numbers."""
        like = torch.empty((0, 0, 0, 0), dtype=self.dtype, device=self.device).to(*args, **kwargs)
        if like.dtype == self.dtype and not kwargs.get("copy"):
            if like.device == self.device:
                return self
            if self.cqs_shared() is None:
                return self.cqs_moved(like.device)
        return super().to(*args, **kwargs)

    def cpu(self, *args: Any, **kwargs: Any) -> Any:
        """Return this tensor if it is there already, as when a checkpoint is offloaded; else its numbers."""
        return self if self.is_cpu else super().cpu(*args, **kwargs)

    def detach(self) -> Any:
        """Return a view that keeps the rule, unless this tensor has been given a gradient."""
        if may_have_derivative(self.cqs_shared()):
            return super().detach()
        view = self[...]
        view.cqs_is_detached = True
        return view

    def contiguous(self, *args: Any, **kwargs: Any) -> Any:
        """Return this tensor, which has no layout. `generate` asks for that if the cache is static."""
        return self

    def view_as(self, other: Any) -> Any:
        """Keep the rule in a view of this very tensor, which a layer gets if it has a backward hook."""
        return self[...] if other is self else super().view_as(other)

    @untraced
    def __getitem__(self, index: Any) -> Any:
        cuts = _slices(index, self.ndim)
        if cuts is None or any(range(n)[cut] != range(n) for n, cut in zip(self.shape[:2], cuts, strict=False)):
            return super().__getitem__(index)
        part = self.cqs_part(*cuts[2:])
        part.cqs_whole = self, cuts
        return part


@dataclass(frozen=True, slots=True)
class Contents:
    """What a carrier and its slices hold. Both functions take the positions of some queries and keys."""

    mask: Callable[[range, range], Mask | Array]  # for cqs
    numbers: Callable[[range, range], Array]  # for anything else: 0 for visible keys, and else `finfo(dtype).min`
    lead: tuple[int, int]  # batch entries and heads
    dtype: Any
    device: Any
    is_given: bool = False  # by the caller, and not by the model


def carrier_of(
    contents: Contents, queries: range, keys: range, known: Mask | Array | None = None, moved_to: Any = None
) -> Array:
    """Return a tensor without data whose attribute holds the mask of some tokens; its slices have theirs.

    Models may slice the tensor along queries or keys. A model that does anything else with it, such as adding it to its
    own scores, gets the numbers, which every model can use. If the mask is `known`, it is not made again. If it was
    `moved_to` a device, so are its numbers.
    """
    mask = contents.mask(queries, keys) if known is None else known
    shape = (*contents.lead, len(queries), len(keys)) if isinstance(mask, Mask) else mask.shape
    nan = torch.tensor(torch.nan, device=moved_to or contents.device or "cpu").to(dtype=contents.dtype)
    carrier: Array = torch.Tensor._make_subclass(MaskCarrier, nan.expand(shape))  # C code could crash without any data
    torch._C._set_throw_on_mutable_data_ptr(carrier)
    carrier.cqs_mask, carrier.cqs_is_given = mask, contents.is_given

    def part(rows: slice, columns: slice) -> Array:
        tokens = queries[rows], keys[columns]
        return carrier_of(contents, *tokens, mask if tokens == (queries, keys) else None, moved_to)

    def numbers() -> Array:
        return contents.numbers(queries, keys).to(device=moved_to)

    carrier.cqs_part, carrier.cqs_new = part, numbers
    carrier.cqs_moved = untraced(lambda device: carrier_of(contents, queries, keys, mask, device))
    return carrier


def _value(args: Any, kwargs: Any, name: str) -> Any:
    """Return the last argument of a method, which may be given by this name; True, its default, if there is none."""
    return (kwargs or {}).get(name, args[-1] if len(args) > 1 else True)


def _refuse_booleans(value: Any) -> None:
    """Refuse what a hook for the boolean mask of 'sdpa' writes: its False would make a key visible."""
    if isinstance(value, bool) or getattr(value, "dtype", None) is torch.bool:
        remedy = "it is added to the scores, as for 'eager': write 0 for True, and `finfo(dtype).min` for False"
        raise DTypeError.of("attention_mask", "be filled with numbers", "booleans", remedy)


def _is_view(result: Any, numbers: Array) -> bool:
    """Whether a result may share memory with a tensor."""
    if isinstance(result, np.ndarray):
        return result.base is not None
    try:
        return is_tensor(result) and result.untyped_storage() is numbers.untyped_storage()
    except RuntimeError:  # it has no storage, as inside `torch.vmap`
        return False


def _slices(index: Any, n_axes: int) -> tuple[slice, ...] | None:
    """Return the slice along each axis for an index; None if the index has anything but slices of step 1."""
    cuts = list(index) if isinstance(index, tuple) else [index]
    place = next((n for n, cut in enumerate(cuts) if cut is ...), len(cuts))
    cuts[place : place + 1] = [slice(None)] * (n_axes - len(cuts) + (place < len(cuts)))
    is_sliced = all(isinstance(cut, slice) and cut.step in (None, 1) for cut in cuts)
    return tuple(cuts) if is_sliced else None
