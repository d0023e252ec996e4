"""The two passes for tangents, and what differs between them in planning and running."""

from dataclasses import dataclass

from cqs.problem import AttentionProblem

__all__ = ["OF_GRADIENTS", "OF_OUTPUT", "Pass"]


@dataclass(frozen=True, slots=True)
class Pass:
    """A pass over all pairs.

    Parameters
    ----------
    results : str
        What it computes, for messages.
    is_of_gradients : bool
        Whether these are tangents of the gradients, and not of the output. Keys and values then have sums, too.
    n_products : int
        Matrix products for each block of pairs; attention has two.
    n_outputs : int
        Arrays of the size of the output that it holds.
    """

    results: str
    is_of_gradients: bool
    n_products: int
    n_outputs: int

    def width(self, problem: AttentionProblem) -> int:
        """Return the number of sums of a query; see `cqs.tangents.kernel`."""
        return problem.width if self.is_of_gradients else 2 * problem.value_width + 2


OF_OUTPUT = Pass("tangents", is_of_gradients=False, n_products=6, n_outputs=3)
OF_GRADIENTS = Pass("second derivatives", is_of_gradients=True, n_products=10, n_outputs=1)
