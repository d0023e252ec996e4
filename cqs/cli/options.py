"""Shared parts of the commands: argument types, common options, and the creation of a parser."""

import argparse
import os.path
import re
from typing import Any

from cqs.engines import LocalEngine
from cqs.errors import OptionError
from cqs.kernels import KERNELS

__all__ = [
    "Arguments", "Parsers", "add_command", "add_common", "engine_of", "numbers", "path", "rate", "real", "signed",
    "tasks", "whole",
]  # fmt: skip

_MOST = 1 << 60  # so that products with small numbers fit in int64
_MOST_LISTED = 10**7  # tasks of a range, which is written out
Arguments = argparse.Namespace
Parsers = Any  # the return type of `add_subparsers` is not public


def add_command(parsers: Parsers, name: str, usage: str, summary: str, epilog: str = "") -> argparse.ArgumentParser:
    """Add the parser of a command and return it."""
    parser: argparse.ArgumentParser = parsers.add_parser(
        name,
        usage=f"cqs {name} {usage}",
        help=summary,
        description=summary[0].upper() + summary[1:] + ".",
        epilog=epilog,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    return parser


def add_common(parser: argparse._ActionsContainer, *names: str) -> None:
    """Add options that several commands share, by name."""
    for name in names:
        parser.add_argument(f"--{name}", **_COMMON[name])


def engine_of(args: Arguments) -> LocalEngine | None:
    """Return an engine with `--threads` threads, or None if it is not given. Raise OptionError if GPUs are used."""
    if args.threads is None:
        return None
    if args.backend == "cupy" or args.devices:
        raise OptionError.of("--threads", "be left out where GPUs compute", args.threads, "drop one")
    return LocalEngine(args.threads)


def numbers(text: str) -> list[int]:
    """Parse comma-separated integers.

    >>> numbers("0,1")
    [0, 1]
    """
    try:
        return [int(part) for part in text.split(",")]
    except ValueError:
        raise argparse.ArgumentTypeError(f"must be numbers such as 0,1, got {text!r}") from None


def _span(text: str) -> range:
    """Parse one task, or the first and last of several, such as 7-9."""
    first, _, last = text.strip().partition("-")
    indices = range(int(first), int(last) + 1) if first and last else range(int(text), int(text) + 1)
    if not 0 < indices.stop - indices.start <= _MOST_LISTED:
        raise ValueError(text)
    return indices


def tasks(text: str) -> slice | list[int]:
    """Parse task indices: comma-separated integers and ranges, as `cqs job` prints them, or a Python slice.

    >>> tasks("4, 7-9"), tasks("3::64")
    ([4, 7, 8, 9], slice(3, None, 64))
    """
    parts = text.split(":")
    try:
        if len(parts) == 1:
            return [index for part in text.split(",") for index in _span(part)]
        chosen = slice(*(int(part) if part else None for part in parts))
        range(1)[chosen]  # raises ValueError if the step is 0
    except ValueError, TypeError, argparse.ArgumentTypeError:
        raise argparse.ArgumentTypeError(
            f"must be numbers such as 4,7 or a slice such as 3::64, got {text!r}"
        ) from None
    return chosen


def whole(text: str) -> int:
    """Parse a non-negative integer, which may be written like 1e6.

    >>> whole("4096"), whole("1e6")
    (4096, 1000000)
    """
    try:
        number = int(text) if text.lstrip("+-").isdigit() else float(text)
    except ValueError:
        number = -1
    if not 0 <= number <= _MOST or number != number // 1:
        raise argparse.ArgumentTypeError(f"must be a whole number such as 4096 or 1e6, got {text!r}")
    if re.fullmatch(r"[1-9]\d{0,2}\.000", text):
        remedy = f"write {text[:-4]} or {text.replace('.', '')}"
        raise argparse.ArgumentTypeError(f"must have no point, got {text!r}, which may mean thousands; {remedy}")
    return int(number)


def signed(text: str) -> int:
    """Parse an integer like `whole`, which may be negative."""
    try:
        return -whole(text[1:]) if text.startswith("-") else whole(text)
    except argparse.ArgumentTypeError:
        raise argparse.ArgumentTypeError(f"must be a whole number such as 4096 or -5, got {text!r}") from None


def real(text: str) -> float:
    """Parse a real number.

    >>> real("0.125")
    0.125
    """
    try:
        return float(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"must be a number such as 0.125, got {text!r}") from None


def path(text: str) -> str:
    """Parse a path, and expand `~` where the shell does not, as in `--mask=~/m.npy`."""
    return os.path.expanduser(text)


_COMMON: dict[str, dict[str, Any]] = {
    "workers": {"type": whole, "metavar": "W", "help": "number of tasks; by default chosen for this machine"},
    "causal": {"action": "store_true", "help": "query i sees keys j <= i only"},
    "scale": {"type": real, "metavar": "X", "help": "factor that scores are multiplied by; by default 1/sqrt(width)"},
    "strategy": {
        "default": "auto",
        "metavar": "NAME",
        "help": "how scores are cut: auto (default), cqs, tiles, ring, tree",
    },
    "memory": {
        "metavar": "BYTES",
        "help": "most memory to use beyond inputs in memory, such as 256MiB; by default no limit",
    },
    "kernel": {"default": "auto", "metavar": "NAME", "help": f"auto (default), {', '.join(KERNELS)}"},
    "backend": {"metavar": "NAME", "help": "numpy (default) or cupy (GPU)"},
    "devices": {"type": numbers, "metavar": "N,N...", "help": "which GPUs, such as 0,1; by default the first"},
    "threads": {"type": whole, "metavar": "N", "help": "threads to compute on; by default one a CPU"},
    "job": {
        "type": path,
        "metavar": "DIR",
        "help": "save the results of tasks there, and resume from those saved",
    },
    "tokens-first": {"action": "store_true", "help": "arrays are (..., tokens, heads, width), except lse, mask, bias"},
    "json": {"action": "store_true", "help": "print one JSON object instead of the table"},
}


def rate(text: str) -> float:
    """Parse a rate in operations per second, which may have a decimal unit.

    >>> rate("2e9"), rate("150G"), rate("1.5 TFLOP/s")
    (2000000000.0, 150000000000.0, 1500000000000.0)
    """
    match = re.fullmatch(r"([\d.]+(?:e[+-]?\d+)?)\s*([kmgtp]?)(?:flops?(?:/s)?)?", text.strip().lower())
    try:
        number = float(match.group(1)) * 1000 ** " kmgtp".index(match.group(2) or " ") if match else 0.0
    except ValueError:
        number = 0.0
    if not 1 <= number < float("inf"):
        raise argparse.ArgumentTypeError(f"must be operations a second such as 150G or 2.5e12, got {text!r}")
    return number
