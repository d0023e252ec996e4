"""`cqs run`: compute attention from files to a file."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict
from math import prod
from pathlib import Path
from time import perf_counter
from typing import Any

import numpy as np
import numpy.typing as npt

import cqs
from cqs.cli.choices import add_choices, mask_of, scores_of
from cqs.cli.files import FileInput, MappedFiles, check_output, inputs_of, is_loaded, refuse_missing
from cqs.cli.interrupts import ending_at_once
from cqs.cli.job import progress_of
from cqs.cli.loading import load_kernel
from cqs.cli.options import Arguments, Parsers, add_command, add_common, engine_of, path, tasks
from cqs.cli.streams import print_remark
from cqs.cli.summary import moved, plan_json, plan_rows, summarize
from cqs.cli.terminal import print_json, print_table
from cqs.cli.tokens_first import heads_first
from cqs.errors import OptionError
from cqs.events import BytesWritten, Event, TaskDone
from cqs.jobs.directory import MANIFEST
from cqs.locks import new_lock
from cqs.oracle.hints import hints_of_alignment, hints_of_axes
from cqs.progress import run_bar
from cqs.schedule import Plan
from cqs.sources import NOWHERE, NpyOutput
from cqs.sources.files import size_of
from cqs.sources.opening import file_dtype
from cqs.sources.overlap import is_in
from cqs.sources.tokens_first import TokensFirst
from cqs.sources.unfinished import unfinished_of
from cqs.trace import Counters, Recorder, TraceFile
from cqs.units import format_bytes, format_count, format_seconds, plural

__all__ = ["add_parser", "command"]

_USAGE = "[options] (Q K V | INPUTS.npz) (-o OUT | --job DIR --tasks TASKS)"
# Words in the name of an array of an archive, and the option that it was probably meant for
_MEANT = {word: word for word in ("mask", "bias", "scale", "causal", "window", "softcap", "alibi")}
_MEANT |= {"cu_seq": "documents", "sink": "sink_logits"}
_EPILOG = """\
Arrays are (..., heads, tokens, width), of bfloat16, float16, float32 or
float64; keys may have fewer heads than queries. Inputs are .npy files or Zarr
arrays, of which only what a task needs is read; or one .npz or .safetensors
file, which is mapped into memory, or loaded if it is compressed. Only its
arrays q, k and v are read: give a mask or a bias by its option. The output,
.npy or .zarr, appears under its name only when it is complete: until then, and
after Ctrl-C, it is OUT.unfinished, which is of no use and may be deleted, as
may OUT.unfinished.lock. It has the layout and dtype of the inputs, but float32
for bfloat16, which these files cannot hold. An old --lse file is removed just
before OUT is replaced. With --job the same command resumes where it was
interrupted; with --tasks as well it computes only those, as one of several
machines, and writes no output: that does the run without --tasks.
`cqs job DIR` says how far a job has come.

examples:
  cqs run q.npy k.npy v.npy -o out.npy --causal --memory 256MiB
  cqs run q.zarr k.zarr v.zarr -o out.zarr --window 1024 --trace trace.json
  cqs run inputs.npz -o out.npy --lse lse.npy --workers 31
  cqs run q.npy k.npy v.npy -o out.npy --workers 57 --job run.job
  cqs run q.npy k.npy v.npy --workers 57 --job run.job --tasks 3::8   (of 8: 0 to 7)
"""


def add_parser(parsers: Parsers) -> None:
    """Add the command to the parser."""
    parser = add_command(parsers, "run", _USAGE, "compute attention over arrays in files", _EPILOG)
    parser.add_argument("files", nargs="+", type=path, metavar="FILE", help="q, k and v, or one .npz or .safetensors")
    parser.add_argument("-o", "--out", type=path, metavar="OUT", help="where the output goes: .npy or .zarr")
    parser.add_argument("--lse", type=path, metavar="LSE.npy", help="where the log-sum-exp of each query is written")
    add_common(parser, "memory", "workers", "strategy", "kernel", "threads", "backend", "devices", "job")
    parser.add_argument(
        "--tasks", type=tasks, metavar="TASKS", help="compute only these tasks, for --job: 0,5-9 or a slice, 3::8"
    )
    parser.add_argument(
        "--trace", type=path, metavar="TRACE.json", help="write a trace of the run for https://ui.perfetto.dev"
    )
    parser.add_argument("--force", action="store_true", help="replace outputs that exist")
    parser.add_argument("-q", "--quiet", action="store_true", help="print nothing but errors")
    add_common(parser, "tokens-first", "json")
    add_choices(parser)
    parser.set_defaults(command=command)


def command(args: Arguments) -> int:
    """Run the command."""
    _check_what_is_written(args)
    refuse_missing(args.files)
    targets = _targets(args)
    mapped = MappedFiles([args.mask, args.bias, *args.files])
    inputs, unread = inputs_of(args.files)
    if all(map(is_loaded, inputs)):  # from a small or compressed archive
        mapped.forget(args.files[0])
    inputs = heads_first("qkv", inputs) if args.tokens_first else inputs
    options = _options(args, inputs)
    if args.tokens_first and "out" in targets:
        options["out"] = TokensFirst(targets["out"])
    plan = cqs.plan(*inputs, **options)
    if not args.quiet:
        _warn(args, plan, inputs, unread)
    counts, outputs = Recorder(most=0), [targets[name] for name in ("out", "lse") if name in targets]
    with ending_at_once(outputs, args.job), ExitStack() as files:
        write_lse = files.enter_context(_lse_file(plan, targets["lse"])) if "lse" in targets else None
        trace = files.enter_context(_trace_file(targets["trace"])) if "trace" in targets else None
        old_lse = targets["lse"] if "lse" in targets and targets["lse"].exists() else None

        def tell(event: Event) -> None:
            if isinstance(event, TaskDone):  # before its result is saved or merged
                mapped.check()
            counts(event)
            if trace is not None:
                trace(event)
            if old_lse is not None and isinstance(event, BytesWritten) and _is_written(plan, counts.counters):
                with suppress(OSError):  # renaming then fails, too, and says why
                    old_lse.unlink()  # its output is replaced next, and it must not pass for that of the new one

        plan = load_kernel(plan, args.quiet)
        with run_bar(is_quiet=args.quiet) as bar:
            started = perf_counter()
            if args.tasks is None:
                result = cqs.attention(*inputs, **options, progress=bar, on_event=tell)
            else:
                cqs.work(*inputs, **_of_tasks(options), tasks=args.tasks, progress=bar, on_event=tell)
            seconds = perf_counter() - started
        if write_lse is not None:
            write_lse(result[1])
    if args.json or not args.quiet:  # to count the pairs of a mask may read all of it
        _print(args, plan, targets, seconds, counts.counters)
    return 0


def _check_what_is_written(args: Arguments) -> None:
    """Check that a run has an output or a job, and that a run of selected tasks writes no output."""
    if args.tasks is None:
        if args.out is None:
            raise OptionError("the following arguments are required: -o/--out; see `cqs run --help`")
        return
    if args.job is None:
        raise OptionError.of("--tasks", "be given with --job", "no --job", "it keeps the results of these tasks")
    for option, file in (("-o", args.out), ("--lse", args.lse)):
        if file is not None:
            remedy = "give it to the run without --tasks, which puts results together"
            raise OptionError.of(option, "be left out with --tasks", file, remedy)


def _warn(args: Arguments, plan: Plan, inputs: tuple[FileInput, ...], unread: list[str]) -> None:
    """Say what is valid, but probably not meant, before a run that may take hours."""
    remarks = hints_of_axes(plan.problem) + (hints_of_alignment(plan.problem) if args.offset is None else [])
    for name in unread:
        options = [option for word, option in _MEANT.items() if word in name.lower()]
        if options and not any(getattr(args, option) for option in options):
            remarks.append(f"`{name}` of the archive is not used: see --{options[0].replace('_', '-')}")
    n_bytes = sum(x.nbytes for x in inputs if isinstance(x, np.ndarray) and is_loaded(x))
    if plan.setting.memory is not None and n_bytes > plan.setting.memory:
        remarks.append(f"{format_bytes(n_bytes)} of the archive are loaded beside --memory; .npy files would not be")
    for remark in remarks:
        print_remark(f"warning: {remark}")


def _of_tasks(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options that `cqs.work` accepts, without those that need complete rows."""
    return {name: value for name, value in options.items() if name not in ("out", "return_lse", "sink_logits")}


def _options(args: Arguments, inputs: tuple[FileInput, ...]) -> dict[str, Any]:
    """Return the options as keyword arguments of `cqs.attention` and `cqs.plan`."""
    bare = cqs.plan(*inputs, workers=1).problem  # raises an error if the inputs do not match
    engine = engine_of(args)
    names = ("workers", "memory", "strategy", "backend", "devices", "kernel", "out", "job")
    options = {name: getattr(args, name) for name in names} | {"engine": engine, "return_lse": args.lse is not None}
    options |= {"mask": mask_of(args)} | scores_of(args, bare.n_heads)
    if args.tasks is not None:
        options |= {"out": NOWHERE, "sink_logits": None}  # as `cqs.work` plans
    return options


def _targets(args: Arguments) -> dict[str, Path]:
    if args.tokens_first and args.out is not None and Path(args.out).suffix == ".zarr":
        raise OptionError.of("-o", "end in .npy with --tokens-first", args.out, "only such a file can have that layout")
    kinds = {"out": (".npy",) if args.tokens_first else (".npy", ".zarr"), "lse": (".npy",), "trace": (".json",)}
    input_paths = [*args.files, *filter(None, (args.mask, args.bias, args.documents, args.sink_logits))]
    job = None if args.job is None else Path(args.job)
    is_begun = job is not None and os.path.isfile(job / MANIFEST)
    targets: dict[str, Path] = {}
    for name, allowed in kinds.items():
        destination, option = getattr(args, name), "-o" if name == "out" else f"--{name}"
        if destination is not None:
            is_resumed = name == "trace" and is_begun and _is_trace(destination)
            target = check_output(option, destination, input_paths, args.force or is_resumed, allowed)
            if any(is_in(target, other) or is_in(other, target) for other in targets.values()):
                raise OptionError.of(option, "be another file than -o", destination, "write to another file")
            if job is not None and any(is_in(x, job) or is_in(job, x) for x in (target, unfinished_of(target))):
                raise OptionError.of(
                    option, "not be in --job, nor hold it", destination, "give the job a directory of its own"
                )
            targets[name] = target
    return targets


def _is_trace(path: str) -> bool:
    """Return whether a file is a trace of cqs. Unlike outputs, that of an interrupted run has its final name."""
    if not os.path.isfile(path):
        return False
    with open(path, "rb") as file:
        return b'"args":{"name":"cqs"}' in file.read(100)


@contextmanager
def _trace_file(target: Path) -> Iterator[Callable[[Event], None]]:
    """Yield a listener that writes a trace. An earlier trace is kept until the first event: the run may be refused."""
    zero, opening, opened = perf_counter(), new_lock(), list[TraceFile]()
    with ExitStack() as stack:

        def trace() -> TraceFile:
            with opening:
                if not opened:
                    opened.append(stack.enter_context(TraceFile(target, zero)))
            return opened[0]

        if not target.exists():  # only tried: a file that is left before the job begins would stop the same command
            TraceFile(target).close()
            target.resolve().unlink(missing_ok=True)
        yield lambda event: trace()(event)
        trace()


@contextmanager
def _lse_file(plan: Plan, target: Path) -> Iterator[Callable[[npt.NDArray[Any]], None]]:
    """Yield a function that writes the log-sum-exp. The file has its final name only once it is complete."""
    p = plan.problem
    output = NpyOutput.create(target, p.lse_shape, np.dtype(p.accumulator_dtype))

    def write(lse: npt.NDArray[Any]) -> None:
        output.write(None, 0, p.n_heads, lse)
        output.finish()

    try:
        yield write
    except BaseException:
        output.abandon()
        raise


def _is_written(plan: Plan, counters: Counters) -> bool:
    """Return whether all rows of the output are written, so that it only lacks its name."""
    return counters.written == prod(plan.problem.out_shape) * np.dtype(file_dtype(plan.problem)).itemsize


def _print(args: Arguments, plan: Plan, targets: dict[str, Path], seconds: float, counters: Counters) -> None:
    p, summary = plan.problem, summarize(plan)
    flops = p.flops(p.n_pairs) * counters.n_tasks // max(len(plan), 1)  # excludes tasks whose results were kept before
    progress = None if args.job is None else progress_of(args.job)
    if args.json:
        shape = (*p.batch, p.n_queries, p.n_heads, p.value_width) if args.tokens_first else p.out_shape
        output: dict[str, Any] = {"out": args.out, "lse": args.lse, "shape": shape, "dtype": file_dtype(p)}
        speed = {"seconds": seconds, "flop": flops, "flop_per_second": flops / seconds}
        of_job = {} if progress is None else {"job": asdict(progress)}
        print_json({**output, **speed, **of_job, "counters": asdict(counters), "plan": plan_json(plan, summary)})
    else:
        sizes = [f"{getattr(args, name)} ({format_bytes(size_of(path))})" for name, path in targets.items()]
        rate = format_seconds(seconds) + (f", {format_count(flops / seconds)}FLOP/s" if flops else "")
        rows = [("moved", moved(counters)), ("time", rate)]
        rows += [] if progress is None else [("job", f"computed {plural(counters.n_tasks, 'task')}; {progress}")]
        rows += [("written", ", ".join(sizes))] if sizes else []
        print_table("cqs run", [*plan_rows(plan, summary), *rows])
