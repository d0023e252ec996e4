"""The gradients of queries, keys and values, and of a bias."""

from math import prod
from typing import NamedTuple

from cqs.problem import AttentionProblem
from cqs.types import Array

__all__ = ["BOTH", "Gradients", "GradientsWithBias", "Wanted"]


class Gradients(NamedTuple):
    """Gradients of a loss with respect to the inputs of attention.

    Parameters
    ----------
    dq, dk, dv : array
        Gradients of q, k and v, with the same shapes and dtype. dk and dv are None if they were left out.
    """

    dq: Array
    dk: Array
    dv: Array


class GradientsWithBias(NamedTuple):
    """Gradients of a loss with respect to the inputs of attention and a bias.

    Parameters
    ----------
    dq, dk, dv, dbias : array
        Gradients of q, k, v and the bias, with the same shapes and dtypes; see also `Gradients`.
    """

    dq: Array
    dk: Array
    dv: Array
    dbias: Array


class Wanted(NamedTuple):
    """Whether keys and values get gradients. The sums of those that do not have width 0."""

    dk: bool
    dv: bool

    def widths(self, problem: AttentionProblem) -> tuple[int, int]:
        """Return the widths of dk and dv."""
        return problem.width * self.dk, problem.value_width * self.dv

    def n_numbers(self, problem: AttentionProblem, n_queries: int, n_keys: int) -> int:
        """Return the numbers in the gradients of so many queries, keys and values, over all heads and batch entries."""
        of_a_query, of_a_key = problem.n_heads * problem.width, problem.n_kv_heads * sum(self.widths(problem))
        return prod(problem.batch) * (n_queries * of_a_query + n_keys * of_a_key)


BOTH = Wanted(dk=True, dv=True)
