"""The inputs, options and results of the call that is checked, opened to be read head by head."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from os import PathLike
from typing import Any

import numpy as np
from array_api_compat import is_array_api_obj, is_dask_array

from cqs.checks import check_places
from cqs.errors import DTypeError, OptionError, ShapeError
from cqs.oracle.forward import as_numpy
from cqs.oracle.scores import ScoreFormula
from cqs.problem import AttentionProblem, dtype_name
from cqs.scores import checked_sink_logits
from cqs.sources import open_inputs, opened_input
from cqs.sources.by_head import HeadReader
from cqs.types import Floats

__all__ = ["ForwardPass", "Head", "checked_per_row", "opened_pass", "opened_result"]

Head = tuple[int, ...]  # an index into `(*B, H)` or `(*B, G)`


@dataclass(frozen=True, slots=True, eq=False)
class ForwardPass:
    """A call of attention, and what it is said to return."""

    problem: AttentionProblem
    q: HeadReader
    k: HeadReader
    v: HeadReader
    out: HeadReader
    lse: Floats | None
    scores: ScoreFormula
    sink_logits: Floats | None  # (*B, H, 1)

    @property
    def heads(self) -> list[Head]:
        """All query heads, in the order in which they are best read."""
        return sorted(np.ndindex(*self.problem.batch, self.problem.n_heads), key=self.q.first_of_chunk)

    def kv_head(self, head: Head) -> Head:
        """Return the head of the keys and values that a query head uses."""
        return *head[:-1], head[-1] * self.problem.n_kv_heads // self.problem.n_heads


@contextmanager
def opened_pass(
    q: Any, k: Any, v: Any, out: Any, lse: Any, *, softcap: Any, bias: Any, sink_logits: Any, score_mod: Any = None,
    **of_problem: Any,
) -> Iterator[ForwardPass]:  # fmt: skip
    """Check the arguments of `verify_rows` that describe the call; close files at the end."""
    check_places(q=q, k=k, v=v)
    with closing(open_inputs(_readable("q", q), _readable("k", k), _readable("v", v))) as source:
        problem = AttentionProblem.of(source.q, source.k, source.v, **of_problem)
        with opened_result("out", out, problem.out_shape, problem) as results:
            scores = ScoreFormula.of(problem, softcap, bias, score_mod)
            if sink_logits is not None:
                sink_logits = checked_sink_logits(_readable("sink_logits", sink_logits), problem, np.empty(0))
            lse = checked_per_row("lse", lse, problem, "give what `return_lse=True` returned")
            q, k, v = map(HeadReader, (source.q, source.k, source.v))
            yield ForwardPass(problem, q, k, v, results, lse, scores, sink_logits)


@contextmanager
def opened_result(name: str, x: Any, shape: tuple[int, ...], problem: AttentionProblem) -> Iterator[HeadReader]:
    """Open an output or a gradient, and check its shape and dtype."""
    check_places(**{name: x})
    allowed = sorted({problem.dtype, problem.accumulator_dtype, "float16", "bfloat16"})
    remedy = "does it belong to these inputs?"
    with opened_input(name, _readable(name, x)) as result:
        if tuple(result.shape) != shape:
            raise ShapeError.of(name, f"have the shape {shape}", tuple(result.shape), remedy)
        if dtype_name(result) not in allowed:
            if dtype_name(result) == "float32":
                remedy = "if it was computed in float32, give the inputs in float32 as well"
            elif dtype_name(result) == "float64":
                remedy = f"convert it to {problem.accumulator_dtype}, or the inputs to float64"
            raise DTypeError.of(name, f"be of type {' or '.join(allowed)}", dtype_name(result), remedy)
        yield HeadReader(result)


def checked_per_row(name: str, x: Any, problem: AttentionProblem, remedy: str) -> Floats | None:
    """Return a log-sum-exp or its gradient as a NumPy array, or None if there is none."""
    if x is None:
        return None
    if isinstance(x, str | PathLike):
        raise OptionError.of(name, "be an array", "a path", "give `np.load(path, mmap_mode='r')`")
    array = as_numpy(name, x)
    if array.shape != problem.lse_shape:
        if array.ndim > 1 and array.swapaxes(-1, -2).shape == problem.lse_shape:
            remedy = "swap its last axes, or those of heads and tokens in the other arrays if tokens come first there"
        raise ShapeError.of(name, f"have the shape {problem.lse_shape}", array.shape, remedy)
    if dtype_name(array) not in ("float32", "float64"):
        raise DTypeError.of(name, "be of type float32 or float64", dtype_name(array), remedy)
    return array


def _readable(name: str, x: Any) -> Any:
    """Return an array as a NumPy array, and an array on disk as it is; refuse numbers and lists."""
    is_plain = x is None or isinstance(x, bool | int | float | list | tuple)
    return as_numpy(name, x) if is_plain or (is_array_api_obj(x) and not is_dask_array(x)) else x
