"""Functions of arrays whose implementation depends on the array library."""

import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from itertools import product
from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt
from array_api_compat import (
    array_namespace,
    device,
    is_cupy_array,
    is_cupy_namespace,
    is_jax_array,
    is_numpy_array,
    is_numpy_namespace,
    is_torch_array,
    is_writeable_array,
)

from cqs.backend.subnormals import are_lost, with_subnormals
from cqs.checks import has_own_mask, refuse_ref, refuse_tensorflow, refuse_units
from cqs.errors import BackendError
from cqs.graphs import constant_in_graphs
from cqs.host_arrays import by_dlpack
from cqs.machine import available_cpus
from cqs.schedule.block_sizes import LINE_BYTES, MERGE_BLOCK
from cqs.schedule.settings import STACK_NUMBERS
from cqs.schedule.stacks import stack_cuts
from cqs.schedule.task import even_cuts
from cqs.types import Array, DType, Namespace

__all__ = [
    "can_adopt",
    "can_replace",
    "concat_rows",
    "dtype_of",
    "is_cupy",
    "is_dual",
    "is_numpy",
    "is_of_jax",
    "is_on_gpu",
    "is_out_of_memory",
    "is_tensor",
    "is_writeable",
    "limit_torch",
    "may_have_derivative",
    "namespace_of",
    "on_host",
    "other_library",
    "plain_arithmetic",
    "refuse_gradients",
    "row_dots",
    "usual_threads",
    "without_gradients",
]

_ONLY_NUMPY = {np.ndarray}
_JOINED_STRIDES = 1 << 31  # bytes; see `concat_rows`
_OUT_OF_MEMORY = (
    "DefaultCPUAllocator: can't allocate memory",  # torch, on Linux and macOS
    "DefaultCPUAllocator: not enough memory",  # on Windows
    "CUDA error: out of memory",  # torch, for memory that is not from its allocator
    "cudaErrorMemoryAllocation",  # CUDA's runtime: pinned memory, events, streams
    "CUDA_ERROR_OUT_OF_MEMORY",  # CUDA's driver: modules
    "CUBLAS_STATUS_ALLOC_FAILED",
    "CUDNN_STATUS_ALLOC_FAILED",
    "CUDNN_STATUS_INTERNAL_ERROR_HOST_ALLOCATION_FAILED",
    "CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED",
)


def namespace_of(**arrays: Array) -> Namespace:
    """Return the array-API namespace that all the arrays belong to.

    Raises
    ------
    BackendError
        If an argument is not an array, or belongs to another library or device than the first. The message names it.
    """
    if set(map(type, arrays.values())) == _ONLY_NUMPY:  # a shortcut, since the full check is slow
        return np
    (first, reference), *_ = arrays.items()
    for name, array in arrays.items():
        if has_own_mask(array):
            remedy = f"fill it, as in `{name}.filled(0)`, and hide masked keys by `mask`, True where a key is seen"
            raise BackendError.of(name, "be an array without a mask of its own", type(array).__name__, remedy)
        if isinstance(array, np.ndarray):
            refuse_units(name, array)
        try:
            xp, place = _namespace(array), None if is_jax_array(array) else device(array)  # JAX moves arrays itself
        except TypeError, AttributeError:  # arrays of MLX have a namespace, but no device
            refuse_ref(name, array)
            rule = "be an array of a library with the array API and `device` (NumPy, CuPy, torch, ...)"
            remedy = f"convert it, as in `{'x.toarray()' if hasattr(array, 'toarray') else 'np.asarray(x)'}`"
            raise BackendError.of(name, rule, type(array).__name__, remedy) from None
        if name == first:
            namespace, first_place = xp, place
        elif xp is not namespace:
            rule = f"be of the same library as `{first}`, {_library(reference)}"
            remedy = f"give `{name}.compute()`" if _library(array) == "dask" else "convert one of them"
            raise BackendError.of(name, rule, _library(array), f"{remedy}; nothing is moved silently")
        elif place != first_place:
            rule = f"be on the device of `{first}`, {first_place}"
            raise BackendError.of(name, rule, place, "move one of them; nothing is moved silently")
    return namespace


def other_library(like: Array, **arrays: Array) -> str | None:
    """Return the library of the first array that is of another than `like`, if any. None among them is passed over."""
    for name, x in arrays.items():
        if x is not None and type(x) is not type(like) and namespace_of(**{name: x}) is not namespace_of(like=like):
            return _library(x)
    return None


def _namespace(array: Array) -> Namespace:
    """Return the namespace of an array. For NumPy it is NumPy itself, whose wrapper takes 0.2 s to import."""
    return np if is_numpy_array(array) else array_namespace(array)


def is_numpy(xp: Namespace) -> bool:
    """Whether a namespace is NumPy's."""
    return bool(is_numpy_namespace(xp))


@constant_in_graphs  # `merge` is traced, and the compiler warns of cached functions
def is_cupy(xp: Namespace) -> bool:
    """Whether a namespace is CuPy's."""
    return bool(is_cupy_namespace(xp))


def dtype_of(xp: Namespace, name: str) -> DType:
    """Return a dtype of a namespace by name, as in `dtype_of(xp, "float32")`.

    For NumPy and CuPy, bfloat16 is the dtype that `ml_dtypes` adds.
    """
    if name == "bfloat16" and (is_numpy(xp) or is_cupy(xp)):
        try:
            import ml_dtypes
        except ImportError:
            remedy = 'pip install "cqs-attention[bfloat16]"'
            raise BackendError.of("dtype", "be available in NumPy", "bfloat16 without ml_dtypes", remedy) from None
        return np.dtype(ml_dtypes.bfloat16)
    return getattr(xp, name)


def is_negative(array: Array) -> bool:
    """Whether an array is a torch tensor whose elements are the negatives of the numbers in memory."""
    return is_tensor(array) and bool(array.is_neg())


def on_host(array: Array) -> npt.NDArray[np.generic]:
    """Return an array of any library and device as a NumPy array in host memory. It is copied if necessary."""
    if is_numpy_array(array):
        return array
    if is_jax_array(array):
        return np.asarray(array)  # NumPy cannot import bfloat16 through DLPack
    array = array.resolve_neg() if is_negative(array) else array
    array = array.cpu() if is_tensor(array) and is_on_gpu(array) else array
    if not is_cupy_array(array):
        return by_dlpack(array)
    with array.device:  # else `get` would not wait for the current stream of that device
        return np.asarray(array.get())


def plain_arithmetic() -> AbstractContextManager[object]:
    """Ignore the caller's settings for arithmetic in this thread, so that results are the same in every thread.

    NumPy's floating-point warnings are silenced, since overflow and NaN are visible in the result. `torch.autocast` is
    switched off, and subnormal numbers are kept.
    """
    torch: Any = sys.modules.get("torch")
    is_imported = hasattr(torch, "is_autocast_enabled")  # False while another thread is importing it
    kinds = [kind for kind in ("cpu", "cuda") if torch.is_autocast_enabled(kind)] if is_imported else []
    return _plain(kinds) if kinds or are_lost() else np.errstate(all="ignore")


@contextmanager
def _plain(kinds: Sequence[str]) -> Iterator[None]:
    with np.errstate(all="ignore"), with_subnormals(), ExitStack() as switched_off:
        for kind in kinds:
            switched_off.enter_context(sys.modules["torch"].autocast(kind, enabled=False))
        yield


def is_tensor(array: Array) -> bool:
    """Whether an object is a PyTorch tensor."""
    return bool(is_torch_array(array))


def is_on_gpu(array: Any) -> bool:
    """Whether an object is an array of CuPy, or a PyTorch tensor on a CUDA device."""
    return bool(is_cupy_array(array) or (is_tensor(array) and array.is_cuda))


def usual_threads(array: Any) -> int:
    """Return on how many threads a call computes by default: one per CPU, or PyTorch's number for its tensors."""
    if is_on_gpu(array):  # other threads have other current streams
        return 1
    return available_cpus(sys.modules["torch"].get_num_threads() if is_torch_array(array) else None)


def limit_torch(n_threads: int) -> None:
    """Let PyTorch compute on so many threads from now on, if it is imported."""
    torch: Any = sys.modules.get("torch")
    if hasattr(torch, "set_num_threads"):
        torch.set_num_threads(n_threads)


def is_of_jax(array: Any) -> bool:
    """Whether an object is a JAX array, or a value that JAX traces."""
    return bool(is_jax_array(array))


def is_writeable(array: Array) -> bool:
    """Whether an array can be written to. False for read-only arrays, and for libraries with immutable arrays."""
    return bool(is_writeable_array(array))


def can_replace(array: Array, rows: Array) -> bool:
    """Whether rows may replace an array: both are NumPy arrays of the same layout, and the rows own their memory."""
    if not (isinstance(array, np.ndarray) and can_adopt(rows)):
        return False
    return bool(rows.shape == array.shape and rows.dtype == array.dtype and rows.strides == array.strides)


def can_adopt(array: Array) -> bool:
    """Whether this is a writeable NumPy array in C order, which keeps at most a line of other memory alive."""
    if not isinstance(array, np.ndarray):
        return False
    base = array if array.base is None else array.base
    is_own = isinstance(base, np.ndarray) and base.flags.owndata and base.nbytes <= array.nbytes + LINE_BYTES
    return is_own and array.flags.writeable and array.flags.c_contiguous


def concat_rows(xp: Namespace, arrays: Sequence[Array], out: Array | None = None) -> Array:
    """Concatenate arrays `(*, rows, width)` along their rows; into `out` if that is given.

    CuPy cuts strides to 32 bits when it joins more than 8 small arrays. So views of a huge array are copied one by one.
    """
    if not (is_cupy(xp) and any(abs(stride) >= _JOINED_STRIDES for x in arrays for stride in x.strides)):
        return xp.concat(arrays, axis=-2) if out is None else xp.concat(arrays, axis=-2, out=out)
    *lead, _, width = arrays[0].shape
    joined = xp.empty((*lead, sum(x.shape[-2] for x in arrays), width), dtype=arrays[0].dtype) if out is None else out
    first = 0
    for x in arrays:
        joined[..., first : first + x.shape[-2], :] = x
        first += x.shape[-2]
    return joined


def row_dots(a: Array, b: Array, dtype: DType) -> Array:
    """Return the dot products of the rows of two arrays `(*, T, E)`, computed in `dtype`.

    NumPy computes them in parts that stay in the cache. It adds contiguous products pairwise, so sums of long rows are
    accurate, and do not depend on the strides of the arrays.
    """
    xp = namespace_of(a=a)
    if not is_numpy(xp):
        step = max(STACK_NUMBERS // max(prod(a.shape[:-2]) * a.shape[-1], 1), 1)
        if a.shape[-2] <= step:
            return xp.sum(xp.astype(a, dtype, copy=False) * xp.astype(b, dtype, copy=False), axis=-1)
        cuts = (slice(cut.start, cut.stop) for cut in even_cuts(a.shape[-2], step))
        return xp.concat([row_dots(a[..., cut, :], b[..., cut, :], dtype) for cut in cuts], axis=-1)
    dots = np.empty(a.shape[:-1], dtype)
    for rows in product(*stack_cuts(dots.shape, max(MERGE_BLOCK // max(a.shape[-1], 1), 1))):
        dots[rows] = np.multiply(a[rows], b[rows], dtype=dtype, order="C").sum(axis=-1)
    return dots


def may_have_derivative(x: Any) -> bool:
    """Whether this is a tensor that loses something as a plain number: a gradient, a tangent, or a mapped axis.

    Every tensor of a transform of `torch.func` counts, since it only tells about the innermost transform.
    """
    if isinstance(x, float) or not is_tensor(x):  # `torch.compile` warns of `is_tensor`
        return False
    torch: Any = sys.modules["torch"]
    return bool(x.requires_grad or torch._C._functorch.is_functorch_wrapped_tensor(x) or is_dual(x))


def is_dual(tensor: Array) -> bool:
    """Whether a tensor has a tangent of PyTorch's forward mode."""
    return sys.modules["torch"].autograd.forward_ad.unpack_dual(tensor).tangent is not None


def refuse_gradients(**arrays: Array) -> None:
    """Refuse arrays that require gradients, since gradients do not pass through this computation.

    Raises
    ------
    BackendError
        If an array requires gradients, or is one of TensorFlow or Keras, which do not tell. The message names it.
    """
    for name, array in arrays.items():
        if array is None or isinstance(array, np.ndarray):
            continue
        refuse_tensorflow(name, array)
        if getattr(array, "requires_grad", False):
            rule = "not require gradients, which only `cqs.autograd.attention` passes on"
            raise BackendError.of(name, rule, "requires_grad=True", f"give `{name}.detach()`, or call that")
        if is_tensor(array) and is_dual(array):
            rule, remedy = "not have a forward-mode derivative, which would be lost", f"give `{name}.detach()`"
            raise BackendError.of(name, rule, "a dual tensor", remedy)


def without_gradients(**arrays: Any) -> tuple[Any, ...]:
    """Return the arrays. Those that require gradients are refused, or detached inside `torch.no_grad()`."""
    torch: Any = sys.modules.get("torch")
    if torch is not None and hasattr(torch, "is_grad_enabled") and not torch.is_grad_enabled():
        arrays = {name: x.detach() if getattr(x, "requires_grad", False) else x for name, x in arrays.items()}
    refuse_gradients(**arrays)
    return tuple(arrays.values())


def is_out_of_memory(error: BaseException) -> bool:
    """Whether an error means that the memory of the host or of a device is exhausted.

    NumPy and CuPy's memory pools raise a `MemoryError`, and torch's device allocator raises its own error. In all other
    cases, torch, CuPy and cuDNN raise a `RuntimeError` that is recognised by the status in its message.
    """
    of_torch = getattr(sys.modules.get("torch"), "OutOfMemoryError", ())
    if isinstance(error, (MemoryError, of_torch)):
        return True
    return isinstance(error, RuntimeError) and any(status in str(error) for status in _OUT_OF_MEMORY)


def _library(array: Array) -> str:
    return str(_namespace(array).__name__).removeprefix("array_api_compat.").partition(".")[0]
