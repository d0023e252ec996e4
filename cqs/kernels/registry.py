"""The table of kernels, and what each of them cannot do. Used by `kernel="auto"` and by the tests."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import NoReturn

from cqs.backend.arrays import is_cupy, is_numpy
from cqs.errors import OptionError
from cqs.kernels import blockwise, cudnn, fused, gemm, narrowing, numpy_threads, reference
from cqs.kernels.contract import Attend, Request
from cqs.kernels.numba import kernel as numba
from cqs.kernels.numba import merging as numba_merging
from cqs.kernels.numba import narrowing as numba_narrowing
from cqs.partial import Merge, merge_into
from cqs.types import Array, Namespace

__all__ = ["KERNELS", "Kernel", "choose_kernel", "merge_for"]


@dataclass(frozen=True, slots=True)
class Kernel:
    """A kernel and what it supports. `cqs.kernels.KERNELS` is the dictionary of all kernels by their names.

    Parameters
    ----------
    name : str
        Name of the kernel, as passed to `kernel=`.
    attend : function
        The kernel.
    library : str
        Array library that the kernel works with, for error messages.
    takes : function
        Function that returns whether the kernel works with the arrays of a namespace.
    refusal : function
        Function that takes a `Request` with such arrays, and returns a short reason why the kernel cannot compute it,
        or None if it can.
    merge : function
        Function that merges the kernel's results; see `cqs.partial.merge_into`.
    round_into : function
        Function that rounds results, its second argument, into an array of fewer bits, faster than their library does.
        It returns False if it cannot.
    drawback : function
        Function like `refusal`, whose reason only keeps `kernel="auto"` from choosing the kernel.
    """

    name: str
    attend: Attend
    library: str = "any array-API library"
    takes: Callable[[Namespace], bool] = lambda xp: True
    refusal: Callable[[Request], str | None] = lambda request: None
    merge: Merge = merge_into
    round_into: Callable[[Array, Array], bool] = narrowing.round_into
    drawback: Callable[[Request], str | None] = lambda request: None


# the fused kernel computes the masks that cuDNN does not support, or passes them on to gemm
cudnn_attend = partial(cudnn.attend, other=fused.attend)

# In order of preference for kernel="auto". A new kernel for GPUs also needs entries in `Setting.is_for_gpu`,
# `scratch_bytes` and `_DEVICE_FLOPS` of `cqs.schedule`, and in `_is_strided` of `cqs.placing`.
_TABLE = (
    Kernel(
        "numba", numba.attend, "NumPy", is_numpy, numba.refusal, numba_merging.merge_into, numba_narrowing.round_into
    ),
    Kernel("numpy", numpy_threads.attend, "NumPy", is_numpy),  # BLAS on a thread pool
    Kernel("cudnn", cudnn_attend, "CuPy", is_cupy, cudnn.refusal, drawback=cudnn.drawback),  # 16 bits only
    Kernel("fused", fused.attend, "CuPy", is_cupy, fused.refusal),  # also float32, and any lengths
    Kernel("gemm", gemm.attend, "CuPy", is_cupy, gemm.refusal),  # any mask and any change of scores
    Kernel("blockwise", blockwise.attend),  # any library, without a T x S array
    Kernel("reference", reference.attend),  # the plain formula
)


class _Kernels(dict[str, Kernel]):
    """The kernels by name."""

    def __missing__(self, name: object) -> NoReturn:
        raise _unknown(name)


def _unknown(name: object) -> OptionError:
    rule = f"be auto or one of {', '.join(KERNELS)}"
    return OptionError.of("kernel", rule, repr(name), "'auto' picks the fastest")


KERNELS = _Kernels({kernel.name: kernel for kernel in _TABLE})


def merge_for(attend: Attend) -> Merge:
    """Return the function that merges the results of a kernel, which need not be in the table."""
    return next((kernel.merge for kernel in _TABLE if kernel.attend is attend), merge_into)


def choose_kernel(name: str, request: Request) -> tuple[Kernel, tuple[tuple[str, str], ...]]:
    """Return the kernel with this name, or for "auto" the first one in the table that suits the request.

    Returns
    -------
    Kernel
        The chosen kernel.
    tuple of (str, str)
        Kernels that were passed over: the name of each, and why it does not suit the request. Empty if the kernel was
        requested by name.

    Raises
    ------
    OptionError
        If there is no such kernel, or it cannot compute the request.
    """
    if name == "auto":
        passed_over: list[tuple[str, str]] = []
        for kernel in (kernel for kernel in _TABLE if kernel.takes(request.xp)):
            refusal = kernel.refusal(request) or kernel.drawback(request)
            if refusal is None:
                return kernel, tuple(passed_over)
            passed_over.append((kernel.name, refusal))
    if not isinstance(name, str) or name not in KERNELS:
        raise _unknown(name)
    kernel = KERNELS[name]
    if not kernel.takes(request.xp):
        library = request.xp.__name__.removeprefix("array_api_compat.")
        rule = f"take arrays of {library}"
        raise OptionError.of("kernel", rule, f"{name!r}, which takes {kernel.library}", "use kernel='auto'")
    refusal = kernel.refusal(request)
    if refusal is not None:
        raise OptionError.of("kernel", "support this call", f"{name!r}: {refusal}", "use kernel='auto'")
    return replace(kernel, name=name), ()  # workers look it up by its name, and a copy may have that of another
