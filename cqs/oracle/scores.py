"""The changes of scores, as their formulas say."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Self

import numpy as np

from cqs.functions.trials import pass_on_interrupt
from cqs.oracle.arithmetic import cast_like, n_bytes_each
from cqs.oracle.extended import Extended
from cqs.oracle.forward import as_numpy
from cqs.problem import AttentionProblem
from cqs.scores import ALiBi, Relative, Scores, numbers_of, with_numbers
from cqs.scores.score_mod import of_head
from cqs.types import Floats, Integers

__all__ = ["ScoreFormula"]

_ROUNDING = 4 * 2.0**-52  # relative error of a few operations in float64


@dataclass(frozen=True, slots=True, eq=False)
class ScoreFormula:
    """Soft cap, bias and `score_mod` of a problem, which are applied in this order."""

    problem: AttentionProblem
    softcap: float | None
    bias: Floats | ALiBi | Relative | None
    score_mod: Callable[..., Floats] | None

    @classmethod
    def of(cls, problem: AttentionProblem, softcap: Any, bias: Any, score_mod: Any = None) -> Self:
        """Check the arguments as `cqs.attention` does, and return them for NumPy arrays."""
        if bias is not None and not isinstance(bias, ALiBi):
            bias = with_numbers(bias, as_numpy("bias", numbers_of(bias)))
        scores = Scores.of(problem, np.empty(0), softcap, bias, score_mod)
        softcap = None if softcap is None else float(softcap)
        return cls(problem, softcap, bias, None if scores is None else scores.score_mod)

    def of_head(self, head: tuple[int, ...], queries: Integers, keys: Integers, scores: Floats) -> Floats:
        """Change the scaled scores `(queries, keys)` of one head, given their positions. The caller rounds them."""
        scores = self._capped_and_biased(head, queries[:, None], keys, scores)
        return self._modified(head, queries[:, None], keys, scores)

    def of_all(self, keys: Integers, scores: Floats) -> Floats:
        """Change the scaled scores of all heads and queries, `(*B, G, H / G, T, keys)`."""
        p = self.problem
        if self.softcap is None and self.bias is None and self.score_mod is None:
            return scores
        *heads, q_idx, _ = np.indices((*p.lse_shape, 1), sparse=True)
        changed = self._capped_and_biased(tuple(heads), q_idx, keys, scores.reshape(*p.lse_shape, len(keys)))
        if self.score_mod is not None and p.n_batch_heads:
            each = np.ndindex(*p.batch, p.n_heads)
            changed = np.stack([self._modified(head, q_idx.reshape(-1, 1), keys, changed[head]) for head in each])
        return cast_like(changed, scores).reshape(scores.shape)

    def _capped_and_biased(self, head: tuple[Any, ...], q_idx: Integers, keys: Integers, scores: Floats) -> Floats:
        """Apply soft cap and bias. `head` has an index, or an array of indices, for each batch axis and for heads."""
        p = self.problem
        if self.softcap is not None:
            scores = self.softcap * np.tanh(scores / self.softcap)
        if isinstance(self.bias, ALiBi):
            offsets = np.broadcast_to(np.asarray(self.bias.offset, np.int64), p.batch)
            slopes = cast_like(self.bias.slopes, scores)
            scores = scores - slopes[head[-1]] * abs(q_idx + offsets[head[:-1]] - keys)
        elif isinstance(self.bias, Relative):
            table = np.broadcast_to(self.bias.table, (*p.batch, p.n_heads, p.n_distances))
            scores = scores + table[*head, keys - q_idx + p.n_queries - 1]
        elif self.bias is not None:
            scores = scores + np.broadcast_to(self.bias, (*p.lse_shape, p.n_keys))[*head, q_idx, keys]
        return scores

    def _modified(self, head: tuple[int, ...], q_idx: Integers, keys: Integers, scores: Floats) -> Floats:
        if self.score_mod is None:
            return scores
        b = int(np.ravel_multi_index(head[:-1], self.problem.batch)) if self.problem.batch else 0
        score_mod = self.score_mod

        def called(given: Floats) -> Floats:
            return cast_like(of_head(score_mod, b, head[-1], given.copy(), q_idx.copy(), keys.copy()), scores)

        return _beyond_float64(called, scores) if n_bytes_each(scores) > 8 else called(scores)


def _beyond_float64(function: Callable[[Floats], Floats], scores: Floats) -> Floats:
    """Apply a caller's function to scores with 64 significant bits if it can take them, and else in float64."""
    try:
        wide = function(scores)
    except Exception as error:  # as from PyTorch and JAX; an error that has another cause is raised again
        pass_on_interrupt(error)
        return function(scores.astype(np.float64))
    if not isinstance(scores, Extended):
        return wide
    # The function may do something else with what is no real array, and a wrong reference would excuse any error.
    rounded = function(scores.astype(np.float64))
    is_near = abs(wide - rounded) < _ROUNDING * (abs(rounded) + abs(scores))
    return np.where(is_near, wide, rounded)
