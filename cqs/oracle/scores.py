"""The changes of scores, as their formulas say."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Self

import numpy as np

from cqs.masks.entries import entry
from cqs.oracle.forward import as_numpy
from cqs.problem import AttentionProblem
from cqs.scores import ALiBi, Relative, Scores, numbers_of, with_numbers
from cqs.types import Floats, Integers

__all__ = ["ScoreFormula"]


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
        return cls(problem, softcap, bias, None if scores is None else scores.score_mod)

    def of_head(self, head: tuple[int, ...], queries: Integers, keys: Integers, scores: Floats) -> Floats:
        """Change the scaled scores `(queries, keys)` of one head, given their positions. The caller rounds them."""
        p, dtype, q_idx = self.problem, scores.dtype.type, queries[:, None]
        if self.softcap is not None:
            scores = self.softcap * np.tanh(scores / self.softcap)
        if isinstance(self.bias, ALiBi):
            distances = abs(q_idx + entry(self.bias.offset, head[:-1]) - keys)
            scores = scores - dtype(self.bias.slopes[head[-1]]) * distances
        elif isinstance(self.bias, Relative):
            table = np.broadcast_to(self.bias.table, (*p.batch, p.n_heads, p.n_queries + p.n_keys - 1))
            scores = scores + table[head][keys - q_idx + p.n_queries - 1]
        elif self.bias is not None:
            full = np.broadcast_to(self.bias, (*p.batch, p.n_heads, p.n_queries, p.n_keys))
            scores = scores + full[head][q_idx, keys]
        if self.score_mod is not None:
            b = int(np.ravel_multi_index(head[:-1], p.batch)) if p.batch else 0
            scores = self.score_mod(scores.copy(), b, head[-1], q_idx.copy(), keys.copy())
        return scores

    def of_all(self, keys: Integers, scores: Floats) -> Floats:
        """Change the scaled scores of all heads and queries, `(*B, G, H / G, T, keys)`."""
        p = self.problem
        if self.softcap is None and self.bias is None and self.score_mod is None:
            return scores
        by_head = scores.reshape(*p.lse_shape, len(keys))
        changed = np.empty_like(by_head)
        for head in np.ndindex(*p.batch, p.n_heads):
            changed[head] = self.of_head(head, np.arange(p.n_queries), keys, by_head[head])
        return changed.reshape(scores.shape)
