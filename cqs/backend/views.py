"""Arrays that share memory: whether two of them do, and whether the slices of a library do."""

from collections.abc import Iterator
from functools import cache
from types import SimpleNamespace
from typing import Any

import numpy as np
import numpy.typing as npt
from array_api_compat import array_namespace, is_cupy_array, is_jax_array, is_numpy_array, is_torch_array

from cqs.types import Array, Namespace

__all__ = ["can_compute", "may_overlap", "overlaps_itself", "viewed_by"]


def can_compute(array: Array) -> bool:
    """Whether kernels can compute on an array as it is: they write to slices of buffers of its library.

    The array API does not promise that slices are views. Where they are copies, the output would be 0. Arrays of JAX
    are viewed by NumPy.
    """
    if isinstance(array, np.ndarray) or is_torch_array(array) or is_cupy_array(array) or is_jax_array(array):
        return True
    return _has_views(array_namespace(array))


@cache
def _has_views(xp: Namespace) -> bool:
    try:
        array = xp.zeros(2, dtype=xp.float32)
        array[:1][...] = 1.0
        return bool(array[0] == 1)
    except MemoryError:
        raise
    except Exception:  # immutable and lazy arrays raise errors of any type
        return False


def viewed_by(array: Any) -> Iterator[npt.NDArray[Any]]:
    """Yield a NumPy array, the array that it is a view of, and so on; nothing for other objects."""
    while hasattr(array, "__array_interface__") and hasattr(array, "base"):  # `as_strided` puts an object in between
        if isinstance(array, np.ndarray):
            yield array
        array = array.base


def overlaps_itself(array: Array) -> bool:
    """Whether two elements of an array may share memory, judging by its strides. False if these are unknown."""
    view = _where(array)
    if view is None or view.size == 0:
        return False
    reach = view.itemsize - 1
    for stride, n in sorted((abs(stride), n) for stride, n in zip(view.strides, view.shape, strict=True) if n > 1):
        if stride <= reach:
            return True
        reach += stride * (n - 1)
    return False


def may_overlap(a: Array, b: Array) -> bool:
    """Whether two arrays may share memory; True when in doubt.

    If a library does not reveal memory addresses, only an array and itself count as overlapping.
    """
    views = _where(a), _where(b)
    if views[0] is None or views[1] is None:
        return a is b
    try:
        return bool(np.shares_memory(*views, max_work=10_000))
    except np.exceptions.TooHardError:
        return True


def _where(array: Array) -> npt.NDArray[Any] | None:
    """Return a NumPy array with the memory addresses of an array, or None if its library does not reveal them.

    The addresses may be on a device, so the elements must not be accessed.
    """
    if is_numpy_array(array):
        return array
    try:
        if is_torch_array(array):
            size = array.element_size()
            return _at(array.data_ptr(), tuple(array.shape), tuple(n * size for n in array.stride()), size)
        if is_cupy_array(array):
            return _at(array.data.ptr, array.shape, array.strides, array.itemsize)
        if (sycl := getattr(array, "__sycl_usm_array_interface__", None)) is not None:  # dpnp; it counts elements
            size = np.dtype(sycl["typestr"]).itemsize
            strides = sycl["strides"] and tuple(n * size for n in sycl["strides"])
            return _at(sycl["data"][0] + sycl["offset"] * size, sycl["shape"], strides, size)
        return np.from_dlpack(array)
    except AttributeError, BufferError, RuntimeError, TypeError, ValueError:
        return None


def _at(address: int, shape: tuple[int, ...], strides: tuple[int, ...] | None, size: int) -> npt.NDArray[Any]:
    """Return a NumPy array at a memory address, with elements of `size` bytes; in C order without `strides`."""
    described = {"data": (address, False), "shape": shape, "strides": strides, "typestr": f"|V{size}", "version": 3}
    return np.asarray(SimpleNamespace(__array_interface__=described))
