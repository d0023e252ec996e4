"""The sums that one task adds its pairs to, laid out as `GradientAdder` expects them."""

from itertools import accumulate, pairwise

from cqs.backend.allocation import zeros
from cqs.backend.arrays import dtype_of, namespace_of
from cqs.backward.bias import BiasShape
from cqs.backward.gradients import BOTH, Wanted
from cqs.kernels import KeyChunk
from cqs.schedule import Bundle, Group, Task
from cqs.types import Array

__all__ = ["TaskSums"]


class TaskSums:
    """Sums of a task, which are collected bundle by bundle.

    Parameters
    ----------
    task : Task
        Task of the plan.
    keys : dict
        Keys and values of the groups that get sums.
    bias : BiasShape or None
        Shape of the bias, if it gets sums.
    dtype : str
        Dtype of all sums.
    wanted : Wanted
        Whether keys and values get gradients.

    Attributes
    ----------
    queries, keys, bias
        The fields of `GradientResult`; `keys` by their groups.
    """

    def __init__(
        self, task: Task, keys: dict[Group, KeyChunk], bias: BiasShape | None, dtype: str, wanted: Wanted = BOTH
    ) -> None:
        self._heads, self._shape, self._dtype = task.heads, bias, dtype
        self.queries: list[Array] = []
        self.keys = {group: KeyChunk(*map(self._sums_for, chunk, wanted, strict=True)) for group, chunk in keys.items()}
        self.bias: list[Array] = []

    def _sums_for(self, x: Array, is_wanted: bool) -> Array:
        return self.zeros((*x.shape[:-1], x.shape[-1] * is_wanted), x)

    def zeros(self, shape: tuple[int, ...], like: Array) -> Array:
        """Return new sums, of the library and device of an array."""
        xp = namespace_of(like=like)
        return zeros(xp, shape, dtype_of(xp, self._dtype), like.device)

    def next_of_bias(self, bundle: Bundle, like: Array) -> Array | None:
        """Return the sums of the bias for the next bundle. All bundles share those of a `Relative`."""
        if self._shape is None:
            return None
        if not (self._shape.is_relative and self.bias):
            self.bias.append(self.zeros(self._shape.part(bundle, self._heads), like))
        return self.bias[-1]

    def add_queries(self, bundle: Bundle, rows: Array) -> None:
        """Keep the sums of the next bundle's queries, strip by strip."""
        ends = accumulate((len(strip.query) for strip in bundle.strips), initial=0)
        self.queries += (rows[..., start:stop, :] for start, stop in pairwise(ends))
