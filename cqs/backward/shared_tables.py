"""Tables that all heads of a call use. Under a sparse mask, making them takes about as long as computing one head."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from threading import RLock

from cqs.kernels.numba.seen import BlockTables
from cqs.kernels.numba.tables import Tables
from cqs.locks import new_lock

__all__ = ["SharedTables"]

_OBJECT_BYTES = 1000  # of a table and its arrays as Python objects

_Key = tuple[range, range]  # the first and the last block tell the parts of a call apart


class SharedTables:
    """Makes the tables for the parts of a call, and keeps those of the first parts, until they fill `most_bytes`.

    Threads share tables, and only read them. The tables are the same whether or not they are kept. Each thread
    may exceed the limit by one table, and the latest table is kept in any case.
    """

    def __init__(self, tables: BlockTables, most_bytes: int) -> None:
        self._tables, self._free_bytes, self._counting = tables, most_bytes, new_lock()
        self._making: dict[_Key, RLock] = {}
        self._kept: dict[_Key, list[Tables]] = {}
        self._last: dict[_Key, Tables] = {}  # replaced and never changed, so it needs no lock

    def of(self, blocks: Sequence[range]) -> Iterator[Tables]:
        """Return the tables of some blocks. If another thread is making them to keep them, wait for it."""
        key, rest = (blocks[0], blocks[-1]), self._made(blocks)
        with suppress(KeyError):
            return iter([self._last[key]])
        with self._making.setdefault(key, new_lock()):
            made: list[Tables] = []
            while key not in self._kept:
                if self._free_bytes <= 0:
                    return chain(iter(made), rest)  # unlike the list, its iterator frees the tables at its end
                if (table := next(rest, None)) is None:
                    self._kept[key] = made
                    break
                made.append(table)
                with self._counting:
                    self._free_bytes -= table.n_bytes + _OBJECT_BYTES
        return iter(self._kept[key])

    def _made(self, blocks: Sequence[range]) -> Iterator[Tables]:
        """Yield new tables. One that has all blocks is kept until others are made, even without free bytes."""
        self._last = {}
        for table in self._tables.of(blocks):
            if isinstance(table, range):
                yield from self._tables.steps(table)
                continue
            if len(table.blocks) == len(blocks):
                self._last = {(blocks[0], blocks[-1]): table}
            yield table
