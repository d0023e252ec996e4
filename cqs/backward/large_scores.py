"""Which further passes the backward pass needs if log-sum-exps are large."""

import logging
from collections.abc import Callable
from typing import NamedTuple, Protocol

from cqs.backward.normalising import is_compiled, normalised
from cqs.backward.row_sums import sensitive_rows
from cqs.backward.worker import GradientWorker
from cqs.engines import Engine
from cqs.errors import BudgetError
from cqs.kernels.extent import Extent
from cqs.kernels.numba.kernel import uses_amx
from cqs.kernels.recomputed_weights import coarse_rows, large_rows
from cqs.problem import AttentionProblem
from cqs.schedule import Plan
from cqs.second_pass.lse_rounding import RowsOf, has_rows
from cqs.types import Array

__all__ = ["Corrected", "corrected"]

_log = logging.getLogger("cqs")


class Corrected(NamedTuple):
    """The plan of a backward pass, and two arrays `(*B, H, T)` for its `GradientSource`."""

    plan: Plan
    dlse: Array | None
    rest: Array | None


class _Planner(Protocol):
    def __call__(self, *, has_rest: bool) -> Plan:
        """Return the plan; see `BackwardCandidate`."""


def corrected(
    plan_for: _Planner, errors_in: Callable[[RowsOf], Array], engine: Engine, worker: GradientWorker, lse: Array,
    dlse: Array | None, is_complete: bool,
) -> Corrected:  # fmt: skip
    """Plan the backward pass, and run the passes before it. `errors_in` returns the `rounding_errors` of some rows.

    Coarse rows always get a `rest`. Large ones are `normalised` unless both passes round scores alike. Even then they
    need a `rest` if they have a `dlse`, whose terms cancel with those of another call, as for dropout.
    """

    def rest_of(rows_of: RowsOf) -> Array | None:
        return errors_in(rows_of) if has_rows(rows_of, lse) else None

    if not has_rows(large_rows, lse):
        return Corrected(plan_for(has_rest=False), dlse, None)
    plan = plan_for(has_rest=has_rows(coarse_rows, lse))
    has_amx = is_compiled(plan) and uses_amx(plan.problem.dtype)
    is_by_vectors = is_compiled(plan) and not has_amx
    rounds_alike = is_by_vectors and not _has_low_blocks(plan.problem)
    try:
        if not rounds_alike and (is_complete or has_amx) and has_rows(sensitive_rows, lse):
            smaller, rest = plan_for(has_rest=True), rest_of(lambda x: coarse_rows(x) & ~sensitive_rows(x))
            return Corrected(smaller, *normalised(engine, smaller, worker, lse, dlse, rest, is_complete=is_complete))
        if is_by_vectors and dlse is not None and dlse.any():  # graphs give zeros for none
            smaller = plan_for(has_rest=True)
            return Corrected(smaller, dlse, errors_in(lambda x: coarse_rows(x) | (large_rows(x) & (dlse != 0))))
    except BudgetError as error:  # training must not end because scores have grown to 128
        _log.info("the weights of large scores are not normalised, for which %s", error)
    return Corrected(plan, dlse, rest_of(coarse_rows))


def _has_low_blocks(problem: AttentionProblem) -> bool:
    """Whether a layout has blocks that one plan may compute by dot products, and another together with others."""
    return 0 < Extent.of(problem).few_rows(problem.mask.query_step) < problem.n_queries
