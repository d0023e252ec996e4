"""Check of an output and its log-sum-exp by some of their rows."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

import numpy as np

from cqs.backend.interrupts import restoring_settings
from cqs.errors import OptionError
from cqs.masks import Mask
from cqs.oracle.forward import EVALUATIONS, Rows
from cqs.oracle.hints import hints_of_lse, hints_of_out
from cqs.oracle.judging import Judgement, judge_lse, judge_out, judged_by_few, levels_of
from cqs.schedule import Plan
from cqs.scores import ALiBi, Relative
from cqs.sources import ArrayInput
from cqs.sources.by_head import HeadReader
from cqs.types import Array, Floats, Integers
from cqs.verify.critical_rows import border_rows, edge_rows
from cqs.verify.forward_pass import ForwardPass, Head, opened_pass
from cqs.verify.not_finite import RowsNotFinite
from cqs.verify.results import Verification, placed, together
from cqs.verify.sample import Sample

__all__ = ["Report", "check_report", "n_evaluations", "rows_up_to", "verified_output", "verify_rows"]

Report = Callable[[int, int], None]

_FEW = 4096  # elements; larger outputs need fewer evaluations of the plain formula
_EVALUATIONS_OF_MANY = 4


@restoring_settings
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
    bias: Array | ALiBi | Relative | None = None,
    score_mod: Callable[..., Array] | None = None,
    sink_logits: Array | None = None,
    lse: Array | None = None,
    n_rows: int | None = 64,
    seed: int = 0,
    workers: int | None = None,
    plan: Plan | None = None,
    report: Callable[[int, int], None] = lambda done, total: None,
) -> Verification:
    """Compare some rows of every head with float64 results computed from the inputs, in up to about 130 MiB.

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
    the borders of groups. The whole output is searched for NaN and infinity, and up to 64 such rows of a head are
    checked too.
    """
    check_report(report)
    with opened_pass(
        q, k, v, out, lse, scale=scale, mask=mask, is_causal=is_causal, softcap=softcap, bias=bias, score_mod=score_mod,
        sink_logits=sink_logits,
    ) as forward:  # fmt: skip
        return verified_output(forward, Sample.of(forward.problem, n_rows, seed, workers, plan), report)


def check_report(report: Report) -> None:
    """Raise an `OptionError` unless this is a function."""
    if not callable(report):
        raise OptionError.of("report", "be a function of (heads done, heads in all)", repr(report), "leave it out")


def n_evaluations(n: int, rows: Floats) -> int:
    """Return how many of n evaluations of the plain formula some rows of a result need."""
    return n if rows.size < _FEW else min(n, _EVALUATIONS_OF_MANY)


def verified_output(forward: ForwardPass, sample: Sample, report: Report) -> Verification:
    """Do what `verify_rows` does, with arguments that are checked."""
    p, heads = forward.problem, forward.heads
    borders = border_rows(p.n_queries, sample.workers, sample.plan)
    not_finite = [RowsNotFinite(forward.out)]
    if forward.lse is not None:  # first, so that the rows that it adds are known when the output is read
        not_finite.insert(0, RowsNotFinite(HeadReader(ArrayInput(forward.lse[..., None]))))

    def checked(n: int) -> list[Verification]:
        rng = np.random.default_rng(sample.seed)
        judgements: list[list[Judgement]] = []
        n_checked = 0
        for i, head in enumerate(heads):
            critical = np.union1d(borders, edge_rows(p.mask.at(head), p.n_queries, p.n_keys))
            for rows in sample.drawn(p.n_queries, critical, rng, *(partial(x.added_to, head) for x in not_finite)):
                judgements.append(_judged(forward, head, rows, n))
                n_checked += len(rows)
            report(i + 1, len(heads))
        of_lse = None if forward.lse is None else together(n_checked, [of_rows[1] for of_rows in judgements])
        return [replace(together(n_checked, [of_rows[0] for of_rows in judgements]), lse=of_lse)]

    return _with_hints(forward, judged_by_few(checked, EVALUATIONS)[0])


def _judged(forward: ForwardPass, head: Head, numbers: Integers, n: int) -> list[Judgement]:
    """Check some rows of one head by at most n evaluations of the formula, and their log-sum-exp if it is given."""
    p, out = forward.problem, forward.out.rows(head, numbers)
    k, v = (cast(Floats, _Matrix(x, forward.kv_head(head))) for x in (forward.k, forward.v))
    rows = Rows(
        forward.q.rows(head, numbers), k, v, numbers, p.scale, p.mask.at(head),
        change=partial(forward.scores.of_head, head, numbers),
        sink_logits=None if forward.sink_logits is None else forward.sink_logits[head][None],
    )  # fmt: skip
    exact, exact_lse, magnitudes = rows.exact()
    plain = rows.plain(n_evaluations(n, out))
    rounding, levels = rows.rounding(exact_lse, out, len(plain)), levels_of(exact_lse)[..., None]
    judgements = [judge_out(out, exact, [x for x, _ in plain], magnitudes, rounding, levels)]
    if forward.lse is not None:
        judgements.append(judge_lse(forward.lse[head][numbers], exact_lse, [x for _, x in plain]))
    return [placed(judgement, head, numbers) for judgement in judgements]


def rows_up_to(result: HeadReader, index: tuple[int, ...]) -> Floats:
    """Return the row of an element, and a few before it."""
    *head, row, _ = index
    return result.tokens(tuple(head), max(row - 15, 0), row + 1)


def _with_hints(forward: ForwardPass, found: Verification) -> Verification:
    """Return a result with the likely reasons for its failure, if it is one."""
    hints = []
    if found.worst is not None and not replace(found, lse=None).passed:
        hints += hints_of_out(forward.problem, rows_up_to(forward.out, found.worst), found)
    if forward.lse is not None and found.lse is not None:
        hints += hints_of_lse(forward.lse, found.lse)
    return replace(found, hints=tuple(hints))


@dataclass(frozen=True, slots=True, eq=False)
class _Matrix:
    """Keys or values of one head, `(S, width)`, which are read when they are indexed."""

    whole: HeadReader
    head: Head

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape, `(S, width)`."""
        return self.whole.shape

    def __getitem__(self, index: tuple[Any, ...]) -> Floats:
        _, rows, _ = index
        return self.whole.tokens(self.head, rows.start, rows.stop)
