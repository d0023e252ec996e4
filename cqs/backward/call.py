"""`cqs.attention_backward`: the gradients of attention."""

from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from math import prod
from typing import Any, Literal, Never, Unpack, overload

import numpy as np

from cqs.backend.arrays import namespace_of, without_gradients
from cqs.backend.cuda import arrays_device
from cqs.backend.dlpack import borrowed
from cqs.backend.interrupts import restoring_settings
from cqs.backward.adder import GradientAdder
from cqs.backward.bias import BiasShape
from cqs.backward.budget import BackwardCandidate
from cqs.backward.candidate import plan_gradients
from cqs.backward.gradients import Gradients, GradientsWithBias, Wanted
from cqs.backward.heads import Differentiate, differentiate_heads
from cqs.backward.into import checked_into
from cqs.backward.large_scores import corrected
from cqs.backward.numba import differentiate_compiled
from cqs.backward.source import GradientSource, check_dlse
from cqs.backward.unfit_lse import warn_of_incomplete_lse, warn_of_unfit_lse
from cqs.backward.worker import GradientWorker
from cqs.call import budget_beside
from cqs.checks import check_inputs, check_names, check_places, true_or_false
from cqs.engines import Engine, as_engine, concurrency
from cqs.errors import DTypeError, OptionError, ShapeError, refuse_unknown
from cqs.events import Emit
from cqs.graphs import hidden_from_checkpoints, untraced
from cqs.labelled_axes import check_labelled_axes
from cqs.masks import Mask
from cqs.options import Options
from cqs.problem import AttentionProblem, dtype_name
from cqs.progress import Progress, Report, counting, reporting
from cqs.schedule import Plan, Scheduler, Setting
from cqs.scores import ALiBi, Relative, Scores, numbers_of, with_numbers
from cqs.scores.score_mod_gradients import check_differentiable
from cqs.second_pass.checks import check_lse, chosen_kernel
from cqs.second_pass.lse_rounding import BYTES_PER_ROW, RowsOf, rounding_errors
from cqs.sources import ArrayInput, Input, like_of, open_inputs, opened_input
from cqs.sources.arrays import with_swept
from cqs.types import Array, InputLike

__all__ = ["attention_backward"]

_KERNELS: dict[str, Differentiate] = {"numba": differentiate_compiled, "blockwise": differentiate_heads}


class _Options(Options, total=False):
    score_mod: Callable[..., Array] | None
    dlse: Array | None
    is_complete: bool
    check_weights: bool
    return_dk: bool
    return_dv: bool
    into: Sequence[Array] | None
    progress: Progress


@overload
def attention_backward(
    dout: InputLike,
    q: InputLike,
    k: InputLike,
    v: InputLike,
    out: InputLike,
    lse: Array,
    *,
    return_dbias: Literal[False] = ...,
    **options: Unpack[_Options],
) -> Gradients: ...
@overload
def attention_backward(
    dout: InputLike,
    q: InputLike,
    k: InputLike,
    v: InputLike,
    out: InputLike,
    lse: Array,
    *,
    return_dbias: Literal[True],
    **options: Unpack[_Options],
) -> GradientsWithBias: ...
@overload
def attention_backward(
    dout: InputLike,
    q: InputLike,
    k: InputLike,
    v: InputLike,
    out: InputLike,
    lse: Array,
    *,
    return_dbias: bool,
    **options: Unpack[_Options],
) -> Gradients | GradientsWithBias: ...
@untraced
@restoring_settings
def attention_backward(
    dout: InputLike,
    q: InputLike,
    k: InputLike,
    v: InputLike,
    out: InputLike,
    lse: Array,
    *,
    dlse: Array | None = None,
    is_complete: bool = False,
    check_weights: bool = True,
    workers: int | None = None,
    memory: int | str | None = None,
    mask: Mask | Array | None = None,
    is_causal: bool = False,
    scale: float | None = None,
    softcap: float | None = None,
    bias: Array | ALiBi | Relative | None = None,
    score_mod: Callable[..., Array] | None = None,
    kernel: str = "auto",
    engine: Engine | Executor | None = None,
    strategy: str = "auto",
    return_dk: bool = True,
    return_dv: bool = True,
    return_dbias: bool = False,
    into: Sequence[Array] | None = None,
    progress: Progress = None,
    on_event: Emit = None,
    **unknown: Never,
) -> Gradients | GradientsWithBias:
    r"""Return the gradients of q, k and v, given the gradient of the output: the backward pass of `cqs.attention`.

    The result is exact. The work is cut into independent tasks, as in the forward pass. A task reads only its own
    queries, keys and values, and the output, output gradient and log-sum-exp of its queries. No T x S array is
    allocated, except for the gradient of a bias of that size.

    Parameters
    ----------
    dout : array or path, `(*B, H, T, E)`
        Gradient of the loss with respect to the output, in q's dtype or the accumulator dtype.
    q, k, v : array or path, `(*B, H, T, D)`, `(*B, G, S, D)` and `(*B, G, S, E)`
        Inputs of `cqs.attention`.
    out : array or path, `(*B, H, T, E)`
        Output of `cqs.attention`. For 16-bit inputs, let it write to an `out` of float32. A rounded output can make dq
        useless if keys and values have offsets of a few times their spread.
    lse : array, `(*B, H, T)`
        Log-sum-exp that `cqs.attention` returned with `return_lse=True`. It includes sink logits.
    dlse : array, `(*B, H, T)`, optional
        Gradient of the loss with respect to `lse`, if the loss depends on it, for example because partial results are
        merged. By default 0.
    is_complete : bool
        Whether `lse` is that of these keys alone, without keys of another call or sink logits beyond ±100. Weights of
        large scores can then be normalised again. That makes dq far more accurate by array code or with AMX, if keys
        have a large offset in common. Without it, AMX takes a further pass, and corrects only some of those rows.
    check_weights : bool
        Whether to look for signs that `lse` was computed with other options; see Warns.
    workers : int, optional
        W, as for `cqs.attention`. It may differ from the forward pass. Threads share the key heads of a task, so the
        default is larger if there are many more threads than key heads. If neighbouring queries of a long sequence see
        few keys, as under a window, the default may be groups of queries, each with only the keys that it sees.
    memory : int or str, optional
        Maximum number of bytes to hold beyond the caller's arrays, as in "2 GiB". It covers gradients, results of
        tasks, data read from files, and blocks of scores. Workers, heads per task, block size and threads are chosen to
        fit.
    mask, is_causal, scale, softcap, bias
        Those of the forward pass. Others give wrong gradients, which only some calls warn of. For the gradient of sink
        logits, see `cqs.backward.sink_logits_backward`.
    score_mod : function, optional
        As for `cqs.attention`, but always called with tensors of PyTorch, which differentiates it. Array code computes
        its gradients, block by block.
    kernel : {"auto", "numba", "blockwise"}
        Implementation: compiled loops, for NumPy arrays and tensors in main memory, or array code for any library.
        "auto" picks compiled loops where they apply, if Numba is installed.
    engine : Engine or Executor, optional
        Engine that runs the tasks; by default, threads of this machine.
    strategy : {"auto", "cqs", "tiles", "ring", "tree"}
        How the score matrix is cut into tasks.
    return_dk, return_dv : bool
        Whether to compute dk and dv. One that is left out is None, and saves its memory and 2 T S D or 2 T S E
        operations.
    return_dbias : bool
        Whether to return the gradient of the bias as well. The bias must then be an array or a `Relative`. Within a
        task, heads that share a bias are computed by a single thread.
    into : three or four NumPy arrays, optional
        Arrays that dq, dk and dv are written to, and that are returned: float32, or float64 for float64 inputs. They do
        not count towards `memory`, so memory maps allow gradients that are larger than the machine's memory. Their
        contents are undefined if the call fails. Not for inputs on a GPU, nor if dk or dv is left out. With
        `return_dbias`, a fourth array of that dtype may take the gradient of the bias.
    progress : bool or callable, optional
        As for `cqs.attention`: whether to show a progress bar, or a function of (tasks done, total tasks).
    on_event : callable, optional
        Function that is called with the `cqs.events.Event` of each task and kernel call. Reads are not reported.

    Returns
    -------
    Gradients or GradientsWithBias
        `dq`, `dk` and `dv`, with the shapes, dtype and library of q, k and v. With `return_dbias` also `dbias`, with
        the shape and dtype of the bias, or of the table of a `cqs.scores.Relative`. It is summed over the axes along
        which the bias was broadcast, and over all pairs that share a number of the table.

    Raises
    ------
    ShapeError, DTypeError, OptionError, BackendError, BudgetError, QuorumError
        If the arguments are invalid. Nothing has been allocated then. `return_dbias` without an array as `bias` raises
        an OptionError.

    Warns
    -----
    RuntimeWarning
        If weights sum to more than 1.1 with the given `lse`, as for a forgotten `is_causal` or window. Only the first
        16 and the last 4 queries of the first head are looked at, with at most 16 T keys, and only in calls without
        `softcap`, `bias` and `score_mod`. A mask must give each query at most 8 spans of keys by a rule, as windows,
        documents and padding do. q and k must be .npy files, or in main memory and computed as NumPy arrays.
        Also if `is_complete` makes cqs normalise weights whose sum is below 1 / 1.1, by more than rounding.

    Notes
    -----
    *Cost.* 2 T S (3 D + 2 E) operations per head, half if causal. Gradients are accumulated in float32, or in float64
    for float64 inputs. In addition, each task that runs has two results of about ((T + S) D + S E) / sqrt(W) numbers
    per head, and each thread some blocks of scores, unless `memory` sets a limit. The gradient of a bias takes as many
    numbers as the bias, and in each task as many as its tiles have.
    *Numerics.* Hidden pairs have no effect: NaN in a key does not reach the gradients of queries that do not see that
    key. Rows with a log-sum-exp of 8192 or more in magnitude (2^42 in float64), as under a bias of -1e9, are computed
    once more to recover its rounding error, for which `memory` needs about 100 bytes per row of the call. With `dlse`,
    `is_complete` or AMX, rows from 128 on (2^36) may take further passes, if `memory` has room for as much.
    *Determinism.* A given plan yields bitwise identical gradients for any number of threads and any order of tasks.

    References
    ----------
    Dao et al., *FlashAttention*, arXiv 2205.14135, algorithm 4.

    Examples
    --------
    >>> import numpy as np, cqs
    >>> q, k, v, dout = np.random.default_rng(0).standard_normal((4, 2, 300, 8))
    >>> out, lse = cqs.attention(q, k, v, is_causal=True, return_lse=True)
    >>> dq, dk, dv = cqs.attention_backward(dout, q, k, v, out, lse, is_causal=True)
    >>> step = 1e-6 * np.random.default_rng(1).standard_normal(q.shape)
    >>> rise = (dout * (cqs.attention(q + step, k, v, is_causal=True) - out)).sum()
    >>> bool(np.isclose(rise, (dq * step).sum(), rtol=1e-3))
    True
    """
    refuse_unknown(attention_backward, unknown)
    reported = reporting(progress, on_event)
    check_inputs(dout=dout, q=q, k=k, v=v, out=out)
    check_places(dout=dout, q=q, k=k, v=v, out=out, lse=lse, dlse=dlse)
    check_labelled_axes(q, k, mask, v=v, out=out, dout=dout)
    check_names(kernel=kernel, strategy=strategy)
    dout, q, k, v, out, lse, dlse, numbers, scale, softcap = without_gradients(
        dout=dout, q=q, k=k, v=v, out=out, lse=lse, dlse=dlse, bias=numbers_of(bias), scale=scale, softcap=softcap
    )
    is_asked = _is_dbias_asked(return_dbias, bias)
    wanted = _checked_flags(is_complete, check_weights, return_dk, return_dv, into)
    runner = as_engine(engine, q)
    (q, k, v, dout, lse, dlse, numbers, out), hand_out = borrowed(
        by_cupy=False, by_numpy=kernel in ("auto", "numba"), q=q, k=k, v=v, dout=dout, lse=lse, dlse=dlse,
        bias=numbers, out=out,
    )  # fmt: skip
    bias = with_numbers(bias, numbers)
    trained = bias if is_asked else None
    with hidden_from_checkpoints(), ExitStack() as stack:
        inputs = stack.enter_context(closing(open_inputs(q, k, v)))
        opened = {name: stack.enter_context(opened_input(name, x)) for name, x in (("dout", dout), ("out", out))}
        problem = AttentionProblem.of(inputs.q, inputs.k, inputs.v, mask=mask, is_causal=is_causal, scale=scale)
        like = like_of(inputs.q)
        stack.enter_context(arrays_device(like))
        _check_forward(problem, like, opened, lse, dlse)
        scores = Scores.of(problem, like, softcap, bias, score_mod, of_tensors=score_mod is not None)
        if scores is not None and scores.score_mod is not None:
            check_differentiable(scores.score_mod, like, problem)
        name = chosen_kernel(kernel, namespace_of(q=like))
        read = {"q": inputs.q, "k": inputs.k, "v": inputs.v, **opened}
        sums = None if into is None else checked_into(into, problem, read | _others(problem, lse, dlse, bias), trained)
        setting = _setting(runner, like, scores, name, sums is not None)
        scheduler = Scheduler(workers, strategy, memory, with_swept(setting, problem, bias))
        shape = BiasShape.of(bias, problem, isinstance(sums, GradientsWithBias)) if is_asked else None
        plan_for = partial(_plan, problem, scheduler, read, scores, shape, wanted)
        source = GradientSource(problem, inputs, **opened, lse=ArrayInput(lse[..., None]))
        worker = GradientWorker(problem, source, _KERNELS[name], scores, bias=shape, wanted=wanted)

        def errors_in(rows_of: RowsOf) -> Array:
            with budget_beside(memory, BYTES_PER_ROW * prod(lse.shape), "for the huge log-sum-exps") as left:
                return rounding_errors(
                    problem, q, k, lse, softcap=softcap, bias=bias, engine=runner, workers=workers, kernel=kernel,
                    score_mod=None if scores is None else scores.score_mod, memory=left, rows_of=rows_of,
                )  # fmt: skip

        plan, exact_dlse, rest = corrected(plan_for, errors_in, runner, worker, lse, dlse, is_complete)
        if check_weights and scores is None:
            warn_of_unfit_lse(source, lse, dlse)
        if check_weights and is_complete and rest is not None:
            warn_of_incomplete_lse(lse, rest)
        worker = replace(worker, source=source.with_rows(exact_dlse, rest), grain=plan.grain)
        gradients = _run(runner, plan, worker, stack.enter_context(reported), trained, sums)
        gradients = gradients._replace(**{name: None for name, is_wanted in wanted._asdict().items() if not is_wanted})
        n_given = len(sums or ())
        return type(gradients)(*(x if x is None or n < n_given else hand_out(x) for n, x in enumerate(gradients)))


def _run(
    engine: Engine,
    plan: Plan,
    worker: GradientWorker,
    report: Report,
    trained_bias: Any,
    into: Gradients | GradientsWithBias | None,
) -> Gradients | GradientsWithBias:
    """Run the tasks of a plan, and return the sums of their results."""
    captured = None if worker.scores is None else worker.scores.captured
    adder = GradientAdder(plan, like_of(worker.source.inputs.q), trained_bias, into, captured, worker.wanted)
    D, E = plan.problem.width, plan.problem.value_width
    report.start(plan, effort=(2 * D + E + sum(worker.wanted.widths(plan.problem))) / (D + E))  # relative to attention
    run: Any = engine.run  # engines pass on whatever the worker returns
    run(plan, replace(worker, emit=report.emit), counting(report, len(plan), adder.add))
    gradients = adder.result()
    if captured is not None:
        captured.keep()
    return gradients


def _checked_flags(is_complete: bool, check_weights: bool, return_dk: bool, return_dv: bool, into: object) -> Wanted:
    true_or_false("is_complete", is_complete, "True says that `lse` has no other keys and no huge sinks")
    true_or_false("check_weights", check_weights, "False leaves out the warning of an `lse` that does not fit")
    for name, x in (("k", return_dk), ("v", return_dv)):
        if not true_or_false(f"return_d{name}", x, f"False leaves out the gradient of {name}") and into is not None:
            rule = f"be left out with `return_d{name}=False`"
            raise OptionError.of("into", rule, type(into).__name__, "the other gradients are returned")
    return Wanted(bool(return_dk), bool(return_dv))


def _is_dbias_asked(return_dbias: bool, bias: Array | ALiBi | Relative | None) -> bool:
    """Return whether the gradient of the bias is asked for, and check that the bias has one."""
    is_asked = true_or_false("return_dbias", return_dbias, "True asks for the gradient of `bias`")
    if is_asked and not hasattr(numbers_of(bias), "shape"):
        rule, remedy = "be given with a `bias` that is an array", "leave it out, or give one or a `cqs.scores.Relative`"
        raise OptionError.of("return_dbias", rule, f"bias={bias!r}", remedy)
    return is_asked


def _setting(engine: Engine, like: Array, scores: Scores | None, kernel: str, has_into: bool) -> Setting:
    """Return the setting that the plan is made for."""
    is_differentiated = scores is not None and scores.score_mod is not None
    return Setting(
        kernel=kernel, **concurrency(engine, like), changes_scores=scores is not None,
        differentiates_scores=is_differentiated, output="given" if has_into else "new",
    )  # fmt: skip


def _plan(
    problem: AttentionProblem,
    scheduler: Scheduler,
    read: dict[str, Input],
    scores: Scores | None,
    bias: BiasShape | None,
    wanted: Wanted,
    has_rest: bool,
) -> Plan:
    """Return the plan; see `plan_gradients` and `BackwardCandidate` for the arguments."""
    heads_differ = any(prod(x.lead[-1:]) > 1 for x in (problem.mask, scores) if x is not None)
    make = partial(BackwardCandidate, wanted=wanted, has_rest=has_rest, heads_differ=heads_differ)
    return plan_gradients(make, problem, scheduler, read, bias)


def _others(problem: AttentionProblem, lse: Array, dlse: Array | None, bias: Any) -> dict[str, Input]:
    """Return the arrays in memory that are read beside q, k, v, the output and its gradient, by name."""
    arrays = {"lse": lse, "dlse": dlse, "bias": numbers_of(bias)}
    arrays |= {f"mask[{n}]": x for n, x in enumerate(problem.mask.arrays)}
    return {name: ArrayInput(x) for name, x in arrays.items() if isinstance(x, np.ndarray)}


def _check_forward(
    problem: AttentionProblem, like: Array, opened: dict[str, Input], lse: Array, dlse: Array | None
) -> None:
    """Check that output, log-sum-exp and their gradients match the problem."""
    allowed = sorted({problem.dtype, problem.accumulator_dtype})
    for name, x in opened.items():
        if tuple(x.shape) != problem.out_shape:
            remedy = "give what `cqs.attention` returned"
            raise ShapeError.of(name, f"have shape {problem.out_shape}", tuple(x.shape), remedy)
        if dtype_name(x) not in allowed:
            raise DTypeError.of(name, f"be of type {' or '.join(allowed)}", dtype_name(x), "convert it first")
    namespace_of(q=like, **{name: like_of(x) for name, x in opened.items()})
    check_lse(lse, problem, like)
    if dlse is not None:
        check_dlse(dlse, lse)
