"""Gradients through a `score_mod`, block by block: PyTorch finds them."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial, reduce
from importlib import import_module
from typing import Any

import numpy as np

from cqs.backend.arrays import is_tensor
from cqs.errors import CQSError, OptionError
from cqs.functions.calling import as_tensor
from cqs.problem import AttentionProblem
from cqs.scores.score_mod import LOST, ScoreMod, is_empty, leaves_of, like_scores, made_up, of_head
from cqs.scores.table_parts import Origin, origin_of
from cqs.types import Array

__all__ = ["CapturedSums", "added", "check_differentiable", "with_vjp"]

Terms = list[tuple[Origin, Array]]  # gradients of tensors that a function captures, or of parts of them
VJP = Callable[[Array], tuple[Array, Terms]]  # gradient of the new scores -> that of the scores, and terms


def check_differentiable(score_mod: ScoreMod, like: Array, problem: AttentionProblem) -> None:
    """Refuse a function of `checked_score_mod`, called with tensors, that PyTorch cannot differentiate."""
    if is_empty(problem):
        return
    try:
        scores, q_idx, k_idx = _sample(score_mod, like, problem)
        _, vjp = with_vjp(partial(of_head, score_mod, 0, 0), scores, q_idx, k_idx, leaves_of(score_mod))
        vjp(scores)
    except CQSError:
        raise
    except Exception as error:
        rule, got = "be a function that PyTorch can differentiate", f"{type(error).__name__}: {error}"
        remedy = "write it for tensors, as in `torch.tanh(score)`, and make its tables tensors too"
        if "in-place" in got or "inplace" in got:
            remedy = "change no tensor in place: write `score = score * 2`, not `score *= 2`"
        raise OptionError.of("score_mod", rule, got, remedy) from error


def _sample(score_mod: ScoreMod, like: Array, problem: AttentionProblem) -> tuple[Array, Array, Array]:
    """Return `made_up` scores of several pairs, if the function is defined there. NumPy takes one token for an int."""
    tokens = np.arange(2)[: problem.n_queries, None], np.arange(2)[: problem.n_keys]
    try:
        of_head(score_mod, 0, 0, *made_up(like, problem, *tokens))
    except Exception:
        return made_up(like, problem)
    return made_up(like, problem, *tokens)


@dataclass(frozen=True, slots=True, eq=False)
class CapturedSums:
    """Gradients of tensors that a `score_mod` captures. Each head, or stack, has its own: one thread computes it.

    Parameters
    ----------
    leaves : tuple of tensor
        The tensors.
    of_heads : dict
        Gradients so far, for each index into `(*B, H)`, and at `()` those that `gather` has added up. None stands for a
        tensor that was not used.
    head : tuple of int
        Index of the head that `add` adds to, which is the first of a stack.
    """

    leaves: tuple[Array, ...]
    of_heads: dict[tuple[int, ...], list[Array | None]] = field(default_factory=dict)
    head: tuple[int, ...] = ()

    def add(self, terms: Terms) -> None:
        """Add the gradients of a block of scores."""
        sums = self.of_heads[self.head] = self.of_heads.get(self.head) or [None for _ in self.leaves]
        for (table, place), gradient in terms:
            n = [id(x) for x in self.leaves].index(id(table))
            sums[n] = _with_term(sums[n], table, place, gradient)

    def keep(self, gradients: Sequence[Array | None]) -> None:
        """Keep the gradients of the whole call as those of the tensors; zeros if no pair has added any."""
        for leaf, gradient in zip(self.leaves, gradients or [x.new_zeros(x.shape) for x in self.leaves], strict=True):
            leaf.grad = None if gradient is None else gradient.to(leaf.dtype)

    def gather(self) -> None:
        """Add up the sums of all heads so far, to free their memory. No thread may add meanwhile."""
        total = self.total()
        self.of_heads.clear()
        self.of_heads[()] = total

    def total(self) -> list[Array | None]:
        """Return the sums over all heads, in the order of their indices."""
        return reduce(added, filter(None, (self.of_heads[head] for head in sorted(self.of_heads))), [])


def _with_term(total: Array | None, table: Array, place: tuple[Array, ...], gradient: Array) -> Array:
    """Add a gradient to the sum for a table, in place if it is that of a part. The sum shares no memory with it."""
    if not place:
        return gradient.clone() if total is None else _sum(total, gradient)
    total = gradient.new_zeros(table.shape) if total is None else total.to_dense()
    total[place] += gradient
    return total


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


def added(sums: Sequence[Array | None], gradients: Sequence[Array | None]) -> list[Array | None]:
    """Add gradients, each of which may be None. Empty `sums` count as 0."""
    pairs = zip(sums or [None] * len(gradients), gradients, strict=True)
    return [b if a is None else a if b is None else _sum(a, b) for a, b in pairs]


def _sum(a: Array, b: Array) -> Array:
    return b + a if a.is_sparse and not b.is_sparse else a + b  # PyTorch refuses the other order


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
    with torch.inference_mode(False), torch.enable_grad(), as_it_is:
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
    """Return the gradients of captured tensors, from the pairs where `dnew` is not 0. Takes a call for each row.

    A function need not be defined for hidden pairs, such as `log(1 + i - j)` under a causal mask. PyTorch would add
    0 times NaN for these.
    """
    sums = CapturedSums(leaves)
    for i, is_seen in enumerate(dnew != 0):
        if is_seen.any():
            _, vjp = with_vjp(score_mod, scores[i : i + 1, is_seen], q_idx[i : i + 1], k_idx[is_seen], leaves)
            sums.add(vjp(dnew[i : i + 1, is_seen])[1])
    return [(Origin(leaf), x) for leaf, x in zip(leaves, sums.total(), strict=False) if x is not None]
