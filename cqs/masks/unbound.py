"""Checks of questions that a mask can only answer once it knows the sizes of a problem, or the head."""

from typing import Any

import numpy.typing as npt

from cqs.errors import OptionError, ShapeError
from cqs.masks.mask import Mask

__all__ = ["check_within", "of_one_head", "unselected_error"]


def check_within(name: str, tokens: range, n_tokens: int) -> None:
    """Raise a `ShapeError` if tokens are beyond the array of a mask. A slice would silently leave them out."""
    if tokens.stop > n_tokens and tokens:
        remedy = "if an axis of length 1 stands for all, ask `mask.bind((B,), H, T, S)`"
        raise ShapeError.of(name, f"be within the array of the mask, {range(n_tokens)}", tokens, remedy)


def of_one_head(mask: Mask, array: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return an array of a mask without its axes of batch entries and heads, which must have length 1."""
    if not mask.is_shared:
        raise unselected_error(mask)
    return array.reshape(array.shape[len(mask.lead) :])


def unselected_error(mask: Mask) -> OptionError:
    """Return the error for asking a mask about pairs, if the answer may depend on the batch entry or head."""
    remedy = "choose one first, as in `mask.bind((B,), H, T, S).at((b, h))`"
    return OptionError.of("mask", "be that of one batch entry and head", type(mask).__name__, remedy)
