"""The numbers of an array of any library, in host memory."""

from typing import Any

import numpy as np
import numpy.typing as npt

__all__ = ["by_dlpack"]


def by_dlpack(array: Any) -> npt.NDArray[Any]:
    """Return an array that supports DLPack as a NumPy array: a view, or a copy if it is on a device."""
    try:
        return np.from_dlpack(array)
    except (BufferError, RuntimeError) as error:
        try:
            return np.from_dlpack(array, device="cpu")
        except TypeError:  # the library does not know this argument of 2023
            raise error from None
