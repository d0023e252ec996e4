"""The values that a plan is made of: groups of tokens, tiles, strips, bundles and tasks. Integers, never arrays."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate, pairwise, starmap
from typing import Any, Literal, NamedTuple, Self

from cqs.units import plural, shortened

__all__ = [
    "Bundle",
    "Group",
    "HeadBlock",
    "Read",
    "Strip",
    "Task",
    "Tile",
    "even_cuts",
    "group",
    "head_in_problem",
    "iter_even_cuts",
    "largest_cut",
    "parts_of",
    "reads",
]


@dataclass(frozen=True, slots=True)
class Group:
    """A run of consecutive tokens, from `start` to `stop - 1`."""

    index: int
    start: int
    stop: int

    def __len__(self) -> int:
        return self.stop - self.start

    @property
    def tokens(self) -> range:
        """The token numbers of the group."""
        return range(self.start, self.stop)


@lru_cache(maxsize=1024, typed=True)  # tasks share their groups, but not with a caller who gives floats
def group(index: int, n_groups: int, n_tokens: int) -> Group:
    """Return one of the `n_groups` groups that divide `n_tokens` tokens as evenly as possible.

    >>> group(0, 7, 10), group(6, 7, 10)
    (Group(index=0, start=0, stop=1), Group(index=6, start=8, stop=10))
    """
    return Group(index, index * n_tokens // n_groups, (index + 1) * n_tokens // n_groups)


def even_cuts(n: int, most: int) -> list[range]:
    """Cut 0..n-1 into the fewest ranges of length at most `most`, with lengths that differ by at most 1.

    >>> even_cuts(10, 4)
    [range(0, 3), range(3, 6), range(6, 10)]
    """
    return list(iter_even_cuts(n, most))


def iter_even_cuts(n: int, most: int) -> Iterator[range]:
    """Yield the ranges of `even_cuts` one at a time."""
    n_parts = -(-n // most)
    return (range(i * n // n_parts, (i + 1) * n // n_parts) for i in range(n_parts))


def largest_cut(n: int, most: int) -> int:
    """Return the length of the longest range of `even_cuts`, which is the last. O(1).

    >>> largest_cut(10, 4), largest_cut(0, 4)
    (4, 0)
    """
    n_parts = -(-n // most)
    return -(-n // n_parts) if n_parts else 0


@dataclass(frozen=True, slots=True)
class Tile:
    """A rectangle of the score matrix: the queries of one group against the keys of another."""

    query: Group
    key: Group

    def __str__(self) -> str:
        q, k = self.query, self.key
        return f"tile ({q.index}, {k.index}): queries {q.start}..{q.stop - 1}, keys {k.start}..{k.stop - 1}"


@dataclass(frozen=True, slots=True)
class Strip:
    """The tiles that one task owns for one query group: that group against several key groups.

    Each strip gives one `Partial`.
    """

    query: Group
    keys: tuple[Group, ...]

    @property
    def tiles(self) -> tuple[Tile, ...]:
        """The tiles, in increasing order of their keys."""
        return tuple(Tile(self.query, key) for key in self.keys)


@dataclass(frozen=True, slots=True)
class Bundle:
    """Strips that share one kernel call; see `cqs.schedule.bundling` for how they are chosen, and `Bundle.of`.

    Parameters
    ----------
    strips : tuple of Strip
        The strips. Their query groups are the rows of the call.
    keys : tuple of Group
        The distinct key groups of all strips, in token order. They are the columns of the call.
    foreign : frozenset of (int, int)
        Positions (in `strips`, in `keys`) of tiles that the task does not own, and that are left out of its result.
    """

    strips: tuple[Strip, ...]
    keys: tuple[Group, ...]
    foreign: frozenset[tuple[int, int]]

    @classmethod
    def of(cls, strips: Sequence[Strip]) -> Self:
        """Return the bundle of strips that are in token order. Their key groups must be equal or disjoint.

        >>> a, b = group(0, 2, 10), group(1, 2, 10)
        >>> Bundle.of([Strip(a, (a,)), Strip(b, (a, b))]).foreign
        frozenset({(0, 1)})
        """
        if len(strips) == 1:  # the usual case if there are many workers
            return cls(tuple(strips), strips[0].keys, frozenset())
        of_strips = [{(key.start, key.stop): key for key in strip.keys} for strip in strips]  # tokens identify a group
        columns = {place: key for keys in of_strips for place, key in keys.items()}
        places = sorted(columns)
        foreign = ((i, j) for i, keys in enumerate(of_strips) for j, place in enumerate(places) if place not in keys)
        return cls(tuple(strips), tuple(columns[place] for place in places), frozenset(foreign))

    @property
    def shape(self) -> tuple[int, int]:
        """Numbers of rows and columns of the call."""
        return sum(len(strip.query) for strip in self.strips), sum(map(len, self.keys))

    @property
    def rows(self) -> tuple[range, ...]:
        """The rows of the call that each strip has."""
        ends = accumulate([strip.query.stop - strip.query.start for strip in self.strips], initial=0)
        return tuple(starmap(range, pairwise(ends)))


@dataclass(frozen=True, slots=True)
class HeadBlock:
    """Some heads of some batch entries: key heads, and the query heads that share them.

    Parameters
    ----------
    batch : tuple of int or range
        Index of the batch entries in the batch dimensions. At most one item is a range. Arrays of the block then have
        an axis for it, before that of the heads.
    queries, keys : range
        Query heads and key heads.
    """

    batch: tuple[int | range, ...]
    queries: range
    keys: range

    def __str__(self) -> str:
        entries = ", ".join(f"{i.start}..{i.stop - 1}" if isinstance(i, range) else str(i) for i in self.batch)
        return f"heads {self.queries.start}..{self.queries.stop - 1}{f' of batch [{entries}]' if entries else ''}"

    @property
    def shape(self) -> tuple[int, ...]:
        """Leading axes of the block's queries and results: `(entries, heads)`, or `(heads,)` without a range."""
        return tuple(len(i) for i in (*self.batch, self.queries) if isinstance(i, range))

    @property
    def of_queries(self) -> tuple[int | slice, ...]:
        """Index of the query heads in the leading axes, `(*B, H)`, of queries, output and log-sum-exp."""
        return _sliced(*self.batch, self.queries)

    @property
    def of_keys(self) -> tuple[int | slice, ...]:
        """Index of the key heads in the leading axes, `(*B, G)`, of keys and values."""
        return _sliced(*self.batch, self.keys)


def _sliced(*index: int | range) -> tuple[int | slice, ...]:
    return tuple(slice(i.start, i.stop) if isinstance(i, range) else i for i in index)


def head_in_problem(block: HeadBlock | None, entry: tuple[int, ...], head: int = 0) -> tuple[int, ...]:
    """Return the index into `(*B, H)` of a query head, given its batch entry and number in the arrays of a task.

    >>> head_in_problem(HeadBlock((2, range(10, 20)), range(4, 8), range(1, 2)), (3,), 1)
    (2, 13, 5)
    """
    if block is None:
        return (*entry, head)
    return (*(i[entry[0]] if isinstance(i, range) else i for i in block.batch), block.queries[head])


@dataclass(frozen=True, slots=True)
class Task:
    """All tiles that one worker owns. A task depends only on its own groups, and may be run again at any time.

    The original paper calls a task a responsibility, and the groups that it holds a material list.

    Parameters
    ----------
    index : int
        Position of the task in its plan.
    bundles : tuple of Bundle
        The tiles, grouped into kernel calls.
    heads : HeadBlock or None
        The batch entries and heads; None means all.
    """

    index: int
    bundles: tuple[Bundle, ...]
    heads: HeadBlock | None = None

    def __str__(self) -> str:
        heads = "" if self.heads is None else f", {self.heads}"
        queries, keys = (
            shortened(", ".join(str(group.index) for group in groups))
            for groups in (self.query_groups, self.key_groups)
        )
        tiles = plural(sum(len(strip.keys) for strip in self.strips), "tile")
        return f"task {self.index}{heads}: {tiles}, of the queries of groups {queries} and the keys of groups {keys}"

    def _repr_pretty_(self, printer: Any, cycle: bool) -> None:
        """Print one line in IPython and notebooks, instead of all groups."""
        printer.text(str(self))

    @property
    def strips(self) -> tuple[Strip, ...]:
        """The strips, in increasing order of their queries."""
        if len(self.bundles) == 1:
            return self.bundles[0].strips
        return tuple(strip for bundle in self.bundles for strip in bundle.strips)

    @property
    def tiles(self) -> tuple[Tile, ...]:
        """The tiles, strip by strip."""
        return tuple(tile for strip in self.strips for tile in strip.tiles)

    @property
    def query_groups(self) -> tuple[Group, ...]:
        """The distinct groups whose queries the task reads."""
        return tuple(strip.query for strip in self.strips)

    @property
    def key_groups(self) -> tuple[Group, ...]:
        """The distinct groups whose keys and values the task reads, in token order."""
        groups = {(key.start, key.stop): key for bundle in self.bundles for key in bundle.keys}
        return tuple(groups[place] for place in sorted(groups))


class Read(NamedTuple):
    """Something that a worker reads: the queries, or the keys and values, of a group, for the heads of its task."""

    what: Literal["queries", "keys"]
    group: Group
    heads: HeadBlock | None


class PlannedRead(NamedTuple):
    """A read with the index of the task that needs it and its size in bytes."""

    task: int
    read: Read
    n_bytes: int


def reads(task: Task, most_keys: int | None) -> Iterator[Read]:
    """Yield what a worker reads for a task, in the order in which it is needed.

    Parameters
    ----------
    task : Task
        Task of a plan.
    most_keys : int or None
        See `Grain.keys`. Keys are streamed, at most this many at a time. None means that all keys of the task are read
        once, before its queries.
    """
    if most_keys is None:
        yield from (Read("keys", key, task.heads) for key in task.key_groups)
    for strip in task.strips:
        yield Read("queries", strip.query, task.heads)
        if most_keys is not None:
            yield from (Read("keys", part, task.heads) for key in strip.keys for part in parts_of(key, most_keys))


def parts_of(keys: Group, most: int) -> Iterator[Group]:
    """Cut a group into parts of at most `most` tokens."""
    n_parts = -(-len(keys) // most)
    for i in range(n_parts):  # lazily, as there may be very many parts
        start, stop = i * len(keys) // n_parts, (i + 1) * len(keys) // n_parts
        yield Group(keys.index, keys.start + start, keys.start + stop)
