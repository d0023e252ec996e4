"""Check of a result by computing some of its rows again in float64, with limited memory."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from os import PathLike
from typing import Any, cast

import numpy as np
from array_api_compat import is_array_api_obj, is_dask_array

from cqs.checks import check_places, whole_number
from cqs.critical_rows import border_rows, edge_rows
from cqs.errors import DTypeError, OptionError, ShapeError
from cqs.hints import hints_of_lse, hints_of_out
from cqs.judging import Deviation, Judgement, judge_lse, judge_out, judged_by_few, levels_of
from cqs.masks import Mask, NoMask
from cqs.masks.entries import entry
from cqs.oracle import EVALUATIONS, Rows, as_numpy
from cqs.problem import AttentionProblem, dtype_name
from cqs.schedule import Plan
from cqs.scores import ALiBi, Relative, Scores, checked_sink_logits, numbers_of, with_numbers
from cqs.sources import Input, open_inputs
from cqs.sources.by_head import HeadReader
from cqs.types import Array, Floats, Integers
from cqs.units import shortened

__all__ = ["Verification", "verify_rows"]

_MOST_ROWS, _MOST_NUMBERS = 512, 1 << 17  # of one head that are checked at a time: rows, and the numbers in them
_FEW = 4096  # elements; larger outputs need fewer evaluations of the plain formula
_EVALUATIONS_OF_MANY = 4

Index = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Verification(Judgement):
    """Result of `verify_rows`; see `cqs.judging.Judgement` for the other attributes.

    Parameters
    ----------
    n_rows : int
        Number of rows that were computed again, over all heads.
    lse : Verification or None
        Result for the log-sum-exp, if that was given.
    hints : tuple of str
        Likely reasons for a failure, such as a log-sum-exp to base 2.
    """

    n_rows: int = 0
    lse: "Verification | None" = None
    hints: tuple[str, ...] = ()

    @property
    def passed(self) -> bool:
        """Whether the output is exact, and so is the log-sum-exp if that was given."""
        is_exact: bool = Judgement.passed.__get__(self)  # `super()` does not know dataclasses with slots
        return is_exact and (self.lse is None or self.lse.passed)

    def __bool__(self) -> bool:
        """Return `passed`, so that `assert verify_rows(...)` works."""
        return self.passed

    @property
    def ulps(self) -> float | None:
        """The largest error in units in the last place of the largest element; None if that element is 0."""
        return self.absolute.error / self.ulp if self.ulp else None


def verify_rows(
    out: Any,
    q: Any,
    k: Any,
    v: Any,
    *,
    scale: float | None = None,
    mask: Mask | Array | None = None,
    is_causal: bool = False,
    softcap: float | None = None,
    bias: Floats | ALiBi | Relative | None = None,
    score_mod: Callable[..., Floats] | None = None,
    sink_logits: Floats | None = None,
    lse: Floats | None = None,
    n_rows: int | None = 64,
    seed: int = 0,
    workers: int | None = None,
    plan: Plan | None = None,
    report: Callable[[int, int], None] = lambda done, total: None,
) -> Verification:
    """Compare some rows of every head with float64 results computed from the inputs, in about 100 MiB of memory.

    Parameters
    ----------
    out : array or path, `(*B, H, T, E)`
        Output to check, in the dtype of the inputs or of their accumulators, or in 16 bits.
    q, k, v : array or path
        Inputs of the attention, as for `cqs.attention`. Files are read block by block. Arrays of other libraries are
        converted to NumPy, so torch tensors must be on the CPU.
    scale, mask, is_causal, softcap, bias, score_mod, sink_logits
        As in `cqs.attention`. `score_mod` is called with NumPy arrays, or with torch tensors if it needs them.
    lse : array, `(*B, H, T)`, optional
        Log-sum-exp to check as well, in float32 or float64.
    n_rows : int or None
        Number of rows to check in each head: the first, the last, and random ones that differ between heads. None means
        all rows.
    seed : int
        Seed for the random rows.
    workers : int, optional
        Number of groups, W, whose borders are checked as well, with one row on each side. At most 64 borders are
        checked.
    plan : Plan, optional
        Plan that was run, instead of `workers`. The borders are then those of its tasks and kernel calls. Its
        mask and scale must be given as well.
    report : function
        Function that is called with (heads done, total heads).

    Returns
    -------
    Verification
        Result by the rule of `cqs.testing.assert_exact`. If one evaluation of the plain formula is not enough to pass,
        all rows are checked again with nine, or with four for heads with many numbers to check. Where the float64
        result is not finite, the output must be the same.

    Raises
    ------
    ShapeError, DTypeError, OptionError, BackendError
        If the arrays do not fit together, `n_rows` is less than 1, or an array cannot be read by NumPy.
    SourceError
        If a file is damaged or incomplete.

    Notes
    -----
    Rows around changes of the mask, such as the borders of documents, are checked as well, at up to 64 places. They are
    not looked for beyond four million queries, nor in arrays and functions beyond four million pairs. Errors in the
    division into tiles, such as a missing tile, a duplicate, or a border that is off by one, show at these rows and at
    the borders of groups.
    """
    if n_rows is not None:
        n_rows = whole_number("n_rows", n_rows, 1, "64 rows find what is wrong throughout")
    if workers is not None:
        workers = whole_number("workers", workers, 1, "leave it out if the output was not made of tasks")
    if not isinstance(plan, Plan | None):
        raise OptionError.of("plan", "be a `Plan`", type(plan).__name__, "make one by `cqs.plan`")
    if plan is not None and workers is not None:
        rule, remedy = "be left out if `plan` is given", "the borders are those of the plan"
        raise OptionError.of("workers", rule, workers, remedy)
    seed = whole_number("seed", seed, 0, "the rows that are drawn follow from it")
    if not callable(report):
        raise OptionError.of("report", "be a function of (heads done, heads in all)", repr(report), "leave it out")
    check_places(out=out, q=q, k=k, v=v)
    out, q, k, v = (_readable(name, x) for name, x in (("out", out), ("q", q), ("k", k), ("v", v)))
    if bias is not None and not isinstance(bias, ALiBi):
        bias = with_numbers(bias, _readable("bias", numbers_of(bias)))
    sink_logits = None if sink_logits is None else _readable("sink_logits", sink_logits)
    with closing(open_inputs(q, k, v)) as source, closing(open_inputs(out, out, out)) as results:
        problem = AttentionProblem.of(source.q, source.k, source.v, mask=mask, is_causal=is_causal, scale=scale)
        _check(results.q, problem)
        if plan is not None:
            _check_plan(plan.problem, problem)
        like = np.empty(0)
        scores = Scores.of(problem, like, softcap, bias, score_mod)  # checks the arguments
        score_mod = None if scores is None else scores.score_mod
        logits = None if sink_logits is None else checked_sink_logits(sink_logits, problem, like)
        q, k, v, out = map(HeadReader, (source.q, source.k, source.v, results.q))
        check = _Check(problem, q, k, v, out, _checked_lse(lse, problem), softcap, bias, score_mod, logits)
        borders = border_rows(problem.n_queries, workers, plan)
        heads = sorted(np.ndindex(*problem.batch, problem.n_heads), key=check.q.first_of_chunk)

        def checked(n_evaluations: int) -> list[Verification]:
            rng = np.random.default_rng(seed)
            judgements: list[list[Judgement]] = []
            n_checked = 0
            for n, head in enumerate(heads):
                special = np.union1d(borders, edge_rows(problem.mask.at(head), problem.n_queries, problem.n_keys))
                for rows in _chosen(problem, n_rows, rng, special):
                    judgements.append(check.judged(head, rows, n_evaluations))
                    n_checked += len(rows)
                report(n + 1, len(heads))
            of_lse = None if lse is None else _together(n_checked, [of_rows[1] for of_rows in judgements])
            return [replace(_together(n_checked, [of_rows[0] for of_rows in judgements]), lse=of_lse)]

        return check.with_hints(judged_by_few(checked, EVALUATIONS)[0])


def _readable(name: str, x: Any) -> Any:
    """Return an array as a NumPy array, and an array on disk as it is; refuse numbers and lists."""
    is_plain = x is None or isinstance(x, bool | int | float | list | tuple)
    return as_numpy(name, x) if is_plain or (is_array_api_obj(x) and not is_dask_array(x)) else x


def _check(out: Input, problem: AttentionProblem) -> None:
    allowed = sorted({problem.dtype, problem.accumulator_dtype, "float16", "bfloat16"})
    remedy = "is it the output of these inputs?"
    if tuple(out.shape) != problem.out_shape:
        raise ShapeError.of("out", f"have the result's shape {problem.out_shape}", tuple(out.shape), remedy)
    if dtype_name(out) not in allowed:
        raise DTypeError.of("out", f"be of type {' or '.join(allowed)}", dtype_name(out), remedy)


def _check_plan(planned: AttentionProblem, problem: AttentionProblem) -> None:
    """Refuse a plan for another call. Masks are not compared, since one rule may be written in several ways."""
    if planned.out_shape != problem.out_shape:
        rule, got = f"be for an output of shape {problem.out_shape}", f"one for {planned.out_shape}"
        raise ShapeError.of("plan", rule, got, "give the plan that was run")
    remedy = "repeat the options of the call: the plan only says which rows to check"
    if problem.mask == NoMask() and not planned.mask.hides_nothing:
        raise OptionError.of("mask", f"be given, since the plan has {shortened(str(planned.mask))}", "none", remedy)
    if planned.scale != problem.scale:
        raise OptionError.of("scale", f"be that of the plan, {planned.scale}", problem.scale, remedy)


def _checked_lse(lse: Any, problem: AttentionProblem) -> Floats | None:
    if lse is None:
        return None
    if isinstance(lse, str | PathLike):
        raise OptionError.of("lse", "be an array", "a path", "give `np.load(path, mmap_mode='r')`")
    array, remedy = as_numpy("lse", lse), "give what `return_lse=True` returned"
    if array.shape != problem.lse_shape:
        if array.ndim > 1 and array.swapaxes(-1, -2).shape == problem.lse_shape:
            remedy = "swap its last axes, or those of heads and tokens in the other arrays if tokens come first there"
        raise ShapeError.of("lse", f"have the shape {problem.lse_shape}", array.shape, remedy)
    if dtype_name(array) not in ("float32", "float64"):
        raise DTypeError.of("lse", "be of type float32 or float64", dtype_name(array), remedy)
    return array


def _chosen(
    problem: AttentionProblem, n_rows: int | None, rng: "np.random.Generator", special: Integers
) -> Iterator[Integers]:
    """Choose rows, sort them, and yield them in parts that take little memory."""
    T, step = problem.n_queries, min(_MOST_ROWS, max(_MOST_NUMBERS // max(problem.width, problem.value_width, 1), 1))
    if n_rows is None or n_rows >= T:
        rows = np.arange(T)
    else:
        ends = [0, T - 1][:n_rows]
        drawn = 1 + rng.choice(T - 2, n_rows - len(ends), replace=False)
        rows = np.unique(np.concatenate([ends, drawn, special])).astype(np.int64)
    return (rows[first : first + step] for first in range(0, len(rows), step))


@dataclass(frozen=True, slots=True, eq=False)
class _Check:
    """Inputs and options of a check."""

    problem: AttentionProblem
    q: HeadReader
    k: HeadReader
    v: HeadReader
    out: HeadReader
    lse: Floats | None
    softcap: float | None
    bias: Floats | ALiBi | Relative | None
    score_mod: Callable[..., Floats] | None
    sink_logits: Floats | None  # (*B, H, 1)

    def judged(self, head: Index, numbers: Integers, n: int) -> list[Judgement]:
        """Check some rows of one head by n evaluations of the formula, and their log-sum-exp if it is given.

        The positions of the worst elements are indices into the whole arrays.
        """
        p = self.problem
        kv_head = (*head[:-1], head[-1] * p.n_kv_heads // p.n_heads)
        k, v = (cast(Floats, _Matrix(x, kv_head)) for x in (self.k, self.v))
        is_changed = self.softcap is not None or self.bias is not None or self.score_mod is not None
        rows = Rows(
            self.q.rows(head, numbers),
            k,
            v,
            numbers,
            p.scale,
            p.mask.at(head),
            change=partial(self._changed, head, numbers) if is_changed else None,
            sink_logits=None if self.sink_logits is None else self.sink_logits[head][None],
        )
        lse = None if self.lse is None else self.lse[head][numbers]
        return [_placed(judgement, head, numbers) for judgement in _judge(self.out.rows(head, numbers), lse, rows, n)]

    def with_hints(self, found: Verification) -> Verification:
        """Return a result with the likely reasons for its failure, if it is one."""
        hints = []
        if found.worst is not None and not replace(found, lse=None).passed:
            *head, row, _ = found.worst
            hints += hints_of_out(self.problem, self.out.rows(tuple(head), np.arange(max(row - 15, 0), row + 1)))
        if self.lse is not None and found.lse is not None:
            hints += hints_of_lse(self.lse, found.lse)
        return replace(found, hints=tuple(hints))

    def _changed(self, head: Index, numbers: Integers, scores: Floats, keys: slice) -> Floats:
        """Apply softcap, bias and `score_mod` as their formulas say."""
        p, dtype = self.problem, scores.dtype.type
        q_idx, k_idx = numbers[:, None], np.arange(keys.start, keys.stop)
        if self.softcap is not None:
            scores = self.softcap * np.tanh(scores / self.softcap)
        if isinstance(self.bias, ALiBi):
            distances = abs(q_idx + entry(self.bias.offset, head[:-1]) - k_idx)
            scores = scores - dtype(self.bias.slopes[head[-1]]) * distances.astype(dtype)
        elif isinstance(self.bias, Relative):
            table = np.broadcast_to(self.bias.table, (*p.batch, p.n_heads, p.n_queries + p.n_keys - 1))
            scores = scores + table[head][k_idx - q_idx + p.n_queries - 1].astype(dtype)
        elif self.bias is not None:
            full = np.broadcast_to(self.bias, (*p.batch, p.n_heads, p.n_queries, p.n_keys))
            scores = scores + full[head][q_idx, k_idx].astype(dtype)
        if self.score_mod is not None:
            b = int(np.ravel_multi_index(head[:-1], p.batch)) if p.batch else 0
            scores = self.score_mod(scores, b, head[-1], q_idx, k_idx)
        return scores


@dataclass(frozen=True, slots=True, eq=False)
class _Matrix:
    """Keys or values of one head, `(S, width)`, which are read when they are indexed."""

    whole: HeadReader
    head: Index

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape, `(S, width)`."""
        return self.whole.shape

    def __getitem__(self, index: tuple[Any, ...]) -> Floats:
        _, rows, _ = index
        return self.whole.tokens(self.head, rows.start, rows.stop)


def _judge(out: Floats, lse: Floats | None, rows: Rows, n: int) -> list[Judgement]:
    """Compare rows with at most n evaluations of the plain formula."""
    exact, exact_lse, magnitudes = rows.exact()
    n = n if out.size < _FEW else min(n, _EVALUATIONS_OF_MANY)
    plain = rows.plain(n)
    rounding, levels = rows.rounding(exact_lse, out, n), levels_of(exact_lse)[..., None]
    judgements = [judge_out(out, exact, [x for x, _ in plain], magnitudes, rounding, levels)]
    return judgements if lse is None else [*judgements, judge_lse(lse, exact_lse, [x for _, x in plain])]


def _placed(judgement: Judgement, head: Index, numbers: Integers) -> Judgement:
    """Return a judgement of some rows of a head with positions in the whole array."""

    def placed(index: Index) -> Index:
        return *head, int(numbers[index[0]]), *index[1:]

    def in_whole(measure: Deviation) -> Deviation:
        return replace(measure, levels=tuple(replace(level, worst=placed(level.worst)) for level in measure.levels))

    first = None if judgement.first_broken is None else placed(judgement.first_broken)
    absolute, relative, rounding = map(in_whole, (judgement.absolute, judgement.relative, judgement.rounding))
    return replace(judgement, absolute=absolute, relative=relative, rounding=rounding, first_broken=first, wrong=None)


def _together(n_rows: int, judgements: Sequence[Judgement]) -> Verification:
    return Verification(
        absolute=Deviation.of_all([judgement.absolute for judgement in judgements]),
        relative=Deviation.of_all([judgement.relative for judgement in judgements]),
        rounding=Deviation.of_all([judgement.rounding for judgement in judgements]),
        ulp=max((judgement.ulp for judgement in judgements), default=0.0),
        n_lost=sum(judgement.n_lost for judgement in judgements),
        n_unlike=sum(judgement.n_unlike for judgement in judgements),
        first_broken=next((judgement.first_broken for judgement in judgements if judgement.first_broken), None),
        n_rows=n_rows,
    )
