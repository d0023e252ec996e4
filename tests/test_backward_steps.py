"""The steps of the backward pass, put together by hand: usual mistakes are refused, as they are forwards."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.backward import BiasShape, GradientAdder, GradientSource, GradientWorker, differentiate_heads
from cqs.errors import DTypeError, OptionError, ShapeError, TileError
from cqs.scores import Relative, Scores
from cqs.sources import ArrayInput
from cqs.testing import assert_exact_gradients

N = 60
RNG = np.random.default_rng(0)
Q, K, V, DOUT = RNG.standard_normal((4, 2, N, 8), np.float32)
BIASES = {"array": RNG.standard_normal((2, N, N), np.float32), "table": Relative(np.ones((2, 2 * N - 1), np.float32))}


def steps(**options: Any) -> tuple[cqs.Plan, GradientWorker]:
    """Run the steps of attention. Return their plan, and a worker for the gradients."""
    plan, inputs = cqs.plan(Q, K, V, workers=7, return_lse=True, **options), cqs.ArraySource(Q, K, V)
    scores = Scores.of(plan.problem, Q, options.get("softcap"), options.get("bias"))
    worker, tiler = cqs.Worker.of(plan, inputs, scores), cqs.Tiler(plan, np.empty_like(Q))
    for task in plan.tasks():
        tiler.add(worker.run(task))
    result = tiler.result()
    out, dout, lse, rest = map(ArrayInput, (result.out, DOUT, result.lse[..., None], result.rest[..., None]))
    source = GradientSource(plan.problem, inputs, out, dout, lse, rest=rest)
    return plan, GradientWorker(plan.problem, source, differentiate_heads, scores)


def summed(plan: cqs.Plan, worker: GradientWorker, **options: Any) -> Any:
    adder = GradientAdder(plan, Q, **options)
    for task in plan.tasks():
        adder.add(worker.run(task))
    return adder.result()


def test_the_rest_of_the_tiler_mends_rows_with_a_huge_log_sum_exp() -> None:
    bias = np.zeros((N, N), np.float32)
    bias[3] = -1e9
    plan, worker = steps(bias=bias)
    expected = cqs.attention_backward(DOUT, Q, K, V, *cqs.attention(Q, K, V, bias=bias, return_lse=True), bias=bias)
    np.testing.assert_allclose(summed(plan, worker), expected, atol=1e-5)
    without = replace(worker, source=replace(worker.source, rest=None))
    assert abs(summed(plan, without).dq - expected.dq).max() > 1


@pytest.mark.parametrize(
    ("planned", "computed", "fault"),
    [
        ({"softcap": 1.0}, {}, "without a change of scores"),
        ({}, {"softcap": 1.0}, "with a change of scores"),
        ({"scale": 2.0}, {}, "for .* and planned for .* scale 2.0"),
        ({"is_causal": True}, {}, "for .*NoMask.* and planned for .*Causal"),
    ],
)
def test_the_adder_refuses_what_was_not_planned_and_goes_on(planned: Any, computed: Any, fault: str) -> None:
    (plan, right), (_, wrong) = steps(**planned), steps(**computed)
    adder = GradientAdder(plan, Q)
    for task in plan.tasks():
        with pytest.raises(TileError, match=f"task {task.index} was computed {fault}.*; give `GradientWorker`"):
            adder.add(wrong.run(task))
        adder.add(right.run(task))
    assert_exact_gradients(adder.result(), DOUT, Q, K, V, **planned)


@pytest.mark.parametrize("name", BIASES)
def test_the_gradient_of_a_bias_must_have_been_computed(name: str) -> None:
    plan, worker = steps(bias=BIASES[name])
    with pytest.raises(TileError, match=r"without the gradient of the bias; .*`bias=BiasShape.of"):
        summed(plan, worker, bias=BIASES[name])


def test_a_tuple_of_four_arrays_takes_the_gradient_of_the_bias_too() -> None:
    plan, worker = steps(bias=(bias := BIASES["array"]))
    worker = replace(worker, bias=BiasShape.of(bias, plan.problem))
    into = tuple(np.full_like(x, np.nan) for x in (Q, K, V, bias))
    summed(plan, worker, bias=bias, into=into)
    assert all(map(np.array_equal, into, summed(plan, worker, bias=bias), strict=True))


def test_the_adder_refuses_arrays_that_cannot_hold_the_sums() -> None:
    plan, (dq, dk) = cqs.plan(Q, K, V), np.empty((2, *Q.shape), np.float32)
    with pytest.raises(cqs.errors.CQSError, match=r"into\[2\].*into\[1\]"):
        GradientAdder(plan, Q, into=(dq, dk, dk))
    with pytest.raises(DTypeError, match=r"`into\[2\]` must be of type float32"):
        GradientAdder(plan, Q, into=(dq, dk, np.empty(V.shape, int)))


def test_the_parts_of_attention_itself_are_refused() -> None:
    plan, worker = steps()
    with pytest.raises(TileError, match="must be a `GradientResult`, got TaskResult"):
        GradientAdder(plan, Q).add(cqs.Worker.of(plan, worker.source.inputs).run(plan.task(0)))
    with pytest.raises(OptionError, match="`source` must be a `GradientSource`, got ArraySource"):
        replace(worker, source=worker.source.inputs)
    with pytest.raises(OptionError, match="`problem` must be an `AttentionProblem`, got Plan"):
        replace(worker, problem=plan)
    with pytest.raises(ShapeError, match=r"`q` must be \(2, 30, 8\)"):
        replace(worker, problem=cqs.AttentionProblem.of(Q[:, :30], K, V))


@pytest.mark.parametrize(
    ("wrong", "error", "message"),
    [
        ({"inputs": (Q, K, V)}, OptionError, "`inputs` must be an `InputSource`, got tuple"),
        ({"inputs": cqs.ArraySource(*np.zeros((3, 2, 90, 8), np.float32))}, ShapeError, r"`q` must be \(2, 60, 8\)"),
        ({"dout": DOUT}, OptionError, r"`dout` must be an `Input`, got ndarray; .*ArrayInput\(dout\)"),
        ({"lse": None}, OptionError, "`lse` must be an `Input`"),
        ({"dlse": ArrayInput(DOUT[..., 0])}, ShapeError, r"shape \(2, 60, 1\), got \(2, 60\); .*dlse\[..., None\]"),
    ],
)
def test_a_source_refuses_what_does_not_fit_its_problem(wrong: Any, error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        replace(steps()[1].source, **wrong)
