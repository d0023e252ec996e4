"""Matrix products that are summed in parts, for libraries whose long sums lose digits."""

from cqs.schedule.task import even_cuts
from cqs.types import Array

__all__ = ["product_in_parts"]


def product_in_parts(a: Array, b: Array, most_terms: int) -> Array:
    """Return `a @ b` for `(*, T, n)` and `(*, n, E)` with n > 0. Each part costs two operations."""
    first, *others = (slice(cut.start, cut.stop) for cut in even_cuts(a.shape[-1], most_terms))
    total = a[..., first] @ b[..., first, :]
    for part in others:
        total += a[..., part] @ b[..., part, :]
    return total
