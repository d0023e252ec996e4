"""Arrays of masks as operands of a callback. So they may be traced, and one program serves all their values."""

from typing import Any, NamedTuple

import numpy as np

from cqs.backend.arrays import is_of_jax
from cqs.broadcasting import broadcasts, unexpanded
from cqs.checks import refuse_ref
from cqs.errors import ShapeError
from cqs.masks import Blocks, Dense, Mask, Ranges
from cqs.masks.algebra import operands_of
from cqs.masks.arbitrary import is_traced, read_array
from cqs.masks.samples import parts_of_caller
from cqs.problem import AttentionProblem
from cqs.types import Array

__all__ = ["Recipe", "changeable", "of_rank", "with_arrays", "without_arrays"]

_AXES = {"starts": "(*B, H, T) = ", "stops": "(*B, H, T) = ", "layout": "(*B, H, blocks of queries, blocks of keys) = "}


class Recipe(NamedTuple):
    """The class of a mask and its arguments, with names in place of arrays."""

    kind: type[Mask]
    parts: tuple[Any, ...]


def without_arrays(mask: Any, problem: AttentionProblem, arrays: dict[str, Array]) -> Any:
    """Move the arrays of a mask to `arrays`, and return its `Recipe` if there are any.

    A `Dense` memory map stays. So do `Blocks` and `Ranges` of known numbers, which each callback would analyse again.
    """
    heads, T, S = (*problem.batch, problem.n_heads), problem.n_queries, problem.n_keys

    def moved(argument: str, x: Array, *lengths: int) -> str:
        name = f"mask {len(arrays)}"
        arrays[name] = of_rank(argument, x, (*heads, *lengths))
        return name

    if isinstance(mask, Dense) and getattr(mask.array, "offset", None) is None:  # the copy of a map has none
        (mask,) = mask.arrays
    if is_of_jax(mask) or isinstance(mask, np.ndarray):
        return Recipe(Dense, (moved("mask", mask, T, S),))
    if type(mask) is Blocks and is_traced(mask.layout):
        return Recipe(Blocks, (moved("layout", mask.layout, *mask.n_blocks(T, S)), mask.size))
    if type(mask) is Ranges and any(map(is_traced, mask.arrays)):
        # JAX would wrap int64 around
        starts, stops = (
            x if is_of_jax(x) else unexpanded(x).clip(0, S).astype(np.min_scalar_type(S)) for x in mask.arrays
        )
        return Recipe(Ranges, (moved("starts", starts, T), moved("stops", stops, T)))
    n_before = len(arrays)
    parts = [without_arrays(part, problem, arrays) for part in operands_of(mask)]
    return Recipe(type(mask), tuple(parts)) if len(arrays) > n_before else mask


def with_arrays(rule: Any, arrays: dict[str, Array]) -> Any:
    """Return the mask from what `without_arrays` made of it."""
    if not isinstance(rule, Recipe):
        return rule
    return rule.kind(*(arrays[x] if isinstance(x, str) else with_arrays(x, arrays) for x in rule.parts))


def changeable(rule: Any) -> list[Mask]:
    """Return the memory maps and `parts_of_caller` in what `without_arrays` made of a mask."""
    if parts := rule.parts if isinstance(rule, Recipe) else operands_of(rule):
        return [mask for part in parts for mask in changeable(part)]
    return [rule] if isinstance(rule, Dense) else parts_of_caller(rule)


def of_rank(name: str, x: Array, full: tuple[int, ...]) -> Array:
    """Add leading axes of length 1 to an array, so that `jax.vmap` can map over it together with q, k and v."""
    refuse_ref(name, x)
    if isinstance(x, np.ma.MaskedArray):
        read_array(name, x)  # refuses it
    shape = (*[1] * (len(full) - x.ndim), *x.shape)
    if len(shape) != len(full) or not broadcasts(shape, full):
        remedy = "give an axis for each of these, or of length 1"
        raise ShapeError.of(name, f"broadcast to {_AXES.get(name, '')}{full}", tuple(x.shape), remedy)
    return x.reshape(shape)
