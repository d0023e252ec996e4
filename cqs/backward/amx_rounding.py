"""What AMX has changed in the results of a forward pass, whose log-sum-exps may include sinks and other keys.

The size of a remainder does not tell whether it is rounding: a sink with a weight of 0.1 % looks the same. So the
forward pass is repeated, with AMX and without. Even a log-sum-exp may fit by chance, if other keys weigh as much as AMX
rounds. But then the direction of the output, which no sink changes, is no closer to the given one than that of vectors.
"""

from typing import NamedTuple

import numpy as np

from cqs.backend.arrays import plain_arithmetic
from cqs.backward.row_sums import CompiledSummingWorker, Remainders, row_sums
from cqs.backward.worker import GradientWorker
from cqs.engines import Engine
from cqs.schedule import Bundle, Plan, Task
from cqs.second_pass.lse_rounding import is_lost_in_rounding
from cqs.sources.source import read_group
from cqs.types import Array

__all__ = ["remainders_due_to_amx"]

_COLUMNS = 4  # of the output that are compared; a single one would often fit by chance
_CLOSER = 8  # how many times closer than vectors AMX has to come to them


def remainders_due_to_amx(engine: Engine, plan: Plan, worker: GradientWorker, lse: Array) -> Remainders:
    """Return the part of the remainders of compiled loops that is rounding, and not due to a sink or to other keys."""
    by_vectors, by_amx = (
        _Repeated.of(row_sums(engine, plan, worker, lse, kind)) for kind in (_ComparingWorker, _AmxComparingWorker)
    )
    with plain_arithmetic():
        fit_vectors, fit_amx = (is_lost_in_rounding(x.of_lse, lse) for x in (by_vectors, by_amx))
        was_amx = fit_amx & (_CLOSER * np.maximum(by_amx.turn, np.finfo(lse.dtype).eps) < by_vectors.turn)
        of_delta = np.where(was_amx, by_vectors.of_delta - by_amx.of_delta, 0)
        # if a single key has all weight, both outputs are the same; other keys would have moved it by their weight
        is_alone = fit_amx & (_CLOSER * (by_amx.stretch + by_amx.turn) < np.abs(by_vectors.of_lse))
        is_rounding = fit_vectors | was_amx | is_alone
        of_lse = np.where(is_rounding, by_vectors.of_lse, np.where(fit_amx, by_amx.of_lse, 0))
        return Remainders(of_lse, of_delta)


class _Repeated(NamedTuple):
    """The `Remainders` of a repeated forward pass, and how far its output is from the given one, `(*B, H, T)` each."""

    of_lse: Array
    of_delta: Array
    stretch: Array  # of the first `_COLUMNS` numbers, along the given ones and relative to them
    turn: Array  # the same across the given ones

    @classmethod
    def of(cls, sums: Array) -> _Repeated:
        """Return what the sums of a `_ComparingWorker` show."""
        with plain_arithmetic():
            return cls(*Remainders.of(sums), np.abs(sums[..., 2]), np.abs(sums[..., 3:]).sum(axis=-1))


class _ComparingWorker(CompiledSummingWorker):
    """A worker with further sums, of how the output deviates from the given one: along that, and what is left."""

    n_sums = 3 + _COLUMNS

    def _compare(self, task: Task, bundle: Bundle, out: Array, into: Array) -> None:
        heads, n = None if task.heads is None else task.heads.of_queries, min(_COLUMNS, out.shape[-1])
        for strip, rows in zip(bundle.strips, bundle.rows, strict=True):
            given = read_group("out", self.source.out, heads, strip.query)[..., :n].astype(out.dtype)
            along, left = into[..., rows.start : rows.stop, :1], into[..., rows.start : rows.stop, 1 : 1 + n]
            length = np.maximum(np.hypot.reduce(given, axis=-1, keepdims=True), np.finfo(out.dtype).tiny)
            np.subtract(out[..., rows.start : rows.stop, :n], given, out=left)
            left /= length
            given /= length
            along[..., 0] = np.vecdot(left, given)
            given *= along
            left -= given


class _AmxComparingWorker(_ComparingWorker):
    """The same with AMX, as in the forward pass."""

    may_use_amx = True
