"""Checks of the log-sum-exp and the kernel that a second pass is given."""

import os

from cqs.backend.arrays import is_numpy, namespace_of
from cqs.errors import BackendError, DTypeError, OptionError, ShapeError
from cqs.kernels.numba.modules import missing
from cqs.problem import AttentionProblem, dtype_name
from cqs.types import Array, Namespace

__all__ = ["MOST_SUM", "check_lse", "chosen_kernel"]

MOST_SUM = 1.1  # of the weights of a query, with room for a log-sum-exp of another kernel
_KERNELS = "numba", "blockwise"


def check_lse(lse: Array, problem: AttentionProblem, like: Array) -> None:
    """Raise an error unless this may be the log-sum-exp of the problem, in the library of `like`."""
    if not hasattr(lse, "shape") or not hasattr(lse, "dtype"):
        rule, remedy = "be an array", "take it from `cqs.attention(..., return_lse=True)`"
        remedy = "give `np.load(path, mmap_mode='r')`" if isinstance(lse, str | os.PathLike) else remedy
        raise BackendError.of("lse", rule, type(lse).__name__, remedy)
    if tuple(lse.shape) != problem.lse_shape:
        remedy = "give what `cqs.attention` returned"
        raise ShapeError.of("lse", f"have shape {problem.lse_shape}", tuple(lse.shape), remedy)
    if dtype_name(lse) != problem.accumulator_dtype:
        raise DTypeError.of("lse", f"be of type {problem.accumulator_dtype}", dtype_name(lse), "convert it first")
    namespace_of(q=like, lse=lse)


def chosen_kernel(name: str, xp: Namespace) -> str:
    """Return the name of the kernel for arrays of a library, and check that a kernel given by name can be used."""
    if name != "auto" and (not isinstance(name, str) or name not in _KERNELS):
        rule, remedy = f"be auto or one of {', '.join(_KERNELS)}", "'auto' picks the fastest"
        raise OptionError.of("kernel", rule, repr(name), remedy)
    lack = missing() if is_numpy(xp) else "it takes arrays of NumPy, and tensors in main memory"
    if name == "numba" and lack is not None:
        raise OptionError.of("kernel", "support this call", f"'numba': {lack}", "use kernel='auto'")
    return "blockwise" if name == "blockwise" or lack is not None else "numba"
