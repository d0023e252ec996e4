"""A step in changing a block of scores: which heads and columns are changed, how, and which tokens they have."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from cqs.kernels.axes import Axes
from cqs.scores import Scores
from cqs.types import Array, Booleans, Namespace

__all__ = ["Change"]


class Change(NamedTuple):
    """Changes of the scores at `window` in a block, whose rows and columns are these runs of tokens.

    Scores that are `cleared` become 0 first. They are hidden, and may be NaN.
    """

    window: tuple[Any, ...]
    scores: Scores
    queries: Sequence[range]
    keys: Sequence[range]
    cleared: Booleans | None = None

    def of_seen_keys(self, is_seen: Booleans) -> Change | None:
        """Return this step from the first key that any head sees to the last, given which they see, `(*, columns)`."""
        seen = is_seen.nonzero()[-1]
        if len(seen) == 0:
            return None
        columns = slice(int(seen.min()), int(seen.max()) + 1)
        axes = Axes(tuple(self.queries), tuple(self.keys))
        keys = [tokens for _, tokens in axes.key_runs(range(columns.start, columns.stop))]
        cleared = None if len(seen) == is_seen[..., columns].size else ~is_seen[..., None, columns]
        return Change((*self.window, columns), self.scores, self.queries, keys, cleared)

    def apply(self, xp: Namespace, block: Array) -> None:
        """Change a block in place."""
        part = self._part(xp, block)
        self.scores.apply(xp, part, self.queries, self.keys)
        self._put(block, part)

    def apply_for_gradients(self, xp: Namespace, block: Array) -> Callable[[Array], None] | None:
        """Do what `apply` does. For a `score_mod`, return a function that takes a block's gradients back through it."""
        part = self._part(xp, block)
        vjp = self.scores.apply_for_gradients(xp, part, self.queries, self.keys)
        self._put(block, part)
        if vjp is None:
            return None

        def differentiate(gradients: Array) -> None:
            gradients[self.window] = vjp(gradients[self.window])

        return differentiate

    def _part(self, xp: Namespace, block: Array) -> Array:
        part = block if self.window == (...,) else block[self.window]
        if self.cleared is not None:
            part[...] = xp.where(xp.asarray(self.cleared, device=part.device), 0.0, part)
        return part

    def _put(self, block: Array, part: Array) -> None:
        if part is not block:  # the array API does not promise a view
            block[self.window] = part
