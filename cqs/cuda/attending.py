"""Attention by this library's own CUDA kernels: tile by tile on tensor cores, and row by row where that went wrong."""

import numpy as np

from cqs.cuda.compiling import launch
from cqs.cuda.tile_shapes import TileShape
from cqs.problem import dtype_name
from cqs.types import Array

__all__ = ["attend_tiles", "n_tile_blocks", "repair_rows"]

_THREADS, _WARP = 128, 32  # of a block, as `attend_tiles.cu` assumes, and of a warp
_BUSY_WARPS = 8192  # that a large GPU runs at a time; with more rows, each checks several


def attend_tiles(
    q: Array, k: Array, v: Array, out: Array, lse: Array, *, scale: float, spans: Array | None, shape: TileShape
) -> None:
    """Compute attention for each part of the keys, on the current stream. `repair_rows` has to follow.

    Parameters
    ----------
    q, k, v : CuPy array, `(B, H, n, D)`, `(B, G, s, D)` and `(B, G, s, E)`
        Not empty, and with rows that are contiguous, aligned to 16 bytes, and less than 32 MiB apart.
        `B * H * n` and s are below 2^30.
    out, lse : contiguous CuPy array of float32, `(parts, B, H, n, E)` and `(parts, B, H, n)`
        Output arrays.
    scale : float
        Factor that scores are multiplied by; positive.
    spans : contiguous CuPy array of int32, `(spans, n, 2)`, or None
        First column and stop of the disjoint spans that each row sees. None means that all see all.
    shape : TileShape
        Variant of the kernel, for the dtype and at least both widths.
    """
    (n_parts, B, H, n, E), (_, G, s, D) = out.shape, k.shape
    sizes = 1 if spans is None else len(spans), n_parts, B, G, H // G, n, s, D * q.itemsize, E * q.itemsize
    launch(
        *("attend_tiles.cu", shape.options, "attend_tiles", n_parts * n_tile_blocks(q, k, shape), _THREADS),
        *(x for array in (q, k, v) for x in (array, *array.strides[:2], _row_step(array))),
        *(out, lse, spans, *map(np.int32, sizes), np.float32(scale)),
        shared_bytes=shape.shared_bytes,
    )


def n_tile_blocks(q: Array, k: Array, shape: TileShape) -> int:
    """Return the number of blocks of threads that `attend_tiles` has for each part of the keys."""
    (B, H, n, _), G = q.shape, k.shape[1]
    return int(B * G * -(-(H // G * n) // shape.rows))


def repair_rows(
    q: Array, k: Array, v: Array, out: Array, lse: Array, *, scale: float, spans: Array | None = None,
    band: tuple[int, int] | None = None,
) -> None:  # fmt: skip
    """Recompute the rows of a result that are not finite, in place, on the current stream.

    Fast kernels give hidden keys the weight 0, and 0 times infinity is NaN. Their sums may also overflow before they
    are divided. If all rows are finite, the result is only read once.

    Parameters
    ----------
    q, k, v, scale, spans
        See `attend_tiles`.
    out, lse : contiguous CuPy array, `(B, H, n, E)` and `(B, H, n)`
        The result, in float32. `out` may also have the dtype of the inputs.
    band : two int, optional
        Without spans, row r sees only the columns from `r + band[0]` to `r + band[1]`.
    """
    (B, H, n, E), (_, G, s, D) = out.shape, k.shape
    at_once = min(-(-B * H * n // _BUSY_WARPS), _WARP)
    option = f"-D{dtype_name(q).upper()}{' -DWIDE' * (out.itemsize == 4)}"
    launch(
        *("attend_rows.cu", option, "attend_rows", -(-B * H * n // (at_once * _THREADS // _WARP)), _THREADS),
        *(q, *q.strides[:3], k, *k.strides[:3], v, *v.strides[:3]),
        *(out, lse, spans, 1 if spans is None else len(spans), *(band or (-n, s))),
        *(B, H, H // G, n, s, D, E, np.float32(scale), at_once),
    )


def _row_step(array: Array) -> np.int32:
    """Return the bytes between rows. A single row may have any stride."""
    return np.int32(array.strides[2] if array.shape[2] > 1 else 0)
