"""Writing to standard streams that may be closed, full, or without a reader. That must not change the exit code."""

import os
import sys
from contextlib import suppress
from typing import TextIO

__all__ = ["discard", "print_remark", "write_or_discard"]


def print_remark(message: str) -> None:
    """Print an error or a warning to stderr, if that is possible."""
    write_or_discard(sys.stderr, f"cqs: {message}\n")


def write_or_discard(stream: TextIO | None, text: str) -> None:
    """Write to a stream and flush it. It is None if it was closed before the start."""
    if stream is not None:
        try:
            print(text, end="", file=stream, flush=True)
        except OSError:
            discard(stream)


def discard(stream: TextIO) -> None:
    """Redirect a stream to the null device, so that flushing it at exit does not fail again."""
    with suppress(OSError, ValueError):  # it may not be a file, as in tests
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
