"""Ignoring the errors or some warnings of a caller's function while it is only tried, but not the end of a debugger."""

import re
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

__all__ = ["INVERTED_BOOL", "ignoring_errors", "ignoring_warnings", "pass_on_quit"]

INVERTED_BOOL = "Bitwise inversion"  # Python's warning about `~(h == 0)`; such a function is not used with a whole `h`


def pass_on_quit(error: Exception) -> None:
    """Raise an error again if it stands for `quit` in pdb. Else the next trial would stop at the same breakpoint."""
    if isinstance(error, getattr(sys.modules.get("bdb"), "BdbQuit", ())):
        raise error


@contextmanager
def ignoring_errors() -> Iterator[None]:
    """Suppress errors of any type, except those of `pass_on_quit`."""
    try:
        yield
    except Exception as error:
        pass_on_quit(error)
        error.__traceback__ = None  # in Python 3.12, it is in a cycle that keeps the arrays of all callers


@contextmanager
def ignoring_warnings(beginning: str = "") -> Iterator[None]:
    """Ignore the warnings of all threads whose messages have this beginning.

    With `warnings.catch_warnings`, two threads could leave them ignored for ever.
    """
    filters: Any = warnings.filters
    ignoring = "ignore", re.compile(beginning), Warning, None, 0
    try:
        filters.insert(0, ignoring)
        yield
    finally:
        try:  # noqa: SIM105, since Ctrl-C may come in `suppress`, and would leave the filter for good
            filters.remove(ignoring)
        except ValueError:  # if the filters were reset
            pass
