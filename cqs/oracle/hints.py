"""Likely reasons why a result fails the check of exactness: conventions in which kernels and their files differ."""

from collections.abc import Iterator
from math import isclose, log

import numpy as np

from cqs.masks import Causal, Documents, Mask, SlidingWindow
from cqs.masks.algebra import operands_of
from cqs.oracle.judging import Judgement
from cqs.problem import AttentionProblem
from cqs.types import Floats

__all__ = ["hints_of_alignment", "hints_of_axes", "hints_of_dtype", "hints_of_lse", "hints_of_out"]

_MANY_HEADS = 128  # more than models have
_ROUNDING = 2.0**-5  # relative error that a few roundings to 16 bits stay below
_ENOUGH = 16  # distinct numbers, which do not all fit in 16 bits by chance


def hints_of_axes(problem: AttentionProblem) -> list[str]:
    """Return a hint if the axis of heads seems to be that of tokens."""
    if problem.n_heads <= max(problem.n_queries, problem.n_keys, _MANY_HEADS):
        return []
    sizes = f"{problem.n_heads} heads of {problem.n_queries} queries"
    return [f"there are {sizes}: axes must be (..., heads, tokens, width), and perhaps two are swapped"]


def hints_of_alignment(problem: AttentionProblem) -> list[str]:
    """Return a hint if a causal mask or window begins at the top left; other libraries may align the bottom right."""
    offset = problem.n_keys - problem.n_queries
    parts = list(_parts_of(problem.mask))
    is_top_left = any(isinstance(part, Causal | SlidingWindow) and part.offset == 0 for part in parts)
    has_documents = any(isinstance(part, Documents) for part in parts)  # then the lengths may differ by padding
    if offset == 0 or not is_top_left or has_documents:
        return []
    return [f"query 0 is aligned with key 0: to align the last ones, as FlashAttention does, the offset is {offset}"]


def _parts_of(mask: Mask) -> Iterator[Mask]:
    yield mask
    for operand in operands_of(mask):
        yield from _parts_of(operand)


def hints_of_out(problem: AttentionProblem, some_rows: Floats, judgement: Judgement) -> list[str]:
    """Return what may explain why an output is wrong, given some of its rows."""
    of_dtype = hints_of_dtype(problem, "the output", some_rows, judgement)
    return hints_of_axes(problem) + hints_of_alignment(problem) + of_dtype


def hints_of_dtype(problem: AttentionProblem, name: str, some_rows: Floats, judgement: Judgement) -> list[str]:
    """Return a hint if a result may have been computed with fewer digits than its dtype has."""
    if (narrower := _narrower_dtype(some_rows)) is not None:
        return [f"{name} seems to be rounded to {narrower}: if so, give it and the inputs in that dtype"]
    hint = f"if the kernel rounds its weights to {problem.dtype}, as most on GPUs do, give its results in that dtype"
    is_slight = judgement.relative.error < _ROUNDING and not judgement.n_broken
    return [hint] * (is_slight and problem.itemsize == 2 and some_rows.dtype.itemsize > 2)


def hints_of_lse(lse: Floats, judgement: Judgement) -> list[str]:
    """Return what may explain why a log-sum-exp is wrong."""
    if judgement.passed or judgement.worst is None:
        return []
    if judgement.n_unlike and lse[judgement.first_broken] == np.inf:
        return ["the log-sum-exp of a query that sees no key must be -inf, where some kernels write +inf"]
    is_of_base_2 = isclose(judgement.error, abs(float(lse[judgement.worst])) * (1 - log(2)), rel_tol=0.01)
    return ["the log-sum-exp seems to be to base 2: multiply it by ln(2)"] * is_of_base_2


def _narrower_dtype(x: Floats) -> str | None:
    """Return the 16-bit dtype that has all numbers of a wider array, if there is one.

    >>> _narrower_dtype(np.linspace(1, 2, 100).astype(np.float16).astype(np.float32))
    'float16'
    """
    if x.dtype.itemsize == 2 or len(numbers := np.unique(x[np.isfinite(x)])) < _ENOUGH:
        return None
    with np.errstate(all="ignore"):
        bfloat16 = (numbers.astype(np.float32).view(np.uint32) & 0xFFFF0000).view(np.float32)
        rounded: dict[str, Floats] = {"bfloat16": bfloat16, "float16": numbers.astype(np.float16)}
    return next((name for name, y in rounded.items() if np.array_equal(y, numbers)), None)
