"""Checks of arguments that several modules use."""

import numbers
import operator
import os
from typing import Any

import numpy as np

from cqs.errors import BackendError, CQSError, OptionError

__all__ = [
    "LSE_ALONE",
    "as_index",
    "check_inputs",
    "check_listener",
    "check_names",
    "check_places",
    "fraction",
    "has_own_mask",
    "is_distributed",
    "refuse_distributed",
    "refuse_ref",
    "refuse_tensorflow",
    "refuse_units",
    "true_or_false",
    "unmasked_answer",
    "whole_number",
]

LSE_ALONE = "if only the log-sum-exp is needed, give zeros of width 1"  # the remedy for missing values


def whole_number(name: str, value: object, least: int, remedy: str, error: type[CQSError] = OptionError) -> int:
    """Return an argument as an int if it is a whole number of at least `least`. True and 3.0 do not count.

    >>> whole_number("workers", 7, 1, "")
    7
    """
    number = as_index(value)
    if number is None or number < least:
        raise error.of(name, f"be a whole number of at least {least}", repr(value), remedy)
    return number


def fraction(name: str, value: object, remedy: str) -> float:
    """Return an argument as a float if it is a number from 0 to 1. True does not count.

    >>> fraction("probability", 0.5, "")
    0.5
    """
    is_number = isinstance(value, numbers.Real) and not isinstance(value, bool)
    if not is_number or not 0 <= value <= 1:  # type: ignore[operator]
        raise OptionError.of(name, "be a number from 0 to 1", repr(value), remedy)
    return float(value)  # type: ignore[arg-type]


def as_index(value: object) -> int | None:
    """Return a value as an int if it is a whole number, else None. True, 3.0 and arrays of several do not count.

    >>> as_index(7), as_index(3.0)
    (7, None)
    """
    if type(value) is int:  # stays symbolic in `torch.compile`, unlike the index of a number
        return value
    try:
        return None if isinstance(value, bool) else operator.index(value)  # type: ignore[arg-type]
    except TypeError:
        return None


def true_or_false(name: str, value: object, remedy: str) -> bool:
    """Return an argument as a bool if it is one. 1 and "yes" do not count.

    >>> true_or_false("is_causal", True, "")
    True
    """
    if not isinstance(value, (bool, np.bool_)):
        raise OptionError.of(name, "be True or False", repr(value), remedy)
    return bool(value)


def check_inputs(*, has_numbers: bool = True, **inputs: object) -> None:
    """Refuse inputs that are None, nested or distributed, and tensors on the device "meta" if numbers are needed."""
    for name, x in inputs.items():
        if x is None:
            remedy = LSE_ALONE if name == "v" else "was it loaded?"
            raise BackendError.of(name, "be an array, or the path of one", None, remedy)
        if getattr(x, "is_nested", False):
            remedy = "give its `values()`, heads first, and `mask=cqs.masks.Documents(lengths)`"
            raise BackendError.of(name, "be a tensor of one shape", "a nested tensor", remedy)
        refuse_distributed(name, x)
        if has_numbers and str(getattr(x, "device", "")) == "meta":
            rule, got = "hold numbers", "a tensor on torch's device 'meta'"
            raise BackendError.of(name, rule, got, "plan it by `cqs.plan`, which needs none, or move real numbers here")


def is_distributed(x: object) -> bool:
    """Whether an object is a `DTensor` of PyTorch."""
    if x is None or type(x).__name__ in ("Tensor", "Parameter"):  # `torch.compile` 2.10 cannot look into their classes
        return False
    return hasattr(type(x), "placements") and hasattr(type(x), "to_local")  # `torch.compile` finds neither on `x`


def refuse_distributed(name: str, x: object) -> None:
    """Refuse a `DTensor`, whose numbers may be in other processes."""
    if is_distributed(x):
        remedy = f"give `{name}.to_local()` if that has the batch entries and heads of this process, else "
        remedy += f"`{name}.full_tensor()`; both pass gradients on"
        raise BackendError.of(name, "be a tensor of this process", "a `DTensor`", remedy)


def refuse_ref(name: str, x: object) -> None:
    """Refuse a `Ref` of JAX, traced or not, whose numbers have to be read first."""
    if type(x).__module__.startswith("jax.") and type(getattr(x, "aval", None)).__name__ == "AbstractRef":
        raise BackendError.of(name, "be an array", "a `Ref` of JAX", f"read it, as in `{name}[...]`")


def refuse_tensorflow(name: str, x: object) -> None:
    """Refuse tensors of TensorFlow and variables of Keras. Their graphs would take the result for a constant."""
    if str(type(x).__module__).startswith(("tensorflow.", "keras.")) and hasattr(x, "shape"):
        remedy = f"give `{name}.numpy()`, or use `tf.numpy_function`, which pass on no gradients; "
        remedy += f"if Keras runs on PyTorch or JAX, give `{name}.value` to `cqs.autograd` or `cqs.jax`"
        raise BackendError.of(name, "not belong to TensorFlow or Keras", type(x).__name__, remedy)


def has_own_mask(x: object) -> bool:
    """Whether an object is a masked array of NumPy or Astropy. `np.asarray` would drop its mask."""
    return isinstance(x, np.ndarray) and hasattr(type(x), "mask") and hasattr(type(x), "filled")


def unmasked_answer(name: str, answer: Any, hiding: str) -> Any:
    """Return the answer of a caller's function, but refuse masked numbers. `hiding` is the answer that hides a pair."""
    if not has_own_mask(answer):
        return answer
    if np.any(answer.mask):  # netCDF gives masked arrays even if nothing is missing
        remedy = f"fill it, as in `x.filled({hiding})`, which hides the masked pairs"
        raise BackendError.of(name, "return an array without a mask of its own", type(answer).__name__, remedy)
    return np.asarray(answer)


def refuse_units(name: str, x: object) -> None:
    """Refuse a quantity of Astropy, pint or unyt, whose unit would be dropped. Attributes of files only describe."""
    may_have_one = isinstance(x, np.ndarray) or hasattr(x, "m_as")
    unit = getattr(x, "unit", getattr(x, "units", None)) if may_have_one else None
    if unit is not None and not callable(unit) and str(unit):
        remedy = "give its numbers in the unit that you mean, as in `x.to_value(unit)` or, with pint, `x.m_as(unit)`"
        raise BackendError.of(name, "have no unit", f"a {type(x).__name__} in '{unit}'", remedy)


def check_places(**arrays: object) -> None:
    """Refuse paths that are not valid, and arrays of a file that has been closed."""
    for name, x in arrays.items():
        if x is None or isinstance(x, np.ndarray):
            continue
        if isinstance(x, (str, os.PathLike)) and "\0" in os.fsdecode(x):
            raise OptionError.of(name, "be the path of a file", repr(x), "file names cannot contain a NUL character")
        try:
            getattr(x, "shape", None)
        except Exception as error:  # raised by h5py, for example
            raise OptionError.of(name, "be in a file that is open", str(error), "open it again") from None


def check_names(**options: object) -> None:
    """Refuse options that are neither a string nor None."""
    for name, value in options.items():
        if value is not None and not isinstance(value, str):
            raise OptionError.of(name, "be a name", repr(value), "leave it out for the default")


def check_listener(name: str, value: object) -> None:
    """Refuse a listener for events that is neither None nor callable."""
    if value is not None and not callable(value):
        remedy = f"as in `{name}=events.append`, or leave it out"
        raise OptionError.of(name, "be a function of one `cqs.events.Event`", repr(value), remedy)
