"""`cqs compile`: fill Numba's cache ahead of time, so that no later call on this type of processor has to wait."""

from cqs.cli.options import Arguments, Parsers, add_command
from cqs.cli.terminal import print_verdict, status
from cqs.kernels.numba.modules import MODULES, compile_all

__all__ = ["add_parser", "command"]

_EPILOG = """\
It compiles attention, gradients and attention maps into NUMBA_CACHE_DIR, or Numba's usual folder.
Run it while you build the image of a container. With a full cache it takes about a second.
The exit code is 1 if the compiled kernel cannot be used.
"""


def add_parser(parsers: Parsers) -> None:
    """Add the command to the parser."""
    parser = add_command(parsers, "compile", "[options]", "compile the kernel for this machine ahead of time", _EPILOG)
    parser.add_argument(
        "--dtype", choices=list(MODULES), default="float32", help="of the inputs; float32 also serves those of 16 bits"
    )
    parser.set_defaults(command=command)


def command(args: Arguments) -> int:
    """Run the command."""
    with status("compiling the kernel"):
        lacking = compile_all(args.dtype)
    text = f"The kernel for {args.dtype} is compiled." if lacking is None else f"The kernel is not compiled: {lacking}."
    print_verdict(text, good=lacking is None)
    return int(lacking is not None)
