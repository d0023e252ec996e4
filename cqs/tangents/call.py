"""The passes that compute tangents: of the output of attention, and of its gradients."""

from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

from cqs.backend.arrays import namespace_of, plain_arithmetic, row_dots
from cqs.backward import BiasShape, GradientAdder, GradientResult, sink_logits_backward
from cqs.backward.candidate import plan_gradients
from cqs.backward.gradients import BOTH, Wanted
from cqs.backward.source import defined_dlse
from cqs.engines import Engine, as_engine, concurrency
from cqs.in_order import InOrder
from cqs.kernels.recomputed_weights import unseeing
from cqs.masks import Mask
from cqs.problem import AttentionProblem
from cqs.schedule import Plan, Scheduler, Setting
from cqs.scores import ALiBi, Relative, Scores, with_numbers
from cqs.sources import ArrayInput, ArraySource
from cqs.tangents.budget import TangentCandidate
from cqs.tangents.passes import OF_GRADIENTS, OF_OUTPUT, Pass
from cqs.tangents.worker import TangentWorker
from cqs.types import Array

__all__ = ["Direction", "OutputTangents", "Point", "gradient_tangents", "output_tangents"]


@dataclass(frozen=True, slots=True, eq=False)
class Point:
    """A call of `cqs.attention` on arrays in memory, which has passed its checks, and its log-sum-exp.

    Parameters
    ----------
    q, k, v, sink_logits, bias, mask, is_causal, scale, softcap, workers, memory, engine, strategy
        As in `cqs.attention`.
    lse : array, `(*B, H, T)`
        Log-sum-exp.
    """

    q: Array
    k: Array
    v: Array
    lse: Array
    sink_logits: Array | None = None
    bias: Array | ALiBi | Relative | None = None
    mask: Mask | Array | None = None
    is_causal: bool = False
    scale: float | None = None
    softcap: float | None = None
    workers: int | None = None
    memory: int | str | None = None
    engine: Engine | Executor | None = None
    strategy: str = "auto"


class Direction(NamedTuple):
    """An array like each input of attention that has a derivative, or None for 0. `bias` may be like a table."""

    q: Array | None
    k: Array | None
    v: Array | None
    sink_logits: Array | None
    bias: Array | None


class OutputTangents(NamedTuple):
    """Tangents of the results of attention, and what they were computed with. All have the accumulator dtype.

    Parameters
    ----------
    out_dot, lse_dot : array, `(*B, H, T, E)` and `(*B, H, T)`
        Tangents of output and log-sum-exp.
    out, total : array, `(*B, H, T, E)` and `(*B, H, T)`
        The output and the sum of the weights, computed again; see `cqs.tangents.kernel`. The sum is 1 but for rounding.
    """

    out_dot: Array
    lse_dot: Array
    out: Array
    total: Array


def output_tangents(x: Point, dot: Direction) -> OutputTangents:
    """Return the derivatives of output and log-sum-exp along a direction. 6 T S (D + E) operations for each head.

    Raises
    ------
    BudgetError
        If `x.memory` is too small.
    """
    xp, (plan, worker, run) = namespace_of(q=x.q), _prepared(OF_OUTPUT, x, dot)
    zeros, E = partial(xp.zeros, dtype=x.lse.dtype, device=x.lse.device), plan.problem.value_width
    out_dot, out = (zeros(plan.problem.out_shape) for _ in range(2))
    lse_dot, total = (zeros(plan.problem.lse_shape) for _ in range(2))

    def add(result: GradientResult) -> None:
        heads = (...,) if result.task.heads is None else result.task.heads.of_queries
        with plain_arithmetic():
            for strip, sums in zip(result.task.strips, result.queries, strict=True):
                rows = (*heads, slice(strip.query.start, strip.query.stop))
                out_dot[(*rows, slice(None))] += sums[..., :E]
                out[(*rows, slice(None))] += sums[..., E:-2]
                lse_dot[rows] += sums[..., -2]
                total[rows] += sums[..., -1]

    results = InOrder[GradientResult](plan)
    run(plan, worker, lambda result: results.add(result, add))
    results.check_complete()
    with plain_arithmetic():
        if x.sink_logits is not None:  # a sink has a weight, but no value
            weights = xp.exp(_of_heads(x.sink_logits, x.lse) - unseeing(xp, x.lse))
            total += weights
            lse_dot += weights * _of_heads(dot.sink_logits, x.lse)
        total = xp.where(x.lse == -xp.inf, xp.ones_like(total), total)
        lse_dot /= total
        out /= total[..., None]
        out_dot /= total[..., None]
        out_dot -= lse_dot[..., None] * out
    return OutputTangents(out_dot, lse_dot, out, total)


def gradient_tangents(
    x: Point, dot: Direction, known: OutputTangents, dout: Array, dlse: Array | None, *, asks_sinks: bool,
    asks_bias: bool, wanted: Wanted = BOTH,
) -> Direction:  # fmt: skip
    """Return the derivatives of the gradients along a direction: the product of a Hessian with that direction.

    It takes 2 T S (7 D + 3 E) operations for each head, about twice as many as the backward pass.

    Parameters
    ----------
    x, dot : Point, Direction
        Where, and in which direction, gradients are differentiated.
    known : OutputTangents
        What `output_tangents` returns for these.
    dout, dlse : array
        Gradients of output and log-sum-exp, as for `cqs.attention_backward`. They count as constants.
    asks_sinks, asks_bias : bool
        Whether to return the derivatives of the gradients of sink logits and of the bias. Otherwise they are None.
    wanted : Wanted
        The same for keys and values.

    Raises
    ------
    BudgetError
        If `x.memory` is too small.
    """
    xp, (plan, worker, run) = namespace_of(q=x.q), _prepared(OF_GRADIENTS, x, dot, asks_bias=asks_bias, wanted=wanted)
    of_sinks = None
    with plain_arithmetic():
        delta, delta_dot = (_deltas(dout, y) for y in (known.out, known.out_dot))
        if dlse is not None:
            delta -= defined_dlse(xp, dlse, x.lse)
        if asks_sinks:  # their gradient is the sum of weight * -delta, which is that for no output and -delta as `dlse`
            rate = _of_heads(dot.sink_logits, x.lse) - known.lse_dot  # at which the weight of a sink grows
            moved, nothing = (rate * delta + delta_dot) / known.total, known.out[..., :0]
            of_sinks = sink_logits_backward(nothing, nothing, x.lse, x.sink_logits, -moved)
    numbers = {"total": known.total, "lse_dot": known.lse_dot, "delta": delta, "delta_dot": delta_dot}
    more = {"dout": ArrayInput(dout)} | {name: ArrayInput(y[..., None]) for name, y in numbers.items()}
    adder = GradientAdder(plan, x.q, x.bias if asks_bias else None, wanted=wanted)
    run(plan, replace(worker, of_rows={**worker.of_rows, **more}), adder.add)
    dq, dk, dv, *of_bias = adder.result()
    return Direction(
        dq, dk if wanted.dk else None, dv if wanted.dv else None, of_sinks, of_bias[0] if of_bias else None
    )


def _deltas(dout: Array, out: Array) -> Array:
    """Return the dot products of rows. Those of zeros give 0, since `dout` may be NaN where a query sees no key."""
    xp, dots = namespace_of(out=out), row_dots(dout, out, out.dtype)
    return xp.where(xp.any(out, axis=-1), dots, xp.zeros_like(dots))


def _of_heads(numbers: Array | None, lse: Array) -> Array | float:
    """Return numbers for each head so that they broadcast with a log-sum-exp; 0 for None."""
    return 0.0 if numbers is None else namespace_of(lse=lse).astype(numbers, lse.dtype)[..., None]


def _prepared(
    kind: Pass, x: Point, dot: Direction, *, asks_bias: bool = False, wanted: Wanted = BOTH
) -> tuple[Plan, TangentWorker, Callable[..., None]]:
    """Return the plan of a pass, a worker that has what both passes read, and the function that runs its tasks."""
    xp, source, engine = namespace_of(q=x.q), ArraySource(x.q, x.k, x.v), as_engine(x.engine, x.q)
    problem = AttentionProblem.of(x.q, x.k, x.v, mask=x.mask, is_causal=x.is_causal, scale=x.scale)
    scores = Scores.of(problem, x.q, x.softcap, x.bias)
    bias_dot: Any = None if dot.bias is None else with_numbers(x.bias, dot.bias)
    shape = BiasShape.of(x.bias, problem) if asks_bias else None
    setting = Setting(kernel="blockwise", changes_scores=scores is not None, **concurrency(engine, x.q))
    scheduler = Scheduler(x.workers, x.strategy, x.memory, setting)
    make = partial(TangentCandidate, kind=kind, wanted=wanted)
    plan = plan_gradients(make, problem, scheduler, {"q": source.q, "k": source.k, "v": source.v}, shape)
    zero = xp.zeros((), dtype=x.q.dtype, device=x.q.device)
    dots = (xp.broadcast_to(zero, y.shape) if d is None else d for y, d in zip((x.q, x.k, x.v), dot[:3], strict=True))
    worker = TangentWorker(
        kind, problem, source, ArraySource(*dots), {"lse": ArrayInput(x.lse[..., None])}, scores,
        Scores.of(problem, x.q, bias=bias_dot), plan.grain, shape, wanted,
    )  # fmt: skip
    return plan, worker, engine.run
