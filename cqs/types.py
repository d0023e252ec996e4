"""Meaning of the letters in shapes, and type aliases for arrays of any library.

Each letter has the same meaning in every file, docstring and test:

====  =======================================  =========================================
`B`   batch dimensions, any number of them     `q` is `(*B, H, T, D)`
`H`   query heads                              `k` is `(*B, G, S, D)`
`G`   key/value heads, a divisor of `H`        `v` is `(*B, G, S, E)`
`T`   query tokens                             `out` is `(*B, H, T, E)`
`S`   key tokens                               `lse` is `(*B, H, T)`
`D`   width of a query and of a key
`E`   width of a value
`W`   workers, the modulus of the quorum set
`m`   size of a quorum, about `sqrt(W)`
====  =======================================  =========================================

Names of counts start with `n_`, and names of sizes in bytes end with `_bytes`. `lse` is a log-sum-exp, with the natural
logarithm.
"""

import os
from typing import Any

import numpy as np
import numpy.typing as npt

__all__ = ["Array", "Booleans", "DType", "Floats", "HeadIndex", "InputLike", "Integers", "Namespace"]

# Array libraries have no common static base type. At run time, arrays are recognised by the array API.
type Array = Any
type DType = Any
type Namespace = Any
type HeadIndex = tuple[int | slice, ...] | None  # index of the axes before tokens; None means all
type InputLike = Array | str | os.PathLike[str]  # an array, or the path of one

# Arrays of NumPy, for the numbers of tokens, for masks, and for kernels and checks that use NumPy alone
type Integers = npt.NDArray[np.int64]
type Booleans = npt.NDArray[np.bool_]
type Floats = npt.NDArray[np.floating[Any]]
