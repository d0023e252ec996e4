"""The check of the log-sum-exp that a second pass is given."""

from cqs.backend.arrays import namespace_of
from cqs.errors import BackendError, DTypeError, ShapeError
from cqs.problem import AttentionProblem, dtype_name
from cqs.types import Array

__all__ = ["check_lse"]


def check_lse(lse: Array, problem: AttentionProblem, like: Array) -> None:
    """Raise an error unless this may be the log-sum-exp of the problem, in the library of `like`."""
    if not hasattr(lse, "shape") or not hasattr(lse, "dtype"):
        rule, remedy = "be an array", "take it from `cqs.attention(..., return_lse=True)`"
        raise BackendError.of("lse", rule, type(lse).__name__, remedy)
    if tuple(lse.shape) != problem.lse_shape:
        remedy = "give what `cqs.attention` returned"
        raise ShapeError.of("lse", f"have shape {problem.lse_shape}", tuple(lse.shape), remedy)
    if dtype_name(lse) != problem.accumulator_dtype:
        raise DTypeError.of("lse", f"be of type {problem.accumulator_dtype}", dtype_name(lse), "convert it first")
    namespace_of(q=like, lse=lse)
