"""Cutting tiles by their keys, if whole tiles cannot be balanced. Integers only."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import accumulate, groupby, pairwise
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from cqs.masks import Mask
from cqs.quorum import CyclicQuorumSet
from cqs.schedule.balance import even_load, largest_load
from cqs.schedule.balance_flow import shared
from cqs.schedule.balance_search import Search
from cqs.schedule.task import Group, Tile, even_cuts

__all__ = ["Assignment", "even_parts"]

_Matrix = npt.NDArray[np.integer[Any]]

_PARTS, _FINE_PARTS = 32, 160  # most equal parts of a tile, at first and in the last attempts
_CUTS_AT_ONCE = 2048  # positions at which a mask is counted together, to find where a share ends
_HALVINGS = 5  # of the room that shares leave below 1.05 times the mean, for rounding them to whole keys
_MOST_UNITS = 10_000  # parts if all tiles are cut; with more, the search takes seconds


@dataclass(frozen=True, slots=True)
class Assignment:
    """Owners of whole tiles, as a matrix with -1 for tiles that have no single owner, and the parts of other tiles."""

    groups: Sequence[Group]
    owners: _Matrix
    parts: dict[int, list[Tile]]

    def tiles(self, i: int) -> list[Tile]:
        """Return the tiles and parts of worker i, ordered by query and then by key. O(W^2)."""
        whole = np.argwhere(self.owners == i).tolist()
        return _aligned([*(Tile(self.groups[g], self.groups[h]) for g, h in whole), *self.parts.get(i, ())])


def even_parts(
    quorums: CyclicQuorumSet, mask: Mask, groups: Sequence[Group], weights: _Matrix, owners: _Matrix
) -> Assignment:
    """Cut tiles by their keys, and assign the parts to holders so that no load exceeds 1.05 times the mean.

    Parameters
    ----------
    quorums : CyclicQuorumSet
        Which worker holds which of the W groups.
    mask : Mask
        Mask whose visible pairs are the work.
    groups : sequence of Group
        The W groups of tokens.
    weights, owners : (W, W) integer array
        Work of each tile, and its current owner, -1 for none.

    Returns
    -------
    Assignment
        At most 2 m^2 tiles and parts for each worker, for quorums of m groups. The tiles stay whole if they are
        balanced already, or if parts are no better.

    Notes
    -----
    `cqs.schedule.balance_flow.shared` finds how much of a tile each holder should get, or that no balanced assignment
    exists. It aims at 1.025 times the mean first, and then ever closer to 1.05, since shares need room to be rounded
    to whole keys. Shared tiles are cut where shares end, and into up to 32 equal parts. Moves and swaps of parts then
    even out the rest. If that fails, every tile is cut, provided that this makes at most 10,000 parts. If that fails
    too, both are repeated with up to 160 parts. This takes O(W^2) counts, or as many as there are parts, if these are
    more. Where the best shares leave less room than one key of a tile needs, 1.05 may be missed: whole keys may not
    reach it, and the search is a heuristic.
    """
    n_workers, even = quorums.modulus, even_load(weights)
    least, best = largest_load(owners, weights), Assignment(groups, owners, {})
    mean = -(-int(weights.sum()) // n_workers)
    shares_within = cache(partial(shared, quorums, weights, owners))  # several attempts have the same limit
    for limit, cuts_all, n_parts in _attempts(mean, even, max(map(len, groups))):
        n_units = np.count_nonzero(weights) * min(len(groups[0]), n_parts) if cuts_all else 0
        if least <= even:
            break
        if n_units > _MOST_UNITS or (shares := shares_within(limit)) is None:
            continue
        whole_owners = owners.copy()
        for tile, share in shares.items():
            whole_owners[tile] = next(iter(share))
        cut = {tile: share for tile, share in shares.items() if len(share) > 1}
        if cuts_all:
            whole = {(g, h): {int(whole_owners[g, h]): int(weights[g, h])} for g, h in np.argwhere(weights).tolist()}
            cut = whole | cut
        for tile in cut:
            whole_owners[tile] = -1
        units = [
            _Unit(groups[g], groups[h], part, quorums.holders(g, h), work, i)
            for (g, h), share in cut.items()
            for part, work, i in _dealt(mask, groups[g], groups[h], share, n_parts)
        ]
        fixed = [int(weights[whole_owners == i].sum()) for i in range(n_workers)]
        search = Search([u.weight for u in units], [u.holders for u in units], fixed, [u.owner for u in units])
        assignment = Assignment(groups, *_joined(units, search.down_to(even), whole_owners))
        most_tiles = max(len(assignment.tiles(i)) for i in range(n_workers))
        if max(search.loads) < least and most_tiles <= 2 * len(quorums.base) ** 2:
            least, best = max(search.loads), assignment
    return best


def _attempts(mean: int, even: int, n_keys: int) -> Iterator[tuple[int, bool, int]]:
    """Yield the largest load of shares, whether all tiles are cut, and into how many parts. Cheap ones come first."""
    for n in range(1, _HALVINGS + 1):
        yield even - (even - mean) // 2**n, False, _PARTS
    for n_parts in (_PARTS, _FINE_PARTS) if n_keys > _PARTS else (_PARTS,):
        yield even, False, n_parts
        yield even, True, n_parts


class _Unit(NamedTuple):
    query: Group
    key: Group
    part: range  # tokens of the key group
    holders: tuple[int, ...]
    weight: int
    owner: int


def _dealt(
    mask: Mask, query: Group, key: Group, share: dict[int, int], n_parts: int
) -> Iterator[tuple[range, int, int]]:
    """Yield the parts of a tile: keys, visible pairs and owner. The parts of each owner add up to about its share."""
    tokens, owners = key.tokens, list(share)
    borders = [_border(mask, query, tokens, work) for work in accumulate(share.values())][:-1]
    edges = {cut.start for cut in even_cuts(len(tokens), -(-len(tokens) // n_parts))}
    cuts = sorted({*edges, *borders, len(tokens)})
    counts = mask.counts_before(query.tokens, tokens, tokens.start + np.array(cuts))
    for (start, stop), work in zip(pairwise(cuts), np.diff(counts).tolist(), strict=True):
        if work:
            yield tokens[start:stop], work, owners[bisect_right(borders, start)]


def _border(mask: Mask, query: Group, keys: range, work: int) -> int:
    """Return the smallest number of keys, counted from the first, that have at least `work` visible pairs."""
    least, most = 0, len(keys)
    while least < most:
        cuts = np.arange(least, most, -(-(most - least) // _CUTS_AT_ONCE))
        n = int(np.searchsorted(mask.counts_before(query.tokens, keys, keys.start + cuts), work))
        least = int(cuts[n - 1]) + 1 if n > 0 else least
        most = int(cuts[n]) if n < len(cuts) else most
    return most


def _joined(
    units: Sequence[_Unit], owners: Sequence[int], whole_owners: _Matrix
) -> tuple[_Matrix, dict[int, list[Tile]]]:
    """Return the owners of whole tiles, and the parts of other tiles by owner. Adjacent parts are joined."""
    parts: dict[int, list[Tile]] = {}
    by_tile = groupby(zip(units, owners, strict=True), key=lambda owned: (owned[0].query, owned[0].key))
    for (query, key), of_tile in by_tile:
        runs = [(i, [unit.part for unit, _ in run]) for i, run in groupby(of_tile, key=lambda owned: owned[1])]
        if len(runs) == 1:
            whole_owners[query.index, key.index] = runs[0][0]
            continue
        for i, run in runs:
            parts.setdefault(i, []).append(Tile(query, Group(key.index, run[0].start, run[-1].stop)))
    return whole_owners, parts


def _aligned(tiles: Sequence[Tile]) -> list[Tile]:
    """Cut a worker's tiles wherever its other tiles of the same keys are cut, so that no key is in two groups."""
    cuts: dict[int, set[int]] = {}
    for tile in tiles:
        cuts.setdefault(tile.key.index, set()).update((tile.key.start, tile.key.stop))
    return sorted(
        (
            Tile(tile.query, Group(tile.key.index, start, stop))
            for tile in tiles
            for start, stop in pairwise(sorted(n for n in cuts[tile.key.index] if tile.key.start <= n <= tile.key.stop))
        ),
        key=lambda tile: (tile.query.start, tile.key.start),
    )
