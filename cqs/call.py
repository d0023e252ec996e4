"""Preparation of a call: arguments are checked, inputs opened, and the plan made, but nothing is computed yet."""

import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from math import prod
from pathlib import Path
from typing import Any

import numpy as np

from cqs.backend import Device
from cqs.backend.arrays import is_of_jax, is_tensor, refuse_gradients, without_gradients
from cqs.backend.choosing import where_computed
from cqs.backend.cuda import arrays_device
from cqs.backend.device import COPYING_THREADS
from cqs.backend.dlpack import borrowed, stream_of
from cqs.checks import check_inputs, check_names, check_places, true_or_false
from cqs.engines import Engine, LocalEngine, as_engine
from cqs.errors import BudgetError, OptionError
from cqs.functions.signatures import takes
from cqs.jobs import Job, ResumingEngine, chosen_tasks
from cqs.labelled_axes import check_labelled_axes
from cqs.machine import available_cpus, total_memory
from cqs.masks import Mask
from cqs.placing import Place, choose_place, planned
from cqs.problem import AttentionProblem
from cqs.schedule import Plan, Scheduler, Setting
from cqs.schedule.plan_cache import cached_plan
from cqs.scores import ALiBi, Relative, Scores, checked_sink_logits, numbers_of, with_numbers
from cqs.sources import ArrayInput, InputSource, Output, Target, like_of, open_inputs, open_output, refuse_overlap
from cqs.sources.arrays import with_swept
from cqs.sources.overlap import is_in, refuse_shared
from cqs.types import Array
from cqs.units import format_bytes, format_bytes_up, parse_bytes

__all__ = ["Call", "abandoned_on_error", "budget_beside", "check_memory", "prepare_call"]

_LARGE = 1 << 30  # bytes of inputs and output; calls with less, and less than an eighth of the memory, are not checked


@dataclass(frozen=True, slots=True, eq=False)
class Call:
    """Everything that `cqs.attention` needs to run.

    Parameters
    ----------
    plan : Plan
        Plan, which includes the problem.
    source : InputSource
        Open inputs.
    target : Target
        Destination of the output, not opened yet.
    engine : Engine
        Engine that runs the tasks.
    scores : Scores or None
        Changes of the scores before the mask.
    sink_logits : array, `(*B, H, 1)`, or None
        Logits that take part in every softmax and have no value.
    hand_out : function
        Function that converts a result to the caller's array library.
    job : Job or None
        Job that keeps the results of tasks.
    tasks : sequence of int
        Indices of the tasks to run.
    """

    plan: Plan
    source: InputSource
    target: Target
    engine: Engine
    scores: Scores | None
    sink_logits: Array | None
    hand_out: Callable[[Array], Array]
    job: Job | None
    tasks: Sequence[int]


@contextmanager
def prepare_call(
    q: Any,
    k: Any,
    v: Any,
    *,
    workers: int | None,
    memory: int | str | None,
    mask: Mask | Array | None,
    is_causal: bool,
    scale: float | None,
    softcap: float | None,
    bias: Array | ALiBi | Relative | None,
    score_mod: Callable[..., Array] | None,
    sink_logits: Array | None,
    backend: str | None,
    devices: Sequence[int | Device] | None,
    kernel: str,
    engine: Engine | Executor | None,
    strategy: str,
    return_lse: bool,
    out: Any,
    job: Any = None,
    tasks: Any = None,
    is_run: bool = False,
) -> Iterator[Call]:
    """Check the arguments of `cqs.attention`, and yield them as a `Call`; close files at the end.

    `tasks` are those of `cqs.work`. `is_run` says whether the call will compute, and not only be planned. In that case
    its job begins: the directory is created, or the inputs are compared with those of the call that began the job.
    """
    _check_arguments(q, k, v, out, return_lse, is_run, backend=backend, kernel=kernel, strategy=strategy)
    check_labelled_axes(q, k, mask, v=v, out=out)
    q, k, v, numbers, sink_logits, scale, softcap = without_gradients(
        q=q, k=k, v=v, bias=numbers_of(bias), sink_logits=sink_logits, scale=scale, softcap=softcap
    )
    default_engine = as_engine(None, q)
    by_numpy = backend != "cupy" and devices is None and kernel in ("auto", "numba", "numpy")
    of_tensors = by_numpy and is_tensor(q)  # as the caller's functions of scores then expect
    given = q
    (q, k, v, numbers, sink_logits, out), hand_out = borrowed(
        by_cupy=backend == "cupy", by_numpy=by_numpy, q=q, k=k, v=v, bias=numbers, sink_logits=sink_logits,
        out=out,
    )  # fmt: skip
    bias = with_numbers(bias, numbers)
    with ExitStack() as stack:
        source = stack.enter_context(closing(open_inputs(q, k, v)))
        problem = AttentionProblem.of(source.q, source.k, source.v, mask=mask, is_causal=is_causal, scale=scale)
        like = like_of(source.q)
        limit = None if memory is None else parse_bytes("memory", memory)
        stack.enter_context(arrays_device(like, limit, stream_of(given) if backend == "cupy" else None))
        with nullcontext() if score_mod is None else where_computed(backend, devices, like) as computed:
            scores = Scores.of(problem, like, softcap, bias, score_mod, of_tensors, computed)
        logits = None if sink_logits is None else checked_sink_logits(sink_logits, problem, like=like)
        on_gpu = backend == "cupy" or devices is not None
        target = open_output(out, problem, source, threads=available_cpus(COPYING_THREADS) if on_gpu else 1)
        _refuse_overlaps(out, target, problem, bias)
        options = with_swept(_options(target, scores, logits, return_lse, job), problem, bias)

        def decide(begun: Job | None) -> tuple[Place, Plan]:
            place = choose_place(
                problem, source, target, options, backend=backend, devices=devices, engine=engine,
                default_engine=default_engine, memory=limit,
                kernel=kernel if begun is None else begun.kernel(kernel, on_gpu, is_run),
            )  # fmt: skip
            plan_by = cached_plan if begun is None else begun.plan
            return planned(place, lambda x: plan_by(Scheduler(workers, strategy, x.memory, x.setting), problem))

        open_job = None if job is None else Job.of(job, problem, scores, source, is_run=is_run)
        place, plan, open_job, chosen = _begun(decide, open_job, tasks, out, like, is_run)
        runner = place.engine if open_job is None else ResumingEngine(place.engine, open_job)
        yield Call(plan, place.source, place.target, runner, scores, logits, hand_out, open_job, chosen)


def _check_arguments(q: Any, k: Any, v: Any, out: Any, return_lse: bool, is_run: bool, **names: Any) -> None:
    """Check what can be checked before any array is converted or opened."""
    check_inputs(has_numbers=is_run, q=q, k=k, v=v)
    true_or_false("return_lse", return_lse, "True returns `(out, lse)`")
    check_places(q=q, k=k, v=v, out=out)
    check_names(**names)
    refuse_gradients(out=out)
    if is_of_jax(out):
        rule, remedy = "be writable", "leave it out, and take what is returned"
        raise OptionError.of("out", rule, "a JAX array, which cannot be changed", remedy)


def _options(target: Target, scores: Scores | None, logits: Array | None, return_lse: bool, job: Any) -> Setting:
    """Return what the call keeps and changes, as a setting without resources."""
    return Setting(
        output=target.kind, output_dtype=target.dtype, keeps_lse=bool(return_lse), keeps_results=job is not None,
        changes_scores=scores is not None, has_sink_logits=logits is not None,
        only_caps_and_biases=scores is not None and scores.score_mod is None,
        score_options=() if scores is None else scores.options,
    )  # fmt: skip


def _begun(
    decide: Callable[[Job | None], tuple[Place, Plan]], job: Job | None, tasks: Any, out: Any, like: Array, is_run: bool
) -> tuple[Place, Plan, Job | None, Sequence[int]]:
    """Decide on place, plan and tasks. A job that is run begins only when nothing is left to refuse."""
    place, plan = decide(job)
    chosen = chosen_tasks(tasks, len(plan))
    if job is not None:
        _check_keeping(job, place.engine, out)
    is_on_host = isinstance(like, np.ndarray) or (is_tensor(like) and like.is_cpu)
    if is_run and is_on_host and isinstance(place.engine, LocalEngine):
        check_memory(plan.problem, place.memory, lambda: plan.projected_bytes, plan.setting.kernel == "reference")
    if job is None or not is_run:
        return place, plan, job, chosen
    path = Path(os.path.realpath(out)) if isinstance(out, str | os.PathLike) else None
    job = replace(job, source=place.source).begin(plan, path)
    place, plan = decide(job)  # the plan may differ if another run has just begun the job
    return place, plan, job, chosen_tasks(tasks, len(plan))


def check_memory(
    p: AttentionProblem, budget: int | None, projected: Callable[[], int], holds_scores: bool = False
) -> None:
    """Refuse a call that would need more memory than there is. The system might end the process."""
    total = total_memory()
    if total is None or (budget is not None and budget <= total):
        return
    out_bytes = prod(p.out_shape) * p.itemsize
    is_small = p.input_bytes(p.n_queries, p.n_keys) + out_bytes < min(_LARGE, total // 8) and not holds_scores
    if is_small or projected() <= total:
        return
    rule = f"be {'given' if budget is None else 'smaller'}, since this call needs up to {format_bytes(projected())}"
    remedy = f"this machine or container has {format_bytes(total)}: write `memory='{format_bytes(total // 2)}'`, say"
    remedy += "; results that do not fit have to go to files" if out_bytes > total // 4 else ""
    raise BudgetError.of("memory", rule, "None" if budget is None else format_bytes(budget), remedy)


@contextmanager
def budget_beside(memory: int | str | None, held: int, purpose: str) -> Iterator[int | None]:
    """Yield what a budget leaves for a call of attention beside `held` bytes. Its error is about the whole budget."""
    n_bytes = None if memory is None else parse_bytes("memory", memory)
    try:
        yield None if n_bytes is None else max(n_bytes - held, 0)
    except BudgetError as error:
        if n_bytes is None or error.least_bytes is None:
            raise
        least_bytes = error.least_bytes + held
        rule = f"be at least {format_bytes_up(least_bytes)} {purpose}"
        raise BudgetError.of("memory", rule, format_bytes(n_bytes), "raise it").needing(least_bytes) from None


def _refuse_overlaps(
    out: Any, target: Target, problem: AttentionProblem, bias: Array | ALiBi | Relative | None
) -> None:
    """Refuse an output that shares memory or a file with a mask or bias, which are read while it is written."""
    of_bias = [] if bias is None or isinstance(bias, ALiBi) else [("bias", numbers_of(bias))]
    for name, array in [*(("mask", x) for x in problem.mask.arrays), *of_bias] if out is not None else ():
        if target.view is not None:
            refuse_overlap(target.view, **{name: array})
        refuse_shared(out if target.view is None else target.view, {name: ArrayInput(array)})


def _check_keeping(job: Job, engine: Engine, out: Any) -> None:
    if not takes(engine.run, 4):
        rule = "be able to run some of a plan's tasks if `job` is given"
        remedy = "let its `run` take `tasks`, see `cqs.engines`"
        raise OptionError.of("engine", rule, f"{type(engine).__name__}, which can only run all", remedy)
    if not isinstance(out, str | os.PathLike):
        return
    directory, place = job.directory.path, Path(os.path.realpath(out))
    if is_in(place, directory) or is_in(directory, place):
        rule = "not be `out`, nor be in it or contain it"
        raise OptionError.of("job", rule, os.fspath(out), "give a directory of its own")


@contextmanager
def abandoned_on_error(output: Output) -> Iterator[Output]:
    """Abandon the output if anything fails inside, so that nothing is left that looks complete."""
    try:
        yield output
    except BaseException:
        output.abandon()
        raise
