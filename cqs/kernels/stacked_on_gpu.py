"""The regions of stacks whose arrays may be on a GPU. That hashes a random mask, as of dropout, by itself.

The host would take several nanoseconds for each pair of each head, and upload a byte.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np

from cqs.backend.arrays import is_on_gpu, namespace_of
from cqs.kernels.change import Change
from cqs.kernels.hidden import Hidden, window_of
from cqs.kernels.region import Region
from cqs.kernels.stacked import StackRegions, stack_in_problem
from cqs.masks import Random
from cqs.masks.random_pairs import Bits, split_off_random
from cqs.schedule import HeadBlock
from cqs.schedule.stacks import DistinctHeads, Stack
from cqs.types import Array, Booleans, Integers, Namespace

__all__ = ["regions_beside"]


def regions_beside(like: Array, region: Region, heads: HeadBlock | None) -> StackRegions:
    """Return the `StackRegions` for blocks on the device of an array."""
    random, rest = split_off_random(region.mask) if is_on_gpu(like) else (None, region.mask)
    return StackRegions(region, heads) if random is None else _Thinning(replace(region, mask=rest), heads, random, like)


class _Thinning(StackRegions):
    def __init__(self, rest: Region, heads: HeadBlock | None, random: Random, like: Array) -> None:
        super().__init__(rest, heads)
        self._random, self._like = random, like

    def at(self, stack: Stack) -> Region:
        rest, distinct = super().at(stack), DistinctHeads(stack_in_problem(self._heads, stack), self._random.lead)
        states = self._random.states(np.array(list(distinct.heads()))).reshape(*distinct.shape, 1, 1)
        fields = rest.queries, rest.keys, rest.mask, rest.foreign, rest.scores, rest.extent
        return _Thinned(*fields, rest=rest, random=self._random, states=states, like=self._like).sharing_caches(rest)


@dataclass(frozen=True, kw_only=True, eq=False)
class _Thinned(Region):
    """The blocks of the region `rest`, in which a random mask hides further pairs.

    It only serves array code, which asks by the methods below. The others know nothing of the random mask.
    """

    rest: Region
    random: Random
    states: Bits  # of each head, `(*, 1, 1)`
    like: Array

    def seen(self, rows: range, *, may_evaluate: bool = True) -> Iterator[range]:
        return self.rest.seen(rows, may_evaluate=may_evaluate)

    def changes(self, xp: Namespace, rows: range, pieces: Sequence[range]) -> Iterator[Change]:
        return self.rest.changes(xp, rows, pieces)

    def hidden(self, rows: range, pieces: Sequence[range]) -> Iterator[Hidden]:
        """Yield what `rest` hides, and then an array on the GPU for the whole block."""
        yield from self.rest.hidden(rows, pieces)
        xp, (queries, keys) = namespace_of(like=self.like), self._tokens(rows, pieces)
        hidden = self.random.hidden_on(xp, self.like.device, self.states, queries, keys)
        yield window_of((0, 0), rows, range(len(keys))), hidden

    def visible(self, rows: range, pieces: Sequence[range]) -> Booleans:
        return self.rest.visible(rows, pieces) & self.random.visible_from(self.states, *self._tokens(rows, pieces))

    def _tokens(self, rows: range, pieces: Sequence[range]) -> tuple[Integers, Integers]:
        return self.tokens_of(np.arange(rows.start, rows.stop))[:, None], self.keys_of(pieces)[0]
