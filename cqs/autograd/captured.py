"""Tensors that the functions of scores and masks capture. Imported on first use, since it needs PyTorch."""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from math import prod
from typing import Any

import numpy as np
import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only

from cqs.autograd.lost_history import LostHistory, with_gradients
from cqs.autograd.noticing import Noticing, Used
from cqs.backend.arrays import is_dual, may_have_derivative, plain_arithmetic
from cqs.backend.modes import hooks_of_saved_tensors
from cqs.engines import Engine, LocalEngine
from cqs.errors import OptionError
from cqs.functions.calling import Calling
from cqs.functions.probing import refusing_sharded
from cqs.functions.trials import INVERTED_BOOL, ignoring_errors, ignoring_warnings
from cqs.locks import new_lock
from cqs.masks import Mask
from cqs.problem import AttentionProblem
from cqs.scores.score_mod import (
    DUAL,
    Capturing,
    OfTensors,
    ScoreMod,
    Watched,
    checked_score_mod,
    is_empty,
    made_up,
)
from cqs.scores.score_mod_gradients import check_differentiable
from cqs.scores.table_parts import LEAST_TABLE, part_for
from cqs.types import Array

__all__ = ["CapturingMod", "Constants", "Uses", "prepared"]

_MOST_COPIED = 1 << 20  # numbers of a constant tensor that is copied to notice changes; of others, some pairs tell
_MOST_CLAMPED = 1 << 10  # numbers of a trained one that is copied, so that a write which changes none is allowed
_PLACES_OF_TABLES = {  # among the arguments of operations that look numbers up
    torch.Tensor.__getitem__: 0, torch.Tensor.index_select: 0, torch.index_select: 0, torch.Tensor.take: 0,
    torch.take: 0, torch.Tensor.gather: 0, torch.gather: 0, torch.embedding: 0, torch.nn.functional.embedding: 1,
}  # fmt: skip


class CapturingMod(Capturing):
    """A `score_mod` whose own tensors are replaced while it runs: by leaves of a new graph where gradients are needed.

    So the backward pass differentiates the function alone, and not what its tensors were computed from. PyTorch does
    that afterwards.

    Parameters
    ----------
    function : callable
        The `score_mod`.
    tensors : iterable of tensor
        Tensors that it uses, and that require gradients.
    turn : context manager
        Entered for each call: a lock if threads must take turns.
    """

    def __init__(
        self, function: Callable[..., Array], tensors: Iterable[Array], turn: AbstractContextManager[object]
    ) -> None:
        self.function, self.tensors, self._turn = function, tuple(tensors), turn
        self.leaves = tuple(x.detach().requires_grad_() for x in self.tensors)

    def anew(self) -> CapturingMod:
        """Return the same with other leaves."""
        return CapturingMod(self.function, self.tensors, self._turn)

    def __call__(self, scores: Array, *indices: Any) -> Array:
        """Call the function. Raise an `OptionError` if it answers from a cache, which would lose gradients."""
        is_recorded, lost = torch.is_grad_enabled(), LostHistory()
        replacements = self.leaves if is_recorded else [x.detach() for x in self.leaves]
        replacing = _Replacing(dict(zip(map(id, self.tensors), replacements, strict=True)), lost)
        with self._turn, with_gradients(), replacing:
            new = self.function(scores, *indices)
        if lost.spoils(new):
            rule, got = "not cache blocks that it computes from trained tensors", "a function that does"
            remedy = "these would get no gradient; compute a table before the call, and index it"
            raise OptionError.of("score_mod", rule, got, remedy)
        return new.detach() if not is_recorded and isinstance(new, torch.Tensor) else new


class Constants:
    """Copies of the small tensors that a function uses without gradients, to notice if any of their numbers change."""

    def __init__(self) -> None:
        self._copies: list[tuple[Array, int, Array]] = []
        self._find_used: Callable[[], Used] = dict
        self._used: Used = {}

    def note(self, tensors: Iterable[Array]) -> None:
        """Copy tensors, in place of earlier ones."""
        self._copies = [(x, x._version, x.detach().clone()) for x in tensors if _is_small_and_plain(x)]

    def note_mask(self, problem: AttentionProblem) -> None:
        """Copy the tensors that a mask reads for the first pair, if they have at most a number per head and token."""
        if is_empty(problem):
            return
        find_used = partial(_used_by, problem.mask.at((0,) * (len(problem.batch) + 1)))
        most = prod(problem.batch) * problem.n_heads * (problem.n_queries + problem.n_keys)  # each layer holds a copy
        self.note(x for x in find_used().values() if x.numel() <= most)
        self.settle(find_used)

    def settle(self, find_used: Callable[[], Used]) -> None:
        """Forget the tensors that the function itself writes to. `find_used` calls it, and returns those in use."""
        if self._copies:
            self._find_used, self._used = find_used, find_used()
        self._copies = [(x, n, copy) for x, n, copy in self._copies if x._version == n and _are_equal(x, copy)]

    def have_changed(self) -> bool:
        """Whether any number has changed. Versions would not tell of writes through `data` or NumPy."""
        return not all(_are_equal(x, copy) for x, _, copy in self._copies) or self._is_one_exchanged()

    def _is_one_exchanged(self) -> bool:
        """Whether other numbers of the same form are used in place of a tensor. A cache may grow instead."""
        now = self._find_used()
        new = [x for number, x in now.items() if number not in self._used and _is_small_and_plain(x)]
        for x, _, copy in self._copies:
            is_replaced = id(x) in self._used and id(x) not in now and any(_are_alike(x, other) for other in new)
            if is_replaced and not any(_are_equal(other, copy) for other in new):
                return True
        return False


def _used_by(mask: Mask) -> Used:
    """Return the tensors that the mask of a head reads for the first pair."""
    noticing = Noticing()
    with plain_arithmetic(), noticing:
        mask.visible(np.zeros((1, 1), np.int64), np.zeros(1, np.int64))
    return noticing.used


def _are_alike(x: Array, other: Array) -> bool:
    return (x.shape, x.dtype, x.device) == (other.shape, other.dtype, other.device)


def _are_equal(x: Array, copy: Array) -> bool:
    return _are_alike(x, copy) and bool(x.equal(copy) or torch.allclose(x, copy, rtol=0, atol=0, equal_nan=True))


class Uses:
    """The tensors that a `score_mod` uses in a forward pass, to notice if they change before the backward pass.

    To find them, the function is called for a pair of each batch entry, and of each head of the first entry.

    Attributes
    ----------
    trained : list of tensor
        Those that require gradients.
    stores : bool
        Whether the function stores what it computes of these, as the hooks of pruning and `weight_norm` do. A thread
        could then use what another has stored, which may have no history, and lose gradients.
    """

    def __init__(self, score_mod: Callable[..., Array], q: Array, problem: AttentionProblem) -> None:
        self._notice = partial(_noticed, score_mod, q.detach().new_empty(0), problem)
        heads = _some_heads(problem)
        noticed, self._heads = self._notice(heads), [heads[0], heads[-1]]
        if noticed.random and self._notice(heads).random:  # twice, since it may draw once and keep the numbers
            rule, got = "give the same answers in both passes", f"a function that calls `{noticed.random}`"
            remedy = "draw random numbers before, and index them; to drop weights, give `dropout_p`"
            raise OptionError.of("score_mod", rule, got, remedy)
        found, kept = noticed.found, noticed.kept()
        if kept - found.keys():  # it may be cached for a head that was asked only once
            again = self._notice(heads)
            found, kept = found | again.found, again.kept()
        self.trained = list(found.values())
        self.stores = bool(kept - found.keys())  # what a later call has used again is cached, and stays
        self._before = [(x, x._version, x.detach().clone() if _may_be_clamped(x) else None) for x in self.trained]
        self._constants = Constants()
        self._constants.note(x for number, x in noticed.used.items() if number not in found)
        self._needed: set[int] = set()

    def settle(self) -> None:
        """Note that the forward pass is over. What the function itself has written or cached until now is no change."""
        notice = partial(self._notice, self._heads)  # a method would make a cycle, which keeps tensors alive
        self._constants.settle(lambda: notice().used)
        self._needed = self._trained_in_use()

    def have_changed(self) -> bool:
        """Whether a tensor was written to, or the function uses another in its place."""
        return (
            any(x._version != n and (copy is None or not _are_equal(x, copy)) for x, n, copy in self._before)
            or self._constants.have_changed()
            or not self._needed <= self._trained_in_use()
        )

    def _trained_in_use(self) -> set[int]:
        return self._notice(self._heads).used.keys() & map(id, self.trained) if self.trained else set()


def _may_be_clamped(x: Array) -> bool:
    """Whether a trained tensor may be a temperature. A layer may clamp that in place, and a checkpoint repeat it."""
    return x.numel() <= _MOST_CLAMPED and _is_small_and_plain(x)


def _is_small_and_plain(x: Array) -> bool:
    is_plain = x.layout == torch.strided and not (may_have_derivative(x.detach()) or x.is_inference() or x.is_meta)
    return is_plain and x.numel() <= _MOST_COPIED


def prepared(
    score_mod: Any, q: Array, problem: AttentionProblem, engine: Engine, has_trained_inputs: bool
) -> tuple[ScoreMod, Uses | None]:
    """Return a checked `score_mod`, which asks for the gradients of the tensors that it captures, and what it uses.

    Raises
    ------
    OptionError
        If it is refused by `checked_score_mod`, is random, or fails `check_differentiable` while something is trained.
        Also if it captures tensors that require gradients, and the engine sends tasks to other processes.
    """
    is_called = callable(score_mod) and not is_empty(problem)
    if is_called and torch.autograd.forward_ad._current_level >= 0:  # forward mode goes on inside `no_grad`
        _refuse_dual(score_mod, q, problem)
    if not (is_called and torch.is_grad_enabled()):
        return checked_score_mod(score_mod, q, problem, of_tensors=True), None
    with refusing_sharded("score_mod"):
        uses = Uses(score_mod, q, problem)
    if uses.trained and not isinstance(engine, LocalEngine):
        rule = "be a `LocalEngine` if `score_mod` uses tensors that require gradients"
        raise OptionError.of("engine", rule, repr(engine), "leave it out, or `detach` them")
    turn = new_lock() if uses.stores else nullcontext()
    function = CapturingMod(score_mod, uses.trained, turn) if uses.trained else score_mod
    checked = checked_score_mod(function, q, problem, of_tensors=True)
    if not (has_trained_inputs or uses.trained):  # but the pairs that were tried may not have shown all that it uses
        assert isinstance(checked, OfTensors)
        return Watched(checked.function, checked.calling), uses
    check_differentiable(checked, q, problem)
    return checked, uses


def _refuse_dual(score_mod: Callable[..., Array], q: Array, problem: AttentionProblem) -> None:
    """Raise an `OptionError` if a function uses a tensor with a tangent in any head. That would be lost."""
    with refusing_sharded("score_mod"):
        used = _noticed(score_mod, q.detach(), problem, _some_heads(problem)).used
    if any(map(is_dual, used.values())):
        raise OptionError.of("score_mod", *DUAL)


def _some_heads(problem: AttentionProblem) -> list[tuple[int, int]]:
    """Return the first head of each batch entry, and all heads of the first entry."""
    return [*((b, 0) for b in range(prod(problem.batch))), *((0, h) for h in range(1, problem.n_heads))]


def _noticed(
    score_mod: Callable[..., Array], q: Array, problem: AttentionProblem, heads: list[tuple[int, int]]
) -> Noticing:
    """Call a function for the first pair of some batch entries and heads. Return what it has used."""
    for calling in Calling.TENSORS.and_later():  # some functions need whole numbers as tensors, too, or numbers alone
        noticing = Noticing()
        with ignoring_errors(), ignoring_warnings(INVERTED_BOOL):  # errors are explained when the function is checked
            for b, h in heads:
                scores, *tokens = arguments = made_up(q, problem)
                noticing.begin(arguments)
                with with_gradients(), noticing:
                    calling.answer(score_mod, (scores, b, h, *tokens))
            break
    return noticing


class _Replacing(TorchFunctionMode):
    """Gives other tensors to operations, in place of some. `lost` is told the operations as they were written."""

    def __init__(self, replacements: dict[int, Array], lost: LostHistory) -> None:
        super().__init__()
        self._replacements, self._lost = replacements, lost
        # large leaves, and rows such as `table[h]`: each with its table and index, and itself, so that it keeps its id
        self._rows: dict[int, tuple[Array, tuple[Any, ...], Array]] = {
            id(x): (x, (), x) for x in replacements.values() if x.requires_grad and x.numel() >= LEAST_TABLE
        }

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operation of PyTorch."""
        replaced = tree_map_only(torch.Tensor, lambda x: self._replacements.get(id(x), x), (args, kwargs or {}))
        if func is torch.Tensor.__getitem__ and id(replaced[0][0]) in self._rows and _may_make_leaves():
            result = self._looked_up(*replaced[0])
        else:
            result = _with_wide_sums(func, list(replaced[0]), replaced[1])
        self._lost.note(func, args, kwargs, result)
        return result

    def _looked_up(self, rows: Array, index: Any) -> Array:
        """Return `rows[index]`, from a part of their table if possible."""
        table, before, _ = self._rows[id(rows)]
        axes = index if type(index) is tuple else (index,)
        if all(map(_is_whole_number, axes)):
            found = rows[index]
            self._rows[id(found)] = table, (*before, *map(int, axes)), found
            return found
        of_part = None if rows._backward_hooks else part_for(table, (*before, *axes))
        return _with_wide_sums(torch.Tensor.__getitem__, list(of_part or (rows, index)), {})


def _may_make_leaves() -> bool:
    """Whether `with_vjp` itself records operations. A checkpoint inside the function would repeat them without parts.

    Older versions of PyTorch do not tell.
    """
    hooks = hooks_of_saved_tensors(torch)
    is_own = hooks is not None and hooks[0] is torch.Tensor.detach
    return is_own and torch.is_grad_enabled() and not torch._C._are_functorch_transforms_active()


def _is_whole_number(index: Any) -> bool:
    return type(index) is int or (isinstance(index, torch.Tensor) and index.ndim == 0 and index.dtype == torch.int64)


def _with_wide_sums(func: Any, args: list[Any], options: dict[str, Any]) -> Any:
    """Run an operation. If it looks up a trained 16-bit table, the result is the same, but passes through float32.

    Thousands of pairs may share an entry. PyTorch would add their gradients in 16 bits, which loses most digits.
    """
    if func in _PLACES_OF_TABLES and not args:  # as in `torch.take(input=table, index=x)`
        args.append(options.pop("weight" if func is torch.embedding else "input"))
    place = _PLACES_OF_TABLES.get(func, len(args))
    table = args[place] if place < len(args) else None
    if table is None or not table.requires_grad or table.dtype not in (torch.float16, torch.bfloat16):
        return func(*args, **options)
    is_sparse = options.get("sparse") or options.get("sparse_grad")  # such gradients are added later, in float32
    is_written = options.get("max_norm") is not None  # `embedding` then changes the table itself
    if is_sparse or is_written or not any(_has_many(x) for x in tree_leaves((args, options)) if x is not table):
        return func(*args, **options)
    args[place] = table.float()
    return func(*args, **options).to(table.dtype)


def _has_many(index: Any) -> bool:
    """Whether an index has many numbers, also under `torch.vmap`. Others give views, which may be written to."""
    is_mapped = isinstance(index, torch.Tensor) and torch._C._functorch.is_batchedtensor(index)
    return is_mapped or getattr(index, "ndim", 0) > 0
