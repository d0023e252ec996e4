"""The `Tiler` of the backward pass: it sums the contributions of tasks to the gradients, each task exactly once."""

from functools import partial

import numpy as np

from cqs.backend.arrays import can_adopt, dtype_of, is_writeable, namespace_of, plain_arithmetic
from cqs.backward.bias import BiasShape
from cqs.backward.gradients import Gradients, GradientsWithBias
from cqs.backward.worker import GradientResult
from cqs.in_order import InOrder
from cqs.kernels import KERNELS
from cqs.problem import AttentionProblem, dtype_name
from cqs.schedule import HeadBlock, Plan
from cqs.scores import Relative, numbers_of
from cqs.scores.score_mod_gradients import added
from cqs.types import Array

__all__ = ["GradientAdder"]


class GradientAdder:
    """Sums the results of a plan's tasks. They may arrive in any order, and are added in the order of the tasks.

    Parameters
    ----------
    plan : Plan
        Plan of the tasks.
    like : array
        Array that determines the library and device of the gradients.
    bias : array or Relative, optional
        The bias, if its gradient is requested.
    into : Gradients, optional
        Arrays of the accumulator dtype that become the result. They are cleared when the first task is added.
    """

    def __init__(
        self, plan: Plan, like: Array, bias: Array | Relative | None = None, into: Gradients | None = None
    ) -> None:
        self._plan, self._xp, self._into = plan, namespace_of(like=like), into
        p: AttentionProblem = plan.problem
        self._zeros = partial(self._xp.zeros, dtype=dtype_of(self._xp, p.accumulator_dtype), device=like.device)
        self._sums: Gradients | None = None  # until the first result is added
        self._bias, self._shape = numbers_of(bias), None if bias is None else BiasShape.of(bias, p)
        self._dbias: Array = None  # until the first result is added
        self.captured: list[Array | None] = []  # gradients of tensors that a `score_mod` captures
        self._results = InOrder[GradientResult](plan)

    def add(self, result: GradientResult) -> None:
        """Add the result of one task. O((T D + S D + S E) / sqrt(W)) per head, and O(T S / W) for a bias.

        Raises
        ------
        TileError
            If the task is not part of this plan, or was added before.
        """
        with plain_arithmetic():
            self._results.add(result, self._sum)

    def result(self) -> Gradients | GradientsWithBias:
        """Return the gradients in the dtypes of the inputs and the bias, once all tasks have been added.

        Raises
        ------
        TileError
            If a task is missing. The message names it.
        """
        self._results.check_complete()
        with plain_arithmetic():  # a gradient may overflow 16 bits
            sums = self._totals()
            gradients = Gradients(*map(self._rounded, sums)) if self._into is None else sums
            if self._bias is None:
                return gradients
            dbias = self._xp.reshape(self._dbias, tuple(self._bias.shape))
            return GradientsWithBias(*gradients, self._xp.astype(dbias, self._bias.dtype, copy=False))

    def _totals(self) -> Gradients:
        """Return the sums, which are allocated when they are first needed."""
        if self._sums is None:
            for given in self._into or ():
                given[...] = 0
            self._sums = self._into or Gradients(*map(self._zeros, self._plan.problem.input_shapes.values()))
        return self._sums

    def _rounded(self, sums: Array) -> Array:
        """Return sums in the dtype of the inputs."""
        dtype = dtype_of(self._xp, self._plan.problem.dtype)
        if sums.dtype != dtype and isinstance(sums, np.ndarray):
            gradient = np.empty(sums.shape, dtype)
            if not KERNELS[self._plan.setting.kernel].round_into(gradient, sums):
                gradient[...] = sums
            return gradient
        return self._xp.astype(sums, dtype, copy=False)

    def _sum(self, result: GradientResult) -> None:
        parts = [*result.queries, *(x for chunk in result.keys for x in chunk)]
        whole = [(shape, self._plan.problem.accumulator_dtype) for shape in self._plan.problem.input_shapes.values()]
        may_adopt = len(self._plan) == 1 and self._into is None
        if may_adopt and [(x.shape, dtype_name(x)) for x in parts] == whole and all(map(can_adopt, parts)):
            self._sums = Gradients(*parts)  # saves a pass, and the memory of the sums
        else:
            self._sum_rows(result)
        if result.captured:
            self.captured = added(self.captured, result.captured)
        if self._shape is not None:
            self._sum_bias(self._shape, result)

    def _sum_rows(self, result: GradientResult) -> None:
        sums = self._totals()
        heads: HeadBlock | None = result.task.heads
        of_queries = (...,) if heads is None else heads.of_queries
        of_keys = (...,) if heads is None else heads.of_keys
        for strip, dq in zip(result.task.strips, result.queries, strict=True):
            sums.dq[(*of_queries, slice(strip.query.start, strip.query.stop), slice(None))] += dq
        for group, (dk, dv) in zip(result.task.key_groups, result.keys, strict=True):
            rows = slice(group.start, group.stop)
            sums.dk[(*of_keys, rows, slice(None))] += dk
            sums.dv[(*of_keys, rows, slice(None))] += dv

    def _sum_bias(self, shape: BiasShape, result: GradientResult) -> None:
        is_whole = len(self._plan) == 1 and len(result.bias) == 1 and tuple(result.bias[0].shape) == shape.whole
        if is_whole and is_writeable(result.bias[0]):  # some engines return read-only arrays
            assert shape.is_relative or all(
                in_part == in_whole for in_part, in_whole in shape.places(result.task.bundles[0])
            )
            self._dbias = result.bias[0]
            return
        if self._dbias is None:
            self._dbias = self._zeros(shape.whole)
        total = self._dbias[(*shape.heads(result.task.heads), ...)]
        if shape.is_relative:
            for part in result.bias:  # none if the task is empty
                total[...] += part
            return
        for bundle, part in zip(result.task.bundles, result.bias, strict=True):
            for in_part, in_whole in shape.places(bundle):
                total[(..., *in_whole)] += part[(..., *in_part)]
