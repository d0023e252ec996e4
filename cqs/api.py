"""The main functions: `attention`, and `plan`, which shows how `attention` would run."""

import os
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from contextlib import closing
from typing import Literal, Never, Unpack, overload

from cqs.backend import Device
from cqs.backend.interrupts import restoring_settings
from cqs.call import abandoned_on_error, prepare_call
from cqs.engines import Engine
from cqs.errors import DTypeError, refuse_unknown
from cqs.events import Emit
from cqs.graphs import hidden_from_checkpoints, untraced
from cqs.masks import Mask
from cqs.options import Options
from cqs.progress import Progress, counting, reporting
from cqs.schedule import Plan
from cqs.scores import ALiBi, Relative
from cqs.shortcut import with_shortcut
from cqs.sources import Output, ShapeInput
from cqs.tiler import Tiler
from cqs.types import Array, InputLike
from cqs.worker import Worker

__all__ = ["JobPath", "attention", "plan"]

type OutputLike = Array | str | os.PathLike[str] | Output | None
type JobPath = str | os.PathLike[str]


class _Options(Options, total=False):
    score_mod: Callable[..., Array] | None
    sink_logits: Array | None
    backend: Literal["numpy", "cupy"] | None
    devices: Sequence[int | Device] | None
    out: OutputLike
    job: JobPath | None
    progress: Progress


@overload
def attention(
    q: InputLike, k: InputLike, v: InputLike, *, return_lse: Literal[False] = ..., **options: Unpack[_Options]
) -> Array: ...
@overload
def attention(
    q: InputLike, k: InputLike, v: InputLike, *, return_lse: Literal[True], **options: Unpack[_Options]
) -> tuple[Array, Array]: ...
@overload
def attention(
    q: InputLike, k: InputLike, v: InputLike, *, return_lse: bool, **options: Unpack[_Options]
) -> Array | tuple[Array, Array]: ...
@untraced
@restoring_settings
@with_shortcut
def attention(
    q: InputLike,
    k: InputLike,
    v: InputLike,
    *,
    workers: int | None = None,
    memory: int | str | None = None,
    mask: Mask | Array | None = None,
    is_causal: bool = False,
    scale: float | None = None,
    softcap: float | None = None,
    bias: Array | ALiBi | Relative | None = None,
    score_mod: Callable[..., Array] | None = None,
    sink_logits: Array | None = None,
    backend: Literal["numpy", "cupy"] | None = None,
    devices: Sequence[int | Device] | None = None,
    kernel: str = "auto",
    engine: Engine | Executor | None = None,
    strategy: str = "auto",
    return_lse: bool = False,
    out: OutputLike = None,
    job: JobPath | None = None,
    progress: Progress = None,
    on_event: Emit = None,
    **unknown: Never,
) -> Array | tuple[Array, Array]:
    r"""Compute exact attention, :math:`\mathrm{softmax}(\mathrm{scale} \cdot q k^\top)\, v`, in independent tasks.

    By default, the scores are computed in blocks, so memory grows with T and S, and not with T x S. In the shapes
    below, `*B` stands for any number of batch dimensions, H for query heads, G for key/value heads, T for queries, S
    for keys, D for the width of queries and keys, and E for the width of values.

    Parameters
    ----------
    q : array or path, `(*B, H, T, D)`
        Queries, in float16, bfloat16, float32 or float64: an array of NumPy, PyTorch, JAX, CuPy or another array-API
        library, an array on disk (Zarr, h5py, or anything with a shape, a NumPy dtype and slices), or the path of a
        `.npy` file or a Zarr array. NumPy arrays may be read-only and have any strides.
    k, v : array or path, `(*B, G, S, D)` and `(*B, G, S, E)`
        Keys and values, of the same library, device and dtype as q. H must be a multiple of G: query heads h*H/G to
        (h+1)*H/G - 1 share key head h (grouped-query attention). E may differ from D, and S from T.
    workers : int, optional
        Number of tasks, W, that the tokens are cut into. The result is the same for every W, up to rounding. W may
        exceed T, but with more than about T/256 tasks the call gets slower. The default is usually 1, and all threads
        share that task. Runs of minutes usually get 31 or more. If there are few queries and many keys, each CPU may
        get a task of its own. Large calls with 16 bits, files or `out` may be cut otherwise, to save memory. With
        `memory`, `devices` or an executor, W is chosen to suit them. There may be W tasks for each block of heads.
    memory : int or str, optional
        Maximum memory that the call may hold beyond the caller's arrays, in bytes or as text such as "256 MiB". This
        includes inputs read from disk, partial results, temporary blocks of the kernel, and the output unless `out` is
        given. Tasks, blocks and threads are chosen to fit. By default there is no limit. If NumPy or PyTorch would
        need more main memory than there is, the call is refused, except with an executor, which may be elsewhere.
    mask : Mask or array of bool, optional
        Which keys each query sees: a rule such as `cqs.masks.SlidingWindow(1024)`, or an array with at least two axes
        that broadcasts to `(*B, H, T, S)` and is True where the query sees the key. By default, every query sees every
        key.
    is_causal : bool
        Whether query i sees only the keys j <= i, aligned at the top left as in PyTorch. It cannot be given together
        with `mask`, which can itself include `cqs.masks.Causal()`.
    scale : float, optional
        Factor that scores are multiplied by; `1 / sqrt(D)` by default.
    softcap : float, optional
        Positive number c that limits the scores: they become `c * tanh(score / c)`.
    bias : array, ALiBi or Relative, optional
        Numbers added to the scores: an array with at least two axes that broadcasts to `(*B, H, T, S)`, or by distance
        `cqs.scores.ALiBi(slopes)` or `cqs.scores.Relative(table)`. It is converted to the dtype of the scores,
        which rounds large numbers such as times: subtract a constant first.
    score_mod : function, optional
        Function of (scores, b, h, q_idx, k_idx) that returns the new scores, as in PyTorch's FlexAttention. It is
        called with blocks, whose tokens need not be consecutive, and its answer for a pair must not depend on other
        pairs. If it does not use `b`, or `h`, a block may have the rows of several entries, or heads. These two are of
        type int. The others are arrays `(n, m)`, `(n, 1)` and `(m,)` of the inputs' library, or of CuPy with
        `backend="cupy"`. A function that needs torch tensors gets them, if necessary for `b` and `h` too. If it uses
        tensors that require gradients, call `cqs.autograd.attention`. Several threads call it at once, so it should
        store nothing. Scores are changed in the order scale, softcap, bias, score_mod, mask.
    sink_logits : array, optional
        Attention-sink logits as in GPT-OSS, which broadcast to `(*B, H)`: each adds one score without a value to the
        softmax of every query of its head. They are included in `lse`.
    backend : {"numpy", "cupy"}, optional
        Library that computes; by default that of the inputs. With "cupy", NumPy arrays and files are copied to a GPU
        part by part during the computation, and the result is copied back. CuPy arrays and torch tensors on a CUDA
        device are used where they are, without a copy.
    devices : sequence of int or Device, optional
        GPUs that NumPy arrays and files are copied to, as numbers together with `backend="cupy"`; by default the first.
        They share the tasks and do not communicate with each other. `memory` is then the limit for each GPU. By default
        it is 90% of the free memory of the GPU that has the least.
    kernel : {"auto", "numba", "numpy", "cudnn", "fused", "gemm", "blockwise", "reference"}
        Implementation that computes each task. "auto" takes the fastest one that supports the call. For NumPy arrays
        this is "numba" if Numba is installed, else "numpy"; the same holds for torch tensors in main memory. For CuPy
        arrays and `backend="cupy"` it is the first of "cudnn", "fused" and "gemm" that suits the call; a printed plan
        says which, and why. Other arrays get "blockwise". "reference" is the plain formula, which holds all scores in
        memory. "numba" is compiled; it passes a `score_mod` on to "numpy". Its first call in a process takes half a
        second longer, and 20 to 70 seconds if it has not been compiled for this type of processor before, either for
        float64 or for the other dtypes.
    engine : Engine or Executor, optional
        Engine or `concurrent.futures.Executor` that runs the tasks; by default the threads of this process, see
        `cqs.engines.LocalEngine`. It cannot be given if inputs are copied to a GPU.
    strategy : {"auto", "cqs", "tiles", "ring", "tree"}
        How the scores are divided into tasks. "cqs" uses a cyclic quorum set and requires T = S. "tiles" uses a grid;
        with `memory`, a block of queries then stays in memory while keys are streamed. "auto" takes "cqs" if T = S,
        else "tiles". If `workers` is not given, it may take "tiles" for T = S as well: with `memory` if that is
        predicted to be faster, with `job`, and to save memory in a large call. "ring" and "tree" are provided for
        comparison, without `memory`.
    return_lse : bool
        Whether to return the log-sum-exp of the scores as well.
    out : array or path, `(*B, H, T, E)`, optional
        Where to write the output. An array must have the dtype of q, or float32 for float16 and bfloat16 inputs, which
        saves a separate accumulator. Its contents are undefined if the call fails. A path must end in `.npy` or
        `.zarr`. The file appears when it is complete, and **replaces an existing one** without asking, unless an input
        is read from it, or it has only appeared during the call; then the call raises. The file has the dtype of q, or
        float32 for bfloat16. An array on disk (Zarr, h5py) gets each row once, and its `attrs["cqs"]` says whether it
        is complete.
    job : path, optional
        Directory that keeps the result of each task as soon as it is computed; created if it does not exist. After an
        interruption, the same call with the same `job` reuses these results, computes the rest, and returns the same
        output bit for bit. It may leave out `workers`, `strategy` and `kernel`, which are then taken from the job. A
        job that was begun with other inputs or options is refused. By default most long jobs have 31 tasks or more.
        It takes about as much disk space as the output in float32, or about sqrt(W) times as much with the strategy
        "cqs", which is usual if `workers` is given; with few queries and many keys, up to W times. The directory is not
        deleted at the end. Tasks can be shared between machines by `cqs.work`. Functions (`score_mod`, `Predicate`) are
        not supported. Arrays in memory must be NumPy arrays, or torch or JAX arrays on the CPU.
    progress : bool or callable, optional
        Whether to show a progress bar in the terminal, with rate and remaining time; or a function that is called with
        (tasks done, total tasks). Other output is not redirected, so it may share a line with the bar.
    on_event : callable, optional
        Function that is called with every `cqs.events.Event`, from any thread: reads, kernel calls, merges, retries.
        An exception that it raises cancels the call.

    Returns
    -------
    out : array, `(*B, H, T, E)`
        Output in the dtype of q, or the array given as `out`. For a path, it is a read-only memory map or a Zarr array.
        A query that sees no key gets 0.
    lse : array, `(*B, H, T)`
        Natural logarithm of the sum of the exponentials of the scores, only with `return_lse=True`. It is float32, or
        float64 for float64 inputs, and -inf for a query that sees no key and has no sink logit.

    Raises
    ------
    ShapeError, DTypeError, OptionError, BackendError, BudgetError, QuorumError
        If an argument is invalid. All are subclasses of `CQSError` and are raised before anything is allocated. The
        message names the argument, the rule, the value and the remedy. `score_mod` and `Predicate` are tried on some
        pairs first. What they return for others is checked when they are called.
    SourceError, OutputError
        If a file is damaged, changes during the run, or cannot be written. No output that looks complete is left
        behind. Changes of memory maps, and of h5py files that are open for writing, are not noticed.

    Notes
    -----
    *Cost.* 2 T S (D + E) floating-point operations per head, half of that if causal. Besides the output, there are up
    to two results for each task that runs, of about T E / sqrt(W) numbers per head. Small tasks run one per thread,
    large ones fewer at a time. Each thread holds at most 16 MiB of temporary blocks, or more if `softcap`, `bias` or
    `score_mod` change the scores. Output in float16 or bfloat16 needs float32 sums for incomplete rows. `cqs.plan`
    predicts the total. With `memory`, the total stays within that limit, or the call is refused.

    *Numerics.* Scores and sums are float32, or float64 for float64 inputs. NaN and infinity in the inputs propagate as
    in the formula: a NaN in a query affects its own row, a NaN in a key affects every row that sees the key, and a
    score of +inf gives NaN. Masked keys and other queries do not affect a row, except that they may change its last
    bits if they make a block be computed again. Numbers that are huge or not finite do that, and in the kernel "numpy"
    also rows with a score above about 80, or whose first keys all score below -5.

    *Determinism.* The same plan gives the same output bit for bit on the same type of processor, for any number of
    threads and any order of tasks. A task that runs out of memory and is divided may differ in its last bits.

    References
    ----------
    Vaswani et al., *Attention Is All You Need*, arXiv 1706.03762, for the formula.

    Bian and Somani, *CQS-Attention*, IEEE Access 13 (2025) 35527-35538, for the tasks.

    Examples
    --------
    >>> import numpy as np, cqs
    >>> rng = np.random.default_rng(0)
    >>> q, k, v = (rng.standard_normal((8, 1000, 64), dtype=np.float32) for _ in range(3))
    >>> cqs.attention(q, k, v, workers=7, is_causal=True).shape
    (8, 1000, 64)
    """
    refuse_unknown(attention, unknown)
    reported = reporting(progress, on_event)
    prepared = prepare_call(
        q, k, v, workers=workers, memory=memory, mask=mask, is_causal=is_causal, scale=scale, softcap=softcap,
        bias=bias, score_mod=score_mod, sink_logits=sink_logits, backend=backend, devices=devices, kernel=kernel,
        engine=engine, strategy=strategy, return_lse=return_lse, out=out, job=job, is_run=True,
    )  # fmt: skip
    with hidden_from_checkpoints(), prepared as call, reported as report:
        report.start(call.plan)
        with (
            abandoned_on_error(call.target.open()) as output,
            closing(Tiler(call.plan, output, call.sink_logits, report.emit, keeps_rest=False)) as tiler,
        ):
            worker = Worker.of(call.plan, call.source, call.scores, report.emit)
            call.engine.run(call.plan, worker, counting(report, len(call.plan), tiler.add))
            partial = tiler.result()
        result = call.hand_out(partial.out)
        return (result, call.hand_out(partial.lse)) if return_lse else result


def plan(
    q: InputLike | tuple[int, ...],
    k: InputLike | tuple[int, ...],
    v: InputLike | tuple[int, ...],
    *,
    workers: int | None = None,
    memory: int | str | None = None,
    mask: Mask | Array | None = None,
    is_causal: bool = False,
    scale: float | None = None,
    softcap: float | None = None,
    bias: Array | ALiBi | Relative | None = None,
    score_mod: Callable[..., Array] | None = None,
    sink_logits: Array | None = None,
    backend: Literal["numpy", "cupy"] | None = None,
    devices: Sequence[int | Device] | None = None,
    kernel: str = "auto",
    engine: Engine | Executor | None = None,
    strategy: str = "auto",
    return_lse: bool = False,
    out: OutputLike = None,
    job: JobPath | None = None,
    progress: Progress = None,
    on_event: Emit = None,
    dtype: str | None = None,
    **unknown: Never,
) -> Plan:
    """Return the plan that `attention` would run with the same arguments, without running it.

    Print the plan to see how the work is divided and how much memory it takes. The only data that is read is that of
    boolean masks.

    Parameters
    ----------
    q, k, v : array, path, or tuple of int
        Inputs as for `attention`, or their shapes, which stand for arrays in memory.
    workers, memory, mask, is_causal, scale, softcap, bias, score_mod, sink_logits
        As in `attention`.
    backend, devices, kernel, engine, strategy, return_lse, out, job
        As in `attention`.
    progress, on_event
        Without effect, so that both functions take the same options.
    dtype : str, optional
        Name of the dtype for inputs that are given as shapes; by default "float32". Other inputs must have it.

    Raises
    ------
    ShapeError, DTypeError, OptionError, BackendError, BudgetError, QuorumError, SourceError
        In the cases in which `attention` raises them before it computes anything. But a plan may need more memory than
        this machine has.

    Examples
    --------
    >>> import cqs
    >>> plan = cqs.plan(*[(8, 10_000, 64)] * 3, workers=7)
    >>> len(plan), plan.base, sum(plan.loads()) == 10_000**2
    (7, (0, 1, 3), True)
    >>> cqs.plan(*[(8, 100_000, 64)] * 3, memory="256 MiB").projected_bytes < 2**28
    True
    """
    refuse_unknown(plan, unknown)
    q, k, v = (ShapeInput(x, "float32" if dtype is None else dtype) if isinstance(x, tuple) else x for x in (q, k, v))
    prepared = prepare_call(
        q, k, v, workers=workers, memory=memory, mask=mask, is_causal=is_causal, scale=scale, softcap=softcap,
        bias=bias, score_mod=score_mod, sink_logits=sink_logits, backend=backend, devices=devices, kernel=kernel,
        engine=engine, strategy=strategy, return_lse=return_lse, out=out, job=job,
    )  # fmt: skip
    with prepared as call:
        if dtype is not None and dtype != call.plan.problem.dtype:
            rule, remedy = f"be that of the inputs, {call.plan.problem.dtype!r}", "to plan for another, give shapes"
            raise DTypeError.of("dtype", rule, repr(dtype), remedy)
        return call.plan
