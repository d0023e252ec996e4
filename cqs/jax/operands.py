"""Arrays of masks as operands of a callback. So they may be traced, and one program serves all their values."""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from cqs.backend.arrays import is_of_jax
from cqs.broadcasting import broadcasts
from cqs.checks import has_own_mask, refuse_ref, refuse_units
from cqs.errors import OptionError, ShapeError
from cqs.masks import Blocks, Dense, KeyLists, Mask, Neighborhood, Ranges
from cqs.masks.algebra import operands_of
from cqs.masks.deferred import Deferred
from cqs.masks.reading import is_traced, read_array
from cqs.masks.samples import parts_of_caller
from cqs.problem import AttentionProblem
from cqs.types import Array

__all__ = ["Recipe", "can_add_axes", "changeable", "of_rank", "stand_in", "with_arrays", "without_arrays"]

_AXES = {
    "indices": "(*B, H, T, K) = ",
    "starts": "(*B, H, T) = ",
    "stops": "(*B, H, T) = ",
    "layout": "(*B, H, blocks of queries, blocks of keys) = ",
}
_NEVER_TRACED = {"is_causal", "is_complement", "probability", "size", *Neighborhood.__match_args__}
_OF_HEADS = Dense, Blocks, KeyLists, Ranges  # whose arrays have the axes `(*B, H)`, to which `jax.vmap` may add one


class Recipe(NamedTuple):
    """What makes a mask, the masks that it combines, and its other arguments, with names in place of arrays."""

    make: Callable[..., Mask]
    parts: tuple[Any, ...] = ()
    arguments: tuple[tuple[str, Any], ...] = ()


def without_arrays(mask: Any, problem: AttentionProblem, arrays: dict[str, Array]) -> Any:
    """Move the arrays of a mask to `arrays`, and return its `Recipe` if there are any.

    A `Dense` memory map stays. So do other masks of known numbers, which each callback would analyse again.
    """

    def moved(x: Any) -> Any:
        if not (is_of_jax(x) or isinstance(x, np.ndarray)):
            return x
        arrays[name := f"mask {len(arrays)}"] = x
        return name

    if isinstance(mask, Dense) and getattr(mask.array, "offset", None) is None:  # the copy of a map has none
        (mask,) = mask.arrays
    if is_of_jax(mask) or isinstance(mask, np.ndarray):
        mask = Deferred(Dense, {"array": mask})
    if isinstance(mask, Deferred):
        return Recipe(mask.make, (), tuple((name, moved(x)) for name, x in _operands(mask, problem).items()))
    n_before = len(arrays)
    parts = [without_arrays(part, problem, arrays) for part in operands_of(mask)]
    return Recipe(type(mask), tuple(parts)) if len(arrays) > n_before else mask


def _operands(mask: Deferred, problem: AttentionProblem) -> dict[str, Any]:
    """Return the arguments of a mask as a callback can take them. JAX would wrap known int64 around."""
    heads, T, S = (*problem.batch, problem.n_heads), problem.n_queries, problem.n_keys
    if mask.kind is Dense:
        return {name: of_rank("mask", x, (*heads, T, S)) for name, x in mask.arguments.items()}
    traced = {name: x for name, x in mask.arguments.items() if is_traced(x)}
    for name, x in traced.items():
        _check_traced(name, x)
    like = mask.make(**mask.arguments | {name: stand_in(x, problem) for name, x in traced.items()})  # checks the rest
    if isinstance(like, Ranges):
        bounds = {name: x if name in traced else _clipped(x, S) for name, x in mask.arguments.items()}
        return {name: of_rank(name, x, (*heads, T)) for name, x in bounds.items()}
    if isinstance(like, KeyLists):
        return {name: of_rank(name, x, (*heads, T, x.shape[-1])) for name, x in traced.items()}
    if isinstance(like, Blocks):
        return {"layout": of_rank("layout", traced["layout"], (*heads, *like.n_blocks(T, S))), "size": like.size}
    return {name: getattr(like, name) for name in mask.arguments if name not in traced} | traced


def _clipped(bound: Any, n_keys: int) -> npt.NDArray[Any]:
    """Return known starts or stops of `Ranges` in their own shape, and in the smallest dtype."""
    positions: npt.NDArray[Any] = Ranges(bound, 0).arrays[0].clip(0, n_keys)
    return positions.astype(np.min_scalar_type(n_keys))


def stand_in(x: Array, problem: AttentionProblem) -> npt.NDArray[Any]:
    """Return a NumPy array with the shape and dtype of another array, and with values that any mask takes."""
    if x.dtype.kind not in "iu" or x.ndim == 0 or 0 in (problem.n_queries, problem.n_keys):
        return np.broadcast_to(np.zeros((), np.dtype(x.dtype)), x.shape)
    is_first = np.arange(x.shape[-1]) == 0  # `Documents` would take T zeros for the numbers of documents
    return np.broadcast_to(is_first.astype(x.dtype), x.shape)


def _check_traced(name: str, x: Array) -> None:
    """Refuse a traced argument of a mask whose error would otherwise quote its `stand_in`."""
    if name in _NEVER_TRACED:
        raise OptionError.of(name, "be known", "a value that JAX traces", "make it a static argument of `jax.jit`")
    if name != "layout" and getattr(x.dtype, "kind", None) not in ("i", "u"):
        remedy = "convert it, as by `astype(int)`; for a seed, draw `jax.random.bits(key)`"
        remedy = "an array of bool is a `mask` itself" if x.dtype == bool and name == "indices" else remedy
        raise OptionError.of(name, "be whole numbers", f"traced {x.dtype}", remedy)


def with_arrays(rule: Any, arrays: dict[str, Array]) -> Any:
    """Return the mask from what `without_arrays` made of it."""
    if not isinstance(rule, Recipe):
        return rule
    arguments = {name: arrays[x] if isinstance(x, str) else x for name, x in rule.arguments}
    return rule.make(*(with_arrays(part, arrays) for part in rule.parts), **arguments)


def can_add_axes(rule: Any) -> bool:
    """Whether further leading axes of the arrays that were moved out of a mask would be taken for batch axes."""
    if not isinstance(rule, Recipe):
        return True
    return all(map(can_add_axes, rule.parts)) if rule.parts else rule.make in _OF_HEADS


def changeable(rule: Any) -> list[Mask]:
    """Return the memory maps and `parts_of_caller` in what `without_arrays` made of a mask."""
    if parts := rule.parts if isinstance(rule, Recipe) else operands_of(rule):
        return [mask for part in parts for mask in changeable(part)]
    return [rule] if isinstance(rule, Dense) else parts_of_caller(rule)


def of_rank(name: str, x: Array, full: tuple[int, ...]) -> Array:
    """Add leading axes of length 1 to an array, so that `jax.vmap` can map over it together with q, k and v."""
    refuse_ref(name, x)
    refuse_units(name, x)
    if has_own_mask(x):
        read_array(name, x)  # refuses it
    shape = (*[1] * (len(full) - x.ndim), *x.shape)
    if len(shape) != len(full) or not broadcasts(shape, full):
        remedy = "give an axis for each of these, or of length 1"
        raise ShapeError.of(name, f"broadcast to {_AXES.get(name, '')}{full}", tuple(x.shape), remedy)
    return x.reshape(shape)
