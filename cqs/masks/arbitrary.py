"""Arbitrary masks, given as arrays or functions. They may differ between batch entries and heads."""

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from importlib import import_module
from typing import Any

import numpy as np
from array_api_compat import is_torch_array

from cqs.broadcasting import broadcasts, index_before_broadcast, repeats_along, unexpanded
from cqs.checks import unmasked_answer
from cqs.errors import OptionError, ShapeError
from cqs.functions.calling import Calling
from cqs.functions.probing import again_with_torch, checked_calling, needed_calling, other_heads, refusing_sharded
from cqs.functions.signatures import described, of_arrays, takes
from cqs.functions.storing import Guard, guard_for
from cqs.functions.unused_arguments import uses_argument
from cqs.graphs import untraced
from cqs.masks.chosen_queries import MANY_KEYS, ChosenQueries
from cqs.masks.deferred import Deferrable
from cqs.masks.evaluated import EvaluatedMask, PerHeadMask
from cqs.masks.mask import Coverage, Mask
from cqs.masks.padding import padding_of
from cqs.masks.reading import booleans_of, read_tensor
from cqs.masks.unbound import check_within, of_one_head
from cqs.pickling import reduce_compactly
from cqs.storage import Storage, storage_of
from cqs.types import Array, Booleans, Integers

__all__ = ["Dense", "Predicate"]

_FEW_ROWS = 64  # of an array whose heads are compared; that is a pass over all of it if they are equal


@dataclass(frozen=True, slots=True, eq=False)
class Dense(Deferrable, EvaluatedMask):
    """An arbitrary mask as a boolean array, True where the query sees the key, as in PyTorch.

    Parameters
    ----------
    array : array of bool
        NumPy array, memory map, or host array of another library, with a shape that broadcasts to `(*B, H, T, S)`.
        Blocks are read when they are needed, and axes of length 1 are never expanded. Do not change it while a
        plan that was made of it is in use. Nor may PyTorch move a tensor then, as `share_memory_` and queues do.

    Raises
    ------
    DTypeError, ShapeError, BackendError
        If the array has another dtype, has fewer than two axes, or is on a device that NumPy cannot read.
    """

    array: Booleans | Array  # of NumPy after initialisation
    _head_step: int = field(init=False, repr=False)
    _storage: Storage = field(init=False, repr=False)

    _copies_arrays = False

    def __reduce__(self) -> tuple[Any, ...]:
        self._renew()
        return reduce_compactly(self)

    def _renew(self) -> None:
        """View a tensor again. PyTorch frees its memory when it moves it, as to share it with another process."""
        base = getattr(self.array, "base", None)
        if is_torch_array(base) and base.shape == self.array.shape:
            object.__setattr__(self, "array", read_tensor(base))

    @untraced
    def __post_init__(self) -> None:
        remedy = "scores to add are a `bias`, and numbers make a mask by a comparison such as `array > 0`"
        remedy += "; only if they are positions of keys, such as neighbours in a graph, use `KeyLists`"
        object.__setattr__(self, "array", booleans_of("mask", self.array, "(..., queries, keys)", remedy))
        object.__setattr__(self, "_head_step", 1)
        object.__setattr__(self, "_storage", Storage.PLAIN)

    @property
    def arrays(self) -> tuple[Booleans, ...]:
        """The array of the mask."""
        self._renew()
        return (self.array,)

    @property
    def lead(self) -> tuple[int, ...]:
        """Shape of the axes before queries and keys."""
        return self.array.shape[:-2]

    @property
    def head_step(self) -> int:
        """As `Blocks.head_step`, as far as `bind` has found out."""
        return self._head_step

    @property
    def storage(self) -> Storage:
        """How `bind` found the array. Its copy in another process has other strides, but must be computed alike."""
        return self._storage

    def at(self, index: tuple[int, ...]) -> Mask:
        """Return the mask of one batch entry and head, as a view."""
        of_head = Dense(self.array[index_before_broadcast(index, self.lead)])
        object.__setattr__(of_head, "_storage", self._storage)
        return of_head

    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Expand the last two axes to T and S, without a copy. Raise a `ShapeError` if the shape does not broadcast.

        An array that only hides padding becomes a rule, which takes much less time if there are many batch entries.
        So does one that only chooses queries, if there are many keys.
        """
        self._renew()
        full, shape = (*batch, n_heads, n_queries, n_keys), self.array.shape
        if not broadcasts(shape, full):
            remedy = "axes of length 1 stand for all"
            raise ShapeError.of("mask", f"broadcast to (*B, H, T, S) = {full}", f"shape {shape}", remedy)
        own = unexpanded(self.array)
        if own.shape[-2:] == (1, n_keys) and own.shape[-3:-2] in ((), (1,)):
            padding = padding_of(np.broadcast_to(own.reshape(*own.shape[:-3], n_keys), (*shape[:-3], n_keys)))
            if padding is not None:
                return padding.bind(batch, n_heads, n_queries, n_keys)
        if own.shape[-1] == 1 and own.shape[-2] > _FEW_ROWS and n_keys >= MANY_KEYS:
            return ChosenQueries(np.asarray(own)[..., 0])
        head_step = repeats_along(own, -3) if own.shape[-2] <= _FEW_ROWS or own.shape[-3:-2] == (1,) else 1
        bound = Dense(np.broadcast_to(self.array, (*self.lead, n_queries, n_keys)))
        object.__setattr__(bound, "_head_step", head_step)
        object.__setattr__(bound, "_storage", storage_of(own))
        return bound

    def classify(self, rows: range, cols: range) -> Coverage:
        """Evaluate the rectangle for every head, block by block, until two pairs differ. Its size is not limited."""
        self._check(rows, cols)
        of_axes = zip((rows, cols), self.array.strides[-2:], strict=True)
        rows, cols = (part if stride else part[:1] for part, stride in of_axes)  # one of a broadcast axis is enough
        if self._storage is Storage.TRANSPOSED:
            return Dense(self.array.mT).classify(cols, rows)
        return self._evaluated(rows, cols, math.inf)

    def count(self, rows: range, cols: range) -> int:
        """Count the visible pairs in the order in which they are stored."""
        self._check(rows, cols)
        if self._storage is Storage.TRANSPOSED:
            return Dense(self.array.mT).count(cols, rows)
        return Mask.count(self, rows, cols)

    def _columns_seen(self, rows: range, cols: range) -> Iterator[tuple[int, Booleans]]:
        self._check(rows, cols)
        return Mask._columns_seen(self, rows if self.array.strides[-2] else rows[:1], cols)

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Look up the pairs. Only for an array without batch entries and heads."""
        seen: Booleans = of_one_head(self, self.array)[q_idx, k_idx]
        return seen

    def block(self, rows: range, cols: range) -> Booleans:
        """Return a view of the rectangle. Only for an array without batch entries and heads."""
        self._check(rows, cols)
        return np.asarray(of_one_head(self, self.array)[rows.start : rows.stop, cols.start : cols.stop])

    def _check(self, rows: range, cols: range) -> None:
        check_within("rows", rows, self.array.shape[-2])
        check_within("cols", cols, self.array.shape[-1])

    def __repr__(self) -> str:
        return f"Dense(<bool array of shape {self.array.shape}>)"


@dataclass(frozen=True, slots=True)
class Predicate(PerHeadMask):
    """An arbitrary mask as a function, like the `mask_mod` of PyTorch's FlexAttention.

    Parameters
    ----------
    function : function of (b, h, q_idx, k_idx)
        Function that returns which keys each query sees, as booleans that broadcast to `(n, m)`. The batch entry `b`,
        counted in C order, and the query head `h` are of type int. The token numbers `q_idx` and `k_idx` are NumPy
        arrays of shape `(n, 1)` and `(m,)`, so conditions must be combined with `&`, `|` and `~`, not with `and`, `or`
        and `not`, and the answer for a pair must not depend on other pairs. If PyTorch is imported and the function
        needs tensors, `q_idx` and `k_idx` are tensors; and also `b` and `h`, if it needs that. `q_idx` and
        `k_idx` are on a GPU if the function combines them with tensors that are there. Several threads call it at
        once, so it should store nothing.

    Notes
    -----
    The function is evaluated block by block, and never for all T x S pairs at once. The heads of a batch entry share
    its answers if it does not use `h`, and all heads do if it uses neither `b` nor `h`. That is only known of Python
    functions and methods, also inside `functools.partial`, and inside `and_masks` and `or_masks` of FlexAttention.
    They may pass `b` and `h` on to such functions, as in `inner(b, h, q_idx + offset, k_idx)`.

    To drop empty tiles, a plan evaluates each tile of at most 2^22 pairs, summed over heads, until it is known to be
    partly visible. This takes at most half the time of computing the tile. Larger tiles are assumed to be partly
    visible.

    References
    ----------
    Dong et al., *Flex Attention*, arXiv 2412.05496.

    Examples
    --------
    >>> even = Predicate(lambda b, h, q_idx, k_idx: (q_idx - k_idx) % 2 == 0).bind((), 1, 6, 6)
    >>> even.classify(range(6), range(6)).name, even.count(range(6), range(6))
    ('PARTIAL', 18)
    """

    function: Callable[..., Any]
    _calling: Calling = field(default=Calling.ARRAYS, kw_only=True, repr=False)
    _device: Any = field(default=None, kw_only=True, repr=False)  # of the token numbers, if that is a GPU
    _guard: Guard | None = field(default=None, kw_only=True, repr=False, compare=False)
    _is_bound: bool = field(default=False, kw_only=True, repr=False)

    __reduce__ = reduce_compactly

    def __post_init__(self) -> None:
        remedy = "as in `Predicate(lambda b, h, q_idx, k_idx: k_idx <= q_idx)`"
        if not callable(self.function):
            raise OptionError.of("function", "be a function of (b, h, q_idx, k_idx)", repr(self.function), remedy)
        if not takes(self.function, 4):
            raise OptionError.of("function", "take (b, h, q_idx, k_idx)", described(self.function), remedy)

    @property
    def is_shared(self) -> bool:
        """Whether it is bound, and its function cannot tell batch entries or heads apart."""
        return self._is_bound and not self._full

    def at(self, index: tuple[int, ...]) -> Mask:
        """Return the mask of one batch entry and head."""
        if self.is_shared:
            return self._rule
        *batch, h = index
        b = int(np.ravel_multi_index(batch, self._full[:-1], mode="clip")) if batch else 0  # 0 if it is not used
        return _Rule(self.function, b, h, self._calling, self._device, self._guard)

    @again_with_torch
    @refusing_sharded("mask")
    def bind(self, batch: tuple[int, ...], n_heads: int, n_queries: int, n_keys: int) -> Mask:
        """Note the axes of batch entries and heads that the function uses, and whether it needs tensors."""
        heads, sample = (*batch, n_heads), (0, 0, np.zeros((1, 1), np.int64), np.zeros(1, np.int64))
        dtypes: list[str] = []  # of its answers
        gpus: list[Any] = []

        def is_right(seen: Any) -> bool:
            dtypes.append(str(getattr(seen, "dtype", type(seen))))
            gpus.append(seen.device if getattr(seen, "is_cuda", False) else None)
            return "bool" in dtypes[-1]

        uses_b, uses_h = (uses_argument(self.function, position) for position in (0, 1))
        lead = (*(n if uses_b else 1 for n in batch), n_heads if uses_h else 1)
        others = [(*head, *sample[2:]) for head in other_heads(math.prod(lead[:-1]), lead[-1])]
        calling = needed_calling("mask", self.function, sample, is_right, others=others)
        # a GPU takes a single token number from the host, but not a block of them
        device = gpus[-1] if calling.is_by_pair else None
        if device is not None:
            on_device = 0, 0, *_copies(sample[2:], device)
            calling = needed_calling("mask", self.function, on_device, is_right, Calling.TENSORS)

        def answers(calling: Calling, b: int, h: int, q_idx: Integers, k_idx: Integers) -> Booleans:
            return _Rule(self.function, b, h, calling, device).visible(q_idx, k_idx)

        guard = None
        if math.prod((*heads, n_queries, n_keys)) > 0:
            sizes = math.prod(lead[:-1]), lead[-1], n_queries, n_keys
            calling = checked_calling(
                "mask", self.function, answers, sizes, calling, returns_tensors="torch.bool" in dtypes
            )
            guard = guard_for(self.function, partial(answers, calling), sizes)
        full = () if math.prod(lead) == 1 else lead
        return replace(self, _full=full, _calling=calling, _device=device, _guard=guard, _is_bound=True)

    @property
    def _rule(self) -> _Rule:
        return _Rule(self.function, 0, 0, self._calling, self._device, self._guard)

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Call the function, if it is the same for all batch entries and heads; otherwise ask the mask `at` one."""
        return self._rule.visible(q_idx, k_idx) if self.is_shared else PerHeadMask.visible(self, q_idx, k_idx)

    def reach(self, rows: range, cols: range) -> tuple[range, ...]:
        """Return all of `cols`, without evaluating the function."""
        return (cols,) if rows and cols else ()


@dataclass(frozen=True, slots=True)
class _Rule(EvaluatedMask):
    """A `Predicate` for one batch entry and head."""

    function: Callable[..., Any]
    b: int
    h: int
    calling: Calling
    device: Any
    guard: Guard | None = field(default=None, compare=False)

    def visible(self, q_idx: Integers, k_idx: Integers) -> Booleans:
        """Call the function, and check the dtype and shape of its result."""
        with of_arrays("mask", "be a function of (b, h, q_idx, k_idx)"):
            arguments = self.b, self.h, *_copies((q_idx, k_idx), self.device)  # which the function may change
            with nullcontext() if self.guard is None else self.guard.lock:
                seen = unmasked_answer("mask", self.calling.answer(self.function, arguments), "False")
            seen = np.asarray(seen.cpu() if getattr(seen, "is_cuda", False) else seen)
        shape = np.broadcast_shapes(q_idx.shape, k_idx.shape)
        if seen.dtype != bool:
            rule, got = "return booleans", f"{seen.dtype} from {self.function!r}"
            raise OptionError.of("mask", rule, got, "compare, as in `k_idx <= q_idx`")
        try:
            return np.broadcast_to(seen, shape)
        except ValueError:
            rule, got = f"return what broadcasts to {shape}", f"shape {seen.shape} from {self.function!r}"
            raise ShapeError.of("mask", rule, got, "index by `q_idx` and `k_idx` alone") from None


def _copies(tokens: Iterable[Integers], device: Any) -> list[Any]:
    """Copy token numbers; to tensors on a device of PyTorch, unless that is None."""
    return [x.copy() if device is None else import_module("torch").asarray(x.copy(), device=device) for x in tokens]
