"""Storage for incomplete rows of the output: the output itself, memory, or a scratch file."""

import os
import weakref
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Protocol

import numpy as np

from cqs.backend.arrays import namespace_of
from cqs.errors import OutputError
from cqs.partial import Merge, Partial, RowRuns, clear, copy_into
from cqs.schedule import Group, HeadBlock, Strip
from cqs.schedule.memory import UNSEEN_BYTES
from cqs.schedule.settings import RUN_RESULTS
from cqs.schedule.task import even_cuts
from cqs.sources.files import is_full, reason_of
from cqs.types import Array, DType, Namespace

__all__ = ["FileSums", "MemorySums", "OutputSums", "Sums", "SumsInRuns"]


class Sums(Protocol):
    """Incomplete rows of one block of heads, which partial results are merged into."""

    def add(self, heads: HeadBlock | None, strips: tuple[Strip, ...], partials: Sequence[Partial]) -> int:
        """Merge results into the rows of their strips; return the number of bytes written to and read from a file."""

    def take(self, heads: HeadBlock | None, rows: range) -> Iterator[tuple[range, Partial, int]]:
        """Yield complete rows part by part, as (rows, their result, number of bytes read from a file)."""


class OutputSums:
    """Sums kept in the output `(*B, H, T, E)`, with log-sum-exps `(*B, H, T)` of the same dtype."""

    def __init__(self, merge: Merge, xp: Namespace, total: Partial) -> None:
        self._merge = merge
        self._xp = xp
        self._total = total
        self._begun: set[tuple[HeadBlock | None, int]] = set()
        clear(total)

    def add(self, heads: HeadBlock | None, strips: tuple[Strip, ...], partials: Sequence[Partial]) -> int:
        """Merge results into the rows of their strips."""
        later: list[int] = []  # strips whose rows have a result already
        for n, strip in enumerate(strips):
            if (place := (heads, strip.query.start)) in self._begun:
                later.append(n)
            else:
                self._begun.add(place)
                copy_into(self._rows(heads, strip.query.tokens), partials[n])
        if later:
            total = self._total if heads is None else self._total.at(*heads.of_queries, slice(None))
            rows = tuple(strips[n].query.tokens for n in later)
            self._merge(self._xp, RowRuns(total, rows), _some(partials, later))
        return 0

    def take(self, heads: HeadBlock | None, rows: range) -> Iterator[tuple[range, Partial, int]]:
        """Yield all rows at once."""
        self._begun = {(block, start) for block, start in self._begun if block != heads or start not in rows}
        yield rows, self._rows(heads, rows), 0

    def _rows(self, heads: HeadBlock | None, rows: range) -> Partial:
        lead = (...,) if heads is None else heads.of_queries
        return self._total.at(*lead, slice(rows.start, rows.stop))


def _some(partials: Sequence[Partial], chosen: list[int]) -> Sequence[Partial]:
    if isinstance(partials, RowRuns):
        return RowRuns(partials.whole, tuple(partials.runs[n] for n in chosen))
    return [partials[n] for n in chosen]


class MemorySums:
    """Sums of one block of heads in separate arrays, of the same library and on the same device as the results.

    Parameters
    ----------
    merge : function
        Function that merges results.
    xp : namespace
        Namespace of the arrays if there are no results at all.
    shape : tuple of int
        Shape of the output, `(*B, H, T, E)`.
    dtype, device
        Dtype and device of the arrays if there are no results at all.
    """

    def __init__(self, merge: Merge, xp: Namespace, shape: tuple[int, ...], dtype: DType, device: object) -> None:
        self._merge = merge
        self._xp, self._shape, self._dtype, self._device = xp, shape, dtype, device
        self._sums: OutputSums | None = None
        self._heads: HeadBlock | None = None

    def add(self, heads: HeadBlock | None, strips: tuple[Strip, ...], partials: Sequence[Partial]) -> int:
        """Merge results into the rows of their strips."""
        if not partials:  # the task sees no keys, so it does not show the device of other results
            return 0
        out = (partials.whole if isinstance(partials, RowRuns) else partials[0]).out
        self._xp, self._dtype, self._device = namespace_of(out=out), out.dtype, out.device
        return self._of(heads).add(None, strips, partials)

    def take(self, heads: HeadBlock | None, rows: range) -> Iterator[tuple[range, Partial, int]]:
        """Yield the rows, and free all arrays after the last row of the heads."""
        yield from self._of(heads).take(None, rows)
        if rows.stop == self._shape[-2]:
            self._sums = None

    def _of(self, heads: HeadBlock | None) -> OutputSums:
        if self._sums is None or self._heads != heads:
            self._sums = None
            leading = self._shape[:-2] if heads is None else heads.shape
            total = Partial.empty(self._xp, (*leading, *self._shape[-2:]), self._dtype, self._device)
            self._sums, self._heads = OutputSums(self._merge, self._xp, total), heads
        return self._sums


class SumsInRuns:
    """Sums that merge the results of a run of tasks with each other, and only then into other sums in memory.

    Each merge rounds, so one chain of thousands would lose digits. Tasks with the same queries must follow each other.
    """

    def __init__(self, merge: Merge, sums: Sums) -> None:
        self._merge, self._sums = merge, sums
        self._recent: dict[tuple[HeadBlock | None, Group], tuple[Strip, Partial]] = {}
        self._n_recent = 0  # tasks

    def add(self, heads: HeadBlock | None, strips: tuple[Strip, ...], partials: Sequence[Partial]) -> int:
        """Merge results into the rows of their strips."""
        for strip, partial in zip(strips, partials, strict=True):
            xp, out = namespace_of(out=partial.out), partial.out
            if (rows := (heads, strip.query)) in self._recent:
                self._merge(xp, [self._recent[rows][1]], [partial])
            else:
                self._recent[rows] = strip, Partial.empty(xp, out.shape, out.dtype, out.device)
                copy_into(self._recent[rows][1], partial)
        self._n_recent += 1
        if self._n_recent == RUN_RESULTS:
            self._end_run()
        return 0

    def take(self, heads: HeadBlock | None, rows: range) -> Iterator[tuple[range, Partial, int]]:
        """Yield complete rows as the other sums do."""
        self._end_run()
        return self._sums.take(heads, rows)

    def _end_run(self) -> None:
        for (heads, _), (strip, total) in self._recent.items():
            self._sums.add(heads, (strip,), [total])
        self._recent, self._n_recent = {}, 0


class FileSums:
    """Sums of one block of heads in an unnamed temporary file, which the system deletes when it is closed. NumPy only.

    What is read back is compared with a checksum. NFS may lose a write, as near a quota, and say so only on closing.

    Parameters
    ----------
    merge : function
        Function that merges results.
    shape : tuple of int
        Shape of the output, `(*B, H, T, E)`.
    dtype : NumPy dtype
        Dtype of the sums.
    directory : str, optional
        Directory of the file; by default that of the system for temporary files.
    """

    def __init__(
        self, merge: Merge, shape: tuple[int, ...], dtype: np.dtype[Any], directory: str | None = None
    ) -> None:
        import tempfile  # slow to import

        self._merge, self._shape, self._dtype = merge, shape, dtype
        try:
            self._directory = directory or tempfile.gettempdir()
        except FileNotFoundError:
            remedy = "set TMPDIR to one, or give a path as `out`"
            raise OutputError(f"sums need a scratch file, and no temporary directory is writable; {remedy}") from None
        try:
            self._file = tempfile.TemporaryFile(dir=directory, buffering=0)  # noqa: SIM115
        except OSError as error:
            raise self._failed(error) from None
        weakref.finalize(self, _close, self._file)
        self._heads: HeadBlock | None = None
        self._begun: dict[int, int] = {}  # first row of each group, and the row after its last
        self._checksums: dict[int, int] = {}  # by the first row

    def add(self, heads: HeadBlock | None, strips: tuple[Strip, ...], partials: Sequence[Partial]) -> int:
        """Merge results into the rows of their strips. A group must have the same rows each time."""
        if heads != self._heads:
            self._heads, self._begun, self._checksums = heads, {}, {}
        n_bytes = 0
        for strip, partial in zip(strips, partials, strict=True):
            rows = strip.query.tokens
            if rows.start in self._begun:
                total = self._read(rows)
                self._merge(np, [total], [partial])
                n_bytes += self._size(rows)
            else:
                self._begun[rows.start] = rows.stop
                total = partial
            self._write(rows, total)
            n_bytes += self._size(rows)
            del total  # free it before the next one is read
        return n_bytes

    def take(self, heads: HeadBlock | None, rows: range) -> Iterator[tuple[range, Partial, int]]:
        """Yield the rows group by group, including rows without any result."""
        begun = sorted(self._begun.items()) if heads == self._heads else []
        self._heads, self._begun = heads, {}
        first = rows.start
        for start, stop in [*begun, (rows.stop, rows.stop)]:
            step = max(UNSEEN_BYTES // max(self._size(range(1)), 1), 1)
            for unseen in even_cuts(start - first, step):
                yield (
                    range(first + unseen.start, first + unseen.stop),
                    Partial.empty(np, self._shape_of(len(unseen)), self._dtype),
                    0,
                )
            if start < stop:
                yield range(start, stop), self._read(range(start, stop)), self._size(range(start, stop))
            first = stop

    def _shape_of(self, n_rows: int) -> tuple[int, ...]:
        leading = self._shape[:-2] if self._heads is None else self._heads.shape
        return (*leading, n_rows, self._shape[-1])

    def _size(self, rows: range) -> int:
        return int(np.prod(self._shape_of(len(rows))[:-1])) * (self._shape[-1] + 2) * self._dtype.itemsize

    def _read(self, rows: range) -> Partial:
        shape = self._shape_of(len(rows))
        numbers = np.empty(self._size(rows) // self._dtype.itemsize, self._dtype)
        self._file.seek(self._place(rows))
        view = numbers.view(np.uint8).data
        while view:
            try:
                n = self._file.readinto(view)
            except OSError as error:
                raise OutputError(
                    f"sums cannot be read back from the scratch file: {error.strerror}; run again"
                ) from None
            if not n:
                raise self._lost("was cut off while it was in use")
            view = view[n:]
        if _checksum(numbers) != self._checksums[rows.start]:
            raise self._lost("has lost what was written to it")
        n_rows = int(np.prod(shape[:-1]))
        out, lse, rest = np.split(numbers, [n_rows * shape[-1], n_rows * (shape[-1] + 1)])
        return Partial(out.reshape(shape), lse.reshape(shape[:-1]), rest.reshape(shape[:-1]))

    def _write(self, rows: range, partial: Partial) -> None:
        checksum = 0
        try:
            self._file.seek(self._place(rows))
            for array in (partial.out, partial.lse, partial.rest):
                numbers = np.ascontiguousarray(array).reshape(-1)
                checksum, view = _checksum(numbers, checksum), numbers.view(np.uint8).data
                while view:
                    view = view[self._file.write(view) :]
        except OSError as error:
            raise self._failed(error) from None
        self._checksums[rows.start] = checksum

    def _lost(self, fault: str) -> OutputError:
        """Return the error for sums that were not read as they were written, with the reason if the system has one."""
        try:
            os.fsync(self._file.fileno())
        except OSError as error:
            if is_full(error):
                return self._failed(error)
        return OutputError(f"the scratch file {fault}; check the disk of {self._directory} and your quota")

    def _failed(self, error: OSError) -> OutputError:
        reason = f"{error.strerror}; free some space" if is_full(error) else reason_of(error)
        return OutputError(f"sums cannot be written to a scratch file in {self._directory}: {reason}")

    def _place(self, rows: range) -> int:
        return rows.start * self._size(range(1))


def _checksum(numbers: Array, before: int = 0) -> int:
    """Add the words of contiguous numbers to a checksum. That shows missing and old pages."""
    return (before + int(numbers.view(np.uint32).sum(dtype=np.uint64))) % (1 << 64)


def _close(file: Any) -> None:
    with suppress(OSError):  # of a write that was reported, or that nobody needs
        file.close()
