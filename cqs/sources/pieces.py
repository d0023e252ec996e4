"""Cutting slices of chunked arrays along chunk boundaries, into pieces that are read or written at a time."""

from collections.abc import Iterator, Sequence
from itertools import product, zip_longest

from cqs.types import HeadIndex

__all__ = ["bounds_of", "grown", "pieces", "shape_read"]

Slices = tuple[slice, ...]


def bounds_of(shape: tuple[int, ...], lead: HeadIndex, start: int, stop: int) -> tuple[range, ...]:
    """Return the index range along each axis for tokens `start` to `stop - 1` of some heads, or of all heads.

    >>> bounds_of((2, 8, 100, 4), (1, slice(0, 3)), 10, 20)
    (range(1, 2), range(0, 3), range(10, 20), range(0, 4))
    """
    index = (slice(None),) * (len(shape) - 2) if lead is None else lead
    heads = (range(n)[i] if isinstance(i, slice) else range(i, i + 1) for i, n in zip(index, shape[:-2], strict=True))
    return (*heads, range(start, stop), range(shape[-1]))


def shape_read(bounds: tuple[range, ...], lead: HeadIndex) -> tuple[int, ...]:
    """Return the shape of a slice with these bounds, which has no axes for the integers of `lead`.

    >>> shape_read((range(1, 2), range(0, 3), range(10, 20), range(0, 4)), (1, slice(0, 3)))
    (3, 10, 4)
    """
    return tuple(len(axis) for axis, i in zip_longest(bounds, lead or ()) if not isinstance(i, int))


def grown(chunk: Sequence[int], shape: Sequence[int], most: int) -> tuple[int, ...]:
    """Return the shape of a box of whole chunks, with at most `most` elements or one chunk. The last axis grows first.

    >>> grown((1, 100, 64), (8, 10_000, 64), 1 << 15)
    (1, 500, 64)
    """
    box, size = list(chunk), 1
    for n in chunk:
        size *= n
    for axis in reversed(range(len(box))):
        times = min(most // max(size, 1), -(-shape[axis] // max(box[axis], 1)))
        if times > 1:
            box[axis] *= times
            size *= times
    return tuple(box)


def pieces(bounds: tuple[range, ...], chunk: Sequence[int], at_once: int = 1) -> Iterator[tuple[Slices, Slices]]:
    """Cut a slice between chunks, into pieces that meet at most `at_once` of them.

    Yield the index of each piece in the array, and its index in the slice.

    >>> [in_array for in_array, _ in pieces((range(15, 60),), (10,), at_once=3)]
    [(slice(15, 40, None),), (slice(40, 60, None),)]
    """
    met = [-(-axis.stop // size) - axis.start // size for axis, size in zip(bounds, chunk, strict=True)]
    counts = grown([1] * len(chunk), met, at_once)
    for cuts in product(*map(_cuts, bounds, chunk, counts, strict=True)):
        yield (
            tuple(slice(cut.start, cut.stop) for cut in cuts),
            tuple(slice(c.start - b.start, c.stop - b.start) for c, b in zip(cuts, bounds, strict=True)),
        )


def _cuts(axis: range, size: int, count: int) -> list[range]:
    first, step = axis.start - axis.start % size, size * count
    return [range(max(at, axis.start), min(at + step, axis.stop)) for at in range(first, axis.stop, step)]
