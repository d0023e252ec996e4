"""A pass before the backward pass, which makes recomputed weights sum to 1 where scores are large.

BLAS rounds a score in different ways in different places of a block, and only the forward pass uses AMX. With either,
the weights are not quite those of the forward pass. The gradients of a row's scores then do not sum to 0, and dq gets
the remainder times what all keys have in common. In trained models that may be far more than their differences. So the
weights are first computed as the backward pass will round them, and both their sum and delta are taken from them.
"""

from cqs.backend.arrays import namespace_of, plain_arithmetic
from cqs.backward.amx_rounding import remainders_due_to_amx
from cqs.backward.row_sums import CompiledSummingWorker, Remainders, SummingWorker, row_sums, sensitive_rows
from cqs.backward.worker import GradientWorker
from cqs.engines import Engine
from cqs.schedule import Plan
from cqs.types import Array

__all__ = ["is_compiled", "normalised"]


def is_compiled(plan: Plan) -> bool:
    """Whether a plan for gradients is for compiled loops rather than array code."""
    return plan.setting.kernel == "numba" and not plan.setting.differentiates_scores


def normalised(
    engine: Engine, plan: Plan, worker: GradientWorker, lse: Array, dlse: Array | None, rest: Array | None,
    *, is_complete: bool,
) -> tuple[Array, Array]:  # fmt: skip
    """Return `dlse` and `rest` of a `GradientSource`, corrected in `sensitive_rows`. The worker's source has neither.

    It takes 2 T S (D + E) operations for each head, if all rows are sensitive. Unless the log-sum-exps are known to be
    those of the worker's keys alone, the plan must be for compiled loops, and it takes twice as many.
    """
    if is_complete:
        kind = CompiledSummingWorker if is_compiled(plan) else SummingWorker
        of_lse, of_delta = Remainders.of(row_sums(engine, plan, worker, lse, kind))
    else:
        assert is_compiled(plan)
        of_lse, of_delta = remainders_due_to_amx(engine, plan, worker, lse)
    xp = namespace_of(lse=lse)
    with plain_arithmetic():
        is_mended, nothing = sensitive_rows(lse) & xp.isfinite(of_lse), xp.zeros_like(lse)
        of_delta = xp.where(is_mended & xp.isfinite(of_delta), of_delta, nothing)
        dlse = -of_delta if dlse is None else dlse - of_delta  # the source subtracts it from delta
        return dlse, xp.where(is_mended, of_lse, nothing if rest is None else rest)
