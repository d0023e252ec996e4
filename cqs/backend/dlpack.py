"""Viewing torch tensors as CuPy or NumPy arrays and back, and JAX arrays as NumPy arrays, without copying."""

import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import numpy as np
from array_api_compat import is_array_api_obj, is_jax_array, is_torch_array

from cqs.backend.arrays import is_negative, may_have_derivative, namespace_of
from cqs.backend.cuda_libraries import import_cupy
from cqs.broadcasting import unexpanded
from cqs.checks import refuse_distributed, refuse_ref
from cqs.errors import BackendError, CQSError
from cqs.graphs import is_traced_by_torch
from cqs.types import Array

__all__ = [
    "BORROWED_TENSORS", "borrowed", "converted", "cupy_as_tensor", "in_autocast", "plain_views", "plain_views_on_gpu",
    "stream_of",
]  # fmt: skip

BORROWED_TENSORS = "CPU tensors without `kernel` (bfloat16 needs `pip install ml_dtypes`)"  # by NumPy; for remedies
_UNREADABLE = (BufferError, TypeError, ValueError, RuntimeError)  # errors for a dtype or layout that only torch has


def borrowed(
    *, by_cupy: bool, by_numpy: bool, out: Any, **arguments: Any
) -> tuple[tuple[Any, ...], Callable[[Array], Array]]:
    """View torch tensors or JAX arrays as arrays of the library that computes, sharing their memory.

    Parameters
    ----------
    by_cupy, by_numpy : bool
        Whether to view tensors on a CUDA device as CuPy arrays, and tensors in main memory as NumPy arrays. JAX arrays
        in main memory are always viewed as NumPy arrays, because JAX arrays cannot be written to.
    out, **arguments : object
        Arguments by name. The first of `arguments` decides what is converted. Objects of other types stay unchanged.

    Returns
    -------
    tuple
        The arguments in their order, with `out` last.
    function
        Function that converts a result back to the library of the arguments. For the view of `out` it returns `out`.

    Raises
    ------
    BackendError
        If an argument belongs to another library or device than the first, is a `DTensor`, or a JAX array that is
        traced or not in main memory, if PyTorch traces the call, or if CuPy is missing.
    """
    first, arguments = next(iter(arguments.values())), {**arguments, "out": out}
    for name, x in arguments.items():
        refuse_distributed(name, x)
        if name != "out":  # which is only written to
            refuse_ref(name, x)
    if is_jax_array(first):
        return _borrowed_from_jax(arguments)
    if is_torch_array(first) and is_traced_by_torch():
        rule = "not be traced by PyTorch, whose graph would hold the result as a constant"
        remedy = "call `cqs.autograd.attention`, without an `engine`, a `backend`, functions, "
        remedy += "or a `Mask` of untraced arrays"
        raise BackendError.of(next(iter(arguments)), rule, "a tensor in a trace", remedy)
    if by_cupy and _is_cuda_tensor(first):
        view, back = _cuda_tensor_as_cupy, cupy_as_tensor
    elif by_numpy and _is_cpu_tensor(first) and all(map(_has_type_of_numpy, arguments.values())):
        view, back = _cpu_tensor_as_numpy, _numpy_as_tensor
    else:
        return tuple(arguments.values()), lambda array: array
    arrays = {name: x for name, x in arguments.items() if is_array_api_obj(x)}
    namespace_of(**{name: x for name, x in arrays.items() if _is_cuda_tensor(first) or not _stands_for_file(x)})
    views = tuple(_viewed(name, x, view) if is_torch_array(x) else x for name, x in arguments.items())

    def hand_out(array: Array) -> Array:
        converted = back(array) if _is_plain(array) else array  # also makes torch's stream wait for CuPy's
        if array is views[-1] and is_torch_array(out):  # so that autograd refuses it if it was saved before
            import_module("torch").autograd.graph.increment_version(out)
        return out if array is views[-1] else converted

    return views, hand_out


def plain_views(arrays: Sequence[Any]) -> tuple[Sequence[Array], Callable[[Array], Array]] | None:
    """Do what `borrowed` does, but faster, for plain NumPy arrays or plain tensors in main memory; else return None."""
    types = set(map(type, arrays))
    if types == {np.ndarray}:
        return arrays, lambda array: array
    if types != {getattr(sys.modules.get("torch"), "Tensor", None)} or is_traced_by_torch():
        return None
    if any(not x.is_cpu or x.is_nested or may_have_derivative(x) for x in arrays):
        return None
    try:
        return [_cpu_tensor_as_numpy(x) for x in arrays], _numpy_as_tensor
    except (*_UNREADABLE, ImportError):  # `borrowed` says why, or knows another way
        return None


def plain_views_on_gpu(arrays: Sequence[Any], by_cupy: bool) -> tuple[Sequence[Array], Callable[[Array], Array]] | None:
    """Do the same for plain CuPy arrays and, if `by_cupy`, plain tensors on a CUDA device."""
    types = set(map(type, arrays))
    if types == {getattr(sys.modules.get("cupy"), "ndarray", None)}:
        return arrays, lambda array: array
    if not by_cupy or types != {getattr(sys.modules.get("torch"), "Tensor", None)} or is_traced_by_torch():
        return None
    if any(not x.is_cuda or x.is_nested or is_negative(x) or may_have_derivative(x) for x in arrays):
        return None
    try:
        return [_cuda_tensor_as_cupy(x) for x in arrays], cupy_as_tensor
    except (*_UNREADABLE, ImportError):
        return None


def stream_of(x: Any) -> int | None:
    """Return the address of torch's current stream on the device of a CUDA tensor; None for other objects."""
    return int(import_module("torch").cuda.current_stream(x.device).cuda_stream) if _is_cuda_tensor(x) else None


def in_autocast(*tensors: Array, is_eager: bool = False) -> tuple[Array, ...]:
    """Return tensors in the dtype that `torch.autocast` uses for attention. If it is off, they are unchanged.

    Only with `is_eager` are repeated numbers converted once: a graph may be run with tensors of other strides.
    """
    import torch

    kind = tensors[0].device.type
    if kind == "meta" or not torch.is_autocast_enabled(kind):  # meta tensors are refused later
        return tensors
    dtype = torch.get_autocast_dtype(kind)
    convert: Callable[..., Array] = converted if is_eager else torch.Tensor.to
    return tuple(x if x.dtype == torch.float64 else convert(x, dtype) for x in tensors)


def converted(tensor: Array, dtype: Any) -> Array:
    """Return a tensor in another dtype. What `expand` has repeated is converted once, unless it needs a gradient."""
    import torch

    is_plain = tensor.layout == torch.strided and not (tensor.is_nested or may_have_derivative(tensor))
    if tensor.dtype == dtype or not is_plain or all(tensor.stride()):
        return tensor.to(dtype)
    return unexpanded(tensor).to(dtype).expand(tensor.shape)


def _borrowed_from_jax(arguments: dict[str, Any]) -> tuple[tuple[Any, ...], Callable[[Array], Array]]:
    import jax

    views = []
    for name, x in arguments.items():
        if not is_jax_array(x):
            views.append(x)
        elif isinstance(x, jax.core.Tracer):
            remedy = "call `cqs.jax.attention`, which JAX can trace and differentiate"
            raise BackendError.of(name, "hold numbers", "a value that JAX traces", remedy)
        elif any(device.platform != "cpu" for device in x.devices()):
            rule, remedy = "be in main memory, if it is an array of JAX", f"give `jax.device_get({name})`"
            raise BackendError.of(name, rule, ", ".join(map(str, x.devices())), remedy)
        else:
            views.append(_viewed(name, x, np.asarray))
    namespace_of(**{name: x for name, x in zip(arguments, views, strict=True) if is_array_api_obj(x)})
    out_view, first = views[-1], next(iter(arguments.values()))
    device, *others = sorted(first.devices(), key=lambda device: device.id)
    # JAX refuses to use an array that is committed to one device together with a mesh
    place = device if first.committed and not others else None

    def hand_out(array: Array) -> Array:
        with jax.default_device(device):
            return jax.device_put(array, place) if array is not out_view and _is_plain(array) else array

    return tuple(views), hand_out


def _viewed(name: str, tensor: Array, view: Callable[[Array], Array]) -> Array:
    if is_negative(tensor):  # which DLPack does not know
        if name == "out":
            raise BackendError.of(name, "be what is in memory", "a view of negatives", "give `torch.empty_like(q)`")
        tensor = tensor.resolve_neg()
    try:
        return view(tensor)
    except CQSError:
        raise
    except _UNREADABLE as error:
        got = f"{type(tensor).__name__} of {tensor.dtype}: {str(error).partition(chr(10))[0]}"
        remedy = "convert it first; inside `torch.vmap`, call `cqs.autograd.attention`"
        remedy = "convert it to a dense one" if "sparse" in str(getattr(tensor, "layout", "")) else remedy
        raise BackendError.of(name, "be an array whose numbers can be read", got, remedy) from None


def _is_plain(array: object) -> bool:
    """Whether a result is an array in memory. Memory maps are excluded: writing to a read-only one would crash."""
    return bool(is_array_api_obj(array)) and not isinstance(array, np.memmap)


def _stands_for_file(array: object) -> bool:
    """Whether this is a read-only memory map. PyTorch would not notice a change of a writeable one."""
    return isinstance(array, np.memmap) and not array.flags.writeable


def _is_cuda_tensor(x: object) -> bool:
    return bool(is_torch_array(x)) and bool(x.is_cuda)  # type: ignore[attr-defined]


def _is_cpu_tensor(x: object) -> bool:
    return bool(is_torch_array(x)) and x.device.type == "cpu"  # type: ignore[attr-defined]


def _has_type_of_numpy(x: object) -> bool:
    """Whether NumPy has the dtype of an object. A bfloat16 tensor needs the package ml_dtypes."""
    return str(getattr(x, "dtype", "")) != "torch.bfloat16" or find_spec("ml_dtypes") is not None


def _cuda_tensor_as_cupy(tensor: Array) -> Array:
    import torch

    cupy = import_cupy()
    # DLPack would hand out the address 0, and reading it ends all work on the device until the process exits
    if tensor.numel() and tensor.data_ptr() in (0, tensor.storage_offset() * tensor.element_size()):
        raise BufferError("it has no memory: it wraps other tensors, or was freed, as by `fully_shard`")
    with torch.cuda.device(tensor.device):  # torch exports only from what it takes for the current device
        if tensor.dtype != torch.bfloat16:
            return cupy.from_dlpack(tensor.detach())
        import ml_dtypes

        return cupy.from_dlpack(tensor.detach().view(torch.int16)).view(ml_dtypes.bfloat16)


def cupy_as_tensor(array: Array) -> Array:
    """View a CuPy array as a torch tensor that shares its memory."""
    import torch

    if array.dtype.name != "bfloat16":
        return torch.utils.dlpack.from_dlpack(array)
    return torch.utils.dlpack.from_dlpack(array.view("int16")).view(torch.bfloat16)


def _cpu_tensor_as_numpy(tensor: Array) -> Array:
    import torch

    if tensor.dtype != torch.bfloat16:
        return _alias(tensor.detach()).numpy()
    import ml_dtypes

    return _alias(tensor.detach().view(torch.int16)).numpy().view(ml_dtypes.bfloat16)


def _alias(tensor: Array) -> Array:
    """Return a tensor with the same memory, and a storage of its own.

    `numpy()` forbids for ever to resize a storage, and that is how `fully_shard` frees parameters.
    """
    import torch

    if torch._is_functional_tensor(tensor):  # `numpy()` would return arbitrary numbers
        raise BufferError("it has no memory inside `torch.func.functionalize`")
    if type(tensor) is not torch.Tensor or tensor.layout != torch.strided or may_have_derivative(tensor):
        return tensor  # which may have no memory of its own
    if tensor._is_zerotensor():  # which has no memory
        raise BufferError("it stands for zeros, and has no memory until it is cloned")
    if tensor.is_neg() or tensor.is_conj():  # DLPack would lose these marks
        return tensor
    if tensor.numel() and not tensor.untyped_storage().nbytes():  # `numpy()` would return arbitrary numbers
        raise BufferError("its memory was freed, as `fully_shard` does outside of the module of a parameter")
    return torch.utils.dlpack.from_dlpack(torch.utils.dlpack.to_dlpack(tensor))


def _numpy_as_tensor(array: Array) -> Array:
    import torch

    if array.itemsize != 2 or array.dtype.name != "bfloat16":  # NumPy takes long to make the name
        return torch.from_numpy(array)
    return torch.from_numpy(array.view("int16")).view(torch.bfloat16)
