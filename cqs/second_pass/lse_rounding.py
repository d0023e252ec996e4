"""Recovery of what rounding takes from very large log-sum-exps, for gradients, dropout and maps.

If a bias of -1e9 hides all n keys of a row, its log-sum-exp is -1e9 + log(n), which float32 rounds to -1e9. Weights
that are recomputed from that number are 1 instead of 1/n. Kernels know the rounding error, the `rest` of a `Partial`,
but `cqs.attention` does not return it. So such rows are computed again. Kernels for CuPy have no `rest`. There, the
rounded number is subtracted from all scores, and the log-sum-exp of the differences is the error.
"""

from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from math import prod
from typing import Any

from cqs.backend.arrays import dtype_of, is_cupy, namespace_of, on_host, plain_arithmetic
from cqs.call import prepare_call
from cqs.engines import Engine
from cqs.kernels.recomputed_weights import coarse_rows
from cqs.masks.chosen_queries import ChosenQueries
from cqs.partial import LogSum
from cqs.problem import AttentionProblem
from cqs.schedule.task import even_cuts
from cqs.scores import ALiBi, Relative
from cqs.tiler import Tiler
from cqs.types import Array
from cqs.worker import Worker

__all__ = ["BYTES_PER_ROW", "RowsOf", "dummy_values", "has_rows", "is_coarse", "is_lost_in_rounding", "rounding_errors"]

RowsOf = Callable[[Array], Array]  # takes log-sum-exps, and returns which of them it chooses
BYTES_PER_ROW = 80  # most that `rounding_errors` holds for each log-sum-exp beside its call of attention; 65 measured
_NEARLY = 0.99  # an error may exceed half of the distance between numbers by 1 %
_AT_ONCE = 1 << 16  # log-sum-exps that are looked at; budgets do not count temporary arrays of that size


def is_coarse(lse: Array) -> bool:
    """Whether there are `coarse_rows`."""
    return has_rows(coarse_rows, lse)


def is_lost_in_rounding(errors: Array, lse: Array) -> Array:
    """Return which log-sum-exps can have these rounding errors."""
    return lse + _NEARLY * errors == lse


def has_rows(rows_of: RowsOf, lse: Array) -> bool:
    """Whether a function chooses any row."""
    xp = namespace_of(lse=lse)
    return any(bool(xp.any(rows_of(part))) for part in _parts(lse))


def _parts(x: Array) -> Iterator[Array]:
    """Yield views of an array that are small enough to be looked at together."""
    size = prod(x.shape[1:])
    if size > _AT_ONCE:
        yield from (part for i in range(x.shape[0]) for part in _parts(x[i, ...]))
    else:
        yield from (x[cut.start : cut.stop, ...] for cut in even_cuts(x.shape[0], _AT_ONCE // max(size, 1)))


def rounding_errors(
    problem: AttentionProblem,
    q: Any,
    k: Any,
    lse: Array,
    *,
    softcap: float | None,
    bias: Array | ALiBi | Relative | None,
    score_mod: Callable[..., Array] | None,
    engine: Engine | Executor | None,
    workers: int | None = None,
    sink_logits: Array | None = None,
    memory: int | str | None = None,
    kernel: str = "auto",
    rows_of: RowsOf = coarse_rows,
) -> Array:
    """Return the exact log-sum-exps minus the given ones where these are coarse, and 0 elsewhere.

    Parameters
    ----------
    problem : AttentionProblem
        Problem of q and k, which gives mask and scale.
    q, k : array or path
        Queries and keys, as for `cqs.attention`.
    lse : array, `(*B, H, T)`
        Log-sum-exps. A row gets 0 if the call gives another number. Further keys or sinks that they include, and
        that are lost in rounding, cannot be noticed.
    softcap, bias, score_mod, engine, workers, sink_logits, memory
        As for `cqs.attention`. With `memory`, `workers` is ignored.
    kernel : str
        Kernel that the caller has chosen for the weights. Another one would round scores differently.
    rows_of : function
        Function of `lse` that returns which rows count as coarse.

    Returns
    -------
    array, `(*B, H, T)`
        Errors in the dtype of `lse`. They take 2 S D operations for each head of a query that has a coarse row.
    """
    xp, coarse = namespace_of(lse=lse), rows_of(lse)
    seeing = ChosenQueries(on_host(xp.any(coarse, axis=-2, keepdims=True)).astype(bool))
    mask = seeing if problem.mask.hides_nothing else problem.mask & seeing

    def computed(score_mod: Callable[..., Array] | None, sink_logits: Array | None) -> LogSum:
        with prepare_call(
            q, k, dummy_values(problem, lse), mask=mask, is_causal=False, scale=problem.scale,
            workers=workers if memory is None else None,
            softcap=softcap, bias=bias, score_mod=score_mod, sink_logits=sink_logits, backend=None, devices=None,
            kernel=kernel, engine=engine, strategy="auto", return_lse=True, out=None, memory=memory,
        ) as call:  # fmt: skip
            tiler = Tiler(call.plan, call.target.open(), call.sink_logits)
            call.engine.run(call.plan, Worker.of(call.plan, call.source, call.scores), tiler.add)
            total = tiler.result()
            return LogSum(call.hand_out(total.lse), call.hand_out(total.rest))

    if is_cupy(xp):
        shift = xp.where(coarse, lse, xp.zeros_like(lse))
        rest = computed(_shifted(score_mod, shift), None).lse
        if sink_logits is not None:
            rest = xp.logaddexp(rest, sink_logits.astype(lse.dtype)[..., None] - shift)
        return xp.where(coarse & (shift + rest == lse), rest, xp.zeros_like(rest))
    again, rest = computed(score_mod, sink_logits)
    with plain_arithmetic():
        rest = (again - lse) + rest  # another plan may round a near tie the other way
        is_same = (again == lse) | is_lost_in_rounding(rest, lse)
    return xp.where(coarse & is_same, rest, xp.zeros_like(rest))


def _shifted(score_mod: Callable[..., Array] | None, shift: Array) -> Callable[..., Array]:
    """Return a `score_mod` that applies another one, and then subtracts a number for each query, `(*B, H, T)`."""
    of_entries = shift.reshape(-1, *shift.shape[-2:])

    def shifted(scores: Array, b: int, h: int, q_idx: Array, k_idx: Array) -> Array:
        if score_mod is not None:  # a wider result is rounded first, as it is for the weights
            scores = score_mod(scores, b, h, q_idx, k_idx).astype(scores.dtype, copy=False)
        return scores - of_entries[b, h][q_idx]

    return shifted


def dummy_values(problem: AttentionProblem, like: Array) -> Array:
    """Return values of width 1, for computing only the log-sum-exp of attention.

    They are not 0, since blocks whose results are all too small for AMX are computed again.
    """
    xp, shape = namespace_of(like=like), (*problem.input_shapes["k"][:-1], 1)
    ones = xp.ones((1,) * len(shape), dtype=dtype_of(xp, problem.dtype), device=like.device)
    return xp.broadcast_to(ones, shape)
