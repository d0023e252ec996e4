"""Generate the API reference from the docstrings, in reading order."""

import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from math import inf
from textwrap import indent
from types import FunctionType, ModuleType
from typing import Any

import cqs
import cqs.autograd
import cqs.backend
import cqs.backend.cuda
import cqs.backend.device
import cqs.backward
import cqs.errors
import cqs.huggingface
import cqs.jax
import cqs.jobs
import cqs.kernels.cudnn
import cqs.kernels.fused
import cqs.kernels.gemm
import cqs.maps
import cqs.plot
import cqs.quorum.constructions
import cqs.quorum.obstruction
import cqs.schedule
import cqs.scores
import cqs.sources
import cqs.testing
import cqs.trace
import cqs.types
import cqs.verify
from building.numpydoc import markdown_of, summary_of
from cqs.caching import lazy_property

__all__ = ["CHAPTERS", "Chapter", "anchors", "chapter_page", "overview_page"]


@dataclass(frozen=True, slots=True)
class Chapter:
    """A page of the reference: modules whose docstrings are shown, each followed by entries for some names."""

    slug: str
    title: str
    parts: tuple[tuple[ModuleType | None, tuple[str, ...]], ...]


CHAPTERS = (
    Chapter(
        "attention",
        "The calls",
        (
            (None, ("cqs.attention", "cqs.plan", "cqs.work", "cqs.default_workers")),
            (cqs.backward, ("cqs.attention_backward", "cqs.backward.sink_logits_backward")),
            (
                cqs.autograd,
                ("cqs.autograd.attention", "cqs.autograd.replace_sdpa", "cqs.autograd.scaled_dot_product_attention"),
            ),
            (cqs.jax, ("cqs.jax.attention",)),
            (
                cqs.huggingface,
                ("cqs.huggingface.register", "cqs.huggingface.as_attention_mask", "cqs.huggingface.attention_maps"),
            ),
            (cqs.maps, ("cqs.attention_map",)),
        ),
    ),
    Chapter(
        "masks-and-scores",
        "Masks and scores",
        (
            (
                cqs.masks,
                tuple(
                    f"cqs.masks.{name}"
                    for name in (
                        "Mask",
                        "Coverage",
                        "NoMask",
                        "Causal",
                        "SlidingWindow",
                        "PrefixLM",
                        "Sinks",
                        "Documents",
                        "Neighborhood",
                        "Ranges",
                        "KeyLists",
                        "Blocks",
                        "KeyLengths",
                        "Random",
                        "Dense",
                        "Predicate",
                        "And",
                        "Or",
                        "Not",
                        "is_json",
                        "mask_from_dict",
                    )
                ),
            ),
            (cqs.scores, ("cqs.scores.ALiBi", "cqs.scores.Relative", "cqs.scores.Scores")),
        ),
    ),
    Chapter(
        "quorums",
        "Covers and quorums",
        (
            (cqs.quorum, ("cqs.difference_cover", "cqs.DifferenceCover", "cqs.CyclicQuorumSet")),
            (
                None,
                tuple(
                    f"cqs.quorum.{name}"
                    for name in cqs.quorum.__all__
                    if name not in ("CyclicQuorumSet", "DifferenceCover", "difference_cover")
                ),
            ),
            (
                cqs.quorum.constructions,
                tuple(
                    f"cqs.quorum.constructions.{name}"
                    for name in ("Singer", "Bose", "Wichmann", "Lift", "Moved", "Product", "best_moves")
                ),
            ),
            (None, ("cqs.quorum.obstruction.obstruction", "cqs.quorum.obstruction.Obstruction")),
        ),
    ),
    Chapter(
        "plans",
        "From a problem to a plan",
        (
            (
                None,
                (
                    "cqs.AttentionProblem",
                    "cqs.Scheduler",
                    "cqs.Plan",
                    "cqs.Task",
                    "cqs.Strip",
                    "cqs.Tile",
                    "cqs.divide",
                ),
            ),
            (cqs.schedule, tuple(f"cqs.schedule.{n}" for n in ("Group", "group", "Bundle", "HeadBlock", "Grain"))),
            (None, tuple(f"cqs.schedule.{n}" for n in ("Setting", "Footprint", "SlotBytes", "Traffic", "Rates"))),
        ),
    ),
    Chapter(
        "running",
        "From a plan to an output",
        (
            (cqs.sources, tuple(f"cqs.sources.{n}" for n in ("open_inputs", "Source", "Input", "Output"))),
            (None, ("cqs.ArraySource", "cqs.Worker", "cqs.TaskResult", "cqs.Partial", "cqs.merge", "cqs.Tiler")),
            (cqs.kernels, tuple(f"cqs.kernels.{n}" for n in ("Attend", "KeyChunk", "Region", "attend_per_head"))),
            (None, tuple(f"cqs.kernels.{n}" for n in ("Kernel", "Request", "choose_kernel"))),
            (cqs.engines, ("cqs.engines.Engine", "cqs.engines.LocalEngine", "cqs.engines.ExecutorEngine")),
            (cqs.backward, tuple(f"cqs.backward.{n}" for n in ("Gradients", "GradientsWithBias", "BiasShape"))),
            (None, tuple(f"cqs.backward.{n}" for n in ("GradientSource", "GradientWorker", "GradientAdder"))),
            (cqs.jobs, tuple(f"cqs.jobs.{name}" for name in ("JobDirectory", "Job", "ResumingEngine"))),
        ),
    ),
    Chapter(
        "devices",
        "Devices and GPUs",
        (
            (cqs.backend, ()),
            (
                cqs.backend.device,
                tuple(
                    f"cqs.backend.{n}"
                    for n in ("Device", "Session", "TimedSession", "Slot", "Download", "padded_bytes")
                ),
            ),
            (None, ("cqs.backend.HostDevice",)),
            (cqs.backend.cuda, ("cqs.backend.CudaDevice",)),
            (None, ("cqs.engines.DeviceEngine",)),
            (cqs.kernels.cudnn, ("cqs.kernels.cudnn.attend", "cqs.kernels.cudnn_missing")),
            (cqs.kernels.gemm, ("cqs.kernels.gemm.attend",)),
            (cqs.kernels.fused, ("cqs.kernels.fused.attend",)),
        ),
    ),
    Chapter(
        "watching",
        "Checking, watching, drawing",
        (
            (
                cqs.testing,
                ("cqs.testing.assert_exact", "cqs.testing.assert_exact_gradients", "cqs.testing.reference_attention"),
            ),
            (cqs.verify, ("cqs.verify.verify_rows", "cqs.verify.verify_gradients", "cqs.verify.Verification")),
            (None, tuple(f"cqs.verify.{n}" for n in ("GradientVerification", "Judgement", "Deviation"))),
            (cqs.events, tuple(f"cqs.events.{name}" for name in cqs.events.__all__ if name != "Emit")),
            (cqs.trace, tuple(f"cqs.trace.{name}" for name in cqs.trace.__all__)),
            (cqs.plot, tuple(f"cqs.plot.{name}" for name in cqs.plot.__all__)),
        ),
    ),
    Chapter("errors", "Errors", ((cqs.errors, ("cqs.CQSError",)),)),
)


def anchors() -> dict[str, str]:
    """Return the page and anchor of every name: `cqs.attention` is at `api/attention.md#cqs.attention`."""
    places = {}
    for chapter in CHAPTERS:
        for module, names in chapter.parts:
            for name in (*([module.__name__] if module else ()), *names):
                places[name] = f"api/{chapter.slug}.md#{name}"
    for name in _errors():
        places[name] = f"api/errors.md#{name}"
    return places


def overview_page() -> str:
    """Return the first page: a table of all chapters, and the meaning of the letters."""
    rows = []
    for chapter in CHAPTERS:
        names = [name for _, part_names in chapter.parts for name in part_names]
        links = ", ".join(f"[`{_label(name)}`]({chapter.slug}.md#{name})" for name in names)
        rows.append(f"| [{chapter.title}]({chapter.slug}.md) | {links} |")
    table = "\n".join(["| chapter | names |", "| --- | --- |", *rows])
    legend = markdown_of(cqs.types.__doc__)
    text = (
        "In reading order: a few calls do everything, and the other chapters say what they are made of. Each entry is"
        " the docstring, which `help(cqs.attention)` shows as well."
    )
    return f"# Reference\n\n{text}\n\n{table}\n\n## The letters\n\n{legend}\n"


def chapter_page(chapter: Chapter) -> str:
    """Return a page of the reference."""
    parts = [f"# {chapter.title}"]
    for module, names in chapter.parts:
        if module is not None:
            parts += [f"## `{module.__name__}` {{#{module.__name__}}}", markdown_of(module.__doc__)]
        mark = "###" if any(part.startswith("## ") for part in parts) else "##"  # no level is left out
        for name in names:
            parts += _entry(name, mark)
    if chapter.slug == "errors":
        for name in _errors():
            parts += _entry(name)
    return "\n\n".join(parts) + "\n"


def _names() -> list[str]:
    return [name for chapter in CHAPTERS for _, names in chapter.parts for name in names]


def _label(name: str) -> str:
    """Return the last part of a name, or the last two if other names end alike."""
    *_, module, last = name.split(".")
    return last if sum(other.endswith(f".{last}") for other in _names()) == 1 else f"{module}.{last}"


def _errors() -> list[str]:
    return [f"cqs.errors.{name}" for name in cqs.errors.__all__ if name.endswith("Error") and name != "CQSError"]


def _value(name: str) -> Any:
    value: Any = cqs
    for part in name.split(".")[1:]:
        value = getattr(value, part)
    return value


def _entry(name: str, mark: str = "###") -> Iterator[str]:
    """Yield the heading, signature, docstring and members of a name. `mark` is that of the heading."""
    value = _value(name)
    yield f"{mark} `{name}` {{#{name}}}"
    if signature := _signature(name.rpartition(".")[2], value, width=90):
        yield f"```python\n{signature}\n```"
    yield markdown_of(value.__doc__)
    if inspect.isclass(value):
        members = list(_members(value))
        if members:
            yield "**Members**\n\n" + "\n\n".join(members)


def _signature(name: str, value: Any, width: float = inf) -> str | None:
    """Return a signature with names and defaults but no types, which are in the docstring; None if there is none."""
    if inspect.isclass(value) and (issubclass(value, Exception | Enum) or getattr(value, "_is_protocol", False)):
        return None
    try:
        signature = inspect.signature(value)
    except TypeError, ValueError:
        return None
    words: list[str] = []
    keywords: list[str] = []
    for p in signature.parameters.values():
        if p.name in ("self", "cls", "unknown") or p.name.startswith("_"):
            continue
        if p.kind is p.VAR_KEYWORD:
            words.append(f"**{p.name}")
            continue
        word = p.name if p.default is p.empty else f"{p.name}={_default(p.default)}"
        (keywords if p.kind is p.KEYWORD_ONLY else words).append(word)
    words += ["*", *keywords] if keywords else []
    line = f"{name}({', '.join(words)})"
    if len(line) <= width:
        return line
    return f"{name}(\n    " + ",\n    ".join(words) + ",\n)"


def _default(value: Any) -> str:
    """Return the text of a default: names for modules and functions, "..." for the result of a factory."""
    if isinstance(value, ModuleType):
        return value.__name__
    if isinstance(value, FunctionType):
        return f"{value.__module__}.{value.__name__}"
    return "..." if repr(value) == "<factory>" else repr(value)


def _members(cls: type) -> Iterator[str]:
    """Yield a list item for each public method, property and value of a class."""
    if issubclass(cls, Enum):
        yield from (f"- **`{member.name}`**" for member in cls)
    for name, value in _own_members(cls).items():
        function = value.__func__ if isinstance(value, classmethod | staticmethod) else value
        if isinstance(function, FunctionType | property | lazy_property):
            title = _signature(name, function) if isinstance(function, FunctionType) else name
            _, _, details = markdown_of(function.__doc__).partition("\n\n")
            yield f"- **`{title}`**: {summary_of(function.__doc__)}\n\n{indent(details, '    ')}".rstrip()


def _own_members(cls: type) -> dict[str, Any]:
    """Return what a class defines, and what it inherits that no other entry of the reference shows."""
    entries, members = [_value(name) for name in _names()], dict(vars(cls))
    bases = [base for base in cls.__mro__[1:] if base.__module__.startswith("cqs.")]
    shown = {name for base in bases if base in entries for name in vars(base)}
    for base in bases:
        members |= {name: value for name, value in vars(base).items() if name not in members and name not in shown}
    return {name: value for name, value in members.items() if not name.startswith("_") or name == "__call__"}
