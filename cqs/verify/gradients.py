"""Check of gradients by some of their rows.

Given the output and the log-sum-exp, each gradient is a sum with one term for each pair of a query and a key. So a row
of dq needs one query and all keys, and a row of dk or dv needs one key and all queries.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from itertools import repeat
from operator import add
from typing import Any, NamedTuple

import numpy as np

from cqs.backend.blas import single_threaded_blas
from cqs.backend.interrupts import restoring_settings
from cqs.caching import lazy_property
from cqs.caller_warnings import warn_caller
from cqs.errors import OptionError
from cqs.kernels.recomputed_weights import coarse_rows
from cqs.masks import Mask
from cqs.oracle.backward import BackwardFormula, Evaluated
from cqs.oracle.forward import EVALUATIONS
from cqs.oracle.hints import hints_of_dtype
from cqs.oracle.judging import Judgement, judged_by_few, levels_of
from cqs.schedule import Plan
from cqs.scores import ALiBi, Relative
from cqs.sources.by_head import HeadReader
from cqs.types import Array, Floats, Integers
from cqs.verify.critical_rows import border_keys, border_rows, edge_keys, edge_rows
from cqs.verify.forward_pass import ForwardPass, Head, checked_per_row, opened_pass, opened_result
from cqs.verify.not_finite import RowsNotFinite
from cqs.verify.results import GradientVerification, Verification, placed, together
from cqs.verify.rows import Report, check_report, n_evaluations, rows_up_to, verified_output
from cqs.verify.sample import Sample

__all__ = ["verify_gradients"]

_AREA = 1 << 18  # elements of a block of scores, queries or keys; the formula holds about a dozen

_Judged = tuple[int, list[Judgement]]  # a number of rows, and what was found in them for each gradient


@restoring_settings
def verify_gradients(
    gradients: Sequence[Any],
    dout: Any,
    q: Any,
    k: Any,
    v: Any,
    out: Any,
    lse: Array,
    *,
    scale: float | None = None,
    mask: Mask | Array | None = None,
    is_causal: bool = False,
    softcap: float | None = None,
    bias: Array | ALiBi | Relative | None = None,
    sink_logits: Array | None = None,
    dlse: Array | None = None,
    n_rows: int | None = 64,
    seed: int = 0,
    workers: int | None = None,
    plan: Plan | None = None,
    report: Callable[[int, int], None] = lambda done, total: None,
) -> GradientVerification:
    """Compare some rows of dq, dk and dv of every head with float64, in about 100 MiB of memory.

    Parameters
    ----------
    gradients : sequence of array or path
        Gradients to check: dq, dk and dv, of the shapes of q, k and v.
    dout : array or path, `(*B, H, T, E)`
        Gradient of the output.
    q, k, v : array or path
        Inputs of the attention, as for `verify_rows`. They and `dout` must be finite.
    out : array or path, `(*B, H, T, E)`
        Output of the forward pass.
    lse : array, `(*B, H, T)`
        Its log-sum-exp. If a kernel does not return one, give `out` and `lse` of `cqs.attention`.
    scale, mask, is_causal, softcap, bias, sink_logits
        As in `cqs.attention`.
    dlse : array, `(*B, H, T)`, optional
        Gradient of the log-sum-exp, if the loss depends on it.
    n_rows, seed, workers, plan
        As in `verify_rows`. They choose queries for dq, and keys for dk and dv.
    report : function
        Function that is called with (heads done, total heads). The heads of out, dq and dk are counted.

    Returns
    -------
    GradientVerification
        Result by the rule of `cqs.testing.assert_exact_gradients`, and that of `verify_rows` for `out` and `lse`.

    Raises
    ------
    ShapeError, DTypeError, OptionError, BackendError, SourceError
        As `verify_rows` does; or if inputs are not finite; or if a log-sum-exp in float32 is beyond 8192 in size, as
        that of a row which a bias of -1e9 hides. It is then too coarse to give the weights.

    Warns
    -----
    RuntimeWarning
        If the check passes, but would pass zeros in place of a gradient as well. That happens if keys and values have a
        large offset; in bfloat16, that of uniform numbers between 0 and 1 can be enough.

    Notes
    -----
    A key's gradients depend on the output and log-sum-exp of all queries. Computing those again would take as long as
    attention in float64, so the given ones are used, and only some of their rows are checked. An error in another row
    goes unnoticed if the gradients were computed from it, unless they are not finite.

    Errors are counted beyond what the rounding of `out` and `lse` can explain. So for 16-bit inputs, the check of dq
    and dk is sharper with `out` in float32, which must then be as exact as float32 allows. The cost is
    O(n_rows (T + S) (D + E)) for each head.

    Examples
    --------
    >>> import numpy as np, cqs
    >>> q, k, v, dout = np.random.default_rng(0).standard_normal((4, 2, 2000, 32), dtype=np.float32)
    >>> out, lse = cqs.attention(q, k, v, is_causal=True, return_lse=True)
    >>> gradients = cqs.attention_backward(dout, q, k, v, out, lse, is_causal=True)
    >>> verify_gradients(gradients, dout, q, k, v, out, lse, is_causal=True).passed
    True
    """
    check_report(report)
    _check_arguments(gradients, lse)
    options = {"scale": scale, "mask": mask, "is_causal": is_causal, "softcap": softcap, "bias": bias}
    with opened_pass(q, k, v, out, lse, sink_logits=sink_logits, **options) as forward, ExitStack() as stack:
        p = forward.problem
        sample = Sample.of(p, n_rows, seed, workers, plan)
        shapes = *p.input_shapes.values(), p.out_shape
        arrays = zip(("dq", "dk", "dv", "dout"), (*gradients, dout), shapes, strict=True)
        dq, dk, dv, dout = (stack.enter_context(opened_result(*named, p)) for named in arrays)
        dlse = checked_per_row("dlse", dlse, p, "give one number for each query")
        backward = _BackwardPass(forward, dout, dlse, dq, dk, dv, sample)
        heads, kv_heads = forward.heads, sorted(np.ndindex(*p.batch, p.n_kv_heads), key=forward.k.first_of_chunk)

        def after(n_before: int) -> Report:
            return lambda done, _: report(n_before + done, 2 * len(heads) + len(kv_heads))

        of_out = verified_output(forward, sample, after(0))
        (of_dq,) = _verified(backward.of_queries, 1, heads, sample.seed, after(len(heads)))
        of_dk, of_dv = _verified(backward.of_keys, 2, kv_heads, sample.seed, after(2 * len(heads)))
        hinted = backward.with_hints
        found = GradientVerification(hinted("dq", of_dq), hinted("dk", of_dk), hinted("dv", of_dv), of_out)
    if found.passed and (names := [name for name in ("dq", "dk", "dv") if getattr(found, name).passes_zeros]):
        message = f"the check of {' and '.join(names)} says little: zeros would pass, too, since rounding can explain "
        warn_caller(f"{message}errors as large as the gradient; test with inputs of mean 0 and scores of moderate size")
    return found


def _check_arguments(gradients: Any, lse: Any) -> None:
    if not isinstance(gradients, tuple | list) or len(gradients) != 3:
        got = f"{len(gradients)} arrays" if isinstance(gradients, tuple | list) else type(gradients).__name__
        remedy = "give these three; `cqs.testing.assert_exact_gradients` also checks dbias"
        raise OptionError.of("gradients", "be dq, dk and dv", got, remedy)
    if lse is None:
        raise OptionError.of("lse", "be given", None, "`cqs.attention` returns it with `return_lse=True`")


class _Queries(NamedTuple):
    """Some queries of a head, with all that belongs to them. Arrays are `(1, n, width)`."""

    head: Head
    numbers: Integers
    q: Floats
    dout: Floats
    out: Floats
    lse: Floats
    dlse: Floats | None


class _Keys(NamedTuple):
    """Some keys of a head, and their values. Arrays are `(1, n, width)`."""

    numbers: Integers
    k: Floats
    v: Floats


@dataclass(frozen=True, eq=False)
class _BackwardPass:
    """A backward pass, and what it is said to return."""

    forward: ForwardPass
    dout: HeadReader
    dlse: Floats | None
    dq: HeadReader
    dk: HeadReader
    dv: HeadReader
    sample: Sample

    @lazy_property
    def _not_finite(self) -> dict[str, RowsNotFinite]:
        return {name: RowsNotFinite(getattr(self, name)) for name in ("dq", "dk", "dv")}

    def of_queries(self, head: Head, rng: np.random.Generator, n: int) -> Iterator[_Judged]:
        """Check some rows of dq in one head, by at most n evaluations of the plain formula."""
        p, kv_head = self.forward.problem, self.forward.kv_head(head)
        edges = edge_rows(p.mask.at(head), p.n_queries, p.n_keys)
        critical = np.union1d(border_rows(p.n_queries, self.sample.workers, self.sample.plan), edges)
        for numbers in self.sample.drawn(p.n_queries, critical, rng, partial(self._not_finite["dq"].added_to, head)):
            queries, dq = self._queries(head, numbers), self.dq.rows(head, numbers)
            blocks = (self._keys(kv_head, block) for block in self._blocks(p.n_keys, len(numbers)))
            (found,) = self._judged(zip(repeat(queries), blocks), slice(0, 1), [dq], n)
            yield len(numbers), [placed(found, head, numbers)]

    def of_keys(self, kv_head: Head, rng: np.random.Generator, n: int) -> Iterator[_Judged]:
        """Check some rows of dk and dv in one head, likewise."""
        p = self.forward.problem
        shared = p.n_heads // p.n_kv_heads
        heads = [(*kv_head[:-1], kv_head[-1] * shared + i) for i in range(shared)]
        masks = [p.mask.at(head) for head in (heads[:1] if p.mask.is_shared else heads)]
        edges = np.concatenate([edge_keys(mask, p.n_queries, p.n_keys) for mask in masks])
        critical = np.union1d(border_keys(p.n_keys, self.sample.workers, self.sample.plan), edges)
        additions = [partial(self._not_finite[name].added_to, kv_head) for name in ("dk", "dv")]
        for numbers in self.sample.drawn(p.n_keys, critical, rng, *additions):
            keys, given = self._keys(kv_head, numbers), [x.rows(kv_head, numbers) for x in (self.dk, self.dv)]
            blocks = (self._queries(head, block) for head in heads for block in self._blocks(p.n_queries, len(numbers)))
            judgements = self._judged(zip(blocks, repeat(keys)), slice(1, 3), given, n)
            yield len(numbers), [placed(found, kv_head, numbers) for found in judgements]

    def with_hints(self, name: str, found: Verification) -> Verification:
        """Return the result for a gradient with the likely reasons for its failure, if it is one."""
        if found.passed or found.worst is None:
            return found
        p, n_rows = self.forward.problem, self.sample.n_rows
        hints = hints_of_dtype(p, name, rows_up_to(getattr(self, name), found.worst), found)
        if n_rows is not None and n_rows < p.n_queries:
            hints.append("the fault may be in a row of `out` or `lse` that was not checked: check all rows")
        return replace(found, hints=tuple(hints))

    def _blocks(self, n_tokens: int, n_others: int) -> Iterator[Integers]:
        """Yield the positions of all tokens in blocks, at least one, to be paired with some other tokens."""
        p = self.forward.problem
        step = max(_AREA // max(n_others, p.width, p.value_width), 1)
        return (np.arange(start, min(start + step, n_tokens)) for start in range(0, max(n_tokens, 1), step))

    def _queries(self, head: Head, numbers: Integers) -> _Queries:
        forward = self.forward
        assert forward.lse is not None
        q, dout = (_finite(name, x.rows(head, numbers)) for name, x in (("q", forward.q), ("dout", self.dout)))
        lse = forward.lse[head][None, numbers, None]
        if (is_coarse := coarse_rows(lse) | coarse_rows(lse.astype(forward.problem.accumulator_dtype))).any():
            rule = "be small enough that weights follow from it"
            remedy = "a query that sees no key needs -inf; if a bias hides that row, use a mask; "
            remedy += "else try `cqs.testing.assert_exact_gradients`"
            got = f"{lse[is_coarse][0]:.3g} at {(*head, int(numbers[is_coarse.ravel()][0]))}"
            raise OptionError.of("lse", rule, got, remedy)
        dlse = None if self.dlse is None else np.where(lse == -np.inf, 0, self.dlse[head][None, numbers, None])
        return _Queries(head, numbers, q[None], dout[None], forward.out.rows(head, numbers)[None], lse, dlse)

    def _keys(self, kv_head: Head, numbers: Integers) -> _Keys:
        k, v = (_finite(name, x.rows(kv_head, numbers)) for name, x in (("k", self.forward.k), ("v", self.forward.v)))
        return _Keys(numbers, k[None], v[None])

    def _judged(
        self, pairs: Iterable[tuple[_Queries, _Keys]], wanted: slice, given: list[Floats], n: int
    ) -> list[Judgement]:
        """Add up the terms of some of (dq, dk, dv) over blocks of pairs, and compare them with the `given` rows."""
        p, scores, n = self.forward.problem, self.forward.scores, n_evaluations(n, given[0])
        sums, levels, has_single_keys = list[Evaluated](), np.zeros(len(given[0]), np.int64), True
        for queries, keys in pairs:
            visible = p.mask.at(queries.head).visible(queries.numbers[:, None], keys.numbers)
            if sums and not visible.any():
                continue
            formula = BackwardFormula(
                queries.q, queries.dout, keys.k, keys.v, p.scale, visible, scores.softcap,
                change=partial(scores.of_head, queries.head, queries.numbers, keys.numbers),
                dlse=queries.dlse, out=queries.out, lse=queries.lse,
            )  # fmt: skip
            terms = formula.evaluated(formula.exact(), n, [x.dtype for x in given])[wanted]
            sums = list(map(add, sums, terms, strict=True)) if sums else terms
            of_pairs = levels_of(queries.lse[0]) * np.broadcast_to(visible, (len(queries.numbers), len(keys.numbers)))
            levels = np.maximum(levels, of_pairs.max(axis=1 if wanted.start == 0 else 0, initial=0))
            has_single_keys = has_single_keys and formula.has_single_keys()
        dq_or_dk, *dv = (due.judged_with_zeros(x, levels) for due, x in zip(sums, given, strict=True))
        return [replace(dq_or_dk, passes_zeros=None) if has_single_keys else dq_or_dk, *dv]


def _finite(name: str, x: Floats) -> Floats:
    if not np.isfinite(x).all():
        raise OptionError.of(name, "be finite where gradients are checked", "NaN or infinity", "replace those by 0")
    return x


def _verified(
    judge: Callable[[Head, np.random.Generator, int], Iterable[_Judged]],
    n_gradients: int,
    heads: list[Head],
    seed: int,
    report: Report,
) -> list[Verification]:
    """Check the gradients of all heads."""

    def checked(n: int) -> list[Verification]:
        rng, parts = np.random.default_rng(seed), list[_Judged]()
        for i, head in enumerate(heads):
            parts += judge(head, rng, n)
            report(i + 1, len(heads))
        n_rows = sum(n_rows for n_rows, _ in parts)
        return [together(n_rows, [judgements[i] for _, judgements in parts]) for i in range(n_gradients)]

    with single_threaded_blas():  # more threads are slower here
        return judged_by_few(checked, EVALUATIONS)
