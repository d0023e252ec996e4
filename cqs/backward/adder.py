"""The `Tiler` of the backward pass: it sums the contributions of tasks to the gradients, each task exactly once."""

from functools import partial

import numpy as np

from cqs.backend.allocation import zeros
from cqs.backend.arrays import can_adopt, dtype_of, is_writeable, namespace_of, plain_arithmetic
from cqs.backward.bias import BiasShape
from cqs.backward.gradients import Gradients, GradientsWithBias
from cqs.backward.worker import GradientResult
from cqs.in_order import InOrder
from cqs.kernels import KERNELS
from cqs.problem import AttentionProblem, dtype_name
from cqs.schedule import HeadBlock, Plan
from cqs.scores import Relative, numbers_of
from cqs.scores.score_mod_gradients import CapturedSums
from cqs.types import Array

__all__ = ["GradientAdder"]


class GradientAdder:
    """Sums the results of a plan's tasks. They may arrive in any order, and are added in the order of the tasks.

    Tasks come block by block of heads. Gradients of 16 bits are rounded after each, so only one has sums in float32.

    Parameters
    ----------
    plan : Plan
        Plan of the tasks.
    like : array
        Array that determines the library and device of the gradients.
    bias : array or Relative, optional
        The bias, if its gradient is requested.
    into : Gradients, optional
        Arrays of the accumulator dtype that become the result. They are overwritten as tasks are added.
    captured : CapturedSums, optional
        Sums for the tensors that a `score_mod` captures.
    """

    def __init__(
        self, plan: Plan, like: Array, bias: Array | Relative | None = None, into: Gradients | None = None,
        captured: CapturedSums | None = None,
    ) -> None:  # fmt: skip
        self._plan, self._xp = plan, namespace_of(like=like)
        p: AttentionProblem = plan.problem
        self._zeros = partial(zeros, self._xp, dtype=dtype_of(self._xp, p.accumulator_dtype), device=like.device)
        self._is_given = into is not None
        self._is_rounded = into is None and p.dtype != p.accumulator_dtype
        self._gradients = into  # or None until they are needed
        self._sums: Gradients | None = None  # of the block of heads that is being added
        self._bias, self._shape = numbers_of(bias), None if bias is None else BiasShape.of(bias, p)
        self._dbias: Array = None  # until the first result is added
        self._captured = captured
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
            gradients = self._of_heads(None)
            if self._bias is None:
                return gradients
            dbias = self._dbias
            if isinstance(dbias, np.ndarray) and self._bias.dtype == np.float16:  # NumPy is slow for tiny numbers
                dbias = self._zeros(dbias.shape, dtype=self._bias.dtype)
                self._copy(dbias, self._dbias)
            dbias = self._xp.reshape(dbias, tuple(self._bias.shape))
            return GradientsWithBias(*gradients, self._xp.astype(dbias, self._bias.dtype, copy=False))

    def _of_heads(self, heads: HeadBlock | None) -> Gradients:
        """Return views of the gradients of some heads, or those of all. They are allocated when first needed."""
        if self._gradients is None:
            p = self._plan.problem
            dtype = dtype_of(self._xp, p.dtype)
            self._gradients = Gradients(*(self._zeros(shape, dtype=dtype) for shape in p.input_shapes.values()))
        if heads is None:
            return self._gradients
        dq, dk, dv = self._gradients
        return Gradients(dq[(*heads.of_queries, ...)], dk[(*heads.of_keys, ...)], dv[(*heads.of_keys, ...)])

    def _sum(self, result: GradientResult) -> None:
        heads, whole = result.task.heads, self._whole_heads(result)
        if whole is None:
            self._sum_rows(result)
        elif heads is None and self._gradients is None and not self._is_rounded and all(map(can_adopt, whole)):
            self._gradients = whole  # saves a pass, and the memory of a copy
        else:
            self._write(heads, whole)
        if self._captured is not None and result.captured is not None:
            self._captured.add(result.captured)
        if self._shape is not None:
            self._sum_bias(self._shape, result)

    def _whole_heads(self, result: GradientResult) -> Gradients | None:
        """Return the arrays of a result if they are the complete gradients of its heads."""
        p, parts = self._plan.problem, [*result.queries, *(x for chunk in result.keys for x in chunk)]
        due = [(shape[-2], p.accumulator_dtype) for shape in p.input_shapes.values()]
        is_whole = self._plan.workers == 1 and [(x.shape[-2], dtype_name(x)) for x in parts] == due
        return Gradients(*parts) if is_whole else None

    def _sum_rows(self, result: GradientResult) -> None:
        task = result.task
        sums = self._sums = self._sums or self._new_sums(task.heads)
        for strip, dq in zip(task.strips, result.queries, strict=True):
            sums.dq[..., strip.query.start : strip.query.stop, :] += dq
        for group, (dk, dv) in zip(task.key_groups, result.keys, strict=True):
            sums.dk[..., group.start : group.stop, :] += dk
            sums.dv[..., group.start : group.stop, :] += dv
        if (task.index + 1) % self._plan.workers == 0:
            self._sums = None
            if self._is_rounded:
                self._write(task.heads, sums)

    def _new_sums(self, heads: HeadBlock | None) -> Gradients:
        gradients = self._of_heads(heads)
        if self._is_rounded:
            return Gradients(*(self._zeros(x.shape) for x in gradients))
        for x in gradients if self._is_given else ():  # new zeros take no memory where no query sees the keys
            x[...] = 0
        return gradients

    def _write(self, heads: HeadBlock | None, sums: Gradients) -> None:
        """Copy complete sums to the gradients, which rounds them if those have 16 bits."""
        for gradient, x in zip(self._of_heads(heads), sums, strict=True):
            self._copy(gradient, x)

    def _copy(self, gradient: Array, sums: Array) -> None:
        is_rounded = isinstance(sums, np.ndarray) and gradient.dtype != sums.dtype
        if not (is_rounded and KERNELS[self._plan.setting.kernel].round_into(gradient, sums)):
            gradient[...] = sums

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
