"""A step in changing a block of scores: which heads and columns are changed, how, and which tokens they have."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from cqs.scores import Scores
from cqs.types import Array, Namespace

__all__ = ["Change"]


class Change(NamedTuple):
    """Changes of the scores at `window` in a block, whose rows and columns are these runs of tokens."""

    window: tuple[Any, ...]
    scores: Scores
    queries: Sequence[range]
    keys: Sequence[range]

    def apply(self, xp: Namespace, block: Array) -> None:
        """Change a block in place."""
        part = block[self.window]
        self.scores.apply(xp, part, self.queries, self.keys)
        block[self.window] = part  # the array API does not promise a view; NumPy skips this

    def apply_for_gradients(self, xp: Namespace, block: Array) -> Callable[[Array], None] | None:
        """Do what `apply` does. For a `score_mod`, return a function that takes a block's gradients back through it."""
        part = block[self.window]
        vjp = self.scores.apply_for_gradients(xp, part, self.queries, self.keys)
        block[self.window] = part
        if vjp is None:
            return None

        def differentiate(gradients: Array) -> None:
            gradients[self.window] = vjp(gradients[self.window])

        return differentiate
