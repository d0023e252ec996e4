"""Matrix products of CuPy arrays with cuBLAS, for stacks of matrices with any strides that cuBLAS supports."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.cuda import stacks, step_of
from cqs.types import Array, DType

__all__ = ["Products", "is_ready"]

# constants of cublas_api.h and library_types.h
_N, _T = 0, 1  # CUBLAS_OP_N, CUBLAS_OP_T
_DEFAULT_ALGORITHM = -1  # CUBLAS_GEMM_DEFAULT
_DEFAULT_MATH = 0  # CUBLAS_DEFAULT_MATH
_TYPES = {"float32": 0, "float64": 1}  # CUDA_R_32F, CUDA_R_64F
_COMPUTE = {"float32": 68, "float64": 70}  # CUBLAS_COMPUTE_32F, CUBLAS_COMPUTE_64F

_LARGEST_PITCH = 2**31 - 1


def is_ready(array: Array) -> bool:
    """Whether cuBLAS can read matrices `(..., rows, width)` in place.

    Their rows must be contiguous and must not overlap, and no stride may be negative.
    """
    size, (*lead, row, column), (*n_lead, n_rows, width) = array.itemsize, array.strides, array.shape
    pitch = row if n_rows > 1 else width * size
    is_forward = all(stride >= 0 and stride % size == 0 for stride, n in zip(lead, n_lead, strict=True) if n > 1)
    is_dense = width == 1 or column == size
    return is_forward and is_dense and pitch % size == 0 and width <= pitch // size <= _LARGEST_PITCH


@dataclass(frozen=True, slots=True)
class Products:
    """Matrix products in one dtype, on the current stream and device.

    Parameters
    ----------
    cupy : module
        The CuPy module.
    dtype : dtype
        float32 or float64.
    """

    cupy: Any
    dtype: DType

    @contextmanager
    def in_own_precision(self) -> Iterator[None]:
        """Use cuBLAS's default math mode, whatever this thread's handle is set to, and restore it afterwards."""
        cublas, handle = self.cupy.cuda.cublas, self.cupy.cuda.device.get_cublas_handle()
        before = cublas.getMathMode(handle)
        if before == _DEFAULT_MATH:
            yield
            return
        cublas.setMathMode(handle, _DEFAULT_MATH)
        try:
            yield
        finally:
            cublas.setMathMode(handle, before)

    def add(
        self, x: Array, y: Array, z: Array, *, factor: float = 1, keeps: bool = False, transposes: bool = False
    ) -> None:
        """Write `factor * x @ y` to z, or add it to z.

        Parameters
        ----------
        x : array, `(*L, R, M, K)`
            Left factors.
        y : array, `(*L, K, N)`, or `(*L, N, K)` if `transposes`
            Right factors, each shared by R left factors.
        z : array, `(*L, R, M, N)`
            Output.
        factor : float
            Factor that the products are multiplied by.
        keeps : bool
            Whether to add to z. If not, z may hold anything before, even NaN.
        transposes : bool
            Whether y holds the transposed right factors.
        """
        alpha, beta = (np.array([number], self.dtype) for number in (factor, 1.0 if keeps else 0.0))
        for left, right, product in stacks(*_folded(self.cupy, x, y, z)):
            self._add(left, right, product, alpha, beta, transposes)

    def _add(
        self, x: Array, y: Array, z: Array, alpha: npt.NDArray[Any], beta: npt.NDArray[Any], transposes: bool
    ) -> None:
        """Set z to `alpha * x @ y + beta * z`, for stacks `(n, M, K)`, `(n, K, N)` and `(n, M, N)`.

        cuBLAS is column-major, so it sees the transpose of each matrix, and computes the transposed product.
        """
        (n, M, K), N, name = x.shape, z.shape[-1], self.dtype.name
        kind = _TYPES[name]
        self.cupy.cuda.cublas.gemmStridedBatchedEx(
            *(self.cupy.cuda.device.get_cublas_handle(), _T if transposes else _N, _N, N, M, K, alpha.ctypes.data),
            *(y.data.ptr, kind, _pitch(y), step_of(y, 0)),
            *(x.data.ptr, kind, _pitch(x), step_of(x, 0), beta.ctypes.data),
            *(z.data.ptr, kind, _pitch(z), step_of(z, 0), n),
            *(_COMPUTE[name], _DEFAULT_ALGORITHM),
        )


def _folded(cupy: Any, x: Array, y: Array, z: Array) -> tuple[Array, Array, Array]:
    """Fold the R matrices that share a right factor into one, if they are adjacent in memory.

    Otherwise repeat y for each of them, as a view.
    """
    *lead, R, M, _ = x.shape
    if R == 1 or all(_follow(array) for array in (x, z)):
        x, z = (array.reshape(*lead, R * M, array.shape[-1]) for array in (x, z))
        return x[None], y[None], z[None]
    return x, cupy.broadcast_to(y[..., None, :, :], (*lead, R, *y.shape[-2:])), z


def _follow(matrices: Array) -> bool:
    """Whether the rows of the matrices `(..., R, M, K)` are those of one matrix that cuBLAS can read."""
    (step, pitch), (M, K) = matrices.strides[-3:-1], matrices.shape[-2:]
    return bool(step == M * pitch and K <= pitch // matrices.itemsize <= _LARGEST_PITCH)


def _pitch(matrices: Array) -> int:
    """Return the stride between rows in elements; for a single row its width, which cuBLAS accepts."""
    return step_of(matrices, -2) if matrices.shape[-2] > 1 else int(matrices.shape[-1])
