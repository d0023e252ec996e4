"""The masks and scores of a stack of heads, as one region. See `cqs.schedule.stacks`."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from math import prod

import numpy as np

from cqs.broadcasting import index_before_broadcast
from cqs.caching import lazy_property
from cqs.kernels.change import Change
from cqs.kernels.hidden import Hidden, window_of
from cqs.kernels.region import Region
from cqs.kernels.stacked_masks import pairs_of_stack
from cqs.masks.runs import gap_to_close, runs_around
from cqs.schedule import HeadBlock
from cqs.schedule.stacks import DistinctHeads, Stack
from cqs.types import Booleans, Namespace

__all__ = ["StackRegions", "stack_in_problem"]


class StackRegions:
    """The regions of the stacks of a call. `heads` says which heads of the problem it has; None means all."""

    def __init__(self, region: Region, heads: HeadBlock | None) -> None:
        self._region, self._heads, self._lead = region, heads, region.lead
        self._last: tuple[tuple[int, ...], Region] | None = None  # it has cached what its mask hides

    def at(self, stack: Stack) -> Region:
        """Return the region for blocks with an axis for each slice of `stack`.

        Heads whose masks differ must be as short as `most_under_masks` demands.
        """
        whole, stack = self._region, stack_in_problem(self._heads, stack)
        others = whole.foreign, whole.scores, whole.extent
        if prod(DistinctHeads(stack, whole.mask.lead).shape) > 1:
            return _StackedMasks(whole.queries, whole.keys, whole.mask, *others, stack=stack)
        distinct = DistinctHeads(stack, self._lead)
        masked = self.without_scores(first := next(distinct.heads()))
        if whole.scores is None:
            return masked
        if prod(distinct.shape) == 1:
            return replace(masked, scores=whole.scores.at(first)).sharing_caches(masked)
        stacked = _StackedScores(whole.queries, whole.keys, masked.mask, *others, stack=stack)
        return stacked.sharing_caches(masked)

    def without_scores(self, head: tuple[int, ...]) -> Region:
        """Return the region with only the mask of a head, which is an index into the `(*B, H)` of the problem."""
        mask = self._region.mask
        key, last = index_before_broadcast(head, mask.lead), self._last
        if last is None or last[0] != key:
            last = self._last = key, replace(self._region, scores=None).at(head)
        return last[1]


def stack_in_problem(heads: HeadBlock | None, stack: Stack) -> Stack:
    """Turn an index into the arrays of a task into one into the `(*B, H)` of the problem."""
    if heads is None:
        return stack
    parts = iter(stack)
    index = (axis[next(parts)] if isinstance(axis, range) else axis for axis in (*heads.batch, heads.queries))
    return tuple(slice(i.start, i.stop, i.step) if isinstance(i, range) else i for i in index)


@dataclass(frozen=True, kw_only=True)
class _StackedScores(Region):
    """A region whose blocks have leading axes, along which the changes of scores differ."""

    stack: Stack  # index into the `(*B, H)` of the problem

    def changes(self, xp: Namespace, rows: range, pieces: Sequence[range]) -> Iterator[Change]:
        """Yield cap and bias, for all heads at once if possible, and then the calls of a `score_mod`."""
        for whole in super().changes(xp, rows, pieces):
            for place, scores in whole.scores.biases_of_stack(self.stack):
                yield whole._replace(window=(*place, ...), scores=scores)
            if self.has_score_mod:
                yield from self._calls(whole, rows, pieces)

    def _calls(self, whole: Change, rows: range, pieces: Sequence[range]) -> Iterator[Change]:
        """Yield a call of the `score_mod` for each set of heads that it cannot tell apart.

        A function need not answer for keys that none of these heads sees, such as padding, nor for the scores of keys
        that only other heads see.
        """
        function = replace(whole.scores, softcap=None, bias=None)
        distinct = DistinctHeads(self.stack, function.function_lead)
        captured = function.at(next(distinct.heads())).captured  # one sum for the stack, as one thread computes it
        is_seen = self._seen_by_heads(rows, pieces, function.heads)
        for head, place in zip(distinct.heads(), distinct.places(), strict=True):
            of_heads = function.at(head) if captured is None else replace(function.at(head), captured=captured)
            call = Change((*place, ...), of_heads, whole.queries, whole.keys)
            if (step := call if is_seen is None else call.of_seen_keys(is_seen[place])) is not None:
                yield step

    def _seen_by_heads(self, rows: range, pieces: Sequence[range], heads: tuple[int, ...]) -> Booleans | None:
        """Return which columns of a block each head of the stack sees, `(*, columns)`; None if all are needed."""
        return None


@dataclass(frozen=True, kw_only=True)
class _StackedMasks(_StackedScores):
    """A region whose blocks have leading axes, along which the masks differ, and perhaps the scores. For one thread.

    Masks are evaluated pair by pair, which takes less time for short heads than classifying rectangles.
    """

    @lazy_property
    def is_masked(self) -> bool:
        """Whether a mask may hide anything."""
        return not self.mask.hides_nothing

    def seen(self, rows: range, *, may_evaluate: bool = True) -> Iterator[range]:
        """Yield the columns that at least one of the rows sees, in any head."""
        if not self.is_masked:
            return super().seen(rows)
        pairs = self._pairs(rows)
        is_seen = np.asarray(pairs.any(axis=tuple(range(pairs.ndim - 1))))
        return iter(runs_around([(0, is_seen)], gap_to_close(len(rows)), few=1))

    def hidden(self, rows: range, pieces: Sequence[range]) -> Iterator[Hidden]:
        """Yield what is hidden in a block. The arrays broadcast to its scores."""
        if not self.is_masked:
            yield from super().hidden(rows, pieces)
        elif not (visible := self.visible(rows, pieces)).all():
            yield window_of((0, 0), rows, range(visible.shape[-1])), ~visible

    def visible(self, rows: range, pieces: Sequence[range]) -> Booleans:
        """Return which scores of a block are visible, as an array that broadcasts to them."""
        if not self.is_masked:
            return super().visible(rows, pieces)
        parts = [self._pairs(rows)[..., piece.start : piece.stop] for piece in pieces]
        return parts[0] if len(parts) == 1 else np.concatenate(parts, axis=-1)

    def _seen_by_heads(self, rows: range, pieces: Sequence[range], heads: tuple[int, ...]) -> Booleans | None:
        if not self.is_masked or (is_seen := np.asarray(self.visible(rows, pieces).any(axis=-2))).all():
            return None
        return np.broadcast_to(is_seen, (*DistinctHeads(self.stack, heads).shape, is_seen.shape[-1]))

    def _pairs(self, rows: range) -> Booleans:
        """Return which of all columns the rows see, `(*, rows, columns)`. The last answer is kept."""
        if rows not in self._last:
            self._last.clear()
            self._last[rows] = pairs_of_stack(self, self.stack, rows)
        return self._last[rows]

    @lazy_property
    def _last(self) -> dict[range, Booleans]:
        return {}
