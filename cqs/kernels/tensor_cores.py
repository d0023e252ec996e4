"""What the kernels cudnn and fused need: a device and scale, and arrays of four axes with aligned rows."""

from collections.abc import Sequence
from itertools import pairwise
from math import prod

import numpy as np

from cqs.backend.arrays import concat_rows
from cqs.kernels.contract import KeyChunk
from cqs.schedule.settings import DEVICE_BLOCK_BYTES
from cqs.types import Array, Namespace

__all__ = [
    "ALIGNED", "flat", "is_readable", "joined_chunks", "readable", "refusal_of_device", "refusal_of_scale",
    "side_by_side",
]  # fmt: skip

ALIGNED = 16  # bytes that rows and strides are multiples of
_OLDEST_DEVICE = 80  # compute capability 8.0
_FAR = 1 << 25  # bytes between rows of a tile, from which offsets of 32 bits may overflow
_SMALL, _JOINED = 4, 32  # in blocks: most bytes of a chunk that is concatenated with others, and of all such chunks


def refusal_of_device(capability: int) -> str | None:
    """Return why a device is too old, given its compute capability times 10; None if it is not."""
    if capability < _OLDEST_DEVICE:
        return f"needs a device of compute capability 8.0 or higher, not {capability / 10}; use another kernel"
    return None


def refusal_of_scale(scale: float) -> str | None:
    """Return why a scale cannot be applied after the largest product is subtracted; None if it can."""
    return None if 2.0**-20 <= scale <= 2.0**20 else f"takes scales from 2^-20 to 2^20, not {scale:g}"


def is_readable(array: Array, may_repeat: bool = False) -> bool:
    """Whether an array `(*B, H, n, D)` can be read in place: rows are contiguous, aligned, and not far apart.

    Its batch axes must amount to one. Strides of 0 are only taken with `may_repeat`.
    """
    shape, strides = array.shape, array.strides
    outer = [stride for stride, n in zip(strides[:-1], shape[:-1], strict=True) if n > 1]
    least = 0 if may_repeat else ALIGNED
    is_aligned = array.data.ptr % ALIGNED == 0 and all(stride >= least and stride % ALIGNED == 0 for stride in outer)
    is_near = shape[-3:-1] == (1, 1) or not outer or outer[-1] < _FAR  # single queries of heads form one tile
    batch = [axis for axis in range(len(shape) - 3) if shape[axis] > 1]
    is_flat = all(strides[a] == strides[b] * shape[b] for a, b in pairwise(batch))
    return is_aligned and is_near and is_flat and bool(strides[-1] == array.itemsize)


def readable(array: Array, may_repeat: bool = False) -> Array:
    """Return the array, or a copy if it cannot be read in place."""
    return array if is_readable(array, may_repeat) else _words(array).copy().view(array.dtype)


def flat(array: Array) -> Array:
    """Reshape `(*B, H, T, D)` to 4-D, with a single batch axis."""
    return array if array.ndim == 4 else array.reshape(prod(array.shape[:-3]), *array.shape[-3:])


def joined_chunks(xp: Namespace, chunks: Sequence[KeyChunk], block_bytes: int) -> list[KeyChunk]:
    """Return the `flat` chunks that have keys. Small neighbours are concatenated, which costs less than more calls."""
    block_bytes = min(block_bytes, DEVICE_BLOCK_BYTES)
    groups: list[list[KeyChunk]] = []
    joined_bytes = group_bytes = 0
    for chunk in (KeyChunk(flat(k), flat(v)) for k, v in chunks if k.shape[-2]):
        chunk_bytes = chunk.k.nbytes + chunk.v.nbytes
        is_small = chunk_bytes <= _SMALL * block_bytes
        if groups and is_small and group_bytes and joined_bytes + group_bytes + chunk_bytes <= _JOINED * block_bytes:
            groups[-1].append(chunk)
            group_bytes += chunk_bytes
        else:
            joined_bytes += group_bytes if groups and len(groups[-1]) > 1 else 0
            groups.append([chunk])
            group_bytes = chunk_bytes if is_small else 0
    joined = []
    for group in groups:
        k, v = zip(*group, strict=True)
        joined.append(group[0] if len(group) == 1 else KeyChunk(side_by_side(xp, k), side_by_side(xp, v)))
    return joined


def side_by_side(xp: Namespace, arrays: Sequence[Array]) -> Array:
    """Concatenate arrays `(B, H, n, D)` along the tokens, with the heads of each token side by side in memory.

    The strides within a batch entry then do not depend on the number of tokens. cuDNN needs a graph for each set of
    strides.
    """
    (B, H, _, D), n = arrays[0].shape, sum(array.shape[-2] for array in arrays)
    words = [_words(array) for array in arrays]
    joined = xp.permute_dims(xp.empty((B, n, H, D), dtype=words[0].dtype, device=arrays[0].device), (0, 2, 1, 3))
    concat_rows(xp, words, out=joined)
    return joined.view(arrays[0].dtype)


def _words(array: Array) -> Array:
    """View numbers as integers, because CuPy has few functions for bfloat16."""
    return array.view(np.uint16) if array.itemsize == 2 else array
