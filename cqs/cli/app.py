"""The entry point of the command line: the parsers of all commands, and error handling."""

import argparse
import io
import os
import re
import sys
from collections.abc import Sequence
from typing import Never

import cqs
from cqs.cli import compile, demo, doctor, job, plan, quorum, run, verify
from cqs.cli.options import Arguments
from cqs.cli.streams import discard, print_remark, write_or_discard
from cqs.cli.wording import in_options, near
from cqs.errors import CQSError, OptionError

__all__ = ["main"]

_EXAMPLES = """\
examples:
  cqs demo                                   try it on real data
  cqs run q.npy k.npy v.npy -o out.npy       arrays are (heads, tokens, width)
  cqs job run.job                            see how far `cqs run --job run.job` has come
  cqs verify q.npy k.npy v.npy out.npy       check it in float64
  cqs plan --tokens 1e6 --heads 8 --dim 64   see what a run would do
  cqs quorum 13                              see who holds and who owns what

`cqs COMMAND --help` says more.
Exit codes: 0 done, 1 a check failed, 2 wrong input, 130 interrupted.
"""
_COMMANDS = (demo, run, job, plan, verify, quorum, doctor, compile)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line.

    Parameters
    ----------
    argv : sequence of str, optional
        Command-line arguments; by default those of the process.

    Returns
    -------
    int
        Exit code: 0 for success, 1 if a check failed, 2 for invalid input, 130 after Ctrl-C, and 141 if stdout is a
        broken pipe, as for a process killed by SIGPIPE.
    """
    name = ""
    if isinstance(sys.stdout, io.TextIOWrapper):  # a file name may have characters that it cannot write
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        parser, parsers = _parser()
        args = _parsed(parser, parsers, sys.argv[1:] if argv is None else argv)
        if args.name is None:
            parser.print_help()
            return 0
        name = args.name
        code: int = args.command(args)
        if sys.stdout is not None:  # None if it was closed before the start
            sys.stdout.flush()
    except BrokenPipeError:
        discard(sys.stdout)
        return 141
    except KeyboardInterrupt:
        return _fail("interrupted", 130)
    except CQSError as error:
        message = _one_line(error)
        return _fail(f"error: {in_options(message, name) if name else message}", 2)
    except (OSError, MemoryError) as error:
        write_or_discard(sys.stdout, "")
        return _fail(f"error: {_one_line(error)}", 2)
    return code


class _Parser(argparse.ArgumentParser):
    """An argument parser that raises OptionError, so that its errors are printed like all others."""

    def error(self, message: str) -> Never:
        message = re.sub(r"^argument (\S+): ", r"`\1` ", message)
        raise OptionError(f"{message}; see `{self.prog} --help`")


def _parsed(parser: _Parser, parsers: dict[str, _Parser], argv: Sequence[str]) -> Arguments:
    """Parse a command line; errors about unknown commands and options suggest similar ones."""
    if argv and not argv[0].startswith("-") and argv[0] not in parsers:
        meant = near(argv[0], parsers) or f"; there are {', '.join(parsers)}"
        raise OptionError(f"`{argv[0]}` is not a command{meant}")
    args, unknown = parser.parse_known_args(argv)
    while unknown and hasattr(args, "files") and os.path.exists(unknown[0]):  # `argparse` stops at the first option
        args.files.append(unknown.pop(0))
    if unknown:
        command = parsers.get(args.name or "", parser)
        options = re.findall(r"--[a-z][\w-]*", command.format_help())
        meant = near(unknown[0].partition("=")[0], options)
        if hasattr(args, "files") and not unknown[0].startswith("-"):
            meant = f", nor a file that exists{meant or ';'}"
        raise OptionError(f"`{unknown[0]}` is not for `{command.prog}`{meant or ';'} see `{command.prog} --help`")
    return args


def _parser() -> tuple[_Parser, dict[str, _Parser]]:
    """Return the main parser, and the parsers of the commands by name."""
    parser = _Parser(
        prog="cqs",
        description="Exact softmax attention over long sequences, in equal and independent tasks.",
        epilog=_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=f"cqs {cqs.__version__}")
    commands = parser.add_subparsers(title="commands", metavar="COMMAND", dest="name")
    for command in _COMMANDS:
        command.add_parser(commands)
    return parser, commands.choices


def _fail(message: str, code: int) -> int:
    print_remark(message)
    return code


def _one_line(error: BaseException) -> str:
    if isinstance(error, OSError) and error.strerror:
        return f"{error.strerror}: {error.filename}" if error.filename else error.strerror
    if isinstance(error, MemoryError):
        return f"not enough memory: {error}".removesuffix(": ")
    return " ".join(str(error).split())
