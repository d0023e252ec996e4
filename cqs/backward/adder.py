"""The `Tiler` of the backward pass: it sums the contributions of tasks to the gradients, each task exactly once."""

from collections.abc import Callable
from functools import partial

import numpy as np

from cqs.backend.allocation import zeros
from cqs.backend.arrays import can_adopt, dtype_of, is_writeable, namespace_of, plain_arithmetic
from cqs.backend.row_passes import by_rows
from cqs.backward.bias import BiasShape
from cqs.backward.gradients import BOTH, Gradients, GradientsWithBias, Wanted
from cqs.backward.into import checked_into
from cqs.backward.worker import GradientResult
from cqs.errors import TileError
from cqs.in_order import InOrder
from cqs.kernels import KERNELS
from cqs.problem import AttentionProblem, dtype_name
from cqs.schedule import HeadBlock, Plan, Task
from cqs.schedule.layout import cuts_only_keys
from cqs.schedule.teams import stages
from cqs.scores import Relative, numbers_of
from cqs.scores.score_mod_gradients import CapturedSums
from cqs.sources import ArrayInput
from cqs.types import Array

__all__ = ["GradientAdder"]


class GradientAdder:
    """Sums the results of a plan's tasks. They may arrive in any order, and are added in the order of the tasks.

    Tasks come block by block of heads. Gradients of 16 bits are rounded after each, so only one has sums in float32.
    If only the keys are cut, their gradients need no sums, since each comes from a single task.

    Parameters
    ----------
    plan : Plan
        Plan of the tasks.
    like : array
        Array that determines the library and device of the gradients.
    bias : array or Relative, optional
        The bias, if its gradient is requested. The worker must then have its `BiasShape`.
    into : Gradients or GradientsWithBias, optional
        NumPy arrays of the accumulator dtype that become the result, as for `cqs.attention_backward`. They are
        overwritten as tasks are added, so they must not be inputs of the workers.
    captured : CapturedSums, optional
        Sums for the tensors that a `score_mod` captures.
    wanted : Wanted
        Whether keys and values get gradients.
    """

    def __init__(
        self, plan: Plan, like: Array, bias: Array | Relative | None = None,
        into: Gradients | GradientsWithBias | None = None, captured: CapturedSums | None = None,
        wanted: Wanted = BOTH,
    ) -> None:  # fmt: skip
        self._plan, self._xp = plan, namespace_of(like=like)
        p: AttentionProblem = plan.problem
        self._zeros = partial(zeros, self._xp, dtype=dtype_of(self._xp, p.accumulator_dtype), device=like.device)
        if into is not None:
            into = checked_into(into, p, {"q": ArrayInput(self._zeros((0, 0, 0)))}, bias)  # only the library is known
        of_q, *of_keys = p.input_shapes.values()
        self._shapes = of_q, *((*shape[:-1], width) for shape, width in zip(of_keys, wanted.widths(p), strict=True))
        self._is_given = into is not None
        self._is_rounded = into is None and p.dtype != p.accumulator_dtype
        self._are_keys_final = cuts_only_keys(p, plan.strategy, plan.workers, plan.grain.row_groups)
        self._gradients = None if into is None else Gradients(*into[:3])  # or None until they are needed
        self._sums: Gradients | None = None  # of the block of heads that is being added
        self._of_bias = None if bias is None else _BiasAdder(plan, bias, self._zeros, getattr(into, "dbias", None))
        self._captured = captured
        self._results = InOrder[GradientResult](plan)

    def add(self, result: GradientResult) -> None:
        """Add the result of one task. O((T D + S D + S E) / sqrt(W)) per head, and O(T S / W) for a bias.

        Raises
        ------
        TileError
            If this is not a `GradientResult`, or its task is not part of this plan, or was added before. Also if it
            was computed with another scale or mask, or lacks the plan's changes of scores or the gradient of the bias.
        """
        if not isinstance(result, GradientResult):
            remedy = "give what `GradientWorker.run` returns for a task of the plan"
            raise TileError.of("result", "be a `GradientResult`", type(result).__name__, remedy)
        with plain_arithmetic():
            self._results.add(result, self._sum, self._check)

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
            return gradients if self._of_bias is None else GradientsWithBias(*gradients, self._of_bias.result())

    def _check(self, result: GradientResult) -> None:
        """Reject a result that was computed in another way than planned."""
        self._results.check_as_planned(result.task, result.signature, result.changes_scores, "GradientWorker")
        if self._of_bias is not None and result.task.bundles and not result.bias:
            fault = f"task {result.task.index} was computed without the gradient of the bias"
            raise TileError(f"{fault}; give `GradientWorker` the option `bias=BiasShape.of(bias, problem)`")

    def _of_heads(self, heads: HeadBlock | None) -> Gradients:
        """Return views of the gradients of some heads, or those of all. They are allocated when first needed."""
        if self._gradients is None:
            dtype = dtype_of(self._xp, self._plan.problem.dtype)
            self._gradients = Gradients(*(self._zeros(shape, dtype=dtype) for shape in self._shapes))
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
            self._write(result.task, whole)
        if self._captured is not None and result.captured is not None:
            self._captured.add(result.captured)
        if self._of_bias is not None:
            self._of_bias.add(result)

    def _whole_heads(self, result: GradientResult) -> Gradients | None:
        """Return the arrays of a result if they are the complete gradients of its heads."""
        p, parts = self._plan.problem, [*result.queries, *(x for chunk in result.keys for x in chunk)]
        due = [(shape[-2], p.accumulator_dtype) for shape in p.input_shapes.values()]
        is_whole = self._plan.workers == 1 and [(x.shape[-2], dtype_name(x)) for x in parts] == due
        return Gradients(*parts) if is_whole else None

    def _sum_rows(self, result: GradientResult) -> None:
        task = result.task
        threads, of_keys = self._idle_after(task), partial(_copy, self._plan) if self._are_keys_final else _add
        sums = self._sums = self._sums or self._new_sums(task.heads)
        for strip, dq in zip(task.strips, result.queries, strict=True):
            by_rows(_add, sums.dq[..., strip.query.start : strip.query.stop, :], dq, threads=threads)
        for group, (dk, dv) in zip(task.key_groups, result.keys, strict=True):
            by_rows(of_keys, sums.dk[..., group.start : group.stop, :], dk, threads=threads)
            by_rows(of_keys, sums.dv[..., group.start : group.stop, :], dv, threads=threads)
        if (task.index + 1) % self._plan.workers == 0:
            self._sums = None
            if self._is_rounded:
                self._write(task, sums[:1] if self._are_keys_final else sums)

    def _new_sums(self, heads: HeadBlock | None) -> Gradients:
        gradients = self._of_heads(heads)
        if self._is_rounded and self._are_keys_final:
            return gradients._replace(dq=self._zeros(gradients.dq.shape))
        if self._is_rounded:
            return Gradients(*(self._zeros(x.shape) for x in gradients))
        for x in gradients if self._is_given else ():  # new zeros take no memory where no query sees the keys
            x[...] = 0
        return gradients

    def _write(self, task: Task, sums: tuple[Array, ...]) -> None:
        """Copy complete sums to the first gradients, which rounds them if those have 16 bits."""
        for gradient, x in zip(self._of_heads(task.heads), sums, strict=False):
            by_rows(partial(_copy, self._plan), gradient, x, threads=self._idle_after(task))

    def _idle_after(self, task: Task) -> int:
        """Return the threads that can add the result of a task: all but the teams that may have later tasks."""
        plan, setting, end = self._plan, self._plan.setting, 0
        for n_tasks, at_once in stages(len(plan), setting.threads, setting.in_flight, setting.most_sharing):
            if task.index < (end := end + n_tasks):
                return setting.threads - setting.threads // at_once * (min(end - task.index, at_once) - 1)
        raise AssertionError("the task is one of the plan")


def _add(total: Array, part: Array) -> None:
    summed = total
    summed += part
    if summed is not total:  # NumPy leaves that to JAX, which makes a new array
        total[...] = summed


class _BiasAdder:
    """Collects the gradient of a bias, in the array `given` or in a new one."""

    def __init__(self, plan: Plan, bias: Array | Relative, zeros: Callable[..., Array], given: Array | None) -> None:
        self._plan, self._bias, self._zeros, self._given = plan, numbers_of(bias), zeros, given
        self._shape = BiasShape.of(bias, plan.problem, given is not None)
        self._whole: Array = None  # with all axes; None until the first result is added

    def add(self, result: GradientResult) -> None:
        shape, parts = self._shape, result.bias
        is_whole = len(self._plan) == 1 and len(parts) == 1 and tuple(parts[0].shape) == shape.whole
        if is_whole and shape.has_new_sums and is_writeable(parts[0]):  # some engines return read-only arrays
            assert shape.is_relative or all(a == b for a, b in shape.places(result.task.bundles[0]))
            self._whole = parts[0]
            return
        total = self._begun()[(*shape.heads(result.task.heads), ...)]
        if shape.is_relative:
            for part in parts:  # none if the task is empty
                total[...] += part
            return
        for bundle, part in zip(result.task.bundles, parts, strict=True):
            for in_part, in_whole in shape.places(bundle):
                if shape.is_rounded:
                    _copy(self._plan, total[(..., *in_whole)], part[(..., *in_part)])
                else:
                    total[(..., *in_whole)] += part[(..., *in_part)]

    def result(self) -> Array:
        dbias = sums = self._begun()
        if self._given is not None:
            return self._given
        xp, dtype = namespace_of(sums=sums), self._bias.dtype
        if isinstance(sums, np.ndarray) and sums.dtype != dtype == np.float16:  # NumPy is slow for tiny numbers
            dbias = self._zeros(sums.shape, dtype=dtype)
            _copy(self._plan, dbias, sums)
        return xp.astype(xp.reshape(dbias, tuple(self._bias.shape)), dtype, copy=False)

    def _begun(self) -> Array:
        """Return the array that results go to. It begins as zeros, since no task has the tiles that are hidden."""
        if self._whole is not None:
            return self._whole
        if self._given is not None:
            self._whole = np.asarray(self._given).reshape(self._shape.whole)  # a view, which a matrix could not be
            self._whole[...] = 0
        elif self._shape.is_rounded:
            self._whole = self._zeros(self._shape.whole, dtype=self._bias.dtype)
        else:
            self._whole = self._zeros(self._shape.whole)
        return self._whole


def _copy(plan: Plan, gradient: Array, sums: Array) -> None:
    is_rounded = isinstance(sums, np.ndarray) and gradient.dtype != sums.dtype
    if not (is_rounded and KERNELS[plan.setting.kernel].round_into(gradient, sums)):
        gradient[...] = sums
