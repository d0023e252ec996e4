"""The type of the numbers that these files compute with: float32 or float64; see `cqs.kernels.compiled`."""

import numpy as np
from numba import float32, float64

from cqs.kernels.numba.tables import FLOAT32, FLOAT64

from . import DTYPE

__all__ = ["IS_DOUBLE", "ITEM", "LIMITS", "OWN_KIND", "REAL", "ROUNDED", "as_real"]

IS_DOUBLE = DTYPE == "float64"
REAL = float64 if IS_DOUBLE else float32  # for signatures
as_real = np.float64 if IS_DOUBLE else np.float32  # converts numbers
LIMITS = np.finfo(as_real)
ITEM = LIMITS.bits // 8  # bytes per number
ROUNDED = 2.0 ** (LIMITS.nmant + 1)  # from here on, numbers are 2 apart, and both passes round scores in the same way
OWN_KIND = FLOAT64 if IS_DOUBLE else FLOAT32  # dtype code of arrays that need no conversion
