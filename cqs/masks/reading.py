"""Viewing the arrays that callers make masks of as NumPy arrays, and errors for those that cannot be read."""

import sys
from typing import Any

import numpy as np
import numpy.typing as npt
from array_api_compat import is_array_api_obj, is_dask_array, is_jax_array, is_torch_array

from cqs.checks import has_own_mask, refuse_distributed, refuse_ref, refuse_tensorflow, refuse_units
from cqs.errors import BackendError, DTypeError, ShapeError
from cqs.types import Booleans

__all__ = ["booleans_of", "is_traced", "read_array", "read_tensor"]

_AS_LISTS = ", or for single keys their numbers as `KeyLists`"
_MOST_LOADED = 1 << 20  # elements of a lazy matrix; no budget counts them


def is_traced(array: Any) -> bool:
    """Return whether an array is a value that JAX traces, which has a shape and a dtype, but no numbers yet."""
    # `is_jax_array` misses tracers, for good, if it sees one while `jax.core` is only imported lazily
    is_of_jax = str(type(array).__module__).startswith("jax.") or bool(is_jax_array(array))
    return is_of_jax and isinstance(array, sys.modules["jax"].core.Tracer)


def booleans_of(name: str, value: Any, form: str, remedy: str) -> Booleans:
    """View an array of bool as a NumPy array. Raise an error if it has another dtype, or fewer than two axes.

    `form` describes the shape, and `remedy` says what to do with other numbers.
    """
    if isinstance(value, np.matrix):  # from `todense` of SciPy; its reductions keep two axes
        value = np.asarray(value)
    is_plain = isinstance(value, np.ndarray) and not has_own_mask(value)
    array = value if is_plain else read_array(name, value)
    if array.dtype != bool:
        raise DTypeError.of(name, "be of type bool", str(array.dtype), remedy)
    if array.ndim < 2:
        remedy = f"for keys alone add an axis, `{name}[None, :]`"
        raise ShapeError.of(name, f"have the form {form}", f"shape {array.shape}", remedy)
    return array


def read_array(name: str, array: Any) -> npt.NDArray[Any]:
    """View an array of another library as a NumPy array. Reject arrays on disk, which would be read as a whole."""
    refuse_distributed(name, array)
    refuse_ref(name, array)
    refuse_tensorflow(name, array)
    refuse_units(name, array)
    if is_traced(array):
        raise BackendError.of(name, "hold numbers", "a value that JAX traces", "make it by NumPy, or before `jax.jit`")
    is_lazy = _is_large_and_lazy(array)
    if hasattr(array, "to_numpy") and not is_lazy:  # pandas, Polars, xarray
        array = array.to_numpy()
    if bool(is_dask_array(array)) and not is_lazy:  # whose chunks may have masks
        array = array.compute()
    if hasattr(array, "toarray") and not isinstance(array, np.ndarray):  # anndata gives its dense views that method
        rule, remedy = "have a value for every pair", "give `x.toarray()`" + _AS_LISTS * (name == "mask")
        if name == "indices":
            rule, remedy = "be lists of keys", "give the columns of each row's entries, and fill short rows with -1"
        raise BackendError.of(name, rule, f"{type(array).__name__}, which is sparse", remedy)
    if is_lazy or (hasattr(array, "shape") and not is_array_api_obj(array)):
        rule = "be an array in memory, or a memory map"
        remedy = "for data on disk, write a `.npy` file and give `np.load(path, mmap_mode='r')`"
        got = f"a lazy {type(array).__name__} of more than {_MOST_LOADED} elements" if is_lazy else type(array).__name__
        raise BackendError.of(name, rule, got, f"{remedy}, or load it by `np.asarray`")
    if has_own_mask(array):
        rule, remedy = "be an array without a mask of its own", "join that to it, as in `x.filled(False)`"
        raise BackendError.of(name, rule, type(array).__name__, remedy)
    if is_torch_array(array) and sys.modules["torch"]._is_functional_tensor(array):  # NumPy would get arbitrary numbers
        rule, got = "be an array that NumPy can read", "a tensor inside `torch.func.functionalize`"
        raise BackendError.of(name, rule, got, "make it outside")
    try:
        return np.asarray(array)
    except (TypeError, ValueError, RuntimeError) as error:
        got = f"{type(array).__name__}, {error}"
        remedy = "move it to main memory; make masks outside `torch.func`, or give a tensor itself if it is of bool"
        remedy = "make the mask again: it is left over from a trace" if hasattr(array, "fake_mode") else remedy
        if "to_dense" in got:
            remedy = "give `x.to_dense()`" + _AS_LISTS * (name == "mask")
        raise BackendError.of(name, "be an array that NumPy can read", got, remedy) from None


def _is_large_and_lazy(array: Any) -> bool:
    """Whether Dask or xarray would have to load a large matrix."""
    is_lazy = is_dask_array(array) or getattr(array, "_in_memory", True) is False
    return bool(is_lazy and array.ndim > 1 and min(array.shape[-2:]) > 1 and array.size > _MOST_LOADED)


def read_tensor(tensor: Any) -> npt.NDArray[Any]:
    """View a tensor of a mask on the host, also inside `torch.func.grad`, where PyTorch would wrap it first."""
    with sys.modules["torch"]._C._DisableFuncTorch():
        return read_array("mask", tensor.cpu())
