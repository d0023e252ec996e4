"""Finding out which keys the rows of each block see, for the tables of the compiled kernel."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, groupby
from typing import NamedTuple, cast

import numpy as np

from cqs.backend.threads import raise_if_stopped
from cqs.caching import lazy_property
from cqs.kernels.blocks import columns_seen, grouped_rows, in_chunks
from cqs.kernels.numba.flags import NO_WORDS, Words, n_words, words_of
from cqs.kernels.numba.pairs import table_of_pairs
from cqs.kernels.numba.spans import table_of_spans
from cqs.kernels.numba.steps import StepBytes, step_bytes, tables_of_block, tables_of_steps
from cqs.kernels.numba.tables import ALL_SEEN, BOUNDED, FLAGGED, Tables
from cqs.kernels.numba.whole import Runs, table_of_whole_runs, whole_runs
from cqs.kernels.region import Region
from cqs.masks import Coverage, Neighborhood
from cqs.masks.algebra import parts_of
from cqs.masks.complement import OF_FIRST_KEYS
from cqs.masks.mask import MOST_PAIRS
from cqs.schedule.block_sizes import BITS, SPAN_BYTES, TILE_KEYS, WORD_BYTES, pairs_at_once
from cqs.types import Integers

__all__ = ["MOST_KEYS", "BlockTables"]

MOST_KEYS = 1 << 22  # of a piece, which are counted in float32
_BOUND_BYTES = 24  # bytes for a row that sees part of a run: two int64 bounds, later stored as two int32
_EVALUATED_ROWS = 32  # at a time, if there are enough keys: NumPy is slow for many short rows
_TIMES_LEANER = 4  # the pairs of a neighborhood that fit in the memory for evaluating one of any mask
_MOST_UNSPLIT = 4  # evaluations of a mask, which take about as long as to find the parts that need none
_LEAST_ASKED_AGAIN = 16  # the same, from which it is worth asking whether rows see contiguous keys of a half


class _Piece(NamedTuple):
    """A run of keys of one chunk that a block of rows sees.

    Parameters
    ----------
    chunk, first : int
        Index of the chunk, and of the first key in it.
    columns : range
        Columns of the call that these keys are.
    kind : int
        How much the rows see: ALL_SEEN, BOUNDED or FLAGGED.
    bounds : int64, `(2, rows)`, or None
        Keys that each row sees, if BOUNDED; see `Tables`.
    words : uint32, `(words, rows)`, or None
        Keys that each row sees, if FLAGGED.
    n_bytes : int
        Size of the data about single rows.
    """

    chunk: int
    first: int
    columns: range
    kind: int
    bounds: Integers | None = None
    words: Words | None = None
    n_bytes: int = 0

    def part(self, start: int, stop: int) -> _Piece:
        """Return some keys of a piece that has no data about single rows."""
        return self._replace(first=self.first + start, columns=self.columns[start:stop])


@dataclass(frozen=True)
class BlockTables:
    """Makes the tables of blocks of rows.

    Parameters
    ----------
    region : Region
        Region of the call.
    sizes : sequence of int
        Number of keys in each chunk.
    most_keys : int
        Maximum number of keys that a block sees in one table.
    most_bytes : int
        Maximum size of a table's data about single rows.
    """

    region: Region
    sizes: Sequence[int]
    most_keys: int
    most_bytes: int

    def of(self, blocks: Sequence[range]) -> Iterator[Tables | range]:
        """Yield the tables of whole blocks.

        A block that sees too much for one table is yielded as its range of rows; `steps` returns its tables.
        """
        fit_together = sum(map(len, blocks)) <= self._most_rows  # one table is faster than several
        may_be_whole = self.region.mask.has_edges and self._are_runs_chunks
        if fit_together and self.region.is_masked:
            may_be_whole = may_be_whole and not any(map(self.region.hides_from, blocks))
        runs = whole_runs(self.region, blocks, self.most_keys) if may_be_whole else [None] * len(blocks)
        if None in runs and fit_together:
            yield from self._by_rows(blocks)
            return
        for is_masked, pairs in groupby(zip(blocks, runs, strict=True), lambda pair: pair[1] is None):
            if is_masked:
                yield from self._by_rows([rows for rows, _ in pairs])
            else:
                yield table_of_whole_runs(self.region, cast(list[tuple[range, Runs]], list(pairs)))

    @property
    def _most_rows(self) -> int:
        """Number of rows that may be analysed together."""
        return max(self.most_bytes // (SPAN_BYTES * max(len(self.sizes), 1)), 1)

    @lazy_property
    def _step_bytes(self) -> StepBytes | None:
        return step_bytes(self.region)

    def in_groups(self, blocks: Sequence[range]) -> Iterator[list[range]]:
        """Yield consecutive blocks with as many rows as the mask can be asked about at a time."""
        if self._step_bytes is None:
            return grouped_rows(blocks, self._most_rows)
        of_row, of_block, of_single = self._step_bytes
        if of_row == 0:
            most = max(self.most_bytes // of_block, 1)
            return (list(blocks[n : n + most]) for n in range(0, len(blocks), most))
        extra = of_single if max(map(len, blocks), default=0) == 1 else of_block
        return grouped_rows(blocks, self.most_bytes // of_row, -(-extra // of_row))

    def _by_rows(self, blocks: Sequence[range]) -> Iterator[Tables | range]:
        """Do what `of` does, by asking the mask about the rows."""
        for together in self.in_groups(blocks):
            tables = tables_of_steps(self.region, self.sizes, together, self.most_keys, self.most_bytes)
            yield from self._by_runs(together) if tables is None else tables
            del tables  # before the next are made

    def _by_runs(self, blocks: Sequence[range]) -> Iterator[Tables | range]:
        """Do what `of` does, by asking what each row sees of each run of keys."""
        for together in grouped_rows(blocks, self._most_rows):
            table = table_of_spans(self.region, self.sizes, together, self.most_keys)
            if table is None and not self.region.mask.has_edges and self._is_small:
                table = table_of_pairs(self.region, [self.region.mask], together, MOST_PAIRS)
            yield from [table] if table is not None else self._one_by_one(together)
            del table

    @property
    def takes_all_keys(self) -> bool:
        """Whether the runs of keys are the chunks, and there are at most `most_keys` keys."""
        return self._are_runs_chunks and self.region.n_columns <= self.most_keys

    @property
    def _are_runs_chunks(self) -> bool:
        return [len(keys) for keys in self.region.keys] == list(self.sizes)

    @property
    def _is_small(self) -> bool:
        """Whether all pairs fit in one table; not only those of some blocks, which must not affect the result."""
        return self.takes_all_keys and self.region.n_rows * self.region.n_columns <= min(MOST_PAIRS, self.most_bytes)

    def _one_by_one(self, blocks: Sequence[range]) -> Iterator[Tables | range]:
        """Do what `of` does, for masks that have to be asked about one rectangle after the other."""
        together: list[tuple[range, list[_Piece]]] = []
        n_bytes = 0
        for rows in blocks:
            raise_if_stopped()  # a table of a slow function may take long
            steps = self._steps(rows)
            step, is_all = next(steps)
            step_bytes = sum(piece.n_bytes for piece in step)
            if together and (not is_all or n_bytes + step_bytes > self.most_bytes):
                yield self._table(together)
                together, n_bytes = [], 0
            if is_all:
                together.append((rows, step))
                n_bytes += step_bytes
            else:
                self._begun[rows] = chain(iter([(step, is_all)]), steps)
            del step, steps  # frees memory that would stay alive during the yield
            try:
                yield from [] if is_all else [rows]
            finally:
                self.forget(rows)
        if together:
            yield self._table(together)

    @lazy_property
    def _begun(self) -> dict[range, Iterator[tuple[list[_Piece], bool]]]:
        """The `_steps` of a block that `of` has just yielded, so that the first need not be evaluated again."""
        return {}

    def forget(self, rows: range) -> None:
        """Free what `of` has found out about a block whose `steps` are not needed."""
        self._begun.pop(rows, None)

    def steps(self, rows: range) -> Iterator[Tables]:
        """Yield the tables of one block, each with the next part of the keys that it sees."""
        if (tables := tables_of_block(self.region, self.sizes, rows, self.most_keys, self.most_bytes)) is not None:
            self.forget(rows)
            yield from tables
            return
        begins = True
        for step, ends in self._begun.pop(rows, None) or self._steps(rows):
            yield self._table([(rows, step)], begins, ends)
            begins = False

    def _steps(self, rows: range) -> Iterator[tuple[list[_Piece], bool]]:
        """Yield the pieces that the rows see, in lists that fit one table each, and whether a list is the last."""
        step: list[_Piece] = []
        n_keys = n_bytes = 0
        for piece in self._pieces(rows):
            n_keys, n_bytes = n_keys + len(piece.columns), n_bytes + piece.n_bytes
            if step and (n_keys > self.most_keys or n_bytes > self.most_bytes):
                yield step, False
                step, n_keys, n_bytes = [], len(piece.columns), piece.n_bytes
            step.append(piece)
        yield step, True

    def _pieces(self, rows: range) -> Iterator[_Piece]:
        if not self.region.mask.has_edges and self.region.hides_from(rows):
            reached = columns_seen(self.region, rows, may_evaluate=False)
            yield from self._joined(self._evaluated(rows, (x for columns in reached for x in self._in_chunks(columns))))
            return
        is_all_seen = self.region.is_all_seen(rows)
        for columns in columns_seen(self.region, rows):
            for cut in (columns[n : n + self.most_keys] for n in range(0, len(columns), self.most_keys)):
                yield from self._in_chunks(cut) if is_all_seen else self._seen_in_part(rows, cut)

    def _evaluated(self, rows: range, wholes: Iterable[_Piece]) -> Iterator[_Piece]:
        """Yield the parts of some pieces that any of the rows sees, and evaluate each pair of row and column once."""
        most_pairs = self._pairs_at_once(rows) if self.region.mask.has_edges else MOST_PAIRS
        unit, width = self._widths(len(rows), most_pairs)
        for whole in wholes:
            for n in range(0, len(whole.columns), width):
                piece = whole.part(n, n + width)
                yield from _by_coverage(piece, self._words(rows, piece.columns, most_pairs), unit)

    def _widths(self, n_rows: int, most_pairs: int) -> tuple[int, int]:
        """Return the `unit` of `_by_coverage`, and a multiple of it: the keys for which flags are made at a time."""
        most_kept = max(self.most_bytes // (2 * WORD_BYTES * n_rows), 1) * BITS  # keys in half a table
        unit = _in_tiles(min(most_pairs // n_rows, most_kept))
        # beside blocks, the rest of a mask need not be evaluated for most narrow rectangles
        height = n_rows if self.region.mask.query_step else min(n_rows, _EVALUATED_ROWS)
        return unit, max(min(most_pairs // height, most_kept) // unit, 1) * unit

    def _words(self, rows: range, columns: range, most_pairs: int) -> Words:
        """Return the flags of a rectangle, for which the mask is evaluated some rows at a time."""
        words = np.empty((n_words(len(columns)), len(rows)), np.uint32)
        height = max(most_pairs * (_TIMES_LEANER if self._is_lean else 1) // len(columns), 1)
        for n in range(0, len(rows), height):
            raise_if_stopped()  # a slow function may take long
            words[:, n : n + height] = words_of(self.region.evaluated(rows[n : n + height], columns))
        return words

    @lazy_property
    def _is_lean(self) -> bool:
        """Whether the mask is a neighborhood, whose pairs take a few bytes each, or one with padding."""
        mask = self.region.mask
        return not mask.has_edges and all(type(x) in (Neighborhood, *OF_FIRST_KEYS) for x in parts_of(mask))

    def _pairs_at_once(self, rows: range) -> int:
        """Return for how many pairs a mask with edges is evaluated at a time: for few rows as many as for a block."""
        return max(pairs_at_once(len(rows)), min(pairs_at_once(self.region.n_rows), self.most_bytes // 4))

    def _joined(self, pieces: Iterator[_Piece]) -> Iterator[_Piece]:
        """Join pieces that all rows see, and that follow each other."""
        last: _Piece | None = None
        for piece in pieces:
            if last is not None:
                is_next = (last.chunk, last.columns.stop) == (piece.chunk, piece.columns.start)
                is_next &= self.region.scores is None or self._token(last) + len(last.columns) == self._token(piece)
                n_keys = len(last.columns) + len(piece.columns)
                if last.kind == piece.kind == ALL_SEEN and is_next and n_keys <= self.most_keys:
                    last = last._replace(columns=range(last.columns.start, piece.columns.stop))
                    continue
                yield last
            last = piece
        yield from [] if last is None else [last]

    def _in_chunks(self, columns: range) -> Iterator[_Piece]:
        """Split columns into pieces that lie in one chunk each, and mark them as seen by all rows."""
        runs = [columns] if self.region.scores is None else [part for part, _ in self.region.key_runs(columns)]
        before = columns.start
        for chunk, part in in_chunks(runs, self.sizes):
            yield _Piece(chunk, part.start, range(before, before + len(part)), ALL_SEEN)
            before += len(part)

    def _seen_in_part(self, rows: range, columns: range) -> Iterator[_Piece]:
        """Yield the pieces of columns that any of the rows sees, and what each row sees of them."""
        for piece in self._in_chunks(columns):
            coverage = self.region.coverage(rows, piece.columns)  # cheap, and most are fully visible
            if coverage is not Coverage.PARTIAL:
                yield from [piece] if coverage is Coverage.FULL else []
                continue
            bounds = self.region.bounds(rows, [piece.columns])
            if bounds is None:
                yield from self._joined(self._halved(rows, piece))
                continue
            first, last = bounds
            if first.any() or last.min() < len(piece.columns):
                piece = piece._replace(kind=BOUNDED, bounds=bounds, n_bytes=_BOUND_BYTES * len(rows))
            if last.any():
                yield piece

    def _halved(self, rows: range, piece: _Piece) -> Iterator[_Piece]:
        """Yield the parts of a piece in which rows see keys that are not contiguous. Only mixed parts are evaluated."""
        if len(piece.columns) * len(rows) <= _MOST_UNSPLIT * self._pairs_at_once(rows):
            yield from self._evaluated(rows, [piece])
            return
        middle = len(piece.columns) // (2 * TILE_KEYS) * TILE_KEYS
        for half in (piece.part(0, middle), piece.part(middle, len(piece.columns))):
            if len(half.columns) * len(rows) > _LEAST_ASKED_AGAIN * self._pairs_at_once(rows):
                yield from self._seen_in_part(rows, half.columns)  # far from a window, only global tokens see keys
            elif (coverage := self.region.coverage(rows, half.columns)) is not Coverage.EMPTY:
                yield from [half] if coverage is Coverage.FULL else self._halved(rows, half)

    def _table(self, steps: Sequence[tuple[range, list[_Piece]]], begins: bool = True, ends: bool = True) -> Tables:
        """Write what blocks of rows see into a table."""
        blocks: list[tuple[int, ...]] = []
        pieces: list[tuple[int, ...]] = []
        bounds: list[Integers] = []
        words: list[Words] = []
        n_bounds = n_written = 0
        for rows, step in steps:
            blocks.append((rows.start, rows.stop, len(pieces), len(pieces) + len(step)))
            for piece in step:
                place = n_bounds if piece.kind == BOUNDED else n_written
                pieces.append((piece.chunk, piece.first, len(piece.columns), piece.kind, place, self._token(piece)))
                if piece.bounds is not None:
                    bounds.append(piece.bounds.reshape(-1))
                    n_bounds += piece.bounds.size
                if piece.words is not None:
                    words.append(piece.words.reshape(-1))
                    n_written += piece.words.size
        return Tables(
            np.array(blocks, np.int64),
            np.array(pieces, np.int64).reshape(-1, 6),
            np.concatenate(bounds, dtype=np.int32, casting="unsafe") if bounds else np.empty(0, np.int32),
            words[0] if len(words) == 1 else np.concatenate([NO_WORDS, *words]),
            begins,
            ends,
        )

    def _token(self, piece: _Piece) -> int:
        """Return the token number of a piece's first key, or 0 if the region has no `scores`."""
        return 0 if self.region.scores is None else next(self.region.key_runs(piece.columns))[1].start


def _in_tiles(n_keys: int) -> int:
    """Round a number of keys down to whole tiles, or else to whole words."""
    return n_keys // TILE_KEYS * TILE_KEYS or max(n_keys // BITS, 1) * BITS


def _by_coverage(piece: _Piece, words: Words, unit: int) -> Iterator[_Piece]:
    """Yield the parts of a piece that any row sees, in steps of `unit` keys; with flags, unless all rows see all."""
    firsts, n_keys = np.arange(0, len(words), unit // BITS), len(piece.columns)
    counts = np.add.reduceat(np.bitwise_count(words).sum(axis=1, dtype=np.uint32), firsts).tolist()
    coverages = (Coverage.of(n, min(n_keys - i * unit, unit) * words.shape[1]) for i, n in enumerate(counts))
    stop = 0
    for coverage, units in groupby(coverages):
        start, stop = stop, stop + unit * len(list(units))
        if coverage is Coverage.FULL:
            yield piece.part(start, stop)
        elif coverage is Coverage.PARTIAL:
            own = words[start // BITS : stop // BITS].copy()  # a view would keep the others, too
            yield piece.part(start, stop)._replace(kind=FLAGGED, words=own, n_bytes=own.nbytes)
