"""The rule by which a result counts as exact, for the tests of this library and of its users."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from cqs.errors import DTypeError, OptionError, ShapeError
from cqs.masks import Mask
from cqs.oracle.backward import BackwardFormula, judge_gradients
from cqs.oracle.forward import EVALUATIONS, Rows, as_numpy
from cqs.oracle.hints import hints_of_lse, hints_of_out
from cqs.oracle.judging import ULPS, Judgement, judge_lse, judge_out, judged_by_few, levels_of
from cqs.oracle.scores import ScoreFormula
from cqs.problem import DTYPES, AttentionProblem, dtype_name
from cqs.scores import ALiBi, Relative, checked_sink_logits, numbers_of
from cqs.types import Array, Floats

__all__ = ["ULPS", "assert_exact", "assert_exact_gradients", "reference_attention"]

_GRADIENTS = ("dq", "dk", "dv", "dbias")


def reference_attention(
    q: Array,
    k: Array,
    v: Array,
    *,
    scale: float | None = None,
    mask: Mask | Array | None = None,
    is_causal: bool = False,
    softcap: float | None = None,
    bias: Array | ALiBi | Relative | None = None,
    score_mod: Callable[..., Array] | None = None,
    sink_logits: Array | None = None,
) -> tuple[Floats, Floats]:
    """Return the output and log-sum-exp of the plain formula in float64, for inputs of any dtype and library.

    It takes the masks and scores that `assert_exact` takes, and all scores of a call may be in memory at once.
    """
    problem, rows = _problem_and_rows(
        q, k, v, scale=scale, mask=mask, is_causal=is_causal, softcap=softcap, bias=bias, score_mod=score_mod,
        sink_logits=sink_logits,
    )  # fmt: skip
    out, lse, _ = rows.exact()
    return out.reshape(problem.out_shape).astype(np.float64), lse.reshape(problem.lse_shape).astype(np.float64)


def assert_exact(
    out: Array,
    q: Array,
    k: Array,
    v: Array,
    *,
    scale: float | None = None,
    mask: Mask | Array | None = None,
    is_causal: bool = False,
    softcap: float | None = None,
    bias: Array | ALiBi | Relative | None = None,
    score_mod: Callable[..., Array] | None = None,
    sink_logits: Array | None = None,
    lse: Array | None = None,
) -> None:
    r"""Assert that an attention output is as accurate as its dtype allows.

    The largest error against float64 must be at most twice the largest error of the plain softmax formula in the same
    dtype, plus 8 units in the last place of the largest element, or one unit in the last place of the largest weighted
    mean of the values' magnitudes if that is more. The latter matters if values cancel, since their sum cannot be more
    accurate than its terms.

    The same applies to relative errors, where the error of each element is divided by the weighted mean of the
    magnitudes of its values. The largest relative error must be at most twice that of the plain formula, plus 8 eps of
    the dtype of sums (float32 or float64), plus one eps of the output's dtype if that is float16 or bfloat16. So rows
    and heads with small numbers are judged by their own size.

    Both rules also apply to the log-sum-exp, where numbers below 1 count as 1.

    Scores of a large size make the plain formula inaccurate, but only in their own rows. So each row is compared with
    the errors of the formula in rows whose log-sum-exp is similar or closer to 0. Up to 64, all count as similar.

    In a 16-bit output, the errors of many keys cancel, so a third rule is stricter. It divides each error by the root
    of the sum of the squares of the terms, or by the element if that is larger. The largest quotient must be at most
    twice that of the plain formula with weights rounded to 16 bits, plus 8 eps of the dtype of sums and one eps of the
    output's dtype.

    Parameters
    ----------
    out : array, `(*B, H, T, E)`
        Output to check, in float16, bfloat16, float32 or float64. Arrays of PyTorch, CuPy and other libraries are
        converted to NumPy, so torch tensors must be on the CPU.
    q, k, v : array
        Inputs of the attention.
    scale, mask, is_causal, softcap, bias, score_mod, sink_logits
        As in `cqs.attention`. `score_mod` is called with NumPy arrays, or with torch tensors if it needs them.
    lse : array, `(*B, H, T)`, optional
        Log-sum-exp to check as well.

    Raises
    ------
    AssertionError
        If the output has another shape, or is not accurate enough. The message has the error, the bound, and the index
        of the error.
    ShapeError, DTypeError, OptionError, BackendError
        If the arguments do not fit together, or are not arrays that NumPy can read.

    Notes
    -----
    For 16-bit inputs, the plain formula uses float32 scores, as matrix hardware does, and its result is rounded to the
    dtype of `out`. Since its error may be almost 0 by chance for small arrays, the largest error of nine evaluations is
    used, unless a single one is enough for the result to pass. The nine apply the scale to the scores, to the queries,
    or to both queries and keys, and most of them change the queries by one unit in the last place. The output must be
    finite wherever the plain formula is, and the same infinity where only rounding makes that overflow. Wherever the
    float64 result is infinite or NaN, the output must be the same. So if the weight of an infinite value vanishes in
    float32, which gives NaN, the output is refused. For float64 inputs, the comparison uses numbers with 64 significant
    bits instead of float64: the long double of x86, or the same precision in software, as on Windows and on ARM. A
    `score_mod` that cannot take such numbers gets float64: one of PyTorch or JAX or, in software, one that needs more
    than `+ - * /`, comparisons, and NumPy's `where`, `minimum`, `maximum`, `exp`, `log` and `tanh`. If it adds large
    numbers, a correct float64 result may then fail. If the bias of one row cancels products in the millions, errors in
    other rows may go unnoticed. After ALiBi, the plain formula gives a `score_mod` float64, where kernels give it
    float32. So if all keys of a row are far away, a correct float32 result may be refused narrowly. With few rows and
    scores near 100, a few roundings decide the largest error, and a correct kernel is now and then refused by chance.
    """
    out, lse = as_numpy("out", out), None if lse is None else as_numpy("lse", lse)
    problem, rows = _problem_and_rows(
        q, k, v, scale=scale, mask=mask, is_causal=is_causal, softcap=softcap, bias=bias, score_mod=score_mod,
        sink_logits=sink_logits,
    )  # fmt: skip
    _check_shape("out", out, problem.out_shape)
    if dtype_name(out) not in DTYPES:
        raise DTypeError.of("out", f"have one of the types {', '.join(DTYPES)}", dtype_name(out), "convert it first")
    if lse is not None:
        _check_shape("lse", lse, problem.lse_shape)
        if dtype_name(lse) not in ("float32", "float64"):
            rule, remedy = "be of type float32 or float64", "16 bits are too few for merging and for gradients"
            raise DTypeError.of("lse", rule, dtype_name(lse), remedy)
    exact_out, exact_lse, magnitudes = rows.exact()
    exact = {"out": exact_out.reshape(out.shape), "lse": exact_lse.reshape(problem.lse_shape)}
    levels = levels_of(exact["lse"])[..., None]

    def judged(n: int) -> list[Judgement]:
        """Judge the output, and the log-sum-exp if it is given, by n evaluations of the formula."""
        rounding, plain = rows.rounding(exact_lse, out, n), rows.plain(n)
        rounding = None if rounding is None else rounding.reshape(out.shape)
        formulas = [x.reshape(out.shape) for x, _ in plain]
        judgements = [judge_out(out, exact["out"], formulas, magnitudes.reshape(out.shape), rounding, levels)]
        if lse is not None:
            judgements.append(judge_lse(lse, exact["lse"], [x.reshape(lse.shape) for _, x in plain]))
        return judgements

    arrays = {"out": out} if lse is None else {"out": out, "lse": lse}
    judgements = judged_by_few(judged, EVALUATIONS)
    hints = [] if judgements[0].passed else hints_of_out(problem, out, judgements[0])
    hints += [] if lse is None else hints_of_lse(lse, judgements[1])
    _assert_passed(dict(zip(arrays, zip(judgements, arrays.values(), strict=True), strict=True)), exact, hints)


def assert_exact_gradients(
    gradients: Sequence[Array],
    dout: Array,
    q: Array,
    k: Array,
    v: Array,
    *,
    scale: float | None = None,
    mask: Mask | Array | None = None,
    is_causal: bool = False,
    softcap: float | None = None,
    bias: Array | ALiBi | Relative | None = None,
    sink_logits: Array | None = None,
    dlse: Array | None = None,
) -> None:
    """Assert that gradients of attention are as accurate as their dtype allows, by the rule of `assert_exact`.

    Instead of weighted means of magnitudes, the rule uses the sums of the magnitudes of each gradient's terms.

    Parameters
    ----------
    gradients : sequence of array
        Gradients to check: dq, dk and dv, of the shapes of q, k and v, and optionally the gradient of the bias.
    dout : array, `(*B, H, T, E)`
        Gradient of the output.
    q, k, v, scale, mask, is_causal, softcap, bias, sink_logits
        As in `cqs.attention`. q, k and v must be finite.
    dlse : array, `(*B, H, T)`, optional
        Gradient of the log-sum-exp, if the loss depends on it.

    Raises
    ------
    AssertionError
        If a gradient is not accurate enough. The message has the error, the bound, and the index of the error.
    ShapeError, DTypeError, OptionError, BackendError
        If the arguments do not fit together, or are not arrays that NumPy can read.

    Notes
    -----
    The formula holds all T x S scores of all heads in memory. Errors are compared with the largest error of the
    formula, as for outputs. For 16-bit gradients, the third rule of `assert_exact` compares them with the formula whose
    weights and gradients of scores are rounded to 16 bits, as matrix hardware does. With 16-bit inputs, magnitudes are
    at least what they would be if all visible weights and gradients of scores were the smallest normal number, 6e-5 in
    float16. If a row has scores in the thousands, its weights are inaccurate in float32. Errors may then go unnoticed
    in its dq, in dk and dv of the keys that it sees, and in all of dbias.

    Each gradient is judged by its own dtype. One in float32 of 16-bit inputs, such as that of a float32 bias, is only
    that accurate if the backward pass had the output in float32. Otherwise round it to the inputs' dtype first.
    """
    q, k, v, dout = (as_numpy(name, x) for name, x in (("q", q), ("k", k), ("v", v), ("dout", dout)))
    problem = AttentionProblem.of(q, k, v, mask=mask, is_causal=is_causal, scale=scale)
    scores = ScoreFormula.of(problem, softcap, bias)
    is_relative = isinstance(bias, Relative)
    shape = getattr(numbers_of(scores.bias), "shape", None)
    arrays = _checked_gradients(problem, gradients, dout, (q, k, v), shape)
    rows = _rows(q, k, v, problem)
    if dlse is not None:
        dlse = as_numpy("dlse", dlse)
        _check_shape("dlse", dlse, problem.lse_shape)
        _, lse, _ = replace(rows, change=scores.of_all).exact()  # a bias may hide a row as well as a mask
        dlse = np.where(lse == -np.inf, 0, dlse.reshape(lse.shape))[..., None]
    keys = np.arange(problem.n_keys)
    formula = BackwardFormula(
        rows.q, dout.reshape(*rows.q.shape[:-1], dout.shape[-1]), rows.k, rows.v, problem.scale,
        visible=rows.visible(keys), softcap=scores.softcap, change=partial(scores.of_all, keys),
        bias_shape=None if shape is None or len(arrays) == 3 else shape, is_relative=is_relative,
        sink_logits=_sinks(problem, sink_logits), dlse=dlse,
    )  # fmt: skip
    judged = judge_gradients(arrays, formula)
    _assert_passed({name: (judgement, x) for name, judgement, x in zip(_GRADIENTS, judged, arrays, strict=False)})


def _problem_and_rows(
    q: Floats, k: Floats, v: Floats, softcap: Any = None, bias: Any = None, score_mod: Any = None,
    sink_logits: Any = None, **of_problem: Any,
) -> tuple[AttentionProblem, Rows]:  # fmt: skip
    """Return the problem and all of its rows, with the changes of their scores."""
    q, k, v = (as_numpy(name, x) for name, x in (("q", q), ("k", k), ("v", v)))
    problem = AttentionProblem.of(q, k, v, **of_problem)
    change = ScoreFormula.of(problem, softcap, bias, score_mod).of_all
    return problem, replace(_rows(q, k, v, problem), change=change, sink_logits=_sinks(problem, sink_logits))


def _sinks(problem: AttentionProblem, sink_logits: Any) -> Floats | None:
    """Return sink logits as `(*B, G, H / G, 1, 1)`, after checking them."""
    if sink_logits is None:
        return None
    checked = checked_sink_logits(as_numpy("sink_logits", sink_logits), problem, np.empty(0))
    return _by_group(checked[..., 0], problem)[..., None, None]


def _checked_gradients(
    problem: AttentionProblem,
    gradients: Sequence[Floats],
    dout: Floats,
    inputs: Sequence[Floats],
    bias_shape: tuple[int, ...] | None,
) -> list[Floats]:
    """Return the gradients as NumPy arrays, after checking that they can be compared."""
    if dout.shape != problem.out_shape:
        raise ShapeError.of("dout", f"have the output's shape {problem.out_shape}", dout.shape, "check its axes")
    shapes = [*problem.input_shapes.values(), *([] if bias_shape is None else [bias_shape])]
    if not isinstance(gradients, tuple | list) or not 3 <= len(gradients) <= len(shapes):
        rule = "be dq, dk and dv" + " and perhaps dbias" * (len(shapes) - 3)
        raise OptionError.of("gradients", rule, type(gradients).__name__, "give all of them")
    for name, x in zip(("q", "k", "v", "dout"), (*inputs, dout), strict=True):
        if not np.isfinite(x).all():
            raise OptionError.of(name, "be finite where gradients are checked", "NaN or infinity", "leave those out")
    arrays = [as_numpy(name, x) for name, x in zip(_GRADIENTS, gradients, strict=False)]
    for name, x, shape in zip(_GRADIENTS, arrays, shapes, strict=False):
        if dtype_name(x) not in DTYPES:
            raise DTypeError.of(name, f"have one of the types {', '.join(DTYPES)}", dtype_name(x), "convert it first")
        _check_shape(name, x, shape)
    return arrays


def _rows(q: Floats, k: Floats, v: Floats, problem: AttentionProblem) -> Rows:
    """Return all rows, with heads arranged as (G, H / G), where the second axis shares keys."""
    *batch, H, T, D = q.shape
    G = k.shape[-3]
    grouped = q.reshape(*batch, G, H // G, T, D)
    return Rows(grouped, k[..., None, :, :], v[..., None, :, :], np.arange(T), problem.scale, problem.mask)


def _by_group(x: npt.NDArray[Any], problem: AttentionProblem) -> npt.NDArray[Any]:
    """Broadcast an array to `(*B, H)`, and reshape it to `(*B, G, H / G)`."""
    heads = (*problem.batch, problem.n_heads)
    G = problem.n_kv_heads
    return np.broadcast_to(x, heads).reshape(*problem.batch, G, problem.n_heads // G)


def _check_shape(name: str, actual: Floats, shape: tuple[int, ...]) -> None:
    if actual.shape != shape:
        raise AssertionError(f"{name} must have shape {shape}, got {actual.shape}")


def _assert_passed(
    compared: dict[str, tuple[Judgement, Floats]], exact: dict[str, Floats] | None = None, hints: Sequence[str] = ()
) -> None:
    """Raise an `AssertionError` that says what is wrong with any of the arrays, and which of them are exact."""
    faults = [
        _fault(name, judged, x, (exact or {}).get(name)) for name, (judged, x) in compared.items() if not judged.passed
    ]
    passed = [name for name, (judged, _) in compared.items() if judged.passed]
    if faults and passed:
        *others, last = passed
        faults.append(f"{', '.join(others)} and {last} are exact" if others else f"{last} is exact")
    if faults:  # `python -O` would remove an `assert`
        raise AssertionError("; ".join([*faults, *hints]))


def _fault(name: str, judgement: Judgement, x: Floats, exact: Floats | None) -> str:
    """Describe what is wrong with an array, and where."""
    if judgement.first_broken is not None:
        i = judgement.first_broken
        due = "finite" if exact is None or np.isfinite(exact[i]) else f"{float(exact[i])}"
        return f"{name} must be {due} at {i}, got {x[i]}; {_places(name, judgement)}"
    measures = (
        ("", judgement.absolute),
        (" of the magnitudes that it is made of", judgement.relative),
        (" of the size of its rounding errors", judgement.rounding),
    )
    of_what, measure = next(pair for pair in measures if not pair[1].is_within)
    return (
        f"{name} is off by {measure.error:.3g}{of_what} at {measure.worst}, where at most {measure.bound:.3g} is "
        f"allowed: twice the plain formula's {measure.plain_error:.3g}, plus {measure.granted:.3g}; "
        f"{_places(name, judgement)}"
    )


def _places(name: str, judgement: Judgement) -> str:
    """Say in which heads and rows an array is wrong."""
    assert judgement.wrong is not None
    if name == "dbias":  # its axes may mean anything
        return f"{judgement.wrong.sum():,} of {judgement.wrong.size:,} elements are wrong"
    rows = np.asarray(judgement.wrong if name == "lse" else judgement.wrong.any(axis=-1))
    heads, numbers = rows.any(axis=-1), np.nonzero(rows)[-1]
    of_heads = f"{np.count_nonzero(heads)} of {heads.size} heads"
    return (
        f"{len(numbers):,} of {rows.size:,} rows are wrong, from row {numbers.min()} to {numbers.max()}, in {of_heads}"
    )
