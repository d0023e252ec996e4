"""Gradients through a `score_mod`, block by block: PyTorch finds them."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from importlib import import_module
from typing import Any

import numpy as np

from cqs.backend.arrays import is_tensor
from cqs.errors import CQSError, OptionError
from cqs.functions.calling import as_tensor
from cqs.functions.trials import ignoring_errors, pass_on_interrupt
from cqs.problem import AttentionProblem
from cqs.scores.score_mod import LOST, ScoreMod, is_empty, leaves_of, like_scores, made_up, of_head
from cqs.scores.table_parts import Origin, TableSum, origin_of
from cqs.types import Array

__all__ = ["CapturedSums", "Terms", "check_differentiable", "with_vjp"]

Terms = list[tuple[Origin, Array]]  # gradients of tensors that a function captures, or of parts of them
VJP = Callable[[Array], tuple[Array, Terms]]  # gradient of the new scores -> that of the scores, and terms

_STRIP = 16  # rows
_ROUNDING = 2.0**-5  # by which the answers of the passes may differ; a function may compute in 16 bits


def check_differentiable(score_mod: ScoreMod, like: Array, problem: AttentionProblem) -> None:
    """Refuse a function of `checked_score_mod`, called with tensors, that PyTorch cannot differentiate.

    Also refuse it if it clearly answers otherwise for the first pairs while gradients are recorded.
    """
    if is_empty(problem):
        return
    of_first_head = partial(of_head, score_mod, 0, 0)
    try:
        (scores, q_idx, k_idx), unrecorded = _sample(of_first_head, like, problem)
        recorded, vjp = with_vjp(of_first_head, scores, q_idx, k_idx, leaves_of(score_mod))
        _check_same(as_tensor(unrecorded), as_tensor(recorded))  # first, since `vjp` may overwrite its answer
        vjp(scores)
    except CQSError:
        raise
    except Exception as error:
        pass_on_interrupt(error)
        rule, got = "be a function that PyTorch can differentiate", f"{type(error).__name__}: {error}"
        remedy = "write it for tensors, as in `torch.tanh(score)`, and make its tables tensors too"
        if "in-place" in got or "inplace" in got:
            remedy = "change no tensor in place: write `score = score * 2`, not `score *= 2`"
        raise OptionError.of("score_mod", rule, got, remedy) from error


def _check_same(unrecorded: Array, recorded: Array) -> None:
    """Refuse a function whose answers in the two passes, as tensors, differ by more than rounding."""
    differs = ~unrecorded.to(recorded.dtype).isclose(recorded, rtol=_ROUNDING, atol=_ROUNDING, equal_nan=True)
    if differs.any():
        first, second = (float(x[differs][0]) for x in (unrecorded, recorded))
        got = f"{first:.3g}, and {second:.3g} while gradients are recorded"
        remedy = "read `requires_grad` and `torch.is_grad_enabled()` before the call, and draw random numbers there"
        raise OptionError.of("score_mod", "give the same answers in both passes", got, remedy)


def _sample(
    score_mod: Callable[..., Array], like: Array, problem: AttentionProblem
) -> tuple[tuple[Array, Array, Array], Array]:
    """Return `made_up` arguments, and a function's answer. It gets a copy, since it may write to them.

    They are of several pairs if it is defined there, since NumPy takes one token for an int.
    """
    tokens = np.arange(2)[: problem.n_queries, None], np.arange(2)[: problem.n_keys]
    with ignoring_errors():
        return made_up(like, problem, *tokens), score_mod(*made_up(like, problem, *tokens))
    return made_up(like, problem), score_mod(*made_up(like, problem))


@dataclass(frozen=True, slots=True, eq=False)
class CapturedSums:
    """Gradients of tensors that a `score_mod` captures. Each head, or stack, has its own: one thread computes it.

    Parameters
    ----------
    leaves : tuple of tensor
        The tensors.
    of_heads : dict
        Gradients so far by the `id` of each tensor: for each index into `(*B, H)`, and at `()` those that `gather` has
        added up.
    head : tuple of int
        Index of the head that `add` adds to, which is the first of a stack.
    """

    leaves: tuple[Array, ...]
    of_heads: dict[tuple[int, ...], dict[int, TableSum]] = field(default_factory=dict)
    head: tuple[int, ...] = ()

    def add(self, terms: Terms) -> None:
        """Add the gradients of a block of scores, or of a task."""
        self._add_to(self.head, terms)

    def _add_to(self, head: tuple[int, ...], terms: Terms) -> None:
        if head not in self.of_heads:
            self.of_heads[head] = {id(leaf): TableSum(leaf) for leaf in self.leaves}
        for origin, gradient in terms:
            self.of_heads[head][id(origin.table)].add(origin, gradient)

    def _taken(self, head: tuple[int, ...]) -> Terms:
        return [term for total in self.of_heads.pop(head).values() for term in total.terms()]

    def gather(self) -> None:
        """Add up the sums of all heads so far, in their order, to free their memory. No thread may add meanwhile."""
        for head in sorted(self.of_heads.keys() - {()}):
            self._add_to((), self._taken(head))

    def take(self) -> Terms | None:
        """Remove and return the sums over all heads; None if no block has been added."""
        self.gather()
        return self._taken(()) if self.of_heads else None

    def keep(self) -> None:
        """Keep the sums of the whole call as the gradients of the tensors; zeros if no block has been added."""
        sums = self.of_heads.pop((), None)
        for leaf in self.leaves:
            gradient = leaf.new_zeros(leaf.shape) if sums is None else sums[id(leaf)].summed()
            leaf.grad = None if gradient is None else gradient.to(leaf.dtype)


def _leaves_in_graph(new: Array) -> Iterator[Array]:
    """Yield the leaves that a tensor was computed from, and that require gradients."""
    if new.is_leaf and new.requires_grad:
        yield new
    visited, pending = set(), [new.grad_fn]
    while pending:
        node = pending.pop()
        if node is None or node in visited:
            continue
        visited.add(node)
        if (leaf := getattr(node, "variable", None)) is not None:
            yield leaf
        pending += (parent for parent, _ in node.next_functions)


def with_vjp(
    score_mod: Callable[..., Array], scores: Array, q_idx: Array, k_idx: Array, leaves: tuple[Array, ...] = ()
) -> tuple[Array, VJP]:
    """Apply a function of tensors to a matrix of scores; return the new scores, and its vector-Jacobian product.

    That is a function of the gradient of the new scores. It returns those of the scores and of the `leaves`, tensors
    that `score_mod` captures.
    """
    torch: Any = import_module("torch")
    # in place of a checkpoint's hooks; a result that is saved with its history would keep itself alive
    as_it_is = torch.autograd.graph.saved_tensors_hooks(torch.Tensor.detach, lambda x: x)
    with torch.inference_mode(False), torch.enable_grad(), as_it_is:  # the first also acts in custom operators
        input_scores, queries, keys = (as_tensor(x).detach().clone() for x in (scores, q_idx, k_idx))
        new = score_mod(input_scores.requires_grad_(), queries, keys)
    used = [x for x in _leaves_in_graph(new) if x is not input_scores]
    if not {id(origin_of(x).table) for x in used} <= set(map(id, leaves)):
        raise OptionError.of("score_mod", *LOST)

    def differentiate(dnew: Array) -> tuple[Array, Terms]:
        if not new.requires_grad:
            return dnew * 0, []
        with torch.inference_mode(False):
            of_new = as_tensor(dnew).to(new.dtype, copy=True)
            dscores, *of_used = torch.autograd.grad(new, [input_scores, *used], of_new, allow_unused=True)
        dscores = torch.zeros_like(input_scores) if dscores is None else dscores
        found = zip(map(origin_of, used), of_used, strict=True)
        terms = [(origin, x.to(torch.promote_types(x.dtype, torch.float32))) for origin, x in found if x is not None]
        is_spoilt = not all(x.sum().isfinite() for _, x in terms)  # a sum, since gradients may be sparse
        if is_spoilt and of_new.isfinite().all() and not of_new.all():
            terms = _of_seen_pairs(score_mod, input_scores, queries, keys, leaves, of_new)
        return (dscores if is_tensor(scores) else like_scores(dscores, scores)), terms

    return (new.detach().to(scores.dtype) if is_tensor(scores) else like_scores(new, scores)), differentiate


def _of_seen_pairs(
    score_mod: Callable[..., Array], scores: Array, q_idx: Array, k_idx: Array, leaves: tuple[Array, ...], dnew: Array
) -> Terms:
    """Return the gradients of captured tensors, from the pairs where `dnew` is not 0.

    A function need not be defined for hidden pairs, such as `log(1 + i - j)` under a causal mask. PyTorch would add
    0 times NaN for these. Strips of rows are enough if only distant pairs overflow; else each row takes a call.
    """
    sums, step = CapturedSums(leaves), _STRIP if len(dnew) > _STRIP else 1
    for rows in (slice(first, first + step) for first in range(0, len(dnew), step)):
        if (is_seen := dnew[rows].any(dim=0)).any():
            _, vjp = with_vjp(score_mod, scores[rows, is_seen], q_idx[rows], k_idx[is_seen], leaves)
            sums.add(vjp(dnew[rows, is_seen])[1])
    return sums.take() or []
