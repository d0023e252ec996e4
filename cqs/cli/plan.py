"""`cqs plan`: show what a run would do."""

import re
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import cqs
from cqs.cli.choices import add_choices, mask_of, scores_of
from cqs.cli.comparison import alternatives, comparison_json, comparison_table
from cqs.cli.files import inputs_of, refuse_missing
from cqs.cli.measure import measured_rates
from cqs.cli.options import Arguments, Parsers, add_command, add_common, engine_of, path, rate, whole
from cqs.cli.summary import plan_json, plan_rows, summarize
from cqs.cli.terminal import print_columns, print_json, print_table, print_text
from cqs.cli.tokens_first import heads_first
from cqs.errors import OptionError
from cqs.schedule import Plan, Rates
from cqs.sources import NOWHERE, ShapeInput
from cqs.sources.tokens_first import TokensFirst
from cqs.units import format_bytes, format_count, parse_bytes

__all__ = ["add_parser", "command"]

_USAGE = "[options] (Q K V | INPUTS.npz | --tokens T --heads H --dim D)"
_EPILOG = """\
Both strategies are shown side by side: what each would hold, move and compute,
and how long it would take at rates that are stated, measured or typical. Bare
shapes stand for arrays in memory, the output too, or with --memory for files.
The output of files is taken to be a .npy file. Other options of `cqs run` do
not change the plan. Its JSON does not hold the numbers of a --mask file, so
`cqs.Plan.from_json` reads it only without one.

examples:
  cqs plan --tokens 4096 --heads 8 --dim 64 --workers 31
  cqs plan --tokens 1e9 --heads 8 --dim 64 --memory 8GiB --rate 50T --bandwidth 5GB
  cqs plan --tokens 1e6 --heads 32 --kv-heads 8 --dim 128 --dtype bfloat16 --causal
  cqs plan q.npy k.npy v.npy --json > plan.json
"""
_SHAPE = ("tokens", "heads", "dim", "kv_heads", "value_dim", "key_tokens", "batch", "dtype")


def add_parser(parsers: Parsers) -> None:
    """Add the command to the parser."""
    parser = add_command(parsers, "plan", _USAGE, "show what a run would do, without running it", _EPILOG)
    parser.add_argument("files", nargs="*", type=path, metavar="FILE", help="q, k and v, or one .npz or .safetensors")
    shape = parser.add_argument_group("shapes, in place of files")
    shape.add_argument("--tokens", type=whole, metavar="T", help="queries, and keys unless --key-tokens is given")
    shape.add_argument("--heads", type=whole, metavar="H", help="query heads")
    shape.add_argument("--dim", type=whole, metavar="D", help="width of a query and of a key")
    shape.add_argument("--kv-heads", type=whole, metavar="G", help="key and value heads; by default H")
    shape.add_argument("--value-dim", type=whole, metavar="E", help="width of a value; by default D")
    shape.add_argument("--key-tokens", type=whole, metavar="S", help="keys and values; by default T")
    shape.add_argument("--batch", type=whole, nargs="+", metavar="B", help="batch dimensions; by default none")
    shape.add_argument("--dtype", metavar="NAME", help="float16, bfloat16, float32 (default) or float64")
    add_common(parser, "memory", "workers", "strategy", "kernel", "threads", "backend", "devices", "job")
    parser.add_argument("--lse", action="store_true", help="as if the log-sum-exp were written, which is held then")
    speed = parser.add_argument_group("rates, for predicted times")
    speed.add_argument(
        "--rate", type=rate, metavar="FLOP/S", help="of matrix products on all threads, such as 150G or 2.5T"
    )
    speed.add_argument("--bandwidth", metavar="BYTES/S", help="of reading and writing, such as 2GB")
    speed.add_argument("--measure", action="store_true", help="measure both here, in a second")
    add_choices(parser)
    add_common(parser, "tokens-first", "json")
    parser.set_defaults(command=command)


def command(args: Arguments) -> int:
    """Run the command."""
    q, k, v = _inputs(args)
    choices = {"mask": mask_of(args), **scores_of(args, cqs.plan(q, k, v, workers=1).problem.n_heads)}
    plan_of = partial(cqs.plan, q, k, v, **_options(args), **choices)
    plan = plan_of(strategy=args.strategy)
    by_strategy, rates, summary = alternatives(plan_of, plan), _rates(args, plan), summarize(plan)
    if args.json:
        print_json(plan_json(plan, summary) | {"comparison": comparison_json(by_strategy, plan, rates)})
        return 0
    job_rows = [("job", f"results take {format_bytes(plan.traffic.results)} on disk")] if args.job is not None else []
    print_table("cqs plan", [*plan_rows(plan, summary), *job_rows])
    rows, remarks = comparison_table(by_strategy, plan, rates, _why_not_tiles(args, plan))
    print_text("")
    print_columns(rows)
    print_text("", *remarks, f"Times: {_describe(args, rates)}.")
    return 0


def _is_run(args: Arguments) -> bool:
    """Return whether to plan a run from files to a file, as `cqs run` does it."""
    return bool(args.files) or args.memory is not None


def _inputs(args: Arguments) -> Sequence[Any]:
    """Return the input files, or `ShapeInput` objects for the given shapes."""
    shape_options = [name for name in _SHAPE if getattr(args, name) is not None]
    if args.files and shape_options:
        option = f"--{shape_options[0].replace('_', '-')}"
        raise OptionError.of(option, "be left out when files are given", "both", "the files have their shapes")
    missing = [f"--{name}" for name in ("tokens", "heads", "dim") if getattr(args, name) is None]
    if not args.files and missing:
        raise OptionError(f"give files, or --tokens, --heads and --dim; missing: {', '.join(missing)}")
    refuse_missing(args.files)
    if args.files:
        inputs = inputs_of(args.files)[0]
        return heads_first("qkv", inputs) if args.tokens_first else inputs
    dtype = "float32" if args.dtype is None else args.dtype
    return [ShapeInput(x, dtype, _is_run(args)) for x in _shapes(args)]


def _options(args: Arguments) -> dict[str, Any]:
    options = {name: getattr(args, name) for name in ("workers", "memory", "backend", "devices", "kernel", "job")}
    file = TokensFirst() if args.tokens_first else NOWHERE
    return options | {"engine": engine_of(args), "return_lse": args.lse, "out": file if _is_run(args) else None}


def _rates(args: Arguments, plan: Plan) -> Rates:
    setting = plan.setting
    threads = max(setting.threads, setting.in_flight)
    rates = Rates.typical(setting, plan.problem.dtype)
    if args.measure:
        kernel = setting.kernel if setting.has_own_threads else "numpy"
        rates = measured_rates(threads, args.files[0] if args.files else None, kernel)
    if args.rate is not None:
        rates = replace(rates, flops=args.rate)
    if args.bandwidth is not None:
        if re.search(r"[KMGT]i?b", args.bandwidth):
            raise OptionError.of("--bandwidth", "be in bytes", args.bandwidth, "of bits, give an eighth, as in 1.25GB")
        rates = replace(rates, bytes=parse_bytes("--bandwidth", args.bandwidth.removesuffix("/s")))
    if rates.bytes <= 0:
        raise OptionError.of("--bandwidth", "be more than 0", args.bandwidth, "leave it out for a typical one")
    return rates


def _why_not_tiles(args: Arguments, plan: Plan) -> str:
    """Return why `auto` picked quorums even if tiles would be faster; empty if it did not pick them."""
    if args.strategy != "auto" or plan.strategy != "cqs":
        return ""
    if args.workers is not None:
        return "auto takes cqs where --workers is given, since so many tasks can go elsewhere"
    if args.memory is None:
        return "auto compares the two under --memory only"
    return "auto goes by typical rates, and also counts that small blocks of scores are slower"


def _describe(args: Arguments, rates: Rates) -> str:
    """Return the rates that the predicted times assume, in words."""
    other = "measured here" if args.measure else "typical"
    of_rate, of_bandwidth = (other if given is None else "as stated" for given in (args.rate, args.bandwidth))
    first = f"{format_count(rates.flops)}FLOP/s" + ("" if of_rate == of_bandwidth else f", {of_rate},")
    hint = "; see --measure, --rate and --bandwidth" if "typical" in (of_rate, of_bandwidth) else ""
    return f"at {first} and {format_bytes(rates.bytes)}/s, {of_bandwidth}{hint}"


def _shapes(args: Arguments) -> tuple[tuple[int, ...], ...]:
    """Return the shapes of q, k and v that the options describe."""
    batch = tuple(args.batch or ())
    G, E = _default(args, "kv_heads", "heads"), _default(args, "value_dim", "dim")
    S = args.tokens if args.key_tokens is None else args.key_tokens
    return (*batch, args.heads, args.tokens, args.dim), (*batch, G, S, args.dim), (*batch, G, S, E)


def _default(args: Arguments, name: str, fallback: str) -> int:
    """Return the value of an option, or that of another option if it is left out. Raise OptionError if it is 0."""
    value: int | None = getattr(args, name)
    if value == 0:
        option = f"--{name.replace('_', '-')}"
        raise OptionError.of(option, "be at least 1", 0, f"leave it out to have it equal --{fallback}")
    return getattr(args, fallback) if value is None else value
