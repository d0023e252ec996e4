"""Products of queries and keys in any library, summed in the same parts by all passes that compute with it."""

from cqs.backend.arrays import is_cupy, is_numpy
from cqs.kernels.region import Region
from cqs.kernels.short_sums import product_in_parts
from cqs.schedule.stacks import needs_short_sums
from cqs.types import Array, Namespace

__all__ = ["score_products"]

_SHORT_SUM = 32  # products; the compiled loops take fewer of narrow heads, but here each part costs two operations


def score_products(xp: Namespace, q: Array, k: Array, region: Region) -> Array:
    """Return `q @ k.mT` for a block of a region, in parts if the problem `needs_short_sums`.

    NumPy's product is that of the plain formula already, and CuPy's has to be that of the kernel `gemm`.
    """
    T, S, *_ = region.extent or (region.n_rows, region.n_columns)
    if is_numpy(xp) or is_cupy(xp) or q.shape[-1] <= _SHORT_SUM or not needs_short_sums(T, S):
        return q @ k.mT
    return product_in_parts(q, k.mT, _SHORT_SUM)
