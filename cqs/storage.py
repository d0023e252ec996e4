"""Whether matrices are contiguous in memory, transposed or strided."""

from enum import Enum, auto
from typing import Any

import numpy.typing as npt

__all__ = ["Storage", "storage_of"]


class Storage(Enum):
    """How matrices lie in memory, apart from axes that are broadcast."""

    PLAIN = auto()  # the numbers of a row follow each other
    TRANSPOSED = auto()  # those of a column are closer to each other than those of a row
    STRIDED = auto()  # otherwise, as in `x[:, ::2]`


def storage_of(array: npt.NDArray[Any]) -> Storage:
    """Return how the last two axes of an array are stored.

    >>> import numpy as np
    >>> [storage_of(x).name for x in (np.eye(3)[::2], np.eye(3).T, np.eye(3)[:, ::-1])]
    ['PLAIN', 'TRANSPOSED', 'STRIDED']
    """
    (*_, n_rows, n_columns), (*_, row, item) = array.shape, array.strides
    if item in (array.itemsize, 0) or n_columns <= 1:
        return Storage.PLAIN
    return Storage.TRANSPOSED if n_rows > 1 and 0 < abs(row) < abs(item) else Storage.STRIDED
