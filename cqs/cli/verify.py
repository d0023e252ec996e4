"""`cqs verify`: check that an output is the attention of its inputs."""

import argparse
import os
from dataclasses import replace
from functools import partial
from math import prod
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter
from typing import Any
from warnings import catch_warnings, simplefilter

import numpy as np

import cqs
from cqs.cli.choices import add_choices, mask_of, scores_of
from cqs.cli.files import input_of, inputs_of, read_archive, read_array, refuse_missing, refuse_unfinished
from cqs.cli.job import opened_job
from cqs.cli.options import Arguments, Parsers, add_command, add_common, engine_of, path, whole
from cqs.cli.streams import print_remark
from cqs.cli.terminal import print_json, print_table, print_verdict
from cqs.cli.tokens_first import heads_first
from cqs.errors import OptionError
from cqs.jobs.identity import identity_of
from cqs.jobs.job import check_identity, plan_as_begun
from cqs.kernels import KERNELS
from cqs.oracle.hints import hints_of_axes
from cqs.oracle.judging import Deviation
from cqs.progress import progress_bar
from cqs.schedule import Plan, Scheduler
from cqs.scores import Scores
from cqs.sources import NOWHERE
from cqs.sources.overlap import is_same_file
from cqs.sources.tokens_first import TokensFirst
from cqs.units import format_seconds, shortened
from cqs.verify import Verification, verify_gradients, verify_rows

__all__ = ["add_parser", "command", "error_rows", "verdict", "verification_json"]

_USAGE = "[options] (Q K V OUT | INPUTS.npz OUT | DUMP)"
_GRADIENTS = "dq", "dk", "dv"
_EPILOG = """\
Some rows of every head are computed again in float64, straight from the files
and a little at a time, whatever wrote the output: the first, the last, those on
both sides of the borders of groups and around the edges of masks, some with
NaN or infinity, and random ones. Give the masks, scores and other options that
it was computed with.
The largest error may be twice that of the plain softmax formula in the inputs'
precision, and 8 units in the last place more, in all, and of each number as a
share of the values that it is made of. 16-bit outputs are also compared with
what rounding can do. Exit code 1: the result is not exact.

A DUMP is one .safetensors file or .npz with the arrays q, k, v and out, and
perhaps lse, which is then checked as well. So are dq, dk and dv, which need
dout and lse. Keep the dtypes of the kernel. Of INPUTS.npz, only q, k and v are
read. A compressed .npz is loaded into memory.

examples:
  cqs verify q.npy k.npy v.npy out.npy --causal
  cqs verify q.zarr k.zarr v.zarr out.zarr --memory 256MiB --window 1024
  cqs verify inputs.npz out.npy --lse lse.npy --rows 1000
  cqs verify dump.safetensors --causal --tokens-first
"""


def add_parser(parsers: Parsers) -> None:
    """Add the command to the parser."""
    parser = add_command(parsers, "verify", _USAGE, "check an output against float64", _EPILOG)
    parser.add_argument(
        "files", nargs="+", type=path, metavar="FILE", help="q, k and v, or one archive; then the output"
    )
    parser.add_argument(
        "--rows", type=_rows, default=64, metavar="N", help="random rows of each head (default 64), or all"
    )
    parser.add_argument("--lse", type=path, metavar="LSE.npy", help="log-sum-exp of each query, to check as well")
    parser.add_argument("--seed", type=whole, default=0, metavar="N", help="which rows are drawn (default 0)")
    add_common(parser, "tokens-first", "json")
    of_run = parser.add_argument_group("options of the run, which only tell where its borders were")
    of_run.add_argument("--memory", metavar="BYTES", help="budget of the run; checking takes about 130 MiB at most")
    add_common(of_run, "workers", "strategy", "kernel", "threads")
    of_run.add_argument("--job", type=path, metavar="DIR", help="job of the run, in place of the others; only read")
    add_choices(parser)
    parser.set_defaults(command=command, backend=None, devices=None)


def command(args: Arguments) -> int:
    """Run the command."""
    output = args.files[-1]
    arrays, unused = _arrays(args)
    plan, choice = _plan(args, [arrays[name] for name in "qkv"], output)
    started = perf_counter()
    with progress_bar("checking heads", plan.problem.n_batch_heads) as report, catch_warnings(record=True) as caught:
        simplefilter("default", RuntimeWarning)
        of_out, gradients = _verified(arrays, **choice, n_rows=args.rows, seed=args.seed, plan=plan, report=report)
    seconds, n_rows = perf_counter() - started, prod(plan.problem.lse_shape)
    passed, in_words = all((of_out, *gradients.values())), verdict(of_out, **gradients)
    for warning in caught:
        print_remark(f"warning: {warning.message}")
    for hint in hints_of_axes(plan.problem) if passed else ():  # a run with the same mistake passes
        print_remark(f"warning: {hint}")
    if passed and of_out.n_rows and of_out.ulps is None:
        print_remark(
            "warning: all outputs that were checked are 0, NaN or infinite, as these inputs and masks make them"
        )
    if args.json:
        of_gradients = {name: verification_json(found) for name, found in gradients.items()}
        totals = {"passed": passed, "n_rows_in_all": n_rows, "not_checked": unused, "seconds": seconds}
        print_json(verification_json(of_out) | of_gradients | totals)
        if not passed:
            print_remark(f"{output}: {in_words}")
    else:
        rows = [("checked", f"{of_out.n_rows:,} of {n_rows:,} rows, in float64, {format_seconds(seconds)}")]
        rows += [("not checked", f"{shortened(', '.join(unused))}; `--help` has the names that are")] if unused else []
        rows += error_rows(of_out)
        rows += [(f"{name}, {what}", text) for name, found in gradients.items() for what, text in error_rows(found)]
        print_table(f"cqs verify {output}", rows)
        print_verdict(in_words, passed)
    return 0 if passed else 1


def _verified(arrays: dict[str, Any], **options: Any) -> tuple[Verification, dict[str, Verification]]:
    """Return the result for the output, and for each gradient if there are any."""
    if "dq" not in arrays:
        return verify_rows(**arrays, **options), {}
    others = {name: x for name, x in arrays.items() if name not in _GRADIENTS}
    found = verify_gradients([arrays[name] for name in _GRADIENTS], **others, **options)
    return found.out, {name: getattr(found, name) for name in _GRADIENTS}


def _arrays(args: Arguments) -> tuple[dict[str, Any], list[str]]:
    """Return q, k, v, out, and perhaps lse and the arrays of a backward pass, by these names; and unread names."""
    *paths, output = args.files
    if len(paths) not in (0, 1, 3):
        rule = "be q.npy k.npy v.npy out.npy, or inputs.npz out.npy, or one archive with all four"
        raise OptionError.of("FILE", rule, f"{len(args.files)} files", "give 1, 2 or 4")
    refuse_unfinished(output)
    refuse_missing(paths, output)
    names = "q", "k", "v", "out"
    arrays: dict[str, Any]
    if paths:
        inputs, dumped = inputs_of(paths)
        arrays = dict(zip(names, (*inputs, input_of(output)), strict=True))
    else:
        arrays, dumped = read_archive(output, names, optional=["lse", "dout", *_GRADIENTS])
    if any(is_same_file(Path(output), Path(path)) for path in paths):
        raise OptionError.of("OUT", "be another file than the inputs", output, "give what `cqs run` wrote, last")
    if args.lse is not None:
        if "lse" in arrays:
            raise OptionError.of("--lse", f"be left out, since {output} has an lse", args.lse, "only one is checked")
        arrays["lse"] = read_array("--lse", args.lse)
    if arrays.keys().isdisjoint(_GRADIENTS):
        arrays.pop("dout", None)
    elif missing := [name for name in (*_GRADIENTS, "dout", "lse") if name not in arrays]:
        rule, got = "hold dq, dk, dv, dout and lse if it holds a gradient", f"no {', '.join(missing)}"
        raise OptionError.of(output, rule, got, "add what is missing, or leave the gradients out")
    if args.tokens_first:
        swapped = [name for name in arrays if name != "lse"]
        arrays.update(zip(swapped, heads_first(swapped, [arrays[name] for name in swapped]), strict=True))
    return arrays, [name for name in dumped if paths or name not in arrays]


def _rows(text: str) -> int | None:
    """Parse the number of rows; None means all."""
    if text == "all":
        return None
    try:
        return whole(text)
    except argparse.ArgumentTypeError as error:
        raise argparse.ArgumentTypeError(str(error).replace("must be", "must be all, or", 1)) from None


def _plan(args: Arguments, inputs: Any, output: str) -> tuple[Plan, dict[str, Any]]:
    """Return the plan of a run with these options, and its mask and score arguments."""
    q, k, v = inputs
    bare = cqs.plan(q, k, v, workers=1).problem
    choice = {"mask": mask_of(args), **scores_of(args, bare.n_heads)}
    if args.job is not None:
        return _plan_of_job(args, inputs, choice), choice
    of_run = {name: getattr(args, name) for name in ("workers", "memory", "strategy", "kernel")}
    if args.kernel in KERNELS and not KERNELS[args.kernel].takes(np):  # there may be no GPU here to plan for
        of_run["kernel"] = "auto"
    plan_of = partial(cqs.plan, q, k, v, **choice, **of_run, engine=engine_of(args))
    # the output itself cannot be `out`, which would have to be writable
    if not os.path.isdir(output):
        return plan_of(out=TokensFirst() if args.tokens_first else NOWHERE), choice  # planned like a .npy file
    with TemporaryDirectory() as folder:
        return plan_of(out=os.path.join(folder, "out.zarr")), choice


def _plan_of_job(args: Arguments, inputs: Any, choice: dict[str, Any]) -> Plan:
    """Return a plan with the tasks of a job, even if that is read-only or its kernel is missing here."""
    (_, begun), problem = opened_job("--job", args.job), cqs.plan(*inputs, **choice, workers=1).problem
    scores = Scores.of(problem, np.empty(0), choice.get("softcap"), choice.get("bias"))
    check_identity(identity_of(problem, scores, reads=False), begun)
    return plan_as_begun(Scheduler(args.workers, args.strategy), problem, begun)


def verification_json(verification: Verification) -> dict[str, object]:
    """Return the result of a verification as JSON values."""
    names = "passed", "n_rows", "n_broken", "error", "bound", "plain_error", "ulp", "ulps", "worst", "slack", "hints"
    of_measure = "error", "bound", "plain_error", "worst"
    rounding = verification.rounding
    measures = {"relative": verification.relative} | ({"rounding": rounding} if rounding.worst else {})
    errors = {key: {name: getattr(measure, name) for name in of_measure} for key, measure in measures.items()}
    of_lse = {} if verification.lse is None else {"lse": verification_json(verification.lse)}
    return {name: getattr(verification, name) for name in (*names, "passes_zeros")} | errors | of_lse


def error_rows(verification: Verification) -> list[tuple[str, str]]:
    """Return the errors as table rows of names and values."""
    ulps = "" if verification.ulps is None else f" ({verification.ulps:.1f} ulp)"
    rounding = verification.rounding  # of 16-bit outputs
    slack = f"up to {verification.slack:.2e}, which rounding of out and lse can explain"
    return [
        *([("error not counted", slack)] if verification.slack else []),
        ("largest error", _described(verification.absolute, ulps)),
        ("relative to values", _described(verification.relative)),
        *([("relative to rounding", _described(rounding))] if rounding.worst else []),
        *([("log-sum-exp", _described(verification.lse.absolute))] if verification.lse is not None else []),
    ]


def _described(measure: Deviation, ulps: str = "") -> str:
    place = "" if measure.worst is None else f" at {measure.worst}"
    allowed = f"{measure.bound:.2e} allowed, of which the plain formula's error {measure.plain_error:.2e} twice"
    return f"{measure.error:.2e}{ulps}{place}; {allowed}"


def verdict(verification: Verification, **gradients: Verification) -> str:
    """Return the result of a verification of an output, and perhaps of gradients, in words."""
    failed = {name: found for name, found in gradients.items() if not found.passed}
    if verification.passed and not failed:
        return "Passed: as exact as the plain formula."
    hints = verification.hints
    if verification.passed:
        fault = "; ".join(f"{name}: {_fault(found)}" for name, found in failed.items())
        fault += ". The output is exact in the rows that were checked"
        hints = tuple(dict.fromkeys(hint for found in failed.values() for hint in found.hints))
    elif verification.lse is not None and replace(verification, lse=None).passed:
        fault = f"{_fault(verification.lse)}. This is about the log-sum-exp; the output is exact"
    else:
        fault = f"{_fault(verification)}; this is not the attention of these inputs, masks and scores"
    return f"FAILED: {fault}." + "".join(f" Hint: {hint}." for hint in hints)


def _fault(verification: Verification) -> str:
    if verification.n_broken:
        place = f"the first at {verification.first_broken}"
        return f"{verification.n_broken:,} numbers are NaN or infinite, or should be, {place}"
    names = (
        ("largest error", verification.absolute),
        ("largest error relative to values", verification.relative),
        ("largest error relative to 16-bit rounding", verification.rounding),
    )
    name, measure = next((name, measure) for name, measure in names if not measure.is_within)
    times = f"{measure.error / measure.bound:.3g} times " if measure.bound else "more than "
    return f"the {name}, at {measure.worst}, is {times}what is allowed"
