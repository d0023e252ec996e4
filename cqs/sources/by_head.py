"""Reading an input one head at a time, without decompressing its chunks again for each head and each row."""

from collections.abc import Iterator
from math import prod

import numpy as np

from cqs.sources.source import Input, chunk_of
from cqs.types import Floats, Integers

__all__ = ["HeadReader"]

Index = tuple[int, ...]

_MOST_KEPT = 1 << 20  # numbers that are kept, or read to take some rows of them


class HeadReader:
    """Reader of the heads of an input, for one thread. It keeps the heads of the last chunk, if they are short.

    Parameters
    ----------
    whole : Input
        Input that returns NumPy arrays.
    """

    def __init__(self, whole: Input) -> None:
        self._whole, stored = whole, chunk_of(whole)
        self.chunk = stored or (1,) * (len(whole.shape) - 1)  # without the width
        self.shape = tuple(whole.shape[-2:])  # of a head
        self._keeps = bool(stored) and prod((*self.chunk[:-1], *self.shape)) <= _MOST_KEPT
        self._kept: dict[Index, Floats] = {}
        self._put_aside: dict[Index, tuple[Integers, Floats]] = {}  # by the last `scan`

    def first_of_chunk(self, head: Index) -> Index:
        """Return the first of the heads that are kept together with a head. Read heads in this order."""
        return tuple(i - i % n for i, n in zip(head, self.chunk[:-1], strict=True)) if self._keeps else head

    def tokens(self, head: Index, start: int, stop: int) -> Floats:
        """Return consecutive tokens of a head, `(stop - start, width)`."""
        if not self._keeps:
            part: Floats = self._whole.read(head, start, stop)
            return part
        first = self.first_of_chunk(head)
        of_head: Floats = self._tokens_of_chunk(first, start, stop)[*np.subtract(head, first)]
        return of_head

    def scan(self, head: Index, step: int, wanted: Integers) -> Iterator[tuple[int, Floats]]:
        """Yield all tokens of the heads that share a `chunk` with a head, in steps, each with its start.

        Its `wanted` rows, in increasing order, are put aside for `rows` unless they are too many.
        """
        place, (n_tokens, width) = np.mod(head, self.chunk[:-1]), self.shape
        first, wanted = tuple(np.subtract(head, place).tolist()), wanted[: _MOST_KEPT // max(width, 1)]
        aside = np.empty((len(wanted), width), self._whole.dtype)
        for start in range(0, n_tokens, step):
            tokens = self._tokens_of_chunk(first, start, min(start + step, n_tokens))
            here = slice(*np.searchsorted(wanted, [start, start + step]))
            aside[here] = tokens[*place][wanted[here] - start]
            yield start, tokens
        self._put_aside = {head: (wanted, aside)}

    def _tokens_of_chunk(self, first: Index, start: int, stop: int) -> Floats:
        """Return consecutive tokens of all heads of a `chunk`, given its first head."""
        axes = zip(first, self.chunk, self._whole.shape, strict=False)
        lead = tuple(slice(i, min(i + n, end)) for i, n, end in axes)
        if not self._keeps:
            part: Floats = self._whole.read(lead, start, stop)
            return part
        if first not in self._kept:
            self._kept.clear()
            self._kept[first] = self._whole.read(lead, 0, self.shape[0])
        return self._kept[first][..., start:stop, :]

    def rows(self, head: Index, numbers: Integers) -> Floats:
        """Return the tokens with some increasing numbers, with one read for consecutive ones, or those of a chunk."""
        if len(numbers) == 0:
            return self.tokens(head, 0, 0)
        if head in self._put_aside:
            wanted, aside = self._put_aside[head]
            if np.isin(numbers, wanted, kind="sort").all():
                return aside[np.searchsorted(wanted, numbers)]
        step = min(self.chunk[-1], max(_MOST_KEPT // max(self.shape[-1], 1), 1))
        is_apart = np.diff(numbers) > 1 if step == 1 else np.diff(numbers // step) > 0
        runs = np.split(numbers, np.flatnonzero(is_apart) + 1)
        return np.concatenate([self.tokens(head, int(run[0]), int(run[-1]) + 1)[run - run[0]] for run in runs])
