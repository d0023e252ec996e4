"""`cqs.attention_map`: how much queries attend to keys, at any resolution."""

from collections.abc import Callable, Iterable
from concurrent.futures import Executor
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, Never

import numpy as np

import cqs.api
from cqs.backend.amx import without_amx
from cqs.backend.arrays import is_tensor, namespace_of, without_gradients
from cqs.backend.cuda import arrays_device
from cqs.backend.dlpack import borrowed
from cqs.backend.interrupts import restoring_settings
from cqs.call import budget_beside
from cqs.caller_warnings import warn_caller
from cqs.checks import check_inputs, check_names, check_places
from cqs.engines import Engine, as_engine, concurrency
from cqs.errors import refuse_unknown
from cqs.events import Emit
from cqs.graphs import hidden_from_checkpoints, untraced
from cqs.kernels.numba.kernel import uses_amx
from cqs.kernels.recomputed_weights import large_rows
from cqs.labelled_axes import check_labelled_axes
from cqs.maps.adder import MapAdder
from cqs.maps.bins import Bins
from cqs.maps.budget import BinSizes, MapCandidate
from cqs.maps.worker import MapWorker
from cqs.masks import Mask
from cqs.problem import AttentionProblem
from cqs.progress import Progress, Report, counting, reporting
from cqs.schedule import Plan, Scheduler, Setting
from cqs.scores import ALiBi, Relative, Scores, checked_sink_logits, numbers_of, with_numbers
from cqs.second_pass.budget import fastest_within, plan_without_budget
from cqs.second_pass.checks import MOST_SUM, check_lse, chosen_kernel
from cqs.second_pass.lse_rounding import dummy_values, has_rows, is_coarse, rounding_errors
from cqs.sources import ArrayInput, Input, like_of, opened_input
from cqs.sources.arrays import with_swept
from cqs.types import Array, Floats, InputLike

__all__ = ["attention_map"]


@untraced
@restoring_settings
def attention_map(
    q: InputLike,
    k: InputLike,
    lse: Array | None = None,
    *,
    rows: int | Iterable[int] = 256,
    columns: int | Iterable[int] = 256,
    workers: int | None = None,
    memory: int | str | None = None,
    mask: Mask | Array | None = None,
    is_causal: bool = False,
    scale: float | None = None,
    softcap: float | None = None,
    bias: Array | ALiBi | Relative | None = None,
    score_mod: Callable[..., Array] | None = None,
    sink_logits: Array | None = None,
    kernel: str = "auto",
    engine: Engine | Executor | None = None,
    strategy: str = "auto",
    progress: Progress = None,
    on_event: Emit = None,
    **unknown: Never,
) -> Array:
    r"""Return how much the queries of each bin attend to the keys of each bin: attention weights at any resolution.

    Queries and keys are cut into bins of consecutive tokens. An entry of the map is the total weight that a query of
    one bin gives to the keys of another, averaged over the queries. The result is exact. It is computed in independent
    tasks, as in attention. No T x S array is allocated, unless the map has that size.

    Parameters
    ----------
    q, k : array or path, `(*B, H, T, D)` and `(*B, G, S, D)`
        Queries and keys, as for `cqs.attention`.
    lse : array, `(*B, H, T)`, optional
        Log-sum-exp that `cqs.attention` returned for them with `return_lse=True`. By default, it is computed by
        attention with dummy values.
    rows, columns : int or sequence of int
        Number of bins for queries and for keys, whose sizes differ by at most 1, or the first token of each bin,
        starting with 0, for example to make each sentence a bin. With T and S, or more, the map has every single
        weight.
    workers : int, optional
        W, as for `cqs.attention_backward`.
    memory : int or str, optional
        Maximum number of bytes to hold beyond the caller's arrays, as in "2 GiB". It covers the map and its sums, the
        log-sum-exps if they are computed here, data read from files, and blocks of scores.
    mask, is_causal, scale, softcap, bias, score_mod, sink_logits
        As for `cqs.attention`. Sink logits are included in `lse`, and only used if that is computed here, or is huge.
        The weight of the sinks is missing in the sums of the rows.
    kernel : {"auto", "numba", "blockwise"}
        What sums the weights: compiled loops, for NumPy arrays and tensors in main memory, or array code for any
        library. "auto" picks compiled loops where they apply, if Numba is installed. They pass a `score_mod` on to
        array code. The log-sum-exp is computed by the default kernel of `cqs.attention`; if scores are large and this
        is "blockwise", then once more by that.
    engine : Engine or Executor, optional
        Engine that runs the tasks; by default, threads of this machine.
    strategy : {"auto", "cqs", "tiles", "ring", "tree"}
        How the score matrix is cut into tasks. "ring" and "tree" take no `memory`.
    progress : bool or callable, optional
        As for `cqs.attention`: whether to show a progress bar, or a function of (tasks done, total tasks). If `lse` is
        computed here, that has a bar of its own, and its tasks are not counted.
    on_event : callable, optional
        Function that is called with the `cqs.events.Event` of each task and kernel call. Reads are not reported.

    Returns
    -------
    array, `(*B, H, rows, columns)`
        Map in float32, or float64 for float64 inputs, of the library of q and k. Each row sums to 1, except for the
        weight of sinks and for queries that see no key. The mean over rows, weighted by their sizes, is the attention
        that keys receive.

    Raises
    ------
    ShapeError, DTypeError, OptionError, BackendError, BudgetError, QuorumError
        If the arguments are invalid. Nothing has been computed then, with one exception: log-sum-exps of 8192 or more,
        as under a bias of -1e9, need more memory, which is only known when they are.

    Warns
    -----
    RuntimeWarning
        If a row sums to more than 1.1 with the given `lse`, or to NaN although `lse` has none. Smaller sums may be
        right, and get no warning.

    Notes
    -----
    *Cost.* 2 T S D operations and T S exponentials per head, half if causal. Twice as many without `lse`. Blocks
    take a few MiB per thread. Sums are accumulated in float64: 8 bytes for each number of the map, and for the
    part of the map that each task in flight adds to.

    *Numerics.* Scores are computed again, so for scores of size s, weights have an error of s units in the last place.
    With scores in the millions, rows of float32 may be far from summing to 1. Compiled loops give NaN for a weight
    above e^41, as from a wrong `lse`. In a row whose `lse` is NaN, they give 0 for scores of -inf, or near
    the lowest number.

    *Determinism.* A given plan yields a bitwise identical map for any number of threads and any order of tasks.

    Examples
    --------
    >>> import numpy as np, cqs
    >>> q, k = np.random.default_rng(0).standard_normal((2, 4, 1000, 16), dtype=np.float32)
    >>> weights = cqs.attention_map(q, k, rows=10, columns=10, is_causal=True)
    >>> weights.shape, bool(np.allclose(weights.sum(axis=-1), 1)), float(weights[0, 3, 4])
    ((4, 10, 10), True, 0.0)
    """
    refuse_unknown(attention_map, unknown)
    reported = reporting(progress, on_event)
    check_inputs(q=q, k=k)
    check_places(q=q, k=k, lse=lse)
    check_labelled_axes(q, k, mask)
    check_names(kernel=kernel, strategy=strategy)
    q, k, lse, numbers, sink_logits, scale, softcap = without_gradients(
        q=q, k=k, lse=lse, bias=numbers_of(bias), sink_logits=sink_logits, scale=scale, softcap=softcap
    )
    runner = as_engine(engine, q)
    rule: dict[str, Any] = {"mask": mask, "is_causal": is_causal, "scale": scale}
    of_tensors = is_tensor(q)  # as the caller's functions of scores then expect
    (q, k, lse, numbers, sink_logits, _), hand_out = borrowed(
        by_cupy=False, by_numpy=True, q=q, k=k, lse=lse, bias=numbers, sink_logits=sink_logits,
        out=None,
    )  # fmt: skip
    bias = with_numbers(bias, numbers)
    with hidden_from_checkpoints(), ExitStack() as stack:
        inputs = {name: stack.enter_context(opened_input(name, x)) for name, x in (("q", q), ("k", k))}
        problem = AttentionProblem.of(inputs["q"], inputs["k"], inputs["k"], **rule)
        like, xp = like_of(inputs["q"]), namespace_of(**{name: like_of(x) for name, x in inputs.items()})
        stack.enter_context(arrays_device(like))
        bins = Bins.of("rows", rows, problem.n_queries), Bins.of("columns", columns, problem.n_keys)
        scores = Scores.of(problem, like, softcap, bias, score_mod, of_tensors=of_tensors)
        if sink_logits is not None:
            checked_sink_logits(sink_logits, problem, like)
        if is_given := lse is not None:
            check_lse(lse, problem, like)
        setting = _setting(runner, like, scores, kernel)
        scheduler = Scheduler(workers, strategy, memory, with_swept(setting, problem, bias))
        planning = partial(_plan, problem, scheduler, inputs, bins, computes_lse=lse is None)
        plan, held = planning(has_rest=False)
        options: dict[str, Any] = {"softcap": softcap, "bias": bias, "sink_logits": sink_logits, "engine": runner}
        options["score_mod"] = None if scores is None else scores.score_mod
        if lse is None:
            with budget_beside(memory, held, "to compute the log-sum-exps") as left:
                cut: dict[str, Any] = {"workers": workers, "strategy": strategy} if left is None else {"memory": left}
                attend = partial(cqs.api.attention, q, k, dummy_values(problem, like), **rule, **options, **cut)
                lse = _lse(partial(attend, progress=progress is True), plan, kernel)
        rest = None
        if is_coarse(lse):
            plan, held = planning(has_rest=True)
            as_lse_was_rounded = nullcontext() if is_given else without_amx()
            with budget_beside(memory, held, "for the huge log-sum-exps") as left, as_lse_was_rounded:
                errors = rounding_errors(problem, q, k, lse, workers=workers, memory=left, kernel=kernel, **options)
            rest = ArrayInput(errors[..., None])
        read = inputs["q"], inputs["k"], ArrayInput(lse[..., None])
        worker = MapWorker(problem, *read, bins, scores, plan.grain, rest=rest, kernel=plan.setting.kernel)
        weights = _run(runner, plan, worker, stack.enter_context(reported))  # only now: one bar is shown at a time
        if is_given and rest is None:  # huge scores have sums far from 1 anyway
            _warn_of_sums(weights, lse)
        return hand_out(xp.asarray(weights, device=like.device))


def _lse(attend: Callable[..., Any], plan: Plan, kernel: str) -> Array:
    """Compute the log-sum-exp by the fastest kernel. Large scores have to be rounded as the map's `kernel` does it."""
    lse = attend(return_lse=True)[1]
    is_unlike = kernel == "blockwise" or (plan.setting.kernel == "numba" and uses_amx(plan.problem.dtype))
    if not is_unlike or not has_rows(large_rows, lse):
        return lse
    del lse  # which a budget does not count twice
    with without_amx():
        return attend(return_lse=True, kernel=kernel)[1]


def _run(engine: Engine, plan: Plan, worker: MapWorker, report: Report) -> Floats:
    """Run the tasks of a plan, and return the map."""
    adder = MapAdder(plan, worker.bins)
    report.start(plan, effort=0.5)  # one of the two products
    run: Any = engine.run  # engines pass on whatever the worker returns
    run(plan, replace(worker, emit=report.emit), counting(report, len(plan), adder.add))
    return adder.result()


def _warn_of_sums(weights: Floats, lse: Array) -> None:
    """Warn if the sums of a map show that the log-sum-exp belongs to other scores."""
    with np.errstate(all="ignore"):
        sums = weights.sum(axis=-1)
        most = np.fmax.reduce(sums, axis=None, initial=0)
        if np.isnan(sums).any() and namespace_of(lse=lse).max(lse) < np.inf:  # NaN in q or k would be in `lse`, too
            most = np.nan
    if not most <= MOST_SUM:
        message = f"`lse` does not fit these scores: a row of the map sums to {most:.3g}, not to 1; "
        message += "repeat the options of its call, such as `is_causal`, and never round it to 16 bits; "
        message += "or leave it out"
        warn_caller(message)


def _setting(engine: Engine, like: Array, scores: Scores | None, kernel: str) -> Setting:
    """Return the setting that the plan is made for."""
    name = chosen_kernel(kernel, namespace_of(q=like))
    name = name if scores is None or scores.score_mod is None else "blockwise"
    return Setting(kernel=name, changes_scores=scores is not None, **concurrency(engine, like))


def _plan(
    problem: AttentionProblem,
    scheduler: Scheduler,
    inputs: dict[str, Input],
    bins: tuple[Bins, Bins],
    *,
    computes_lse: bool,
    has_rest: bool,
) -> tuple[Plan, int]:
    """Return the plan, and the bytes that are held while attention computes log-sum-exps or their rounding errors."""
    rows, columns = map(BinSizes.of, bins)
    make = partial(MapCandidate, rows=rows, columns=columns, computes_lse=computes_lse, has_rest=has_rest)
    if scheduler.memory is None:
        return plan_without_budget(make, problem, scheduler, inputs), 0
    best = fastest_within(make, problem, scheduler, inputs)
    return best.plan(), best.bins_bytes + best.lse_bytes * has_rest
